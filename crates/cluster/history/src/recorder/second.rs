//! How the recorder closes one second: whose calls are known, whether there was service, and what became of callers.

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use leasehold_ledger::id::{NodeId, TenantId};
use leasehold_messages::activity::{CallFailure, MIN_OUTAGE_S, RETRY_WINDOW_MS};

use super::{HistoryRecorder, set_summed};
use crate::recorder::callers::Verdict;
use crate::recorder::feed::FeedEntry;
use crate::recorder::shortage::FeatureSupply;
use crate::{ClusterRoster, HistoryLocation};

impl HistoryRecorder {
    /// Returns whether the use of the whole cluster is known.
    pub(super) fn record_second(&mut self, second: u64, roster: &ClusterRoster) -> bool {
        let span_ms = second * 1_000..(second + 1) * 1_000;
        self.state.health.advance(second);
        let mut entries: Vec<(u64, NodeId, FeedEntry)> = Vec::new();
        for (node, feed) in &mut self.feeds {
            let taken = feed.take_entries(span_ms.end).into_iter();
            entries.extend(taken.map(|(at_ms, entry)| (at_ms, *node, entry)));
        }
        entries.sort_by_key(|(at_ms, ..)| *at_ms);
        let mut entries = entries.into_iter().peekable();
        // Late entries, of a node that was cut off or for a new leader, give the state at the start.
        while let Some(entry) = entries.next_if(|(at_ms, ..)| *at_ms < span_ms.start) {
            self.apply(entry, roster);
        }
        self.state.stops.expire_calls(span_ms.end, &mut self.sums);
        self.end_doubtful_stops(&span_ms, roster);
        let mut silent = self.update_summed_nodes(&span_ms);
        let mut has_service = self.has_service(&span_ms, roster);
        self.sums.mark_all_risen(span_ms.start);
        self.sums.record_peaks(span_ms.start, roster, &mut self.minute.record);
        while let Some(entry) = entries.next() {
            let at_ms = entry.0;
            self.apply(entry, roster);
            // A call that switches sets leaves one pool and enters another in the same millisecond.
            if entries.peek().is_none_or(|(next_ms, ..)| *next_ms > at_ms) {
                self.sums.record_peaks(at_ms, roster, &mut self.minute.record);
            }
        }
        self.settle_races(span_ms.end, roster);
        silent.extend(self.update_summed_nodes(&span_ms));
        has_service |= self.has_service(&span_ms, roster);
        self.state.record_service(second, has_service);
        let known = self.known_locations(second, &silent, roster);
        self.sums.record_second(&known, &mut self.minute.record);
        self.shortages.record_second(second, self.sums.in_use());
        let missing_nodes = self
            .feeds
            .iter()
            .filter(|(node, feed)| !feed.is_summed && !self.state.stops.nodes.contains_key(node))
            .map(|(node, _)| *node);
        self.state.burst.record_second(
            second,
            |pool| self.sums.of_pool(pool),
            missing_nodes,
            roster,
        );
        self.record_callers(second, roster);
        // A removed node has nothing more to say once its entries are recorded.
        self.feeds.retain(|node, _| roster.members.contains_key(node) || !silent.contains(node));
        known.contains(&None)
    }

    /// Treats a stopped node as silent if a process without a log has served since, or during an outage, in which
    /// callers reach no node.
    fn end_doubtful_stops(&mut self, span_ms: &Range<u64>, roster: &ClusterRoster) {
        let stops = &self.state.stops;
        let is_outage = stops.last_ms + MIN_OUTAGE_S * 1_000 <= span_ms.start
            && !self.has_service(span_ms, roster);
        for (_, feed) in self.feeds.iter_mut().filter(|(node, _)| stops.nodes.contains_key(node)) {
            if is_outage || feed.served_earlier_at(span_ms.start) {
                feed.end();
            }
        }
    }

    /// Keeps those nodes in the sums whose calls are known, and counted nowhere else. Returns the
    /// nodes of which nothing is known.
    fn update_summed_nodes(&mut self, span_ms: &Range<u64>) -> BTreeSet<NodeId> {
        let mut silent = BTreeSet::new();
        for (node, feed) in &mut self.feeds {
            let is_known = feed.is_known_until(span_ms.end);
            let is_summed = is_known && !feed.may_have_duplicates(span_ms.start);
            set_summed(&mut self.sums, feed, is_summed);
            silent.extend((!is_known).then_some(*node));
        }
        silent
    }

