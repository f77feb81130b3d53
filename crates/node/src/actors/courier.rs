//! The courier actor: at the leader it feeds a [`Courier`], and sends its requests to the vendor.
//!
//! The [`Courier`] exists only while this node leads and has applied an entry of its own term. No
//! failure of this actor ever stops granting or voting.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use leasehold_actor::{BoxError, CancellationToken};
use leasehold_clock::Clock;
use leasehold_cloud::{CloudClient, CloudSettings, Unanswered, Unusable, VendorAnswer};
use leasehold_consensus::Leadership;
use leasehold_core::courier::Courier;
use leasehold_core::courier::message::{Effect, VendorCall, VendorCallOutcome};
use leasehold_core::id::{Url, Words};
use leasehold_core::ledger::cloud::Drawn;
use leasehold_core::ledger::cloud::command::Step;
use leasehold_core::ledger::command::Outcome;
use leasehold_host::on_new_thread;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::actors::reach::Reach;
use crate::actors::{now, wake_at};
use crate::random::random;

/// Time to read the certificate authorities and the password for the proxy.
const FILES_DEADLINE: Duration = Duration::from_secs(10);

pub struct CourierTask {
    clock: Clock,
    reach: Reach,
    settings: CloudSettings,
    /// The term in which this node leads, and the courier for it.
    leading: Option<(u64, Courier)>,
    completions: JoinSet<Completion>,
    /// Held by the thread that reads the files of the settings, so that there is only one.
    reading: Arc<Mutex<()>>,
}

/// The result of an effect, with the term in which the [`Courier`] asked for it.
enum Completion {
    Proposed { term: u64, token: u64, outcome: Option<Outcome> },
    Answered { term: u64, token: u64, answer: VendorCallOutcome },
}

impl CourierTask {
    #[must_use]
    pub fn new(clock: Clock, reach: Reach, settings: CloudSettings) -> Self {
        let (leading, completions) = (None, JoinSet::new());
        Self { clock, reach, settings, leading, completions, reading: Arc::default() }
    }

    /// # Errors
    /// The task of an effect panicked, or the system has no random bytes.
    pub async fn run(mut self, stop: CancellationToken) -> Result<(), BoxError> {
        let mut leadership = self.reach.consensus.leadership();
        // The loop below then begins with the current leadership, and does not wait for a change.
        leadership.mark_changed();
        loop {
            self.tick()?;
            self.perform_effects();
            let now = now(&self.clock);
            tokio::select! {
                biased;
                () = stop.cancelled() => return Ok(()),
                changed = leadership.changed() => {
                    changed?;
                    self.on_leadership(&leadership.borrow_and_update().clone());
                }
                Some(completion) = self.completions.join_next() => self.on_completion(completion?)?,
                () = tokio::time::sleep_until(wake_at(now, Courier::next_wake(now))) => {}
            }
        }
    }

    fn on_leadership(&mut self, led: &Leadership) {
        let is_leading = led.is_leader && led.is_ready && !self.reach.is_rehearsal;
        if !is_leading {
            self.leading = None;
        } else if self.leading.as_ref().is_none_or(|(term, _)| *term != led.term) {
            self.leading = Some((led.term, Courier::new(self.reach.node, now(&self.clock))));
        }
    }

    fn tick(&mut self) -> Result<(), BoxError> {
        let Some((_, courier)) = &mut self.leading else { return Ok(()) };
        let (now, random_bytes) = (now(&self.clock), Drawn(random()?));
        self.reach.consensus.read(|replica| courier.on_tick(now, replica, random_bytes));
        Ok(())
    }

