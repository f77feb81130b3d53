//! What the cluster tells operators. This file plays the leader's recorder actor around the real
//! [`HistoryRecorder`], and reads holders and denials from the grantors as the commands do.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;

use leasehold_history::{CallerCoverage, ClusterRoster, HistoryRecorder, MinuteRecord, UseRecord};
use leasehold_ledger::command::Command;
use leasehold_ledger::id::{NodeId, PoolId};
use leasehold_messages::activity::{
    Activity, ActivityPage, CallFailure, CallKey, CallOutcome, CallRecord,
};

use super::CountingMutation;
use super::scenarios::MINUTE_MS;
use super::world::HistoryCluster;
use crate::rng::SeededRng;
use crate::testbed::engine_address;

/// The longest way of a poll, or of its answer. The recorder can't tell how a round trip was split.
pub(super) const MAX_POLL_DELAY_MS: u64 = 20;

/// Times count from the start of the run.
#[derive(Default)]
pub(super) struct ClusterReports {
    /// The history, by the start of each minute.
    pub(super) minutes: BTreeMap<u64, UseRecord>,
    /// At several times: the number of checkouts at each address.
    pub(super) holders: BTreeMap<u64, BTreeMap<Option<IpAddr>, u64>>,
    /// The last verdict on each listed call, and when the call was first listed.
    pub(super) denials: BTreeMap<(CallFailure, CallKey), (u64, Arc<CallRecord>)>,
    pub(super) outages_ms: Vec<Range<u64>>,
    /// The billed burst units, by the start of each second.
    pub(super) burst_units: BTreeMap<u64, u64>,
    /// The recorder of the leader of a term.
    recorder: Option<(u64, HistoryRecorder)>,
    checkpoint: MinuteRecord,
    mutation: Option<CountingMutation>,
}

impl ClusterReports {
    pub(super) fn new(mutation: Option<CountingMutation>) -> Self {
        Self { mutation, ..Self::default() }
    }

    /// Polls the nodes and records, if there is a leader.
    pub(super) fn record(&mut self, cluster: &mut HistoryCluster, rng: &mut SeededRng) {
        let Some(term) = cluster.term() else { return };
        let now = cluster.leader_now();
        let unix_ms = now.wall_ms.cast_unsigned();
        let mut recorder = match self.recorder.take() {
            Some((recorded_term, recorder)) if recorded_term == term => recorder,
            Some(_) | None => HistoryRecorder::resume(self.checkpoint.clone(), now),
        };
        let roster = ClusterRoster::from_ledger(cluster.ledger());
        for (node, request) in recorder.requests(now, &roster) {
            let page = cluster.connected_machine(node).and_then(|machine| {
                let process = cluster.processes[cluster.machines[machine].process?].id;
                cluster.at_machine(machine, |grantor, now| {
                    grantor.read_activity(now, process, request)
                })
            });
            let Some(mut page) = page else { continue };
            self.mutate_page(cluster, node, &mut page);
            let sent_ms = unix_ms - rng.below(MAX_POLL_DELAY_MS);
            recorder.add_page(node, page, sent_ms..unix_ms + rng.below(MAX_POLL_DELAY_MS));
        }
        let run_start_ms = unix_ms - cluster.now_ms();
        for mut minute in recorder.advance(now, &roster, &BTreeMap::new()) {
            self.mutate_coverage(&mut minute.record.callers);
            self.minutes.insert(minute.number * MINUTE_MS - run_start_ms, minute.record);
        }
        let ledger = cluster.ledger();
        let run_ms = |unix_s| unix_s * 1_000 - run_start_ms;
        let stored = ledger.outages().map(|stored| stored.outage);
        self.outages_ms =
            stored.map(|outage| run_ms(outage.from_s)..run_ms(outage.until_s)).collect();
        let outages = recorder.unstored_outages(|outage| ledger.has_outage(outage));
        if !outages.is_empty() && self.mutation != Some(CountingMutation::OutagesNotRecorded) {
            cluster.propose(outages.iter().copied().map(Command::RecordOutage).collect());
        }
        let ledger = cluster.ledger();
        let burst_use = recorder.unstored_burst_use(ledger);
        if let Some(today) = ledger.today().filter(|_| !burst_use.is_empty()) {
            self.burst_units
                .extend(burst_use.iter().map(|second| (run_ms(second.unix_s), second.units[0].1)));
            let seconds = burst_use.iter().map(|second| (today, second.clone())).collect();
            cluster.propose(vec![Command::CountBurstUse { seconds }]);
        }
        self.checkpoint = recorder.current();
        self.recorder = Some((term, recorder));
    }

