//! The RAII [`Guard`] that an engine (a program that needs licenses) holds while it uses licensed
//! features.
//!
//! [`crate::Client::checkout`] returns the guard. The client's task renews the checkout in the
//! background, and publishes its state in the [`GuardProbe`] twice: behind a lock, for callers that
//! wait for a change, and as an atomic deadline, for lock-free checks.
//! Dropping the guard tells the task to check the license in.

use std::sync::atomic::{AtomicBool, AtomicI32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use leasehold_clock::{Clock, SharedDeadline};
use leasehold_wire::v1::{CheckoutLine, PolicyRule, Reason};
use tokio::sync::{Notify, mpsc, oneshot};

use crate::error::{CheckinError, UnknownFeature};
use crate::mailbox::ClientRequest;
use crate::rule::is_eviction;
use crate::state_machine::CheckoutKey;
use crate::usage::{Unreported, Usage};

/// Whether the engine may use what it checked out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GuardState {
    /// The license is valid, and the client renews it in time.
    Active {
        /// The deadline, on the engine's steady clock.
        valid_until_ms: u64,
    },
    /// The license has expired. The engine may finish the phone call that is running and must start
    /// nothing new. The client keeps trying to get a new license. With the new license, the state
    /// is `Active` again. After an eviction it stays `Lapsed`: see [`Guard::is_evicted`].
    Lapsed {
        /// When the license expired, on the engine's steady clock.
        since_ms: u64,
        /// Why a node denied the client's last attempt to get a new license. `None` if no node has
        /// denied one.
        denied: Option<Reason>,
    },
}

/// A license in use. When the guard is dropped, the client does the check-in in the background.
#[derive(Debug)]
pub struct Guard {
    key: CheckoutKey,
    clock: Clock,
    probe: Arc<GuardProbe>,
    /// Tells the client's task that the guard was checked in or dropped.
    task: mpsc::UnboundedSender<ClientRequest>,
    /// Usage counts, which the guard adds and the client's task reports.
    unreported: Arc<Unreported>,
    /// The features of the checkout.
    lines: Arc<[CheckoutLine]>,
}

/// Checks whether a guard's license is valid, without locking and without allocating, so that a
/// thread that processes audio can call it.
#[derive(Debug)]
pub struct GuardProbe {
    deadline: SharedDeadline,
    is_released: AtomicBool,
    /// A [`PolicyRule`]: see [`Guard::rule`].
    rule: AtomicI32,
    state: Mutex<GuardState>,
    changed: Notify,
}

