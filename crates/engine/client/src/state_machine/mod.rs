//! The client's logic as a sans-I/O state machine. It decides which RPC to send to which node and
//! when, and what each answer means. The current time and all random seeds are arguments.
//!
//! An *engine* (a program that needs licenses) holds one [`crate::Guard`] for each checkout, and
//! drops it when it is done. A *session* is the machine's state for one guard. Its stages are:
//!
//! ```text
//!           granted            deadline passed, or a node reports that the checkout has ended
//!  Asking ───────────▶ Held ──────────────────────────▶ Lapsed
//!    │ denied           │ ▲          granted again         │
//!    ▼                  │ └──────────────────────────────── ┤
//!  (error)              └─────▶ Ending ◀─────────────────── ┘ guard dropped
//! ```
//!
//! The driver passes events in (`checkout`, `cancel`, `depart`, `on_call_ended`, `tick`), drains the effects
//! (`take_calls`, `take_calls_to_abort`, `take_notices`), and sleeps until `next_wake`. The task of [`crate::Client`] is
//! one driver. The simulator, which has its own clock and network, is another. In the names of this
//! API, a *call* is an RPC. A *receipt* is the opaque token that a node returns with a grant. The
//! client presents it to renew or check in.
//!
//! | file | job |
//! |---|---|
//! | `session.rs` | the state of one checkout |
//! | `checkouts.rs` | builds, batches and cancels the requests for new licenses |
//! | `sending.rs` | builds and batches renewals and check-ins |
//! | `retry_window.rs` | limits how many renewals are repeated at a time |
//! | `answers.rs` | handles the results of RPCs |
//! | `pings.rs` | finds out which nodes serve |
//! | `silence.rs`, `hedging.rs` | notice a node that has gone dark, and ask another one |
//! | `verdict.rs`, `denials.rs` | the retry policy for each denial reason, and when a denial is final |
//! | `last_renewal.rs` | frees the units of a call whose node has crashed |
//! | `returning_units.rs` | repeats a checkout that has overtaken this client's check-in |
//! | `unanswered.rs` | frees a grant whose answer was lost |
//! | `eviction.rs` | a license that an operator has taken back |
//! | `moves.rs` | failback of running checkouts to a better node |
//! | `reports.rs`, `flush.rs` | usage reports for billing, and the wait for them |
//! | `failures.rs` | given-up checkouts and lapses, for operators |
//!
//! Invariants:
//! * A license is valid only in `Held` and before its `valid_until_ms`.
//! * An answer that arrives after that deadline extends nothing. If a node grants or renews a
//!   checkout with such an answer, the machine checks it in.
//! * A session waits for at most one RPC at a time, or two while its checkout is hedged.

mod answers;
mod checkouts;
mod denials;
mod eviction;
mod failures;
mod flush;
mod hedging;
mod last_renewal;
mod moves;
mod overload;
mod pings;
mod reports;
mod retry_window;
mod returning_units;
mod sending;
mod session;
mod silence;
#[cfg(test)]
mod tests;
mod unanswered;
pub(crate) mod verdict;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use failures::FailureOutbox;
pub use failures::FailureReport;
pub(crate) use flush::FlushBarrier;
use leasehold_wire::v1;
pub use reports::ReportAnswer;
use reports::ReportOutbox;
pub(crate) use reports::{FLUSH_TIMEOUT_MS, HandedOverReport};
use sending::RenewalBatches;
pub use session::CheckoutTerms;
use session::{AskingStage, EndingStage, Hedge, LapsedStage, Session, SessionStage};
use silence::SilenceDetector;

use crate::error::{CheckinError, CheckoutError, Denial};
pub use crate::router::{NodeIndex, Router};
pub use crate::usage::Unreported;

/// The number of a session within its client. The session's guard has the same number.
pub type CheckoutKey = u64;
/// The number of a cluster within its client. It is 0, unless the client's addresses have led to several.
pub(crate) type ClusterIndex = usize;
/// The number of a gRPC request within its client.
pub type RpcId = u64;