    /// Reads the holders and the denials of all nodes that answer.
    pub(super) fn survey(&mut self, cluster: &HistoryCluster) {
        let mut holders = BTreeMap::new();
        // Otherwise `leasehold who` warns that calls may be missing.
        let mut is_complete = true;
        for (machine, host) in cluster.machines.iter().enumerate() {
            let is_connected = cluster.is_connected(machine);
            is_complete &= is_connected;
            let Some(grantor) = cluster.grantor_at(machine).filter(|_| is_connected) else {
                continue;
            };
            // The calls of these engines fit on one page. Their ages are not checked here.
            let page = grantor.read_checkout_page(cluster.now_at(machine).steady, 0);
            is_complete &= !cluster.ledger().may_have_unlisted_calls(host.node, page.epoch);
            is_complete &= !page.has_moving_calls;
            for checkout in page.checkouts {
                let address = match self.mutation {
                    Some(CountingMutation::EnginesMerged) => Some(engine_address(0)),
                    Some(_) | None => {
                        grantor.engine(checkout.engine).map(|engine| engine.key.address)
                    }
                };
                *holders.entry(address).or_default() += 1;
            }
            for call in grantor.recent_calls() {
                let entry = self.denials.entry((call.failure, call.key));
                let (_, listed) = entry.or_insert_with(|| (cluster.now_ms(), Arc::clone(&call)));
                if call.outcome != CallOutcome::Undecided {
                    *listed = call;
                }
            }
        }
        if is_complete {
            self.holders.insert(cluster.now_ms(), holders);
        }
    }

    fn mutate_page(&self, cluster: &mut HistoryCluster, node: NodeId, page: &mut ActivityPage) {
        let Some(mutation) = self.mutation else { return };
        let mut peaks: BTreeMap<PoolId, u64> = BTreeMap::new();
        for (_, activity) in &mut page.entries {
            match (mutation, &mut *activity) {
                (CountingMutation::HeldBackUnitsInUse, Activity::InUse { units, .. })
                    if *units > 0 =>
                {
                    *units += held_back_units(cluster, node).unwrap_or(0);
                }
                (CountingMutation::PeaksOfNodesAdded, Activity::InUse { pool, units }) => {
                    let peak = peaks.entry(*pool).or_default();
                    *peak = (*peak).max(*units);
                    *units = *peak;
                }
                (CountingMutation::CallersCountedAtEachNode, Activity::Failed { call, .. }) => {
                    Arc::make_mut(call).key.0 ^= node.0 << 32;
                }
                (CountingMutation::LostCallsNotCounted, Activity::Failed { call, .. })
                    if call.failure == CallFailure::LostLicense =>
                {
                    // This has no effect, and keeps the positions in the log.
                    *activity = Activity::DeniedAgain { request: call.key, times: 0 };
                }
                (
                    CountingMutation::DoubleGrantsCountedTwice,
                    Activity::Granted { requests, .. },
                ) => {
                    requests.iter_mut().for_each(|request| request.0 ^= node.0 << 32);
                }
                _ => {}
            }
        }
    }

    fn mutate_coverage(&self, coverage: &mut CallerCoverage) {
        if self.mutation == Some(CountingMutation::GapsCalledExact) {
            *coverage = CallerCoverage { recorded_s: 60, ..CallerCoverage::default() };
        } else if self.mutation == Some(CountingMutation::NothingCalledExact) {
            coverage.denied_uncertain_s = 60;
        }
    }
}

fn held_back_units(cluster: &mut HistoryCluster, node: NodeId) -> Option<u64> {
    let machine = cluster.connected_machine(node)?;
    cluster.at_machine(machine, |grantor, _| grantor.status().replaced_lines as u64)
}
