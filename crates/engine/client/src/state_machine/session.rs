//! The state of one checkout in the client's state machine.
//!
//! The engine (the program that needs licenses) holds a [`crate::Guard`] while it uses a license.
//! The guard's [`Session`] starts in `Asking`, and is `Held` while the license is valid. It becomes
//! `Lapsed` if the license expires, and `Ending` when the guard is dropped. This file has the data
//! of each stage, and the session's next timer.
//!
//! A *receipt* is the opaque token from a node with which the client renews and checks in.
//! *Overrun* is the time for which the engine kept using an expired license.

use std::collections::BTreeMap;
use std::sync::Arc;

use leasehold_wire::v1::{CheckoutLine, Reason};

use super::RpcId;
use super::last_renewal::UnbrokenLicense;
use super::moves::PlannedMove;
use crate::error::Denial;
use crate::router::NodeIndex;
use crate::usage::Unreported;

/// What an engine asks for in a checkout. It is the same in each attempt.
#[derive(Clone, Debug, Default)]
pub struct CheckoutTerms {
    /// The requested features, each with its number of units.
    pub lines: Arc<[CheckoutLine]>,
    /// How long the request may wait in a node's queue for units to become free.
    pub wait_ms: u64,
    /// When the engine's software was built: `YYYY-MM-DD`, or empty.
    pub build_date: String,
    /// Empty: the client's default tenant.
    pub tenant: String,
    /// The wait may have any length, and outlasts each denial that may pass.
    pub is_patient: bool,
    /// The engine has a fallback, so a failure harms no caller.
    pub is_optional: bool,
}

/// The checkout of one guard. If a grant arrives too late to be used, the machine also creates a
/// session without a guard, only to check that grant in.
#[derive(Debug)]
pub(super) struct Session {
    pub(super) terms: CheckoutTerms,
    /// The denial that has taken the license back. The session then never requests another.
    pub(super) eviction: Option<Box<Denial>>,
    pub(super) stage: SessionStage,
    /// The RPC whose answer this session waits for.
    pub(super) in_flight_rpc: Option<RpcId>,
    /// The nodes that denied this session's request, each with the time until which this session
    /// avoids it. These nodes may still serve other sessions.
    pub(super) denied_until: BTreeMap<NodeIndex, u64>,
    /// The time of this session's entry in `ClientMachine::schedule`, if it has one.
    pub(super) due_ms: Option<u64>,
    /// The guard is gone. The check-in starts as soon as no RPC is in flight.
    pub(super) is_checkin_deferred: bool,
    /// The session waits because no node may be asked. It is retried as soon as a node
    /// recovers.
    pub(super) is_deferred: bool,
    /// The cluster that has granted the newest license.
    pub(super) cluster: super::ClusterIndex,
    /// The guard adds usage here, and reports take it.
    pub(super) unreported: Arc<Unreported>,
    /// The overrun that has not been taken for a report yet.
    pub(super) overrun_ms: u64,
}

#[derive(Debug)]
pub(super) enum SessionStage {
    Asking(AskingStage),
    Held(HeldStage),
    Lapsed(LapsedStage),
    Ending(EndingStage),
}

/// The engine waits for the guard's first license.
#[derive(Debug)]
pub(super) struct AskingStage {
    /// The idempotency key of the checkout. All attempts have it, so nodes see one caller.
    pub(super) request_id: [u8; 16],
    pub(super) started_ms: u64,
    /// When the client stops retrying and fails the checkout.
    pub(super) deadline_ms: u64,
    pub(super) next_try_ms: u64,
    /// The error to return at the deadline, if a node has denied the checkout.
    pub(super) last_denial: Option<Denial>,
    /// The error to return at the deadline otherwise. `None` until an attempt has failed.
    pub(super) last_failure: Option<String>,
    pub(super) hedge: Hedge,
    /// The nodes that have given a definite denial, so that it is no use waiting for them.
    pub(super) denied_by: Vec<NodeIndex>,
    /// When a node first had no free unit for this checkout.
    pub(super) first_shortage_ms: Option<u64>,
    /// A check-in was pending when the checkout began: see `returning_units.rs`.
    pub(super) may_overtake_checkin: bool,
    /// It has met a shortage beside a pending check-in, or frozen units.
    pub(super) expects_detour: bool,
}

/// The second request of the current attempt, which goes to another node: see `hedging.rs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Hedge {
    NotSent,
    InFlight(RpcId),
    /// One of the two requests has ended.
    Ended,
}

/// A license that is valid until `valid_until_ms`.
#[derive(Debug)]
pub(super) struct HeldStage {
    pub(super) receipt: Vec<u8>,
    /// The node that granted the checkout or last renewed it.
    pub(super) node: NodeIndex,
    /// When the client sent the last successful checkout or renewal request.
    pub(super) last_success_sent_ms: u64,
    pub(super) valid_until_ms: u64,
    pub(super) next_try_ms: u64,
    /// When to transfer the checkout to a node that the client prefers, if that is planned.
    pub(super) planned_move: Option<PlannedMove>,
    /// Until when `node` may have counted the time in use.
    pub(super) counted_until_ms: u64,
    pub(super) has_sent_renewal: bool,
    /// The current renewal has had its first attempt.
    pub(super) is_retrying: bool,
    /// The next attempt waits for its turn: see `retry_window.rs`.
    pub(super) is_retry_queued: bool,
    /// A renewal has brought a new receipt, so the units may be those of another lease.
    pub(super) has_moved: bool,
    /// The last renewal has brought `receipt`, while the license was valid.
    pub(super) is_unbroken: bool,
    /// Why the current renewal was last denied. `Unspecified`: it was not.
    pub(super) last_denial: Reason,
}

