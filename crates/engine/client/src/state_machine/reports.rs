//! An outbox for usage reports: the counts, such as recognitions, that the vendor bills.
//!
//! Delivery is at least once, with deduplication. The client retries a report, at any node, until a
//! node has acknowledged it, and the cluster counts each report number once. Only one report is
//! unacknowledged at a time. `ClientMachine::tick` calls `send_reports`, which starts a new report
//! about every 10 s. The usage of a call that has ended goes out *early*, within a second, so that
//! a process that is killed loses little of it.
//!
//! ```text
//!  counters of each session ─▶ pending_items ─▶ unacknowledged: one numbered report ─▶ counted
//! ```
//!
//! A *session* is the client's state for one checkout. Each item of a report names its checkout by
//! the *receipt*, the opaque token that the node returned with the grant. In addition to counts, an
//! item has the *overrun*: how long the application kept using an expired license.
//!
//! The outbox serves the cluster in use. It *hands over* to the [backlog](crate::backlog) the work for any other
//! cluster, and all work when that is to be saved.

use std::collections::{BTreeMap, VecDeque};

use leasehold_types::limits::ITEMS_PER_REQUEST_MAX;
use leasehold_wire::v1::{FeatureUsage, ReportItem, ReportResponse, UncountedWork};

use super::session::{HeldStage, LapsedStage, Session, SessionStage};
use super::{CheckoutKey, ClientMachine, ClientNotice, ClusterIndex, RpcId, RpcItems};
use crate::router::RouteDecision;

/// The answer to a report.
#[derive(Clone, Debug)]
pub enum ReportAnswer {
    Counted(ReportResponse),
    /// The report is invalid, so no node would accept it.
    Refused {
        detail: String,
    },
}

/// A numbered report that the outbox no longer sends.
#[derive(Debug)]
pub(crate) struct HandedOverReport {
    pub(crate) cluster: ClusterIndex,
    pub(crate) number: u64,
    pub(crate) items: Vec<ReportItem>,
    pub(crate) oldest_usage_ms: u64,
    pub(crate) first_attempt_clock_ms: u64,
}

/// The usage that no node has acknowledged yet.
#[derive(Debug, Default)]
pub(super) struct ReportOutbox {
    /// The cluster in use.
    cluster: ClusterIndex,
    /// The last value that the client has seen of each cluster's clock.
    clocks_ms: BTreeMap<ClusterIndex, u64>,
    /// Usage that was collected from sessions, and is not in a report yet.
    pending_items: VecDeque<ReportItem>,
    /// The same for the receipts of other clusters.
    other_items: BTreeMap<ClusterIndex, Vec<ReportItem>>,
    handed_over: Vec<HandedOverReport>,
    /// The last time at which all collected usage had been put into reports. Any usage that still
    /// waits for a report happened later. The next report's age is computed from this time.
    oldest_usage_ms: u64,
    unacknowledged: Option<UnacknowledgedReport>,
    /// When the usage of running checkouts was last collected.
    collected_ms: u64,
    last_number: u64,
    /// How many items nodes have answered, or the backlog has taken. Items are sent in their order.
    answered_items: u64,
    /// Until this many are answered, items go out without a pause: a flush waits for them, or they
    /// had no room in a report.
    urgent_items: u64,
    /// The earliest time for an early report. It is far away while nodes ask for fewer reports.
    early_from_ms: u64,
    /// When to collect the usage of running checkouts, and to start the next report.
    next_report_ms: u64,
    /// Whether there may be something to report. If not, no timer is set for `next_report_ms`.
    may_have_usage: bool,
}

#[derive(Debug)]
struct UnacknowledgedReport {
    number: u64,
    items: Vec<ReportItem>,
    /// No usage in `items` happened before this time.
    oldest_usage_ms: u64,
    created_ms: u64,
    next_try_ms: u64,
    in_flight_rpc: Option<RpcId>,
    /// The cluster's clock before the first attempt, once there was one.
    first_attempt_clock_ms: Option<u64>,
    /// The report is not the periodic one.
    is_early: bool,
}

