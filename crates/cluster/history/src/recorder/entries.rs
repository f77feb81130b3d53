//! How each entry of a node's log changes the recorder's sums, and what it says about callers.

use std::collections::BTreeSet;
use std::sync::Arc;

use leasehold_ledger::id::{CheckoutId, NodeId};
use leasehold_messages::activity::{
    Activity, CallFailure, CallKey, CallRecord, Evidence, GRANT_TIME_PRECISION_MS,
};
use leasehold_types::sdk_contract::RENEWALS_PER_TTL;

use super::{HEAD_START_MS, HistoryRecorder, set_summed};
use crate::ClusterRoster;
use crate::recorder::double_grants::LoggedGrant;
use crate::recorder::feed::FeedEntry;

/// Within this time after a grant, a node notices that the engine has ended its hedged request. By
/// default, the SDK first gives that node 2 s to answer.
const HANG_UP_MS: u64 = 3_500;

impl HistoryRecorder {
    pub(super) fn apply(
        &mut self,
        (at_ms, node, entry): (u64, NodeId, FeedEntry),
        roster: &ClusterRoster,
    ) {
        self.settle_races(at_ms, roster);
        let Some(feed) = self.feeds.get_mut(&node) else { return };
        match entry {
            FeedEntry::Begin(snapshot) => {
                self.state.stops.nodes.remove(&node);
                let was_summed = feed.is_summed;
                set_summed(&mut self.sums, feed, false);
                feed.begin(snapshot);
                set_summed(&mut self.sums, feed, was_summed);
            }
            FeedEntry::End => {
                set_summed(&mut self.sums, feed, false);
                feed.end();
                self.state.mark_unseen_calls(&feed.site, at_ms + roster.checkout_hold_ms);
                self.state.health.mark_retries_uncertain();
            }
            FeedEntry::Logged { activity, recorded } => {
                feed.recorded = recorded.or(feed.recorded);
                let since_ms = self.state.since_s * 1_000;
                let is_new = recorded.is_some() && at_ms + HEAD_START_MS >= since_ms;
                self.apply_to_node(at_ms, node, &activity, roster);
                if is_new && at_ms >= since_ms {
                    self.apply_to_left_calls(at_ms, node, &activity);
                }
                self.apply_to_callers(at_ms, activity, is_new);
            }
        }
    }

    fn apply_to_node(
        &mut self,
        at_ms: u64,
        node: NodeId,
        activity: &Activity,
        roster: &ClusterRoster,
    ) {
        let Some(feed) = self.feeds.get_mut(&node) else { return };
        let expired_at_ms = at_ms + roster.checkout_hold_ms;
        match *activity {
            Activity::InUse { pool, units } => {
                let before = if units > 0 {
                    feed.in_use.insert(pool, units)
                } else {
                    feed.in_use.remove(&pool)
                };
                if feed.is_summed {
                    let before = before.unwrap_or(0);
                    self.sums.change(&feed.site, pool, before, units);
                    if before > units
                        && let Some(feature) = roster.features.get(&pool)
                    {
                        self.shortages.on_returned(feature, before - units);
                    }
                }
            }
            Activity::Standing(standing) => {
                feed.set_standing(standing, expired_at_ms);
                // Other nodes may reclaim all of its calls within this second.
                if feed.may_have_duplicates(at_ms) {
                    set_summed(&mut self.sums, feed, false);
                }
            }
            Activity::CallsDropped => {
                set_summed(&mut self.sums, feed, false);
                feed.drop_calls();
                self.state.mark_unseen_calls(&feed.site, expired_at_ms);
            }
            Activity::Stopped { epoch, .. } => {
                if feed.may_have_duplicates(at_ms) {
                    self.state.mark_unseen_calls(&feed.site, expired_at_ms);
                }
                set_summed(&mut self.sums, feed, false);
                feed.drop_calls();
                self.state.stops.nodes.insert(node, epoch);
            }
            Activity::Duplicated { .. }
            | Activity::Granted { .. }
            | Activity::TakenOver { .. }
            | Activity::CheckedIn { .. }
            | Activity::Waiting { .. }
            | Activity::Failed { .. } => self.find_stale_copies(at_ms, node, activity, roster),
            Activity::RanElsewhere(_)
            | Activity::Uncertain(_)
            | Activity::DeniedAgain { .. }
            | Activity::Replacement { .. } => {}
        }
    }