/// A gRPC request to a node.
#[derive(Clone, Debug, PartialEq)]
pub struct OutgoingRpc {
    pub id: RpcId,
    pub node: NodeIndex,
    /// The timeout of the request. This is a duration, not a point in time.
    pub deadline_ms: u64,
    pub items: RpcItems,
}

/// The payload of an RPC. Checkouts, renewals and check-ins have one item for each session.
#[derive(Clone, Debug, PartialEq)]
pub enum RpcItems {
    Checkout(Vec<v1::CheckoutItem>),
    Renew(Vec<v1::RenewItem>),
    Checkin(Vec<v1::CheckinItem>),
    /// Asks whether the node grants licenses. This needs no checkout.
    Health,
    /// Reports the usage of checkouts.
    Report {
        number: u64,
        items: Vec<v1::ReportItem>,
        /// The age of the oldest usage in this report.
        age_ms: u64,
        /// Only in a retry.
        first_attempt_clock_ms: Option<u64>,
    },
}

/// The answers of a node, in the order of the items.
#[derive(Clone, Debug)]
pub enum RpcAnswers {
    Checkout(Vec<v1::CheckoutAnswer>),
    Renew(Vec<v1::RenewAnswer>),
    Checkin(Vec<v1::CheckinAnswer>),
    Health { is_serving: bool },
    Report(ReportAnswer),
}

/// A request that failed as a whole.
#[derive(Clone, Debug)]
pub struct RpcFailure {
    /// The node certainly did nothing: the request never left the engine, or the node reports so.
    pub was_not_done: bool,
    pub detail: String,
}

/// An event for guards and observers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClientNotice {
    /// A node granted the first license, or a replacement for an expired one.
    Granted { key: CheckoutKey, sent_ms: u64, valid_until_ms: u64 },
    /// A renewal has moved the deadline.
    Extended { key: CheckoutKey, valid_until_ms: u64 },
    /// The license has expired. The first notice has no `denied`. The notice is repeated with
    /// `denied` each time a node denies a new license. After [`Denial::is_eviction`], the session
    /// stays lapsed.
    Lapsed { key: CheckoutKey, since_ms: u64, denied: Option<Denial> },
    /// The first checkout has failed, so there is no guard.
    Refused { key: CheckoutKey, error: CheckoutError },
    /// The guard is gone. Its check-in is not sent yet.
    Ended { key: CheckoutKey },
    /// The check-in has completed or failed, and the session is removed.
    CheckedIn { key: CheckoutKey, result: Result<(), CheckinError> },
    /// A node did not count some reported usage, because of a mistake in the engine. `feature` is
    /// empty if the node rejected the whole report.
    Uncounted { feature: String, reason: String },
}

/// The timeouts for one attempt and for a whole checkout. See [`crate::Deadlines`].
#[derive(Clone, Copy, Debug)]
pub struct MachineTimeouts {
    pub call_ms: u64,
    pub checkout_ms: u64,
}

/// The state of all checkouts of one client.
#[derive(Debug)]
pub struct ClientMachine {
    timeouts: MachineTimeouts,
    router: Router,
    /// One for each node, with the router's indexes.
    links: Vec<NodeLink>,
    /// Boxed, because the map moves its values at each insertion and removal.
    sessions: BTreeMap<CheckoutKey, Box<Session>>,
    /// How many sessions are `Asking`.
    asking_count: usize,
    /// The timer queue: when each session is due, earliest first.
    schedule: BTreeSet<(u64, CheckoutKey)>,
    in_flight: BTreeMap<RpcId, InFlightRpc>,
    /// The RPCs in flight that carry a canceled checkout. They may bring a license to check in.
    canceled_rpcs: BTreeSet<RpcId>,
    /// When to abort which RPC.
    planned_aborts: BTreeSet<(u64, RpcId)>,
    /// The RPCs that the driver has yet to abort.
    rpcs_to_abort: BTreeSet<RpcId>,
    next_key: CheckoutKey,
    next_rpc_id: RpcId,
    /// When to check next whether running checkouts can move to a better node.
    next_move_planning_ms: u64,
    /// Request ids count up from a random 128-bit number, so that no two engines use the same id.
    next_request_id: u128,
    returning_units: returning_units::ReturningUnits,
    retry_windows: retry_window::RetryWindows,
    reports: ReportOutbox,
    failures: FailureOutbox,
    /// RPCs that the driver has not taken yet.
    outgoing_rpcs: Vec<OutgoingRpc>,
    /// Notices that the driver has not taken yet.
    notices: Vec<ClientNotice>,
}