/// The default time between two reports. A node's answer sets the time until the next one.
const REPORT_INTERVAL_MS: u64 = 10_000;
/// The least time from the start of one report to that of an early one. Each report takes space in
/// the Raft log.
const EARLY_REPORT_INTERVAL_MS: u64 = 1_000;
/// The delay before a failed report is retried. The retry may go to the same node, which may be
/// overloaded.
const REPORT_RETRY_DELAY_MS: u64 = 500;
/// How long `Client::flush` and the client's shutdown wait for a node to acknowledge a report.
pub(crate) const FLUSH_TIMEOUT_MS: u64 = 30_000;

impl ClientMachine {
    /// Starts a report if one is due, and sends the unacknowledged report unless it is in flight or
    /// its retry is not due yet.
    pub(super) fn send_reports(&mut self, now_ms: u64) {
        if self.reports.next_report_ms <= now_ms {
            self.reports.may_have_usage = self.collect_usage();
            self.reports.next_report_ms = now_ms + REPORT_INTERVAL_MS;
            self.reports.collected_ms = now_ms;
            self.reports.start_next_report(now_ms, false);
        } else if self.reports.early_from_ms <= now_ms
            || self.reports.answered_items < self.reports.urgent_items
        {
            self.reports.start_next_report(now_ms, true);
        }
        let clock_ms = self.reports.clock_ms(self.reports.cluster);
        let Some(report) = &mut self.reports.unacknowledged else { return };
        if report.in_flight_rpc.is_some() || report.next_try_ms > now_ms {
            return;
        }
        // Any node accepts a report, so the client neither prefers nor excludes one.
        let preferred_node = None;
        let denied_until = BTreeMap::new();
        match self.router.route(now_ms, preferred_node, &denied_until) {
            // The retry must be in the future, or the timer would fire again at once.
            RouteDecision::WaitUntil(until_ms) => report.next_try_ms = until_ms.max(now_ms + 1),
            RouteDecision::Node(node) => {
                // `queue_rpc` gives this id to the RPC.
                report.in_flight_rpc = Some(self.next_rpc_id);
                let items = RpcItems::Report {
                    number: report.number,
                    items: report.items.clone(),
                    age_ms: now_ms - report.oldest_usage_ms,
                    first_attempt_clock_ms: report.first_attempt_clock_ms,
                };
                report.first_attempt_clock_ms.get_or_insert(clock_ms);
                self.queue_rpc(now_ms, node, self.timeouts.call_ms, items);
            }
        }
    }

    /// Moves the usage of running checkouts into the outbox. Returns whether any checkout runs.
    fn collect_usage(&mut self) -> bool {
        let mut has_running_checkouts = false;
        for session in self.sessions.values_mut() {
            // `Lapsed` sessions are included: the application may finish its work after the license
            // has expired, and nodes accept an expired receipt in a report.
            if let SessionStage::Held(HeldStage { receipt, .. })
            | SessionStage::Lapsed(LapsedStage { receipt, .. }) = &session.stage
            {
                has_running_checkouts = true;
                let receipt = receipt.clone();
                self.reports.add_session_usage(&receipt, session);
            }
        }
        self.reports.hand_over_other_items();
        has_running_checkouts
    }

    /// Enables the report timer, because the session's new license may produce usage.
    pub(super) fn expect_usage(&mut self, key: CheckoutKey) {
        self.reports.may_have_usage = true;
        if let Some(session) = self.sessions.get_mut(&key) {
            session.cluster = self.reports.cluster;
        }
    }

    /// Names the cluster in use, and the last value that the client has seen of its clock.
    pub(crate) fn set_cluster(&mut self, now_ms: u64, cluster: ClusterIndex, clock_ms: u64) {
        if cluster != self.reports.cluster {
            self.hand_over_usage(now_ms);
            self.reports.cluster = cluster;
        }
        self.reports.clocks_ms.insert(cluster, clock_ms);
    }

