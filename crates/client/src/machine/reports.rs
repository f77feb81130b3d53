//! Reports of the work that the vendor bills. The client sends a report again, at any node, until a
//! node has answered it. The cluster counts each report once, by its number.
//!
//! ```text
//!  guards ─▶ waiting: work that no report has ─▶ open: one report without an answer ─▶ counted
//! ```

use std::collections::BTreeMap;

use leasehold_proto::v1::{FeatureUsage, ReportItem, ReportResponse};
use leasehold_types::limits::ITEMS_PER_CALL_MAX;

use super::session::{HeldStage, LapsedStage, Session, SessionStage, SessionUsage};
use super::{ClientMachine, ClientNotice, RpcId, RpcItems};
use crate::router::RouteDecision;

/// The answer to a report.
#[derive(Clone, Debug)]
pub enum ReportAnswer {
    Counted(ReportResponse),
    /// No node accepts the report, because something is wrong with it.
    Refused {
        detail: String,
    },
}

/// What the client has to report.
#[derive(Debug, Default)]
pub(super) struct ReportOutbox {
    pending_items: Vec<ReportItem>,
    /// The earliest time at which the work without a report may have been done. This is when the
    /// last report was made.
    oldest_usage_ms: u64,
    unacknowledged: Option<UnacknowledgedReport>,
    last_number: u64,
    /// When to gather the work of running calls, and to make the next report.
    next_report_ms: u64,
    /// Whether there may be something to report.
    may_have_usage: bool,
}

#[derive(Debug)]
struct UnacknowledgedReport {
    number: u64,
    items: Vec<ReportItem>,
    /// The earliest time at which this work may have been done.
    oldest_usage_ms: u64,
    created_ms: u64,
    next_try_ms: u64,
    call: Option<RpcId>,
}

/// The time from one report to the next, until a node asks for another pace.
const REPORT_INTERVAL_MS: u64 = 10_000;
/// The pause before an overloaded node, or the only node, is asked again.
const REPORT_RETRY_DELAY_MS: u64 = 500;
/// How long `Client::flush` and the end of the client wait for a node to answer the last reports.
const FLUSH_TIMEOUT_MS: u64 = 30_000;

impl ClientMachine {
    /// Makes a report if one is due, and sends the open one unless a node has it.
    pub(super) fn send_reports(&mut self, now_ms: u64) {
        if self.reports.next_report_ms <= now_ms {
            self.reports.may_have_usage = self.collect_usage();
            self.reports.next_report_ms = now_ms + REPORT_INTERVAL_MS;
            self.reports.start_next_report(now_ms);
            if self.reports.pending_items.is_empty() {
                self.reports.oldest_usage_ms = now_ms;
            }
        }
        let Some(open) = self.reports.unacknowledged.as_mut().filter(|open| open.call.is_none())
        else {
            return;
        };
        if open.next_try_ms > now_ms {
            return;
        }
        match self.router.route(now_ms, None, &BTreeMap::new()) {
            RouteDecision::WaitUntil(until_ms) => open.next_try_ms = until_ms.max(now_ms + 1),
            RouteDecision::Node(node) => {
                open.call = Some(self.next_call);
                let items = RpcItems::Report {
                    number: open.number,
                    items: open.items.clone(),
                    age_ms: now_ms - open.oldest_usage_ms,
                };
                self.send(now_ms, node, self.timeouts.call_ms, Vec::new(), items);
            }
        }
    }

    /// Takes over the work of the running calls. Returns whether there are any.
    fn collect_usage(&mut self) -> bool {
        let mut has_calls = false;
        for session in self.sessions.values_mut().filter(|session| session.has_numbered_reports) {
            has_calls = true;
            // A call goes on after its license has lapsed, and an expired receipt is enough for a report.
            if let SessionStage::Held(HeldStage { receipt, .. })
            | SessionStage::Lapsed(LapsedStage { receipt, .. }) = &session.stage
            {
                let receipt = receipt.clone();
                self.reports.add_session_usage(&receipt, session);
            }
        }
        has_calls
    }

