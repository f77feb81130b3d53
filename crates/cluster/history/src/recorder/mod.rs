//! The recorder of the history: a stream processor with a watermark. At the leader, it merges the
//! [activity logs](leasehold_messages::activity) of all nodes by time, and records one second after another, up
//! to the time for which every node that answers has sent its entries.
//!
//! Its position is in each [`MinuteRecord`]. So the next leader continues there, and also records
//! the time without a leader, as far as the nodes' logs have it.
//!
//! | number | is not known, or not exact |
//! |---|---|
//! | in use, at a site and in the cluster | while a node of the site may have calls that it can't report, and for a checkout's lifetime afterwards |
//! | callers who went without | while a node does not answer, and for their retries afterwards |
//! | calls that lost a license | in the same times as the use, and while a node does not answer |
//!
//! A planned stop is none of these.

mod burst;
pub(crate) mod callers;
mod double_grants;
mod entries;
mod feed;
mod patterns;
pub(crate) mod roster;
mod second;
pub(crate) mod shortage;
pub(crate) mod state;
mod stops;
mod sums;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use leasehold_ledger::id::{Epoch, FeatureId, NodeId, PoolId};
use leasehold_ledger::time::Now;
use leasehold_ledger::usage::BurstSecond;
use leasehold_ledger::{Ledger, ServiceOutage};
use leasehold_messages::GrantorReport;
use leasehold_messages::activity::{
    ActivityPage, ActivityRequest, CallFailure, CallKey, CallQueue, CallRecord, RETRY_WINDOW_MS,
};

use crate::recorder::callers::CallerTracker;
use crate::recorder::double_grants::DoubleGrantDetector;
use crate::recorder::feed::NodeFeed;
use crate::recorder::shortage::ShortageEstimator;
use crate::recorder::sums::UseSums;
use crate::{ClusterRoster, HistoryLocation, MinuteRecord, RecorderState, TenantRecord, UseRecord};

/// The time between two polls of the nodes.
pub const POLL_INTERVAL_MS: u64 = 2_000;
/// After a long time without a leader, the recorder catches up in steps of this many minutes.
const MAX_MINUTES_PER_ADVANCE: usize = 10;
/// A larger step of the time of day is a change of the clocks, and no time to record.
const MAX_CLOCK_STEP_MS: u64 = 60_000;
/// Nodes serve a moment before the first recorder starts. It counts the callers of this time, too.
const HEAD_START_MS: u64 = RETRY_WINDOW_MS;
/// The next leader gets the undecided callers if they are at most so many.
const MAX_HANDED_OVER_CALLERS: usize = 200;
/// The same just after a planned stop, when a new leader is likely.
const MAX_CALLERS_AT_STOP: usize = 4_000;
/// How many verdicts one poll carries, of each kind of failure.
const MAX_VERDICTS_PER_POLL: usize = 1_000;
/// An older heartbeat is stale. Nodes send one each second.
const MAX_REPORT_AGE_MS: u64 = 5_000;
/// A sample of the tenants' use stands for at most this time, which bridges a planned change of leader.
const MAX_SAMPLE_DISTANCE_MS: u64 = 8_000;

/// A node's last heartbeat, and its age.
#[derive(Clone, Copy, Debug)]
pub struct LatestNodeReport<'a> {
    pub report: &'a GrantorReport,
    /// The lease under which the node sent it.
    pub epoch: Epoch,
    pub age_ms: u64,
}

#[derive(Debug)]
pub struct HistoryRecorder {
    /// The open minute. Its `state` is in the next field.
    minute: MinuteRecord,
    state: RecorderState,
    feeds: BTreeMap<NodeId, NodeFeed>,
    sums: UseSums,
    shortages: ShortageEstimator,
    callers: CallerTracker,
    double_grants: DoubleGrantDetector,
    verdicts: BTreeMap<CallFailure, CallQueue<MAX_VERDICTS_PER_POLL>>,
    /// The calls that have just moved or ended, each with the node that saw it. The stop of their former node may seem to be later.
    just_seen: VecDeque<(u64, NodeId, CallKey)>,
    /// When this node began to record, and when it last did.
    started_ms: u64,
    last_advance: Now,
}