    /// Numbers all usage that no node has confirmed, for [`Self::take_handed_over`].
    pub(crate) fn hand_over_usage(&mut self, now_ms: u64) {
        self.collect_usage();
        let reports = &mut self.reports;
        let cluster = reports.cluster;
        if let Some(report) = reports.unacknowledged.take() {
            let UnacknowledgedReport { number, items, oldest_usage_ms, .. } = report;
            let first_attempt_clock_ms =
                report.first_attempt_clock_ms.unwrap_or(reports.clock_ms(cluster));
            reports.answered_items += items.len() as u64;
            reports.handed_over.push(HandedOverReport {
                cluster,
                number,
                items,
                oldest_usage_ms,
                first_attempt_clock_ms,
            });
        }
        reports.answered_items += reports.pending_items.len() as u64;
        reports.other_items.entry(cluster).or_default().extend(reports.pending_items.drain(..));
        reports.hand_over_other_items();
        (reports.collected_ms, reports.oldest_usage_ms) = (now_ms, now_ms);
    }

    pub(crate) fn take_handed_over(&mut self) -> Vec<HandedOverReport> {
        std::mem::take(&mut self.reports.handed_over)
    }

    /// Handles the completion of the RPC that carried the unacknowledged report. `answer` is `None`
    /// if the RPC failed. For any other RPC, this does nothing and returns `false`.
    pub(super) fn on_report_ended(
        &mut self,
        now_ms: u64,
        rpc_id: RpcId,
        answer: Option<ReportAnswer>,
    ) -> bool {
        let Some(report) = &mut self.reports.unacknowledged else { return false };
        if report.in_flight_rpc != Some(rpc_id) {
            return false;
        }
        report.in_flight_rpc = None;
        report.next_try_ms = now_ms + REPORT_RETRY_DELAY_MS;
        let Some(answer) = answer else { return true };
        let is_early = report.is_early;
        let was_full = report.items.len() == ITEMS_PER_REQUEST_MAX;
        self.reports.answered_items += report.items.len() as u64;
        let interval_ms = match answer {
            ReportAnswer::Counted(ReportResponse { uncounted, next_after_ms }) => {
                for UncountedWork { feature, reason, .. } in uncounted {
                    self.notices.push(ClientNotice::Uncounted { feature, reason });
                }
                next_after_ms
            }
            ReportAnswer::Refused { detail } => {
                // An empty feature name stands for the whole report.
                let feature = String::new();
                self.notices.push(ClientNotice::Uncounted { feature, reason: detail });
                REPORT_INTERVAL_MS
            }
        };
        self.reports.unacknowledged = None;
        // A longer interval is backpressure, which early reports must respect, too.
        let is_throttled = interval_ms > REPORT_INTERVAL_MS;
        if is_throttled {
            self.reports.early_from_ms = now_ms + interval_ms;
        }
        let pending = self.reports.pending_items.len();
        if was_full || pending >= ITEMS_PER_REQUEST_MAX {
            // What had no room follows at once. The usage of running calls waits for its turn: a
            // busy engine has more of it at each answer.
            self.reports.urgent_items = self.reports.answered_items + pending as u64;
        }
        if is_throttled || !is_early {
            // An early report must not postpone the usage of running calls again and again.
            self.reports.next_report_ms = now_ms + interval_ms;
        }
        true
    }

    /// Reports the pending usage now, without waiting for the next interval.
    pub fn hurry_reports(&mut self, now_ms: u64) {
        if self.reports.unacknowledged.is_none() && self.has_unreported_usage() {
            self.reports.next_report_ms = now_ms;
            self.tick(now_ms);
        }
    }

    /// Reports the usage of all sessions now. Returns the value of [`Self::answered_usage_items`] at
    /// which nodes have all of it.
    pub(super) fn report_all_usage(&mut self, now_ms: u64) -> u64 {
        self.collect_usage();
        let reports = &mut self.reports;
        reports.collected_ms = now_ms;
        let in_report = reports.unacknowledged.as_ref().map_or(0, |report| report.items.len());
        reports.urgent_items =
            reports.answered_items + (in_report + reports.pending_items.len()) as u64;
        self.tick(now_ms);
        self.reports.urgent_items
    }

    pub(super) fn answered_usage_items(&self) -> u64 {
        self.reports.answered_items
    }