/// The license has expired, and the guard still exists. The client tries to get a new license,
/// unless the call was evicted.
#[derive(Debug)]
pub(super) struct LapsedStage {
    pub(super) since_ms: u64,
    /// The receipt of the expired checkout. This receipt can't be renewed. It is kept for the
    /// check-in and for reports.
    pub(super) receipt: Vec<u8>,
    pub(super) node: NodeIndex,
    /// Whether a node may have extended the expired checkout, for a renewal whose answer never came
    /// or that it denied while the checkout was still moving there.
    pub(super) may_be_extended: bool,
    /// The idempotency key of the checkout that replaces the expired one.
    pub(super) request_id: [u8; 16],
    pub(super) next_try_ms: u64,
}

/// The engine no longer uses the license, and the check-in must reach a node.
#[derive(Debug)]
pub(super) struct EndingStage {
    pub(super) receipt: Vec<u8>,
    /// The node that held the checkout, which is tried first.
    pub(super) node: NodeIndex,
    /// When the client stops retrying the check-in.
    pub(super) deadline_ms: u64,
    pub(super) next_try_ms: u64,
    pub(super) last_failure: Option<String>,
    /// Set while a last renewal is possible: see `last_renewal.rs`.
    pub(super) license: Option<UnbrokenLicense>,
    /// The newest request was a check-in that a node may have executed.
    pub(super) has_sent_checkin: bool,
    /// The units are not free with the first attempt: see `returning_units.rs`.
    pub(super) takes_detour: bool,
    /// A renewal has brought `receipt` while the license was valid, and before any check-in.
    pub(super) is_unbroken: bool,
}

impl AskingStage {
    /// Whether an attempt has ended with a denial or a failure, which the caller can get.
    pub(super) fn has_error(&self) -> bool {
        self.last_denial.is_some() || self.last_failure.is_some()
    }

    /// How much longer the caller is willing to wait for units that are in use.
    pub(super) fn wait_left_ms(&self, now_ms: u64, terms: &CheckoutTerms) -> u64 {
        (self.started_ms + terms.wait_ms).saturating_sub(now_ms)
    }
}

impl SessionStage {
    pub(super) fn held(&self) -> Option<&HeldStage> {
        match self {
            Self::Held(held) => Some(held),
            Self::Asking(_) | Self::Lapsed(_) | Self::Ending(_) => None,
        }
    }
}

impl Session {
    pub(super) fn new(terms: CheckoutTerms, stage: SessionStage) -> Self {
        Self {
            terms,
            eviction: None,
            stage,
            in_flight_rpc: None,
            denied_until: BTreeMap::new(),
            due_ms: None,
            is_checkin_deferred: false,
            is_deferred: false,
            cluster: 0,
            unreported: Arc::default(),
            overrun_ms: 0,
        }
    }

    /// Whether there is usage or overrun that has not been taken for a report yet.
    pub(super) fn has_unreported_usage(&self) -> bool {
        self.overrun_ms > 0 || !self.unreported.is_empty()
    }

    /// Returns when this session is due next, or `None` if only an answer can change it.
    pub(super) fn next_due_ms(&self) -> Option<u64> {
        let is_idle = self.in_flight_rpc.is_none();
        match &self.stage {
            SessionStage::Asking(asking) if is_idle => {
                Some(asking.next_try_ms.min(asking.deadline_ms))
            }
            SessionStage::Asking(asking) => asking.has_error().then_some(asking.deadline_ms),
            SessionStage::Held(held) if is_idle => {
                let move_at_ms =
                    held.planned_move.as_ref().map_or(u64::MAX, |planned| planned.at_ms);
                Some(held.next_try_ms.min(held.valid_until_ms).min(move_at_ms))
            }
            // A renewal is in flight, but the license can expire before the answer arrives. That
            // matters only if the engine still holds the guard.
            SessionStage::Held(held) => (!self.is_checkin_deferred).then_some(held.valid_until_ms),
            SessionStage::Lapsed(_) if self.eviction.is_some() => None,
            SessionStage::Lapsed(lapsed) => is_idle.then_some(lapsed.next_try_ms),
            SessionStage::Ending(ending) => {
                is_idle.then(|| ending.next_try_ms.min(ending.deadline_ms))
            }
        }
    }

    /// Postpones the next attempt, because no node is available before `until_ms`.
    pub(super) fn defer_until(&mut self, until_ms: u64) {
        self.is_deferred = true;
        self.set_next_attempt(until_ms);
    }

    pub(super) fn set_next_attempt(&mut self, at_ms: u64) {
        match &mut self.stage {
            SessionStage::Asking(asking) => asking.next_try_ms = at_ms,
            SessionStage::Held(held) => held.next_try_ms = at_ms,
            SessionStage::Lapsed(lapsed) => lapsed.next_try_ms = at_ms,
            SessionStage::Ending(ending) => ending.next_try_ms = at_ms,
        }
    }
}