/// The requests to one node.
#[derive(Debug, Default)]
struct NodeLink {
    detector: SilenceDetector,
    /// How many checkouts in flight may wait in the node's queue.
    waiting_count: usize,
    /// Why the node is down.
    last_failure: Option<String>,
    overload: Option<overload::Overload>,
    unanswered: unanswered::UnansweredCheckouts,
}

/// An RPC that has not completed yet.
#[derive(Debug, Default)]
struct InFlightRpc {
    node: NodeIndex,
    sent_ms: u64,
    /// The sessions that the request is for, in the order of its items.
    keys: Vec<CheckoutKey>,
    /// The request is a checkout that may wait in the node's queue.
    is_waiting: bool,
    /// The request is aborted, now or soon, so its failure says nothing about the node.
    is_aborted: bool,
    is_ping: bool,
}

/// The maximum number of checkouts that wait for a grant. A node's queue has the same limit.
pub(crate) const MAX_PENDING_CHECKOUTS: usize = 10_000;
/// How long the client tries to check in. This is the default lifetime of a checkout, after which
/// the units become free anyway.
const CHECKIN_TIMEOUT_MS: u64 = 30_000;

impl ClientMachine {
    /// `first_request_id` must be random, because the ids of checkout requests count up from it.
    pub fn new(timeouts: MachineTimeouts, router: Router, first_request_id: u128) -> Self {
        Self {
            timeouts,
            links: router.order().iter().map(|_| NodeLink::default()).collect(),
            router,
            sessions: BTreeMap::new(),
            asking_count: 0,
            schedule: BTreeSet::new(),
            in_flight: BTreeMap::new(),
            canceled_rpcs: BTreeSet::new(),
            planned_aborts: BTreeSet::new(),
            rpcs_to_abort: BTreeSet::new(),
            next_key: 1,
            next_rpc_id: 1,
            next_move_planning_ms: 0,
            next_request_id: first_request_id,
            returning_units: Default::default(),
            retry_windows: retry_window::RetryWindows::default(),
            reports: ReportOutbox::default(),
            failures: FailureOutbox::default(),
            outgoing_rpcs: Vec::new(),
            notices: Vec::new(),
        }
    }

    /// Starts a checkout. Returns `None` if too many are already waiting.
    pub fn checkout(&mut self, now_ms: u64, terms: CheckoutTerms) -> Option<CheckoutKey> {
        if self.asking_count >= MAX_PENDING_CHECKOUTS {
            return None;
        }
        self.asking_count += 1;
        let asking = AskingStage {
            request_id: self.new_request_id(),
            started_ms: now_ms,
            // A point in time, unlike `OutgoingRpc::deadline_ms`.
            deadline_ms: now_ms + terms.wait_ms + self.timeouts.checkout_ms,
            next_try_ms: now_ms,
            last_denial: None,
            last_failure: None,
            hedge: Hedge::NotSent,
            denied_by: Vec::new(),
            first_shortage_ms: None,
            expects_detour: false,
            may_overtake_checkin: terms.wait_ms == 0 && self.may_overtake_checkin(&terms),
        };
        let key = self.add_session(Session::new(terms, SessionStage::Asking(asking)));
        self.tick(now_ms);
        Some(key)
    }

    /// Returns the counters to which the guard adds the usage of its checkout. They hold the usage
    /// that is not reported to a node yet.
    pub fn unreported(&self, key: CheckoutKey) -> Option<Arc<Unreported>> {
        self.sessions.get(&key).map(|session| Arc::clone(&session.unreported))
    }