    pub(crate) fn has_unconfirmed_usage(&self) -> bool {
        self.has_unacknowledged_report() || self.has_unreported_usage()
    }

    fn has_unreported_usage(&self) -> bool {
        !self.reports.pending_items.is_empty()
            || self.sessions.values().any(|session| session.has_unreported_usage())
    }

    /// Whether usage is still being reported. Returns `false` once a report has been unacknowledged
    /// for 30 s, so that a flush does not wait forever.
    pub fn is_reporting(&self, now_ms: u64) -> bool {
        match &self.reports.unacknowledged {
            Some(report) => now_ms < report.created_ms + FLUSH_TIMEOUT_MS,
            None => self.has_unreported_usage(),
        }
    }

    pub(super) fn has_unacknowledged_report(&self) -> bool {
        self.reports.unacknowledged.is_some()
    }

    /// When to send a report next.
    pub(super) fn next_report_ms(&self) -> Option<u64> {
        match &self.reports.unacknowledged {
            Some(report) => report.in_flight_rpc.is_none().then_some(report.next_try_ms),
            None if !self.reports.pending_items.is_empty() => {
                Some(self.reports.next_report_ms.min(self.reports.early_from_ms))
            }
            None => self.reports.may_have_usage.then_some(self.reports.next_report_ms),
        }
    }
}

impl ReportOutbox {
    /// 0 if it is not known, so that a retry is never billed twice.
    fn clock_ms(&self, cluster: ClusterIndex) -> u64 {
        self.clocks_ms.get(&cluster).copied().unwrap_or(0)
    }

    fn hand_over_other_items(&mut self) {
        for (cluster, items) in std::mem::take(&mut self.other_items) {
            let mut items = items.into_iter();
            while items.len() > 0 {
                self.last_number += 1;
                self.handed_over.push(HandedOverReport {
                    cluster,
                    number: self.last_number,
                    items: items.by_ref().take(ITEMS_PER_REQUEST_MAX).collect(),
                    oldest_usage_ms: self.oldest_usage_ms,
                    first_attempt_clock_ms: self.clock_ms(cluster),
                });
            }
        }
    }

    /// Drains all usage of a session. Each count in an item has a limit, so this may add several
    /// items.
    pub(super) fn add_session_usage(&mut self, receipt: &[u8], session: &mut Session) {
        while session.has_unreported_usage() {
            let mut usage = session.unreported.take();
            usage.retain(|counts: &FeatureUsage| {
                // An item may contain only features of its own checkout.
                session.terms.lines.iter().any(|line| line.feature == counts.feature)
                    && (counts.recognitions > 0 || counts.syntheses > 0 || counts.cpa_results > 0)
            });
            let overrun_ms = std::mem::take(&mut session.overrun_ms);
            if !usage.is_empty() || overrun_ms > 0 {
                let item = ReportItem { receipt: receipt.to_vec().into(), usage, overrun_ms };
                if session.cluster == self.cluster {
                    self.pending_items.push_back(item);
                } else {
                    self.other_items.entry(session.cluster).or_default().push(item);
                }
                self.may_have_usage = true;
            }
        }
    }

    /// Puts as many pending items as fit into a new report, unless a report is unacknowledged.
    fn start_next_report(&mut self, now_ms: u64, is_early: bool) {
        if self.unacknowledged.is_none() && !self.pending_items.is_empty() {
            let count = self.pending_items.len().min(ITEMS_PER_REQUEST_MAX);
            self.last_number += 1;
            self.early_from_ms = now_ms + EARLY_REPORT_INTERVAL_MS;
            self.unacknowledged = Some(UnacknowledgedReport {
                number: self.last_number,
                items: self.pending_items.drain(..count).collect(),
                oldest_usage_ms: self.oldest_usage_ms,
                created_ms: now_ms,
                next_try_ms: now_ms,
                in_flight_rpc: None,
                first_attempt_clock_ms: None,
                is_early,
            });
        }
        if self.pending_items.is_empty() {
            self.oldest_usage_ms = self.collected_ms;
        }
    }
}