impl HistoryRecorder {
    /// Continues at the open minute of an earlier leader. In all methods, the wall clock of `now` is
    /// the cluster's time of day.
    #[must_use]
    pub fn resume(mut minute: MinuteRecord, now: Now) -> Self {
        let now_ms = time_of_day_ms(now);
        let mut state = minute.state.take().unwrap_or_default();
        let is_first = state.since_s == 0;
        if is_first || state.health.as_of_s > (now_ms + MAX_CLOCK_STEP_MS) / 1_000 {
            state.restart_at(now_ms / 1_000);
        }
        state.health.on_new_leader();
        let undecided = std::mem::take(&mut state.undecided);
        let head_start_ms = if is_first { HEAD_START_MS } else { 0 };
        let uncounted_from_ms = (state.health.as_of_s * 1_000).saturating_sub(head_start_ms);
        Self {
            minute,
            callers: CallerTracker::resume(undecided, uncounted_from_ms),
            state,
            feeds: BTreeMap::new(),
            sums: UseSums::new(),
            shortages: ShortageEstimator::default(),
            double_grants: DoubleGrantDetector::default(),
            verdicts: BTreeMap::new(),
            just_seen: VecDeque::new(),
            started_ms: now_ms,
            last_advance: now,
        }
    }

    /// The minute that is not over yet, with the state for the next leader.
    #[must_use]
    pub fn current(&self) -> MinuteRecord {
        let mut state = self.state.clone();
        let cursors = self.feeds.iter().filter_map(|(node, feed)| Some((*node, feed.recorded?)));
        state.cursors.extend(cursors);
        if self.callers.undecided().len() <= self.max_handed_over_callers() {
            state.undecided = self.callers.undecided().collect();
        } else {
            state.health.mark_retries_uncertain();
        }
        MinuteRecord { state: Some(state), ..self.minute.clone() }
    }

    fn max_handed_over_callers(&self) -> usize {
        let is_stopping =
            self.state.health.as_of_s * 1_000 <= self.state.stops.last_ms + 2 * POLL_INTERVAL_MS;
        if is_stopping { MAX_CALLERS_AT_STOP } else { MAX_HANDED_OVER_CALLERS }
    }

    /// The cluster's peak of each pool in the last seconds.
    #[must_use]
    pub fn pool_peaks(&self) -> BTreeMap<PoolId, u64> {
        self.sums.pool_peaks.by_pool()
    }

    /// The outages to propose to the ledger. Those for which `is_stored` holds are forgotten.
    pub fn unstored_outages(
        &mut self,
        is_stored: impl Fn(ServiceOutage) -> bool,
    ) -> &[ServiceOutage] {
        self.state.ended_outages.retain(|outage| !is_stored(*outage));
        &self.state.ended_outages
    }

    /// The burst use to propose to the ledger. Seconds that it does not lack are forgotten.
    pub fn unstored_burst_use(&mut self, ledger: &Ledger) -> &[BurstSecond] {
        self.state.burst.unstored.retain(|second| ledger.lacks_burst_second(second.unix_s));
        &self.state.burst.unstored
    }

    /// The next poll of each member.
    pub fn requests(
        &mut self,
        now: Now,
        roster: &ClusterRoster,
    ) -> BTreeMap<NodeId, ActivityRequest> {
        self.follow_clock(now);
        let now_ms = time_of_day_ms(now);
        let queues = std::mem::take(&mut self.verdicts);
        let verdicts: Vec<CallRecord> =
            queues.values().flat_map(CallQueue::iter).map(|call| CallRecord::clone(call)).collect();
        self.state.stops.nodes.retain(|node, _| roster.members.contains_key(node));
        let requests = roster.members.iter().map(|(node, member)| {
            let feed = self.feeds.entry(*node).or_insert_with(|| {
                let stopped = self.state.stops.nodes.get(node).copied();
                NodeFeed::new(member.site.clone(), self.state.cursors.remove(node), stopped, now_ms)
            });
            let request = feed.request(now_ms, roster.checkout_hold_ms);
            (*node, ActivityRequest { verdicts: verdicts.clone(), ..request })
        });
        let requests = requests.collect();
        if !std::mem::take(&mut self.state.cursors).is_empty() {
            // A node was removed before its last entries were recorded. Its calls may still run, and
            // the roster no longer has its site.
            self.state.health.mark_retries_uncertain();
            for member in roster.members.values() {
                self.state.mark_unseen_calls(&member.site, now_ms + roster.checkout_hold_ms);
            }
        }
        requests
    }