impl GuardProbe {
    /// `false` if the license has lapsed, or if the guard is gone.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        !self.is_released.load(Ordering::SeqCst) && !self.deadline.has_passed()
    }

    /// For how long the license stays valid without a renewal. 0: it is not valid.
    #[must_use]
    pub fn left_ms(&self) -> u64 {
        if self.is_released.load(Ordering::SeqCst) { 0 } else { self.deadline.remaining_ms() }
    }

    /// [`PolicyRule::Evicted`] or [`PolicyRule::TooOld`] if the license was taken back for good.
    #[must_use]
    pub fn eviction(&self) -> Option<PolicyRule> {
        self.rule().filter(|rule| is_eviction(*rule))
    }

    fn rule(&self) -> Option<PolicyRule> {
        let rule = PolicyRule::try_from(self.rule.load(Ordering::SeqCst)).ok();
        rule.filter(|rule| *rule != PolicyRule::Unspecified)
    }

    pub(crate) fn new(clock: Clock, valid_until_ms: u64) -> Self {
        let deadline = SharedDeadline::new(clock);
        deadline.set(valid_until_ms);
        Self {
            deadline,
            is_released: false.into(),
            rule: AtomicI32::default(),
            state: Mutex::new(GuardState::Active { valid_until_ms }),
            changed: Notify::new(),
        }
    }

    /// Only the client's task calls this.
    pub(crate) fn publish(&self, state: GuardState, rule: Option<PolicyRule>) {
        // The rule comes first, so that a thread that sees the lapse also sees its cause.
        self.rule.store(rule.unwrap_or_default().into(), Ordering::SeqCst);
        self.deadline.set(match state {
            GuardState::Active { valid_until_ms } => valid_until_ms,
            // A deadline of 0 has always passed.
            GuardState::Lapsed { .. } => 0,
        });
        *self.locked_state() = state;
        self.changed.notify_waiters();
    }

    fn locked_state(&self) -> MutexGuard<'_, GuardState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Guard {
    pub(crate) fn new(
        key: CheckoutKey,
        clock: Clock,
        probe: Arc<GuardProbe>,
        task: mpsc::UnboundedSender<ClientRequest>,
        unreported: Arc<Unreported>,
        lines: Arc<[CheckoutLine]>,
    ) -> Self {
        Self { key, clock, probe, task, unreported, lines }
    }

    /// Returns whether the license is valid at this moment. This is the cheapest check: see
    /// [`GuardProbe`].
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.probe.is_valid()
    }

    /// Whether an operator or the tenant's `max_duration` has taken the license back. The guard
    /// then stays lapsed: end the call, and drop the guard. Its usage is still reported.
    #[must_use]
    pub fn is_evicted(&self) -> bool {
        self.probe.eviction().is_some()
    }

    /// While the license is lapsed: the rule that has evicted it, or has last denied a new one.
    #[must_use]
    pub fn rule(&self) -> Option<PolicyRule> {
        self.probe.rule()
    }

    /// Returns a probe for threads that don't own the guard. A probe does not keep the license
    /// checked out.
    #[must_use]
    pub fn probe(&self) -> Arc<GuardProbe> {
        Arc::clone(&self.probe)
    }

    /// The guard's number within its client. Events for an [`crate::Observer`] carry this number.
    #[must_use]
    pub fn number(&self) -> u64 {
        self.key
    }

    /// Returns whether the license is valid at this moment. This reads the clock, so a deadline
    /// that passed while the host was suspended takes effect at once.
    #[must_use]
    pub fn state(&self) -> GuardState {
        let state = *self.probe.locked_state();
        match state {
            GuardState::Active { valid_until_ms } if self.clock.now() >= valid_until_ms => {
                GuardState::Lapsed { since_ms: valid_until_ms, denied: None }
            }
            GuardState::Active { .. } | GuardState::Lapsed { .. } => state,
        }
    }

    /// Returns the deadline of the license on the engine's steady clock, or `None` if the license
    /// has expired. Each renewal moves the deadline.
    #[must_use]
    pub fn deadline_ms(&self) -> Option<u64> {
        match self.state() {
            GuardState::Active { valid_until_ms } => Some(valid_until_ms),
            GuardState::Lapsed { .. } => None,
        }
    }

    /// Waits until the license has expired. Returns the time at which it expired, on the engine's
    /// steady clock.
    pub async fn lapsed(&self) -> u64 {
        self.wait_for(|state| match state {
            GuardState::Lapsed { since_ms, .. } => Some(since_ms),
            GuardState::Active { .. } => None,
        })
        .await
    }

    /// Waits until the license is valid, and returns its deadline. If the license is valid already,
    /// this returns at once. If it is evicted, this never returns.
    pub async fn active(&self) -> u64 {
        self.wait_for(|state| match state {
            GuardState::Active { valid_until_ms } => Some(valid_until_ms),
            GuardState::Lapsed { .. } => None,
        })
        .await
    }

    /// Waits until `extract` returns a value for the current state, and returns that value.
    async fn wait_for(&self, extract: impl Fn(GuardState) -> Option<u64>) -> u64 {
        loop {
            // This comes before the state is read, so it also reports a change between the two.
            let changed = self.probe.changed.notified();
            if let Some(value) = extract(self.state()) {
                return value;
            }
            tokio::select! {
                () = changed => {}
                // The client's task has ended, so it reports no changes. The license can still
                // expire, so read the clock again after a pause.
                () = self.task.closed() => tokio::time::sleep(POLL_INTERVAL_WITHOUT_TASK).await,
            }
        }
    }

    /// Records the usage of one feature of this checkout since the previous call. The client
    /// reports it to a node for billing. If the checkout does not have the feature, the usage is
    /// not counted, and an error is logged: see [`Guard::report`].
    pub fn usage(&self, feature: &str, usage: Usage) {
        if let Err(error) = self.report(feature, usage) {
            tracing::error!(guard = self.key, %error, "this work is not counted, so the vendor's bill lacks it");
        }
    }

    /// Like [`Guard::usage`], for engines that handle the error themselves.
    ///
    /// # Errors
    /// The checkout does not have this feature. Nothing is counted.
    pub fn report(&self, feature: &str, usage: Usage) -> Result<(), UnknownFeature> {
        let features = self.lines.iter().map(|line| line.feature.as_str());
        if !features.clone().any(|checked_out| checked_out == feature) {
            let known = Vec::from_iter(features).join(", ");
            return Err(UnknownFeature { feature: feature.to_owned(), known });
        }
        self.unreported.add(feature, usage);
        Ok(())
    }

    /// Checks the license in and waits until a node has acknowledged it. If its node has crashed,
    /// that can take until the node's lease ends. Drop the guard to check in without waiting.
    ///
    /// # Errors
    /// If no node acknowledged the check-in. The units then become free after the checkout has
    /// expired.
    pub async fn checkin(self) -> Result<(), CheckinError> {
        self.start_checkin().await
    }

    /// Like [`Guard::checkin`], but starts the check-in at once, even if the future is never
    /// polled.
    pub fn start_checkin(self) -> impl Future<Output = Result<(), CheckinError>> {
        let (reply, reply_receiver) = oneshot::channel();
        self.send_release(Some(reply));
        async { reply_receiver.await.unwrap_or(Err(CheckinError::Stopped)) }
    }

    fn send_release(&self, reply: Option<oneshot::Sender<Result<(), CheckinError>>>) {
        // Release only once: after `start_checkin`, `drop` calls this function again.
        if self.probe.is_released.swap(true, Ordering::SeqCst) {
            return;
        }
        // An error means that the client's task has ended. The units then become free after the
        // checkout has expired.
        let _ = self.task.send(ClientRequest::Release { key: self.key, reply });
    }
}

/// How often a guard reads the clock after the client's task has ended. This is often enough,
/// because a license lasts tens of seconds.
const POLL_INTERVAL_WITHOUT_TASK: std::time::Duration = std::time::Duration::from_millis(200);

impl Drop for Guard {
    fn drop(&mut self) {
        self.send_release(None);
    }
}