    /// Handles the end of a request. `None`: the request has failed. Returns whether it was a report.
    pub(super) fn on_report_ended(
        &mut self,
        now_ms: u64,
        call: RpcId,
        answer: Option<ReportAnswer>,
    ) -> bool {
        let Some(open) =
            self.reports.unacknowledged.as_mut().filter(|open| open.call == Some(call))
        else {
            return false;
        };
        open.call = None;
        open.next_try_ms = now_ms + REPORT_RETRY_DELAY_MS;
        let Some(answer) = answer else { return true };
        let next_ms = match answer {
            ReportAnswer::Counted(ReportResponse { uncounted, next_after_ms }) => {
                for work in uncounted {
                    let (feature, reason) = (work.feature, work.reason);
                    self.notices.push(ClientNotice::Uncounted { feature, reason });
                }
                now_ms + next_after_ms
            }
            ReportAnswer::Refused { detail } => {
                let feature = String::new();
                self.notices.push(ClientNotice::Uncounted { feature, reason: detail });
                now_ms + REPORT_INTERVAL_MS
            }
        };
        self.reports.unacknowledged = None;
        // If the last report had no room for all work, the next one follows at once.
        let is_full = self.reports.pending_items.len() >= ITEMS_PER_CALL_MAX;
        self.reports.next_report_ms = if is_full { now_ms } else { next_ms };
        true
    }

    /// Has all work reported now, and not with the next regular report.
    pub fn hurry_reports(&mut self, now_ms: u64) {
        if self.reports.unacknowledged.is_none() && self.has_unreported_usage() {
            self.reports.next_report_ms = now_ms;
            self.tick(now_ms);
        }
    }

    fn has_unreported_usage(&self) -> bool {
        let mut held = self.sessions.values().filter(|session| session.has_numbered_reports);
        !self.reports.pending_items.is_empty() || held.any(|session| session.has_unreported_usage())
    }

    /// Whether work is still being reported. After 30 s without an answer, this is `false`.
    pub fn is_reporting(&self, now_ms: u64) -> bool {
        match &self.reports.unacknowledged {
            Some(open) => now_ms < open.created_ms + FLUSH_TIMEOUT_MS,
            None => self.has_unreported_usage(),
        }
    }

    pub(crate) fn has_unacknowledged_report(&self) -> bool {
        self.reports.unacknowledged.is_some()
    }

    /// When to send a report next.
    pub(super) fn next_report_ms(&self) -> Option<u64> {
        match &self.reports.unacknowledged {
            Some(open) => open.call.is_none().then_some(open.next_try_ms),
            None => self.reports.may_have_usage.then_some(self.reports.next_report_ms),
        }
    }
}

impl ReportOutbox {
    /// Has the work of a new checkout reported.
    pub(super) fn expect_usage(&mut self) {
        self.may_have_usage = true;
    }

    /// Adds all work of a session. One item has room for only so much of it.
    pub(super) fn add_session_usage(&mut self, receipt: &[u8], session: &mut Session) {
        while session.has_unreported_usage() {
            self.add(receipt.to_vec(), session.take_usage());
        }
    }

    fn add(&mut self, receipt: Vec<u8>, work: SessionUsage) {
        let SessionUsage { mut usage, overrun_ms } = work;
        usage.retain(|done: &FeatureUsage| {
            done.recognitions > 0 || done.syntheses > 0 || done.cpa_results > 0
        });
        if !usage.is_empty() || overrun_ms > 0 {
            self.pending_items.push(ReportItem { receipt: receipt.into(), usage, overrun_ms });
            self.may_have_usage = true;
        }
    }

    fn start_next_report(&mut self, now_ms: u64) {
        if self.unacknowledged.is_some() || self.pending_items.is_empty() {
            return;
        }
        let rest = self.pending_items.split_off(self.pending_items.len().min(ITEMS_PER_CALL_MAX));
        let items = std::mem::replace(&mut self.pending_items, rest);
        self.last_number += 1;
        self.unacknowledged = Some(UnacknowledgedReport {
            number: self.last_number,
            items,
            oldest_usage_ms: self.oldest_usage_ms,
            created_ms: now_ms,
            next_try_ms: now_ms,
            call: None,
        });
    }
}