    /// Adds a node's answer. The poll was sent at the start of `round_trip_ms`, and answered at its end.
    pub fn add_page(&mut self, node: NodeId, page: ActivityPage, round_trip_ms: Range<u64>) {
        if let Some(feed) = self.feeds.get_mut(&node) {
            feed.add_page(page, round_trip_ms);
        }
    }

    /// Records as far as the pages allow, and returns the minutes that are over.
    pub fn advance(
        &mut self,
        now: Now,
        roster: &ClusterRoster,
        reports: &BTreeMap<NodeId, LatestNodeReport<'_>>,
    ) -> Vec<MinuteRecord> {
        self.follow_clock(now);
        let now_ms = time_of_day_ms(now);
        let is_fresh = |(node, latest): &(&NodeId, &LatestNodeReport<'_>)| {
            let live_epoch = roster.members.get(node).and_then(|member| member.live_epoch);
            latest.age_ms <= MAX_REPORT_AGE_MS && live_epoch == Some(latest.epoch)
        };
        let fresh = reports.iter().filter(is_fresh);
        let reports = fresh.map(|(node, latest)| (*node, latest.report)).collect();
        let is_idle = |node: &NodeId| {
            self.feeds.get(node).is_some_and(|feed| feed.in_use.is_empty() && feed.was_heard)
        };
        let tenant_sample = TenantRecord::sample(roster, &reports, is_idle);
        let is_first = !self.sums.knows_pools();
        self.sums.learn_pools(roster);
        if is_first {
            self.state.stops.add_to(&mut self.sums);
        }
        let until_s = self.watermark_ms(now_ms, roster) / 1_000;
        let mut completed = Vec::new();
        while self.state.health.as_of_s < until_s && completed.len() < MAX_MINUTES_PER_ADVANCE {
            let second = self.state.health.as_of_s;
            completed.extend(self.open_minute(second / 60));
            let is_known = self.record_second(second, roster);
            if is_known
                && tenant_sample.known_s > 0
                && now_ms <= second * 1_000 + MAX_SAMPLE_DISTANCE_MS
            {
                self.state.stops.add_to_tenants(roster, &mut self.minute.record.tenants);
                self.minute.record.tenants.add_second(&tenant_sample);
            }
            // The roster says what is bought now, which may differ from a time long ago.
            if now_ms <= second * 1_000 + MAX_CLOCK_STEP_MS {
                self.minute.record.add_bought(&roster.bought);
            }
            self.skip_silence(until_s);
        }
        self.record_waiting(roster, &reports);
        completed
    }

    /// Whether the next poll should follow at once, because nodes have more entries.
    #[must_use]
    pub fn is_behind(&self, now: Now) -> bool {
        let now_ms = time_of_day_ms(now);
        let has_more = |feed: &NodeFeed| feed.has_more;
        self.feeds.values().any(has_more)
            || (self.state.health.as_of_s * 1_000 + MAX_CLOCK_STEP_MS < now_ms
                && self.feeds.values().all(|feed| feed.watermark_ms(now_ms) != Some(0)))
    }

    /// Whether a node waits until its planned stop is recorded.
    #[must_use]
    pub fn has_unrecorded_stop(&self) -> bool {
        self.feeds.iter().any(|(node, feed)| {
            feed.stopped.is_some_and(|epoch| !self.state.has_stop(*node, epoch))
        })
    }

    /// The time up to which no node that answers can add an entry.
    fn watermark_ms(&mut self, now_ms: u64, roster: &ClusterRoster) -> u64 {
        // The last node need not wait for the end of the second in which it stops.
        let end_of_second_ms = (now_ms + 1).next_multiple_of(1_000);
        let watermarks_ms = self.feeds.iter_mut().filter_map(|(node, feed)| {
            let member = roster.members.get(node);
            if member.is_some_and(|member| feed.stay_stopped(member.live_epoch, end_of_second_ms)) {
                return Some(end_of_second_ms);
            }
            feed.watermark_ms(now_ms).map(|watermark_ms| watermark_ms.min(now_ms))
        });
        watermarks_ms.min().unwrap_or(0)
    }