    fn perform_effects(&mut self) {
        let Some((term, courier)) = &mut self.leading else { return };
        let term = *term;
        for effect in courier.take_effects() {
            match effect {
                Effect::Propose { token, command } => {
                    let proposals = self.reach.proposals.clone();
                    self.completions.spawn(async move {
                        let outcomes = proposals.propose(vec![command]).await.ok();
                        let outcome = outcomes.and_then(|mut outcomes| outcomes.pop());
                        Completion::Proposed { term, token, outcome }
                    });
                }
                Effect::Call { token, url, vendor_call } => {
                    let client = self.make_client();
                    self.completions.spawn(async move {
                        let answer = match client.await {
                            Ok(client) => call(client, &url, vendor_call).await,
                            Err(error) => {
                                failed(&url, Step::Connect, Words::of(&error.to_string()), 0)
                            }
                        };
                        Completion::Answered { term, token, answer }
                    });
                }
            }
        }
    }

    /// Makes the client on a thread of its own, because its files may be on a mount that hangs.
    fn make_client(
        &self,
    ) -> impl Future<Output = io::Result<Result<CloudClient, Unusable>>> + use<> {
        let (settings, refused) = (self.settings.clone(), self.reach.refused_password.clone());
        let reading = Arc::clone(&self.reading);
        let made = async move {
            let guard = reading.lock_owned().await;
            let make = move || {
                let _guard = guard;
                CloudClient::new(&settings, &refused)
            };
            on_new_thread("vendor-files", make).await
        };
        timeout(FILES_DEADLINE, made).map(|made| {
            made.unwrap_or_else(|_| {
                Err(io::Error::other("the disk with the files of [cloud] does not answer"))
            })
        })
    }

    fn on_completion(&mut self, completion: Completion) -> Result<(), BoxError> {
        let Some((leading, courier)) = &mut self.leading else { return Ok(()) };
        let now = now(&self.clock);
        match completion {
            Completion::Proposed { term, token, outcome } if term == *leading => {
                courier.on_proposed(now, token, outcome.as_ref());
            }
            Completion::Answered { term, token, answer } if term == *leading => {
                let random_bytes = Drawn(random()?);
                self.reach.consensus.read(|replica| {
                    courier.on_answer(now, replica, token, answer, random_bytes);
                });
            }
            // The result belongs to an earlier term in which this node led. The courier of that
            // term is gone.
            Completion::Proposed { .. } | Completion::Answered { .. } => {}
        }
        Ok(())
    }
}

/// Sends a request to the vendor, and waits for its answer.
async fn call(
    client: Result<CloudClient, Unusable>,
    url: &Url,
    vendor_call: VendorCall,
) -> VendorCallOutcome {
    let client = match client {
        Ok(client) => client,
        Err(refused @ Unusable::RefusedPassword { .. }) => {
            return failed(url, Step::Proxy, Words::of(&refused.to_string()), 0);
        }
        Err(unusable) => {
            let error = BoxError::from(unusable);
            let source = error.source().map(|source| format!(": {source}")).unwrap_or_default();
            return failed(url, Step::Connect, Words::of(&format!("{error}{source}")), 0);
        }
    };
    let (fetches_keys, answered) = match vendor_call {
        VendorCall::FetchKeys => (true, client.fetch_keys(url).await),
        VendorCall::Exchange(sealed) => (false, client.exchange(url, sealed).await),
    };
    match answered {
        Ok(VendorAnswer::Bytes(bytes)) if fetches_keys => VendorCallOutcome::Keys(bytes),
        Ok(VendorAnswer::Bytes(bytes)) => {
            metrics::counter!("leasehold_cloud_attempts_total", "outcome" => "answered")
                .increment(1);
            VendorCallOutcome::Reply(bytes)
        }
        Ok(VendorAnswer::UnknownKey) => VendorCallOutcome::UnknownKey,
        Err(Unanswered { step, words, retry_after_ms, is_too_long, .. }) => {
            let failure = failed(url, step, words.clone(), retry_after_ms);
            if is_too_long { VendorCallOutcome::TooLong { words } } else { failure }
        }
    }
}

fn failed(url: &Url, step: Step, words: Words, retry_after_ms: u64) -> VendorCallOutcome {
    tracing::warn!(%url, step = step.as_str(), "the vendor could not be reached: {words}");
    metrics::counter!("leasehold_cloud_attempts_total", "outcome" => step.as_str()).increment(1);
    VendorCallOutcome::Failed { step, words, retry_after_ms }
}
