//! Engines that report their work. Each request may be lost or late, and so may its answer.
//!
//! * With numbers: an engine repeats a report, at any node, until a node has answered. Nothing is lost.
//! * Without numbers, as released engines do, and all while some node runs an older version: the work
//!   is in a renewal or a check-in. An engine sends it again only if the node has denied the request.
//!   So work may be lost with a request, but does not count twice.

use leasehold_core::id::{EngineId, NodeId};
use leasehold_core::ledger::Level;
use leasehold_core::ledger::command::Command;
use leasehold_core::usage::{EngineReport, Series, UsageCounts};

use super::MeteringWorld;
use crate::event_counts::EventCounts as Happenings;
use crate::mutation::Mutation;

/// One run of an engine's program.
pub(super) struct MeteringEngine {
    id: EngineId,
    last_number: u64,
    /// Reports that no node has answered.
    unacked_reports: Vec<EngineReport>,
}

/// A request that arrives late at the node with this index.
pub(super) struct DelayedRequest {
    node: usize,
    work: ReportedWork,
}

/// The work in a request.
#[derive(Clone)]
enum ReportedWork {
    Numbered(EngineReport),
    /// In a renewal or a check-in.
    Unnumbered(UsageCounts),
}

impl MeteringEngine {
    pub(super) fn new(number: u8) -> Self {
        Self { id: EngineId([number; 16]), last_number: 0, unacked_reports: Vec::new() }
    }
}

impl MeteringWorld {
    /// An engine does some work, or sends a report.
    pub(super) fn run_engine(&mut self, happenings: &mut Happenings) {
        if !self.delayed_requests.is_empty() && self.rng.chance(100) {
            happenings.count("fault metering report late");
            let late =
                self.delayed_requests.swap_remove(self.rng.index(self.delayed_requests.len()));
            self.receive(late.node, late.work);
            return;
        }
        if self.ledger.level() < Level(2) || self.rng.chance(200) {
            return self.send_unnumbered(happenings);
        }
        let by = self.rng.index(self.engines.len());
        match self.rng.below(10) {
            0..=3 => {
                let counted = self.next_work_item();
                let engine = &mut self.engines[by];
                engine.last_number += 1;
                engine.unacked_reports.push(EngineReport {
                    engine: engine.id,
                    number: engine.last_number,
                    // The node that receives the report sets these.
                    received_ms: 0,
                    series: Series::default(),
                    counted,
                    day: None,
                });
            }
            _ => self.send_report(by, happenings),
        }
    }

    fn send_report(&mut self, by: usize, happenings: &mut Happenings) {
        if self.engines[by].unacked_reports.is_empty() {
            return;
        }
        let which = self.rng.index(self.engines[by].unacked_reports.len());
        if self.mutation == Some(Mutation::ReportRenumbered) {
            let engine = &mut self.engines[by];
            engine.last_number += 1;
            engine.unacked_reports[which].number = engine.last_number;
        }
        let report = ReportedWork::Numbered(self.engines[by].unacked_reports[which].clone());
        let at = self.rng.index(self.nodes.len());
        if self.rng.chance(300) {
            self.delayed_requests.push(DelayedRequest { node: at, work: report.clone() });
        }
        if self.rng.chance(200) {
            happenings.count("fault metering report lost");
            return;
        }
        let is_answered = self.receive(at, report);
        if self.rng.chance(200) {
            happenings.count("fault metering answer lost");
        } else if is_answered {
            self.engines[by].unacked_reports.remove(which);
        }
    }

    /// An engine sends its work with a renewal or a check-in.
    fn send_unnumbered(&mut self, happenings: &mut Happenings) {
        let at = self.rng.index(self.nodes.len());
        let mut work = std::mem::take(&mut self.denied_work);
        work.add_all(&self.next_work_item());
        let sent = ReportedWork::Unnumbered(work.clone());
        let is_answered = match self.rng.below(10) {
            0 => {
                // The node has counted nothing.
                self.denied_work = work;
                return;
            }
            1 => {
                happenings.count("fault metering renewal lost");
                self.record_lost(&work, &UsageCounts::default());
                false
            }
            2 => {
                self.delayed_requests.push(DelayedRequest { node: at, work: sent });
                false
            }
            _ => self.receive(at, sent) && !self.rng.chance(200),
        };
        if !is_answered && self.mutation == Some(Mutation::UnansweredWorkRepeated) {
            self.denied_work = work;
        }
    }

    /// A node receives a request. Returns whether it answers.
    fn receive(&mut self, at: usize, sent: ReportedWork) -> bool {
        if self.nodes[at].is_frozen {
            // The request waits until the process goes on.
            self.delayed_requests.push(DelayedRequest { node: at, work: sent });
            return false;
        }
        match sent {
            ReportedWork::Numbered(report) => self.store_report(at, report),
            ReportedWork::Unnumbered(work) => {
                self.nodes[at].counted.add_all(&work);
                true
            }
        }
    }

    /// A node keeps a report, and answers once the report is on its disk. Returns whether it does.
    fn store_report(&mut self, at: usize, report: EngineReport) -> bool {
        let (series, received_ms) = (self.ledger.usage().totals.series, self.ledger.clock_ms());
        self.record_series(&report.counted);
        let report = EngineReport { received_ms, series, ..report };
        let has_room = self.nodes[at].journal.add_report(report).is_some();
        self.nodes[at].is_saved = false;
        if self.mutation == Some(Mutation::ReportAnsweredUnsaved) {
            return has_room;
        }
        self.save(at);
        has_room && self.nodes[at].is_saved
    }

    /// A node sends its oldest reports to the ledger.
    pub(super) fn count_reports(&mut self, at: usize) {
        let node = self.nodes[at].id;
        let reports = self.nodes[at].journal.oldest_reports();
        if reports.is_empty() {
            return;
        }
        let sent = self.count_reports_command(node, reports.clone());
        match self.rng.below(10) {
            0..=1 => {}
            2 => self.delayed_commands.push(sent),
            3..=4 => {
                // The answer is lost, and a copy of the command arrives later.
                self.apply(&sent);
                self.delayed_commands.push(sent);
            }
            _ => {
                self.apply(&sent);
                self.nodes[at].journal.on_reports_counted(&reports);
                self.nodes[at].is_saved = false;
                self.save(at);
            }
        }
    }

    fn count_reports_command(&mut self, node: NodeId, mut reports: Vec<EngineReport>) -> Command {
        if self.mutation == Some(Mutation::ReportNumbersIgnored) {
            // The ledger has never seen the numbers of a new engine.
            let engine = EngineId(self.rng.bytes16());
            reports.iter_mut().for_each(|report| report.engine = engine);
        }
        Command::CountReports { node, reports }
    }

    /// After the last fault, all work that an engine still has reaches a node, and so do late requests.
    pub(super) fn deliver_all_reports(&mut self) {
        for late in std::mem::take(&mut self.delayed_requests) {
            self.receive(late.node, late.work);
        }
        let denied = std::mem::take(&mut self.denied_work);
        self.receive(0, ReportedWork::Unnumbered(denied));
        for by in 0..self.engines.len() {
            while let Some(report) = self.engines[by].unacked_reports.first().cloned() {
                let at = self.rng.index(self.nodes.len());
                if self.store_report(at, report) {
                    self.engines[by].unacked_reports.remove(0);
                }
            }
        }
    }
}