    /// Begins again at the present if the time of day has jumped.
    fn follow_clock(&mut self, now: Now) {
        let last = std::mem::replace(&mut self.last_advance, now);
        let expected_ms = time_of_day_ms(last) + now.steady.since(last.steady);
        if expected_ms.abs_diff(time_of_day_ms(now)) > MAX_CLOCK_STEP_MS {
            let mut minute = self.current();
            if let Some(state) = &mut minute.state {
                state.restart_at(time_of_day_ms(now) / 1_000);
            }
            *self = Self::resume(minute, now);
        }
    }

    /// Makes `number` the open minute. Returns the one before, if it has anything.
    fn open_minute(&mut self, number: u64) -> Option<MinuteRecord> {
        if number == self.minute.number {
            return None;
        }
        let completed = (self.minute.record != UseRecord::default()).then(|| self.current());
        if number / 1_440 != self.minute.number / 1_440 {
            self.state.unlicensed_features.clear();
        }
        self.minute.number = number;
        self.minute.record = UseRecord::default();
        completed
    }

    /// Jumps over a long time of which no node knows anything, such as when all were off.
    fn skip_silence(&mut self, until_s: u64) {
        let next_s = self.state.health.as_of_s;
        if self.feeds.values().any(|feed| feed.is_known_until((next_s + 1) * 1_000)) {
            return;
        }
        let next_entry_ms =
            self.feeds.values().filter_map(|feed| feed.next_change_ms(next_s * 1_000)).min();
        let silent_until_s = next_entry_ms.map_or(until_s, |at_ms| until_s.min(at_ms / 1_000));
        // The last second is recorded, because it marks the time after it as uncertain.
        self.state.health.as_of_s = next_s.max(silent_until_s.saturating_sub(1));
    }

    /// Samples the units that queued requests wait for.
    fn record_waiting(
        &mut self,
        roster: &ClusterRoster,
        reports: &BTreeMap<NodeId, &GrantorReport>,
    ) {
        let mut sums: BTreeMap<(&FeatureId, HistoryLocation), u64> = BTreeMap::new();
        for (node, report) in reports {
            let site = roster.members.get(node).map(|member| &member.site);
            for (feature, units) in report.waiting.iter().filter(|(_, units)| **units > 0) {
                for location in [site.cloned(), None] {
                    let sum = sums.entry((feature, location)).or_default();
                    *sum = sum.saturating_add(*units);
                }
            }
        }
        for ((feature, location), units) in sums {
            let used = self.minute.record.used_mut(feature, &location);
            used.waiting = used.waiting.max(units);
        }
    }
}

/// Adds a node's units to the sums, or takes them out.
fn set_summed(sums: &mut UseSums, feed: &mut NodeFeed, is_summed: bool) {
    if std::mem::replace(&mut feed.is_summed, is_summed) == is_summed {
        return;
    }
    for (pool, units) in &feed.in_use {
        let (before, after) = if is_summed { (0, *units) } else { (*units, 0) };
        sums.change(&feed.site, *pool, before, after);
    }
}