    fn find_stale_copies(
        &mut self,
        at_ms: u64,
        node: NodeId,
        activity: &Activity,
        roster: &ClusterRoster,
    ) {
        match *activity {
            Activity::Duplicated { checkout, at: other } => {
                self.mark_stale_copy(
                    at_ms,
                    self.double_grants.id_at(other, checkout),
                    other,
                    node,
                    roster,
                );
            }
            Activity::Granted { first_checkout, ref requests } => {
                for (index, request) in requests.iter().enumerate() {
                    let grant = LoggedGrant { at_ms, node, checkout: first_checkout.after(index) };
                    let both = self.double_grants.add(*request, grant, roster.checkout_hold_ms);
                    match both {
                        Some(both) if self.double_grants.has_waited(*request, both[1].node) => {
                            self.double_grants.add_race(both)
                        }
                        Some([earlier, later]) => {
                            self.discount_grant(earlier, later.at_ms, later.node, roster)
                        }
                        None => {}
                    }
                }
            }
            Activity::TakenOver { checkout, from } => {
                self.on_taken_over(LoggedGrant { at_ms, node, checkout }, from, roster);
            }
            Activity::CheckedIn { checkout, from } => {
                self.double_grants.end_race(checkout);
                let takeover = self.double_grants.unanswered_grant(checkout.into(), at_ms);
                if let Some(takeover) =
                    takeover.filter(|takeover| ![node, from].contains(&takeover.node))
                {
                    self.discount_grant(takeover, at_ms, node, roster);
                }
            }
            Activity::Waiting { request, .. } => {
                if self.double_grants.unanswered_grant(request, at_ms).is_none() {
                    self.double_grants.add_waiting(request, node);
                }
                self.on_ungranted(at_ms, node, request, roster);
            }
            Activity::Failed { ref call, evidence } if call.failure == CallFailure::Denied => {
                if self.winning_grant(at_ms, call, evidence).is_none() {
                    self.on_ungranted(at_ms, node, call.key, roster);
                }
            }
            Activity::RanElsewhere(_)
            | Activity::InUse { .. }
            | Activity::Standing(_)
            | Activity::CallsDropped
            | Activity::Stopped { .. }
            | Activity::Uncertain(_)
            | Activity::Failed { .. }
            | Activity::DeniedAgain { .. }
            | Activity::Replacement { .. } => {}
        }
    }

    pub(super) fn settle_races(&mut self, now_ms: u64, roster: &ClusterRoster) {
        while let Some([earlier, later]) = self.double_grants.take_overdue_race(now_ms) {
            self.discount_grant(earlier, later.at_ms, later.node, roster);
        }
    }

    /// The grant that another node made while this caller waited. The engine then hangs up, which is no new request.
    fn winning_grant(
        &self,
        at_ms: u64,
        call: &CallRecord,
        evidence: Evidence,
    ) -> Option<LoggedGrant> {
        let ends_wait = !matches!(evidence, Evidence::Reported { .. })
            && self.double_grants.has_waited(call.key, call.node);
        self.double_grants
            .unanswered_grant(call.key, at_ms)
            .filter(|grant| ends_wait && at_ms <= grant.at_ms + HANG_UP_MS)
    }

    fn apply_to_left_calls(&mut self, at_ms: u64, node: NodeId, activity: &Activity) {
        while self
            .just_seen
            .pop_front_if(|(seen_ms, ..)| *seen_ms + GRANT_TIME_PRECISION_MS < at_ms)
            .is_some()
        {}
        if let Activity::TakenOver { checkout, .. } | Activity::CheckedIn { checkout, .. } =
            *activity
        {
            self.state.stops.remove_call(checkout.into(), &mut self.sums);
            self.just_seen.push_back((at_ms, node, checkout.into()));
        } else if let Activity::Stopped { calls, .. } = activity
            && let Some(feed) = self.feeds.get(&node)
        {
            let elsewhere = self.just_seen.iter().filter(|(_, seen_at, _)| *seen_at != node);
            let gone: BTreeSet<CallKey> = elsewhere.map(|(.., key)| *key).collect();
            let calls = calls.iter().filter(|call| !gone.contains(&call.key)).cloned();
            self.state.stops.add_calls(at_ms, &feed.site, calls, &mut self.sums);
        }
    }