    /// Reports that the engine has released a guard, by dropping it or checking it in. The session
    /// starts its check-in as soon as it has no RPC in flight.
    pub fn depart(&mut self, now_ms: u64, key: CheckoutKey) {
        let Some(session) = self.sessions.get_mut(&key) else { return };
        if session.is_checkin_deferred {
            return;
        }
        // Record how long the engine ran without a valid license (the overrun). This can also apply
        // to a `Held` session, if its license has expired since the last `tick`.
        if let SessionStage::Held(held) = &session.stage
            && now_ms >= held.valid_until_ms
        {
            session.overrun_ms += now_ms - held.valid_until_ms;
            self.failures.add_lapse(held.valid_until_ms, &held.receipt, [0; 16], held.last_denial);
        }
        if let SessionStage::Lapsed(lapsed) = &session.stage {
            session.overrun_ms += now_ms.saturating_sub(lapsed.since_ms);
        }
        session.is_checkin_deferred = true;
        self.returning_units.last_ended = Some(key);
        let renewal = session.in_flight_rpc.and_then(|rpc| self.in_flight.get(&rpc));
        if renewal.zip(session.stage.held()).is_some_and(|(rpc, held)| rpc.node != held.node) {
            self.returning_units.expect_detour(now_ms);
        }
        self.notices.push(ClientNotice::Ended { key });
        // If an RPC is in flight, the check-in waits for it, because it may bring a new receipt.
        if session.in_flight_rpc.is_none() {
            self.become_ending(now_ms, key);
        }
        self.reschedule(key);
        self.tick(now_ms);
    }

    /// Does everything that is due. Call it at [`ClientMachine::next_wake`] at the latest.
    pub fn tick(&mut self, now_ms: u64) {
        self.plan_due_moves(now_ms);
        self.abort_due_rpcs(now_ms);
        self.detect_silence(now_ms);
        let mut renewals = RenewalBatches::new();
        while let Some((due_ms, key)) = self.schedule.first().copied()
            && due_ms <= now_ms
        {
            self.schedule.pop_first();
            let Some(session) = self.sessions.get_mut(&key) else { continue };
            session.due_ms = None;
            // Each branch schedules the session again, ends it, or adds it to a batch. Sending the
            // batch then schedules it.
            match &session.stage {
                SessionStage::Asking(_) => self.send_checkout(now_ms, key),
                SessionStage::Lapsed(_) => self.send_checkout_after_lapse(now_ms, key),
                SessionStage::Held(held) if held.valid_until_ms <= now_ms => {
                    let since_ms = held.valid_until_ms;
                    self.become_lapsed(now_ms, key, since_ms);
                }
                SessionStage::Held(_) => self.batch_or_queue_renewal(now_ms, key, &mut renewals),
                SessionStage::Ending(_) => self.send_checkin(now_ms, key),
            }
        }
        self.batch_retries(now_ms, &mut renewals);
        // Renewals that are due soon join those that are sent anyway, which saves RPCs.
        if !renewals.is_empty() {
            self.batch_early_renewals(now_ms, &mut renewals);
        }
        self.send_renewals(now_ms, renewals);
        self.check_in_unanswered(now_ms);
        self.send_reports(now_ms);
        self.send_due_pings(now_ms);
    }

    /// Returns when [`ClientMachine::tick`] has something to do next, or `None` if no timer is
    /// pending. An idle machine has no timer, but a tick still sends the pings that are due.
    pub fn next_wake(&self) -> Option<u64> {
        let next_session_ms = self.schedule.first().map(|(due_ms, _)| *due_ms);
        let detectors_ms = self.links.iter().filter_map(|link| link.detector.next_wake());
        let next_abort_ms = self.planned_aborts.first().map(|(due_ms, _)| *due_ms);
        let timers_ms = detectors_ms.chain(next_session_ms).chain(next_abort_ms);
        let next_ms = timers_ms.chain(self.next_report_ms()).min()?;
        Some(self.router.next_ping().map_or(next_ms, |(ping_ms, _)| ping_ms.min(next_ms)))
    }