fn time_of_day_ms(now: Now) -> u64 {
    now.wall_ms.max(0).cast_unsigned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::recorder::roster::RosterMember;
    use leasehold_grantor::activity::ActivityLog;
    use leasehold_ledger::id::ProcessId;
    use leasehold_ledger::time::Moment;
    use leasehold_messages::activity::{Activity, Evidence, NodeStanding};

    fn now(ms: u64) -> Now {
        Now { steady: Moment(ms), wall_ms: ms.cast_signed() }
    }

    #[test]
    fn a_node_that_joins_leaves_the_counts_exact_but_one_that_restarts_does_not() {
        let mut recorder = HistoryRecorder::resume(MinuteRecord::default(), now(6_000_000));
        let mut logs: BTreeMap<u8, ActivityLog> = BTreeMap::new();
        // Node N runs the Nth of `processes`.
        let mut is_exact_after = |now_ms, processes: &[u8]| {
            let member = RosterMember { site: "east".parse().unwrap(), live_epoch: Some(Epoch(1)) };
            let members = (1..=processes.len() as u64).map(|node| (NodeId(node), member.clone()));
            let roster = ClusterRoster { members: members.collect(), ..ClusterRoster::default() };
            for ((node, request), process) in
                recorder.requests(now(now_ms), &roster).iter().zip(processes)
            {
                let log = logs.entry(*process).or_default();
                let page = log.read(Moment(now_ms), ProcessId([*process; 16]), request);
                recorder.add_page(*node, page, now_ms..now_ms);
            }
            recorder.advance(now(now_ms), &roster, &BTreeMap::new());
            recorder.state.health.is_exact(CallFailure::Denied)
        };
        assert!(is_exact_after(6_000_500, &[1]));
        assert!(is_exact_after(6_002_500, &[1, 2]));
        assert!(is_exact_after(6_004_500, &[1, 2]));
        assert!(!is_exact_after(6_006_500, &[1, 3]));
    }

    #[test]
    fn a_caller_from_just_before_the_first_recorder_is_counted() {
        let member = RosterMember { site: "east".parse().unwrap(), live_epoch: Some(Epoch(1)) };
        let roster =
            ClusterRoster { members: [(NodeId(1), member)].into(), ..ClusterRoster::default() };
        let mut log = ActivityLog::default();
        let leased = NodeStanding { is_serving: true, is_leased: true };
        log.confirm_standing(Moment(6_000_000), leased, Moment(u64::MAX));
        let mut recorder = HistoryRecorder::resume(MinuteRecord::default(), now(6_003_000));
        let now_ms = 6_006_000;
        let request = &recorder.requests(now(now_ms), &roster)[&NodeId(1)];
        let mut page = log.read(Moment(now_ms), ProcessId([1; 16]), request);
        let call = shortage::tests::denied(1).into();
        page.entries.push((6_000_900, Activity::Failed { call, evidence: Evidence::Final }));
        recorder.add_page(NodeId(1), page, now_ms..now_ms);
        recorder.advance(now(now_ms), &roster, &BTreeMap::new());
        assert_eq!(recorder.state.health.harmed_calls().len(), 1);
    }

    #[test]
    fn the_use_is_unknown_while_the_calls_of_a_removed_leader_may_run() {
        let mut logs: BTreeMap<NodeId, ActivityLog> = BTreeMap::new();
        let mut has_unseen_calls = |recorder: &mut HistoryRecorder, now_ms, nodes: &[u64]| {
            let member = RosterMember { site: "east".parse().unwrap(), live_epoch: Some(Epoch(1)) };
            let members = nodes.iter().map(|node| (NodeId(*node), member.clone())).collect();
            let roster =
                ClusterRoster { members, checkout_hold_ms: 30_000, ..ClusterRoster::default() };
            for (node, request) in recorder.requests(now(now_ms), &roster) {
                let log = logs.entry(node).or_default();
                let leased = NodeStanding { is_serving: true, is_leased: true };
                log.confirm_standing(Moment(6_000_000), leased, Moment(u64::MAX));
                let page = log.read(Moment(now_ms), ProcessId([1; 16]), &request);
                recorder.add_page(node, page, now_ms..now_ms);
            }
            recorder.advance(now(now_ms), &roster, &BTreeMap::new());
            !recorder.state.unseen_calls_until_s.is_empty()
        };
        let mut removed = HistoryRecorder::resume(MinuteRecord::default(), now(6_000_000));
        assert!(!has_unseen_calls(&mut removed, 6_002_000, &[1, 2]));
        let mut successor = HistoryRecorder::resume(removed.current(), now(6_003_000));
        assert!(has_unseen_calls(&mut successor, 6_004_000, &[2]));
        assert!(!has_unseen_calls(&mut successor, 6_036_000, &[2]));
    }

    #[test]
    fn calls_that_move_in_the_second_in_which_their_node_loses_its_lease_count_once() {
        let (feature, pool): (FeatureId, _) = ("cpa".parse().unwrap(), PoolId(1));
        let member = RosterMember { site: "east".parse().unwrap(), live_epoch: Some(Epoch(1)) };
        let roster = ClusterRoster {
            members: [(NodeId(1), member.clone()), (NodeId(2), member)].into(),
            features: [(pool, feature.clone())].into(),
            ..ClusterRoster::default()
        };
        let never = Moment(u64::MAX);
        let mut logs = [ActivityLog::default(), ActivityLog::default()];
        for log in &mut logs {
            let leased = NodeStanding { is_serving: true, is_leased: true };
            log.confirm_standing(Moment(6_000_000), leased, never);
        }
        logs[0].change_in_use(Moment(6_000_500), pool, |_| 5);
        logs[0].confirm_standing(Moment(6_001_100), NodeStanding::default(), never);
        logs[1].change_in_use(Moment(6_001_400), pool, |_| 5);

        let mut recorder = HistoryRecorder::resume(MinuteRecord::default(), now(6_000_000));
        let now_ms = 6_003_000;
        for ((node, request), log) in recorder.requests(now(now_ms), &roster).iter().zip(&mut logs)
        {
            let page = log.read(Moment(now_ms), ProcessId([1; 16]), request);
            recorder.add_page(*node, page, now_ms..now_ms);
        }
        recorder.advance(now(now_ms), &roster, &BTreeMap::new());
        assert_eq!(recorder.current().record.used[&feature][&None].peak, 5);
    }

    #[test]
    fn the_unrecorded_seconds_of_a_killed_site_are_no_outage_while_the_standby_has_its_lease() {
        let member = RosterMember { site: "east".parse().unwrap(), live_epoch: Some(Epoch(1)) };
        let members = [(NodeId(1), member.clone()), (NodeId(2), member)].into();
        let roster = ClusterRoster { members, ..ClusterRoster::default() };
        let set = |log: &mut ActivityLog, at_ms, is_serving, is_leased| {
            let standing = NodeStanding { is_serving, is_leased };
            log.confirm_standing(Moment(at_ms), standing, Moment(u64::MAX));
        };
        let lead = |minute, since_ms, logs: [(u8, &mut ActivityLog); 2]| {
            let mut recorder = HistoryRecorder::resume(minute, now(since_ms));
            let now_ms = since_ms + 3_000;
            let requests = recorder.requests(now(now_ms), &roster);
            for ((node, request), (process, log)) in requests.iter().zip(logs) {
                let page = log.read(Moment(now_ms), ProcessId([process; 16]), request);
                recorder.add_page(*node, page, now_ms..now_ms);
            }
            recorder.advance(now(now_ms), &roster, &BTreeMap::new());
            recorder
        };
        let [mut killed, mut restarted, mut standby] = [(); 3].map(|()| ActivityLog::default());
        set(&mut killed, 6_000_000, true, true);
        set(&mut standby, 6_000_000, false, true);
        let first = lead(MinuteRecord::default(), 6_000_000, [(1, &mut killed), (2, &mut standby)]);
        set(&mut standby, 6_012_500, false, false);
        set(&mut standby, 6_020_000, true, false);
        set(&mut restarted, 6_040_000, true, true);
        let mut next = lead(first.current(), 6_040_000, [(3, &mut restarted), (2, &mut standby)]);
        let outage = ServiceOutage { from_s: 6_013, until_s: 6_020 };
        assert_eq!(next.unstored_outages(|_| false), [outage]);
    }

    #[test]
    fn the_service_of_a_process_that_a_restart_or_a_recovery_has_ended_is_no_outage() {
        let member = RosterMember { site: "east".parse().unwrap(), live_epoch: Some(Epoch(1)) };
        let roster =
            ClusterRoster { members: [(NodeId(1), member)].into(), ..ClusterRoster::default() };
        // A new process serves from `started_ms` on, and leads.
        let lead = |minute, process, started_ms: u64, served_before_restart, served_before_seal| {
            let mut log = ActivityLog::default();
            let leased = NodeStanding { is_serving: true, is_leased: true };
            log.confirm_standing(Moment(started_ms), leased, Moment(u64::MAX));
            let mut recorder = HistoryRecorder::resume(minute, now(started_ms));
            let now_ms = started_ms + 3_000;
            let request = &recorder.requests(now(now_ms), &roster)[&NodeId(1)];
            let page = log.read(Moment(now_ms), ProcessId([process; 16]), request);
            recorder.add_page(
                NodeId(1),
                ActivityPage { served_before_seal, served_before_restart, ..page },
                now_ms..now_ms,
            );
            recorder.advance(now(now_ms), &roster, &BTreeMap::new());
            recorder
        };
        let before_partition =
            lead(MinuteRecord::default(), 1, 6_000_000, Vec::new(), None).current();
        let crashed = vec![6_000_000..6_100_000, 6_120_000..6_200_000];
        let mut recorder =
            lead(before_partition, 2, 6_300_000, crashed, Some(6_202_000..6_290_000));
        assert_eq!(
            recorder.unstored_outages(|_| false),
            [
                ServiceOutage { from_s: 6_100, until_s: 6_120 },
                ServiceOutage { from_s: 6_290, until_s: 6_300 }
            ]
        );
    }
}
