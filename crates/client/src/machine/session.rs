//! One checkout as the engine sees it: what it holds, until when, and what to do next.

use std::collections::BTreeMap;
use std::sync::Arc;

use leasehold_proto::v1::{CheckoutLine, FeatureUsage};

use super::RpcId;
use super::moves::PlannedMove;
use crate::error::Denial;
use crate::router::NodeIndex;
use crate::usage::Unreported;

/// What an engine asks for in a checkout. It is the same in each attempt.
#[derive(Clone, Debug)]
pub struct CheckoutTerms {
    pub lines: Vec<CheckoutLine>,
    pub wait_ms: u64,
    /// `YYYY-MM-DD`, or empty.
    pub build_date: String,
}

/// The checkout of one guard. A session without a guard only checks in what a node granted too
/// late.
#[derive(Debug)]
pub(super) struct Session {
    pub(super) request: CheckoutTerms,
    pub(super) stage: SessionStage,
    /// The request whose answer this session waits for.
    pub(super) in_flight_call: Option<RpcId>,
    /// The nodes that denied this session's request, each with the time until which this session
    /// avoids it. These nodes may still serve other sessions.
    pub(super) denied_until: BTreeMap<NodeIndex, u64>,
    /// When this session is due next. The book's schedule has the same time.
    pub(super) due_ms: Option<u64>,
    /// The guard is gone. The session is checked in as soon as no answer is outstanding.
    pub(super) is_guard_dropped: bool,
    /// The session waits, because no node may be asked now. It is retried as soon as a node
    /// recovers.
    pub(super) is_deferred: bool,
    /// The guard adds usage here, and requests report it.
    pub(super) unreported: Arc<Unreported>,
    /// How long the engine used an expired license. Time that a request has reported is not
    /// included.
    pub(super) overrun_ms: u64,
    /// The usage and the overrun that the request in progress carries.
    pub(super) in_flight_usage: SessionUsage,
    /// Whether the client sends this checkout's usage in numbered `SessionUsage` requests, and not with
    /// renewals and check-ins.
    pub(super) has_numbered_reports: bool,
}

/// What an engine reports with a receipt: everything since its last report.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct SessionUsage {
    pub(super) usage: Vec<FeatureUsage>,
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
    pub(super) request_id: [u8; 16],
    pub(super) started_ms: u64,
    pub(super) deadline_ms: u64,
    pub(super) next_try_ms: u64,
    pub(super) last_denial: Option<Denial>,
    pub(super) last_failure: String,
}

/// A license that is valid until `valid_until_ms`.
#[derive(Debug)]
pub(super) struct HeldStage {
    pub(super) receipt: Vec<u8>,
    pub(super) node: NodeIndex,
    /// When the attempt was sent that granted this license or last extended it.
    pub(super) extension_sent_ms: u64,
    pub(super) valid_until_ms: u64,
    pub(super) next_try_ms: u64,
    /// The planned move to a better node.
    pub(super) planned_move: Option<PlannedMove>,
}

/// The license has expired, and the guard still exists. The client tries to get a new license.
#[derive(Debug)]
pub(super) struct LapsedStage {
    pub(super) since_ms: u64,
    /// The receipt of the expired checkout. This receipt can't be renewed. It is kept for a
    /// check-in, which reports the overrun.
    pub(super) receipt: Vec<u8>,
    pub(super) node: NodeIndex,
    pub(super) request_id: [u8; 16],
    pub(super) next_try_ms: u64,
}

/// The engine no longer uses the license, and the check-in must reach a node.
#[derive(Debug)]
pub(super) struct EndingStage {
    pub(super) receipt: Vec<u8>,
    pub(super) node: NodeIndex,
    pub(super) deadline_ms: u64,
    pub(super) next_try_ms: u64,
    pub(super) last_failure: String,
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
            request: terms,
            stage,
            in_flight_call: None,
            denied_until: BTreeMap::new(),
            due_ms: None,
            is_guard_dropped: false,
            is_deferred: false,
            unreported: Arc::default(),
            overrun_ms: 0,
            in_flight_usage: SessionUsage::default(),
            has_numbered_reports: false,
        }
    }

    /// Takes the report for the request that is about to be sent. The report of an earlier request
    /// is dropped, because a node may have counted it.
    pub(super) fn take_usage_for_request(&mut self) -> SessionUsage {
        self.in_flight_usage =
            if self.has_numbered_reports { SessionUsage::default() } else { self.take_usage() };
        self.in_flight_usage.clone()
    }

    /// Takes what the engine did since this was last called.
    pub(super) fn take_usage(&mut self) -> SessionUsage {
        let mut usage = self.unreported.take();
        // A report may contain only features of its own checkout.
        usage.retain(|done| self.request.lines.iter().any(|line| line.feature == done.feature));
        SessionUsage { usage, overrun_ms: std::mem::take(&mut self.overrun_ms) }
    }

    /// Whether there is work that no report has.
    pub(super) fn has_unreported_usage(&self) -> bool {
        self.overrun_ms > 0 || !self.unreported.is_empty()
    }

    /// Takes back the last report, because the node has counted nothing of it. The next request
    /// reports it again.
    pub(super) fn restore_in_flight_usage(&mut self) {
        let SessionUsage { usage, overrun_ms } = std::mem::take(&mut self.in_flight_usage);
        self.unreported.put_back(usage);
        self.overrun_ms += overrun_ms;
    }

    /// Returns when this session is due next, or `None` if only an answer can change it.
    pub(super) fn next_due_ms(&self) -> Option<u64> {
        let is_idle = self.in_flight_call.is_none();
        match &self.stage {
            SessionStage::Asking(asking) => {
                is_idle.then(|| asking.next_try_ms.min(asking.deadline_ms))
            }
            SessionStage::Held(held) if is_idle => {
                let move_at_ms =
                    held.planned_move.as_ref().map_or(u64::MAX, |planned| planned.at_ms);
                Some(held.next_try_ms.min(held.valid_until_ms).min(move_at_ms))
            }
            // While a renewal is in progress, the license can still expire.
            SessionStage::Held(held) => (!self.is_guard_dropped).then_some(held.valid_until_ms),
            SessionStage::Lapsed(lapsed) => is_idle.then_some(lapsed.next_try_ms),
            SessionStage::Ending(ending) => {
                is_idle.then(|| ending.next_try_ms.min(ending.deadline_ms))
            }
        }
    }

    pub(super) fn defer_until(&mut self, until_ms: u64) {
        self.is_deferred = true;
        self.set_next_attempt(until_ms);
    }

    /// Sets the time of the next attempt.
    pub(super) fn set_next_attempt(&mut self, at_ms: u64) {
        match &mut self.stage {
            SessionStage::Asking(asking) => asking.next_try_ms = at_ms,
            SessionStage::Held(held) => held.next_try_ms = at_ms,
            SessionStage::Lapsed(lapsed) => lapsed.next_try_ms = at_ms,
            SessionStage::Ending(ending) => ending.next_try_ms = at_ms,
        }
    }
}