    /// Takes the requests to send. Until then, further checkouts and check-ins join them. So pass
    /// in all events that are ready, and then send at once: each renewal states how long ago its
    /// license was last extended, and a delay would make that value too low.
    pub fn take_calls(&mut self) -> Vec<OutgoingRpc> {
        std::mem::take(&mut self.outgoing_rpcs)
    }

    /// Takes the events for guards and observers, oldest first.
    pub fn take_notices(&mut self) -> Vec<ClientNotice> {
        std::mem::take(&mut self.notices)
    }

    /// Like [`ClientMachine::take_notices`], into a buffer that the caller uses again.
    pub(crate) fn move_notices_to(&mut self, buffer: &mut Vec<ClientNotice>) {
        buffer.append(&mut self.notices);
    }

    /// Whether there are no sessions, and no canceled checkouts that may still be granted. A usage
    /// report may still be pending.
    pub fn is_empty(&self) -> bool {
        self.sessions.is_empty() && self.canceled_rpcs.is_empty()
    }

    /// Whether any session is ending, that is, has a check-in that no node has acknowledged yet.
    pub fn has_endings(&self) -> bool {
        let mut sessions = self.sessions.values();
        sessions.any(|session| {
            session.is_checkin_deferred || matches!(session.stage, SessionStage::Ending(_))
        })
    }

    /// Returns how many sessions are asking, held, lapsed and ending. A request with canceled
    /// checkouts counts as asking until it ends.
    pub fn counts(&self) -> [usize; 4] {
        let mut counts = [self.canceled_rpcs.len(), 0, 0, 0];
        for session in self.sessions.values() {
            counts[match session.stage {
                SessionStage::Asking(_) => 0,
                SessionStage::Held(_) => 1,
                SessionStage::Lapsed(_) => 2,
                SessionStage::Ending(_) => 3,
            }] += 1;
        }
        counts
    }

    /// Moves a `Held` session to `Lapsed`, and requests a new license at once, unless it is evicted.
    fn become_lapsed(&mut self, now_ms: u64, key: CheckoutKey, since_ms: u64) {
        let request_id = self.new_request_id();
        let Some(session) = self.sessions.get_mut(&key) else { return };
        let SessionStage::Held(held) = &mut session.stage else { return };
        let receipt = std::mem::take(&mut held.receipt);
        let node = held.node;
        let may_be_extended = held.has_sent_renewal
            && matches!(
                verdict::for_renewal(held.last_denial),
                verdict::RenewVerdict::TryOtherNode
            );
        let is_evicted = session.eviction.is_some();
        // A call that has ended by now has lost nothing, and the cluster knows of an eviction.
        if !session.is_checkin_deferred && !is_evicted {
            self.failures.add_lapse(since_ms, &receipt, request_id, held.last_denial);
        }
        self.reports.add_session_usage(&receipt, session);
        session.stage = SessionStage::Lapsed(LapsedStage {
            since_ms,
            receipt,
            node,
            may_be_extended,
            request_id,
            next_try_ms: now_ms,
        });
        // A new request begins, so stop avoiding the nodes that denied the previous one.
        session.denied_until.clear();
        // Stop waiting for a renewal in flight, because its answer can't extend this license any
        // more.
        session.in_flight_rpc = None;
        self.notices.push(ClientNotice::Lapsed { key, since_ms, denied: None });
        if !is_evicted {
            self.send_checkout_after_lapse(now_ms, key);
        }
    }

    /// Moves a session to `Ending`, in which it sends its check-in.
    fn become_ending(&mut self, now_ms: u64, key: CheckoutKey) {
        let Some(session) = self.sessions.get_mut(&key) else { return };
        let ending = match &mut session.stage {
            SessionStage::Held(held) => EndingStage {
                license: Some(last_renewal::UnbrokenLicense {
                    last_success_sent_ms: held.last_success_sent_ms,
                    valid_until_ms: held.valid_until_ms,
                    uncounted_ms: now_ms.saturating_sub(held.counted_until_ms),
                }),
                is_unbroken: held.is_unbroken,
                takes_detour: held.has_moved
                    || self.router.order().first() != Some(&held.node)
                    || self.router.has_failed_since(held.node, held.last_success_sent_ms),
                ..EndingStage::new(now_ms, std::mem::take(&mut held.receipt), held.node)
            },
            SessionStage::Lapsed(lapsed) => {
                EndingStage::new(now_ms, std::mem::take(&mut lapsed.receipt), lapsed.node)
            }
            SessionStage::Asking(_) | SessionStage::Ending(_) => return,
        };
        // The check-in starts now.
        session.is_checkin_deferred = false;
        // A new request begins, so stop avoiding the nodes that denied the previous one.
        session.denied_until.clear();
        self.reports.add_session_usage(&ending.receipt, session);
        session.stage = SessionStage::Ending(ending);
    }