    /// Whether a node grants licenses, or may do so.
    fn has_service(&self, span_ms: &Range<u64>, roster: &ClusterRoster) -> bool {
        // Today's leases say nothing about the time before this node led. But a node that was killed
        // then has left no log, and its lease has lasted about as long as those of the others.
        let has_known_lease =
            self.feeds.values().any(|it| it.is_known_until(span_ms.end) && it.standing.is_leased);
        self.feeds.iter().any(|(node, feed)| {
            if feed.is_known_until(span_ms.end) {
                return feed.standing.is_serving;
            }
            let is_past = span_ms.start < self.started_ms;
            let is_leased = if is_past { has_known_lease } else { roster.is_leased(*node) };
            (is_leased && feed.may_serve_in_silence())
                || feed.has_unlogged_service_at(span_ms.start)
        })
    }

    /// The locations whose use is known in this second. Also marks the counts of calls as uncertain
    /// if a node is silent.
    fn known_locations(
        &mut self,
        second: u64,
        silent: &BTreeSet<NodeId>,
        roster: &ClusterRoster,
    ) -> BTreeSet<HistoryLocation> {
        let state = &mut self.state;
        let expired_at_ms = (second + 1) * 1_000 + roster.checkout_hold_ms;
        let mut unknown_sites = BTreeSet::new();
        for (node, feed) in &mut self.feeds {
            let is_silent = silent.contains(node);
            if is_silent && feed.joins_after(second * 1_000) {
                continue;
            }
            let was_heard = std::mem::replace(&mut feed.was_heard, !is_silent);
            if is_silent && (was_heard || roster.is_leased(*node)) {
                state.mark_unseen_calls(&feed.site, expired_at_ms);
            }
            if is_silent {
                state.health.mark_retries_uncertain();
            }
            if !is_silent && !feed.is_summed {
                unknown_sites.insert(feed.site.clone());
            }
        }
        state.unseen_calls_until_s.retain(|_, until_s| second < *until_s);
        unknown_sites.extend(state.unseen_calls_until_s.keys().cloned());
        let sites = roster.members.values().map(|member| &member.site);
        let known_sites = sites.filter(|site| !unknown_sites.contains(*site)).cloned().map(Some);
        known_sites.chain(unknown_sites.is_empty().then_some(None)).collect()
    }

    fn record_callers(&mut self, second: u64, roster: &ClusterRoster) {
        let state = &mut self.state;
        let record = &mut self.minute.record;
        let sums = &self.sums;
        let recent_peaks = LazyCell::new(|| sums.recent_peaks());
        // A planned stop freezes only what running calls use, so a limit that denies a caller is really full.
        let is_frozen_by_stop = second * 1_000
            < state.stops.last_ms + roster.checkout_hold_ms + RETRY_WINDOW_MS
            && state.health.uncertain_until_s(CallFailure::LostLicense) <= second;
        for mut verdict in self.callers.take_verdicts((second + 1) * 1_000, roster) {
            verdict.call.is_below_limit &= !is_frozen_by_stop;
            let is_harmed = state.health.count_verdict(&verdict);
            let Verdict { call, is_counted, .. } = verdict;
            if is_counted
                && call.failure == CallFailure::Denied
                && call.tenant != TenantId::NONE
                && let Some(feature) = state.counted_feature(&call, roster)
            {
                record.tenants.demand_mut(call.tenant, &feature).denied += 1;
            }
            let is_fallback = is_counted && call.is_optional && call.rule.is_none();
            if (is_harmed || is_fallback)
                && let Some(feature) = state.counted_feature(&call, roster)
            {
                if is_harmed {
                    record.count_call(call.failure, &feature, &call.site);
                }
                let supply = FeatureSupply {
                    bought: roster.bought.get(&feature).copied().unwrap_or(0),
                    recent_peak: (*recent_peaks).get(&feature).copied().unwrap_or(0),
                };
                if let Some(shortage) = self.shortages.on_harmed(second, &call, supply) {
                    record.shortages.entry(feature).or_default().add(shortage);
                }
            }
            self.verdicts.entry(call.failure).or_default().insert(Arc::new(call));
        }
        if sums.in_use().any(|(_, units)| units > 0) {
            state.health.engines_silent_from_s = None;
        } else if self.callers.have_engines_fallen_silent(second * 1_000) {
            state.health.engines_silent_from_s.get_or_insert(second);
        }
        let is_uncertain = |failure| u64::from(second < state.health.uncertain_until_s(failure));
        record.callers.recorded_s += 1;
        record.callers.denied_uncertain_s += is_uncertain(CallFailure::Denied);
        record.callers.lost_uncertain_s += is_uncertain(CallFailure::LostLicense);
    }
}
