//! The license handle of the blocking SDK, which the C and Python libraries wrap.
//!
//! The `Guard` that keeps the license checked out stays in the client's table, and a [`License`]
//! refers to it by number. So any thread may use the handle, even after the check-in or after the
//! client was closed: the license is then not valid, and reporting usage returns an error.

use std::sync::Arc;
use std::time::Duration;

use leasehold_client::{Guard, GuardProbe, PolicyRule, Usage};
use leasehold_types::limits::COUNT_PER_REPORT_MAX;

use crate::client::EmbeddedClientState;
use crate::{ClientEvent, PendingResult, ProcessLocal, SdkError};

/// A checked-out license. The client renews it until it is checked in or dropped, or until the
/// client is closed.
#[derive(Debug)]
pub struct License {
    number: u64,
    /// Reads whether the license is valid, without a lock.
    validity: Arc<GuardProbe>,
    /// The client keeps the guard, so that it can check all licenses in when it is closed.
    /// `ProcessLocal::get` fails in a forked child, which lacks the threads that renew the license.
    /// `with_open` takes the client's lock, and fails if the client is closed.
    client: ProcessLocal<Arc<EmbeddedClientState>>,
}

impl License {
    pub(crate) fn new(guard: &Guard, client: Arc<EmbeddedClientState>) -> Self {
        Self { number: guard.number(), validity: guard.probe(), client: ProcessLocal::new(client) }
    }

    /// The license's number within its client. Events and log lines have the same number.
    #[must_use]
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Whether the program may start work with this license. This neither locks nor allocates.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.client.get().is_ok() && self.validity.is_valid()
    }

    /// How long the license stays valid without a renewal, or 0 if it is not valid.
    #[must_use]
    pub fn left_ms(&self) -> u64 {
        self.client.get().map_or(0, |_| self.validity.left_ms())
    }

    /// The rule that has taken the license back for good. This neither locks nor allocates.
    #[must_use]
    pub fn eviction(&self) -> Option<PolicyRule> {
        self.validity.eviction()
    }

    /// Records usage for the vendor's bill.
    ///
    /// # Errors
    /// The usage is not counted: the license does not have the feature or is checked in, or a count
    /// is too large.
    pub fn report(&self, feature: &str, usage: Usage) -> Result<(), SdkError> {
        // CPA is call progress analysis, such as detecting an answering machine.
        let max_count = usage.recognitions.max(usage.syntheses).max(usage.cpa_results);
        if max_count > COUNT_PER_REPORT_MAX {
            let text = format!(
                "the count {max_count} is out of range: expected 0 to {COUNT_PER_REPORT_MAX}"
            );
            return Err(SdkError::Invalid(text));
        }
        self.with_guard(|guard| guard.report(feature, usage))?
            .map_err(|error| SdkError::Invalid(error.to_string()))
    }

    /// Subscribes to the license: the client queues an event each time its validity changes.
    ///
    /// # Errors
    /// The license is checked in.
    pub fn watch(&self) -> Result<(), SdkError> {
        let events = &self.client.get()?.events;
        self.with_guard(|_| events.watch(self.number, &self.validity))
    }

    /// Checks the license in, in the background. A second call does nothing.
    pub fn checkin(&self) {
        if let Ok(client) = self.client.get() {
            let _ = client.with_open(|open_client| drop(open_client.guards.remove(&self.number)));
        }
    }

    /// Checks the license in. The result says whether a node has acknowledged that within
    /// `timeout`. If not, the client keeps retrying in the background.
    ///
    /// # Errors
    /// The license is checked in already.
    pub fn confirmed_checkin(&self, timeout: Duration) -> Result<PendingResult<()>, SdkError> {
        self.start_checkin(timeout, || ())
    }

    /// Like [`Self::confirmed_checkin`], for a caller that can't block on the result. When that is
    /// ready, the client queues a [`ClientEvent::CheckinEnded`], unless it was closed meanwhile.
    ///
    /// # Errors
    /// The license is checked in already.
    pub fn announced_checkin(&self, timeout: Duration) -> Result<PendingResult<()>, SdkError> {
        let (events, license) = (Arc::clone(&self.client.get()?.events), self.number);
        self.start_checkin(timeout, move || {
            events.push(ClientEvent::CheckinEnded { license });
            events.wake();
        })
    }

    fn start_checkin(
        &self,
        timeout: Duration,
        announce: impl FnOnce() + Send + 'static,
    ) -> Result<PendingResult<()>, SdkError> {
        self.client.get()?.with_open(|open_client| {
            let guard =
                open_client.guards.remove(&self.number).ok_or_else(already_checked_in_error)?;
            let confirmed = guard.start_checkin();
            Ok(open_client.spawn_with_timeout(
                timeout,
                "the check-in",
                async { Ok(confirmed.await?) },
                announce,
            ))
        })?
    }

    fn with_guard<T>(&self, work: impl FnOnce(&Guard) -> T) -> Result<T, SdkError> {
        let client = self.client.get()?;
        client
            .with_open(|open_client| open_client.guards.get(&self.number).map(work))?
            .ok_or_else(already_checked_in_error)
    }
}

impl Drop for License {
    fn drop(&mut self) {
        self.checkin();
    }
}

fn already_checked_in_error() -> SdkError {
    SdkError::Invalid("the license is checked in already".to_owned())
}