    /// Checks in an orphan: a checkout that a node granted or renewed in an answer that arrived too
    /// late. The check-in gets its own session, which has no guard.
    fn check_in_orphan(&mut self, now_ms: u64, receipt: Vec<u8>, node: NodeIndex) {
        // The terms are empty, because this session never requests a license.
        let terms = CheckoutTerms::default();
        let ending = EndingStage::new(now_ms, receipt, node);
        self.add_session(Session::new(terms, SessionStage::Ending(ending)));
    }

    /// Checks in the expired checkout of a lapsed session, once, if a node may have extended it.
    /// Otherwise its units would stay in use for a whole lifetime. Call this when `node` has shown
    /// that it serves again, so that an outage sees no additional requests.
    fn check_in_expired_checkout(&mut self, now_ms: u64, key: CheckoutKey, node: NodeIndex) {
        if let Some(session) = self.sessions.get_mut(&key)
            && let SessionStage::Lapsed(lapsed) = &mut session.stage
            && std::mem::take(&mut lapsed.may_be_extended)
        {
            let receipt = lapsed.receipt.clone();
            self.check_in_orphan(now_ms, receipt, node);
        }
    }

    fn fail_checkout(&mut self, key: CheckoutKey, error: CheckoutError) {
        self.remove_session(key);
        self.notices.push(ClientNotice::Refused { key, error });
    }

    fn finish_checkin(&mut self, key: CheckoutKey, result: Result<(), CheckinError>) {
        self.remove_session(key);
        self.notices.push(ClientNotice::CheckedIn { key, result });
    }

    fn add_session(&mut self, session: Session) -> CheckoutKey {
        let key = self.new_key();
        self.sessions.insert(key, Box::new(session));
        self.reschedule(key);
        key
    }

    fn remove_session(&mut self, key: CheckoutKey) {
        let Some(session) = self.sessions.remove(&key) else { return };
        if let SessionStage::Asking(_) = session.stage {
            self.asking_count -= 1;
        }
        if let Some(due_ms) = session.due_ms {
            self.schedule.remove(&(due_ms, key));
        }
    }

    /// Updates the session's entry in `schedule` after its state has changed.
    fn reschedule(&mut self, key: CheckoutKey) {
        let Some(session) = self.sessions.get_mut(&key) else { return };
        let next_due_ms = session.next_due_ms();
        if session.due_ms == next_due_ms {
            return;
        }
        if let Some(due_ms) = session.due_ms {
            self.schedule.remove(&(due_ms, key));
        }
        session.due_ms = next_due_ms;
        if let Some(due_ms) = next_due_ms {
            self.schedule.insert((due_ms, key));
        }
    }

    fn new_key(&mut self) -> CheckoutKey {
        self.next_key += 1;
        self.next_key - 1
    }

    fn new_request_id(&mut self) -> [u8; 16] {
        let id = self.next_request_id;
        self.next_request_id = self.next_request_id.wrapping_add(1);
        id.to_be_bytes()
    }
}

impl EndingStage {
    fn new(now_ms: u64, receipt: Vec<u8>, node: NodeIndex) -> Self {
        Self {
            receipt,
            node,
            deadline_ms: now_ms + CHECKIN_TIMEOUT_MS,
            next_try_ms: now_ms,
            last_failure: None,
            license: None,
            has_sent_checkin: false,
            takes_detour: false,
            is_unbroken: false,
        }
    }
}