    /// An engine that has got the answer to an earlier takeover presents the receipt of that node.
    fn on_taken_over(&mut self, grant: LoggedGrant, receipt_node: NodeId, roster: &ClusterRoster) {
        let both = self.double_grants.add(grant.checkout.into(), grant, roster.checkout_hold_ms);
        if let Some([earlier, later]) = both.filter(|[earlier, _]| earlier.node != receipt_node) {
            self.discount_grant(earlier, later.at_ms, later.node, roster);
        }
    }

    /// A node has seen a request without granting it.
    fn on_ungranted(&mut self, at_ms: u64, node: NodeId, request: CallKey, roster: &ClusterRoster) {
        let grant = self.double_grants.unanswered_grant(request, at_ms);
        if let Some(grant) = grant.filter(|grant| grant.node != node) {
            self.discount_grant(grant, at_ms, node, roster);
        }
    }

    /// Stops counting a grant, because its engine has asked `next_node` afterwards. If the engine uses
    /// the grant after all, the first renewal corrects that, so the use is not known until then.
    fn discount_grant(
        &mut self,
        grant: LoggedGrant,
        at_ms: u64,
        next_node: NodeId,
        roster: &ClusterRoster,
    ) {
        self.mark_stale_copy(at_ms, grant.checkout, grant.node, next_node, roster);
        if let Some(feed) = self.feeds.get_mut(&grant.node) {
            let renewed_ms = at_ms + roster.checkout_hold_ms / RENEWALS_PER_TTL;
            self.state.mark_unseen_calls(&feed.site, renewed_ms);
            // More of its answers may be lost, to engines that still wait for them.
            feed.taint_until(renewed_ms);
        }
    }

    /// Takes the node `stale_at` out of the sums, until it has stopped counting the checkout.
    fn mark_stale_copy(
        &mut self,
        at_ms: u64,
        checkout: CheckoutId,
        stale_at: NodeId,
        continued_at: NodeId,
        roster: &ClusterRoster,
    ) {
        self.callers.on_stale_copy(at_ms, checkout.into(), stale_at);
        let is_alive = at_ms + roster.checkout_hold_ms > self.state.health.as_of_s * 1_000;
        if let Some(feed) = self.feeds.get_mut(&stale_at).filter(|_| is_alive) {
            feed.add_stale_copy(checkout, continued_at, at_ms);
            set_summed(&mut self.sums, feed, false);
        }
    }

    /// Entries that are not new only refresh the tracker's memory.
    fn apply_to_callers(&mut self, at_ms: u64, activity: Activity, is_new: bool) {
        let health = &mut self.state.health;
        match activity {
            Activity::Granted { requests, .. } => {
                health.count_granted(if is_new { requests.len() as u64 } else { 0 });
                self.callers.on_granted(at_ms, requests);
            }
            Activity::Waiting { request, wait_ms } => {
                self.callers.on_waiting(request, at_ms.saturating_add(wait_ms));
            }
            Activity::Replacement { request } => self.callers.on_replacement(at_ms, request),
            Activity::Failed { call, evidence } if is_new => {
                let has_service =
                    health.without_service_from_s.is_none_or(|from_s| at_ms / 1_000 < from_s);
                let at_ms =
                    self.winning_grant(at_ms, &call, evidence).map_or(at_ms, |grant| grant.at_ms);
                self.double_grants.end_waiting(call.key, call.node);
                self.callers.on_failed(at_ms, Arc::unwrap_or_clone(call), evidence, has_service);
            }
            Activity::DeniedAgain { request, times } if is_new => {
                self.callers.on_denied_again(at_ms, request, times)
            }
            Activity::Uncertain(failure) if is_new => {
                health.mark_uncertain(failure, health.as_of_s)
            }
            Activity::RanElsewhere(call) if is_new => self.state.burst.add_moved_call(at_ms, &call),
            Activity::RanElsewhere(_)
            | Activity::Failed { .. }
            | Activity::DeniedAgain { .. }
            | Activity::Uncertain(_)
            | Activity::TakenOver { .. }
            | Activity::Duplicated { .. }
            | Activity::InUse { .. }
            | Activity::Standing(_)
            | Activity::Stopped { .. }
            | Activity::CheckedIn { .. }
            | Activity::CallsDropped => {}
        }
    }
}
