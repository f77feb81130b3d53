//! How the allocator, which runs at the Raft leader, supplies nodes with license units.
//!
//! Units are counted by *pool* (one feature of one license set). Those that are allocated to no
//! node are the pool's *reserve*. A node that runs short sends an [`AllocationRequest`], with the
//! units that its waiting checkouts need and its *headroom*: spare units that it expects to need
//! soon.
//!
//! 1. [`Allocator::plan_draws`] turns the request into *draws*: actions of the *ledger* (the
//!    replicated state machine) that move units from the reserve to the node. The node with the
//!    longest wait is served first.
//! 2. After the commit, [`Allocator::resolve_requests`] checks whether the draws were enough. If
//!    not, it sends *recalls*, which ask other nodes to return idle units to the reserve.
//! 3. The node gets the result `Fulfilled`, `Recalling` (retry shortly), `Exhausted` (no unit is
//!    free anywhere) or `NotServed` (it may draw from none of the pools, or a backup set is about to start).
//!
//! The allocator has no queue: a node retries as long as its checkouts wait. The state in this file
//! only serves fairness and rate limits. The ledger checks each draw when it applies it.

use std::collections::BTreeMap;

use leasehold_ledger::command::{ActionOutcome, AllocationAction};
use leasehold_ledger::id::{NodeId, PoolId};
use leasehold_ledger::time::{Moment, Now};
use leasehold_ledger::units::Units;
use leasehold_ledger::{Ledger, SetState};
use leasehold_messages::{AllocationRequest, AllocationResult, Recall, UnitBreakdown};

use super::message::AllocatorEffect;
use super::{Allocator, NodeReport};

/// The time between two recalls of a pool from the same node. Without this rate limit, the last unit
/// would move back and forth all the time.
const MIN_RECALL_INTERVAL_MS: u64 = 250;

/// A leader commits heartbeats all the time. If it has committed nothing for one heartbeat interval
/// plus this time, another node may be the leader.
const MAX_COMMIT_LATENCY_MS: u64 = 500;
/// A caller waits this long for recalled units before it gets burst units. That leaves time for a commit, even if it
/// has asked not to wait.
const MAX_WAIT_BEFORE_BURST_MS: u64 = 200;

/// Recalls that are in flight or were answered recently, by the node that was asked and the pool.
pub(super) type RecentRecalls = BTreeMap<(NodeId, PoolId), RecallState>;

/// Recalls that are about to be sent, grouped so that each node gets one message.
type OutgoingRecalls = BTreeMap<NodeId, Vec<Recall>>;

#[derive(Clone, Copy, Debug)]
pub(super) struct RecallState {
    sent_at: Moment,
    /// Whether this recall may still bring units into the reserve.
    expects_units: bool,
    /// Whether the node's units have reached the reserve.
    has_returned: bool,
}

impl RecallState {
    /// A node that has returned units may have more, and a caller who has just arrived can't wait long.
    fn may_be_repeated(self, now: Moment, waited_ms: u64) -> bool {
        now.since(self.sent_at) >= MIN_RECALL_INTERVAL_MS
            || (self.has_returned && waited_ms < MIN_RECALL_INTERVAL_MS)
    }
}

/// The pools of which these actions return units.
pub(super) fn returned_pools(ledger: &Ledger, actions: &[AllocationAction]) -> Vec<PoolId> {
    let pool_of = |action: &AllocationAction| {
        let AllocationAction::Return { allocation, .. } = action else { return None };
        Some(ledger.allocation(*allocation)?.pool)
    };
    actions.iter().filter_map(pool_of).collect()
}

/// The requested pools that `node` may draw from now, in the node's order of preference.
fn drawable_pools<'a>(
    ledger: &'a Ledger,
    node: NodeId,
    request: &'a AllocationRequest,
) -> impl Iterator<Item = PoolId> + use<'a> {
    request.pools.iter().copied().filter(move |pool| ledger.check_draw(node, *pool).is_ok())
}

/// In how many milliseconds a backup set will offer more units of the pool's feature at `node`. 0
/// if no backup set is about to, for example because no site is down. Takes time in proportion to
/// the pools.
fn backup_activates_in_ms(ledger: &Ledger, node: NodeId, pool: PoolId) -> u64 {
    let has_outage = ledger.sites().any(|(_, site)| site.outage.is_some());
    if !has_outage {
        return 0;
    }
    let Some(requested_pool) = ledger.pools().get(&pool.whole()) else { return 0 };
    let feature = &requested_pool.spec.feature;
    let pools_of_feature = ledger.pools().values().filter(|pool| pool.spec.feature == *feature);
    let activation_times = pools_of_feature.filter_map(|pool| {
        let set = ledger.sets().get(&pool.spec.set)?;
        if set.state != SetState::Standby || !set.serves_at(ledger.site_of(node)?) {
            return None;
        }
        let (_site, activates_at_ms) = ledger.next_activation(&pool.spec.set)?;
        Some(activates_at_ms)
    });
    // An activation that is already due counts as 1 ms, because 0 means that none is coming.
    activation_times.min().map_or(0, |at_ms| at_ms.saturating_sub(ledger.clock_ms()).max(1))
}

/// Sums the outcomes of an operation's draws by the index of the request that each draw was for.
///
/// Returns `None` if the outcomes don't match the draws. The operation was then a retry, and the
/// ledger has repeated the outcomes of the earlier attempt, which may have had other draws.
pub(super) fn drawn_units_by_request(
    draw_outcomes: &[ActionOutcome],
    request_index_by_draw: &[usize],
) -> Option<BTreeMap<usize, u64>> {
    if draw_outcomes.len() != request_index_by_draw.len() {
        return None;
    }
    let mut drawn_by_request: BTreeMap<usize, u64> = BTreeMap::new();
    for (outcome, request_index) in draw_outcomes.iter().zip(request_index_by_draw) {
        if let ActionOutcome::Drawn { units } = outcome {
            let total = drawn_by_request.entry(*request_index).or_default();
            *total = total.saturating_add(units.get());
        }
    }
    Some(drawn_by_request)
}

impl Allocator {
    /// Plans the draws that meet a request, as far as the reserve allows.
    ///
    /// Needed units come first, after units have been held back for nodes that have waited longer.
    /// As headroom, a node gets at most an equal share of the units that no checkout waits for.
    /// What one pool can't provide is carried over to the next.
    ///
    /// Example: three nodes are live, and the reserve has 100 units. Node 1 needs 10 units, has
    /// waited for 200 ms, and asks for a headroom of 40.
    ///
    /// * Node 2 has waited 500 ms for 20 units, so these are held back. Node 1 gets the 10 units
    ///   that it needs from the other 80.
    /// * Node 3 has waited 100 ms for 10 units. So no checkout waits for 100 - 20 - 10 - 10 = 60
    ///   units, and node 1 gets a third of them as headroom.
    /// * The result is one draw of 10 + 20 = 30 units.
    pub(super) fn plan_draws(
        &self,
        ledger: &Ledger,
        node: NodeId,
        request: &AllocationRequest,
    ) -> Vec<AllocationAction> {
        let live_node_count = ledger.connected_leases().count() as u64;
        let mut remaining_need = request.needed_units;
        let mut remaining_headroom = request.headroom_units;
        let mut draws = Vec::new();
        for pool in drawable_pools(ledger, node, request) {
            if ledger.is_burst(pool)
                && (remaining_need == 0 || !self.may_burst(ledger, node, request))
            {
                continue;
            }
            let available = self.available_reserve(ledger, node, request.waited_ms, pool);
            // Permits of a call that has just ended may come back in an entry that is not applied
            // yet. So ask for all that are needed, and let the ledger give what it has by then.
            let may_have_all =
                pool.is_permits() && self.units_held_back(node, request.waited_ms, pool) == 0;
            let for_need =
                remaining_need.min(if may_have_all { Units::MAX.get() } else { available });
            // Pass a wait of 0 ms, so that units are held back for every checkout that waits at
            // another node.
            let uncontended =
                self.available_reserve(ledger, node, 0, pool).saturating_sub(for_need);
            // Idle units would become a use of the backup set, which the vendor sees.
            let spare = if ledger.unused_backup_of(pool).is_some() { 0 } else { uncontended };
            let for_headroom = remaining_headroom.min(spare / live_node_count.max(1));
            remaining_need -= for_need;
            remaining_headroom -= for_headroom;
            // The sum fits into `Units`, because headroom comes only from what the need leaves.
            let units = Units::new(for_need + for_headroom).unwrap_or_default();
            if !units.is_zero() {
                draws.push(AllocationAction::Draw { pool, units });
            }
        }
        draws
    }

    /// Whether each other node has just said that it has no idle bought units for this request, or time is running out.
    fn may_burst(&self, ledger: &Ledger, requester: NodeId, request: &AllocationRequest) -> bool {
        let has_none = |node, pool| {
            !ledger.has_drawn(node, pool)
                || self.recalls.get(&(node, pool)).is_some_and(|recall| !recall.expects_units)
        };
        let mut bought =
            drawable_pools(ledger, requester, request).filter(|pool| !ledger.is_burst(*pool));
        request.waited_ms >= MAX_WAIT_BEFORE_BURST_MS
            || bought.all(|pool| {
                self.other_live_nodes(ledger, requester).all(|(node, _)| has_none(node, pool))
            })
    }

    /// The reserve that the site of `node` may draw from, minus the units that are held back for
    /// other nodes, where checkouts have waited longer than `waited_ms`.
    fn available_reserve(
        &self,
        ledger: &Ledger,
        node: NodeId,
        waited_ms: u64,
        pool: PoolId,
    ) -> u64 {
        let reserve =
            ledger.site_of(node).map_or(0, |site| ledger.reserve_available_to(site, pool).get());
        reserve.saturating_sub(self.units_held_back(node, waited_ms, pool))
    }

    fn units_held_back(&self, node: NodeId, waited_ms: u64, pool: PoolId) -> u64 {
        let now = self.last_tick.time.steady;
        self.recent_requests.reserved_for_older_waiters(now, node, waited_ms, pool)
    }

    /// Answers an inquiry: a read-only check, without a commit, of whether units are still short.
    ///
    /// The answer is [`AllocationResult::Fulfilled`] if units can be drawn, or if this process may
    /// no longer be the leader. In both cases the node sends a real operation next, which is
    /// committed and gets a definite answer.
    pub(super) fn answer_inquiry(
        &mut self,
        ledger: &Ledger,
        node: NodeId,
        requests: &[AllocationRequest],
    ) -> Vec<AllocationResult> {
        let now = self.last_tick.time;
        let confirmation_valid_ms =
            ledger.wait_timings().map_or(0, |timings| timings.heartbeat_ms + MAX_COMMIT_LATENCY_MS);
        let is_leadership_confirmed =
            now.steady <= self.leadership_confirmed_at + confirmation_valid_ms;
        let can_draw = |request: &AllocationRequest| {
            drawable_pools(ledger, node, request)
                .filter(|pool| !ledger.is_burst(*pool) || self.may_burst(ledger, node, request))
                .any(|pool| self.available_reserve(ledger, node, request.waited_ms, pool) > 0)
        };
        if !is_leadership_confirmed || requests.iter().any(can_draw) {
            return vec![AllocationResult::Fulfilled; requests.len()];
        }
        let nothing_drawn = BTreeMap::new();
        self.resolve_requests(now, ledger, node, requests, Some(&nothing_drawn))
    }

    /// Returns the result of each request. `drawn_by_request` comes from
    /// [`drawn_units_by_request`]. If units are missing, this also recalls idle units, with one
    /// message for each other node. Takes time in proportion to the pools of these requests, times
    /// the nodes.
    pub(super) fn resolve_requests(
        &mut self,
        now: Now,
        ledger: &Ledger,
        node: NodeId,
        requests: &[AllocationRequest],
        drawn_by_request: Option<&BTreeMap<usize, u64>>,
    ) -> Vec<AllocationResult> {
        let mut results = Vec::with_capacity(requests.len());
        let mut outgoing = OutgoingRecalls::new();
        for (index, request) in requests.iter().enumerate() {
            let drawn = drawn_by_request.map(|by_index| by_index.get(&index).copied().unwrap_or(0));
            self.recent_requests.on_drawn(node, &request.pools, drawn.unwrap_or(0));
            let result = match drawn {
                // Headroom is optional, so a request for headroom only never fails.
                _ if request.needed_units == 0 => AllocationResult::Fulfilled,
                Some(drawn) if drawn >= request.needed_units => AllocationResult::Fulfilled,
                Some(drawn) => {
                    let missing = request.needed_units - drawn;
                    self.handle_shortage(now, ledger, node, request, missing, &mut outgoing)
                }
                // The outcomes are those of an earlier attempt, so it is unknown what this request
                // got. `Recalling` makes the node retry, and the retry gets a clear answer.
                None => {
                    let pools: Vec<PoolId> = drawable_pools(ledger, node, request).collect();
                    AllocationResult::Recalling(self.unit_breakdown(ledger, node, &pools))
                }
            };
            results.push(result);
        }
        for (node, recalls) in outgoing {
            self.effects.push_back(AllocatorEffect::Recall { node, recalls });
        }
        results
    }

    /// Recalls the missing units of a request, and decides whether its node should retry.
    fn handle_shortage(
        &mut self,
        now: Now,
        ledger: &Ledger,
        node: NodeId,
        request: &AllocationRequest,
        missing_units: u64,
        outgoing: &mut OutgoingRecalls,
    ) -> AllocationResult {
        let pools: Vec<PoolId> = drawable_pools(ledger, node, request).collect();
        if pools.is_empty() {
            return AllocationResult::NotServed;
        }
        let has_reserve = |pool: &PoolId| {
            let site = ledger.site_of(node);
            site.is_some_and(|site| !ledger.reserve_available_to(site, *pool).is_zero())
        };
        // Units in the reserve can be drawn later, even if they are held back for other nodes now.
        let mut expects_units = pools.iter().any(has_reserve);
        for pool in pools
            .iter()
            .filter(|pool| !ledger.is_burst(**pool) || ledger.reserve(**pool).get() < missing_units)
        {
            let recall = Recall { pool: *pool, units: missing_units, waited_ms: request.waited_ms };
            expects_units |= self.recall_idle_units(now, ledger, node, recall, outgoing);
        }
        if self.awaits_backup(now.steady, ledger, node, &pools) {
            return AllocationResult::NotServed;
        }
        let breakdown = self.unit_breakdown(ledger, node, &pools);
        if expects_units {
            AllocationResult::Recalling(breakdown)
        } else {
            AllocationResult::Exhausted(breakdown)
        }
    }

    /// Where the units of these pools are, to explain a denial. Units that are free at `requester`
    /// are reported as in use, because that node knows their current number and subtracts it
    /// itself.
    fn unit_breakdown(
        &self,
        ledger: &Ledger,
        requester: NodeId,
        pools: &[PoolId],
    ) -> UnitBreakdown {
        let mut breakdown = UnitBreakdown::default();
        // Reported numbers and the number of pools in a request have no limit, so the sums
        // saturate. They only explain a denial to the requesting client.
        let is_in_listed_whole = |pool: &PoolId| pool.is_part() && pools.contains(&pool.whole());
        for pool in pools.iter().filter(|pool| !is_in_listed_whole(pool)) {
            let Some(totals) = ledger.pool_totals(*pool) else { continue };
            let idle_at_other_nodes = self
                .other_live_nodes(ledger, requester)
                .filter_map(|(_, report)| report)
                .flat_map(|report| [report.free_units(*pool), report.free_reserved_units(*pool)])
                .fold(0, u64::saturating_add);
            let in_use = totals.live.get().saturating_sub(idle_at_other_nodes);
            breakdown.in_use = breakdown.in_use.saturating_add(in_use);
            breakdown.frozen = breakdown.frozen.saturating_add(totals.frozen.get());
            breakdown.entitled = breakdown.entitled.saturating_add(totals.entitled.get());
        }
        breakdown.has_silent_holder = self.silent_nodes(ledger).any(|node| {
            // A soft cap has already grown by the permits of a suspected or isolated node.
            let is_replaced =
                |pool| ledger.policy().is_soft_cap(pool) && ledger.is_out_of_reach(node);
            node != requester
                && pools.iter().any(|pool| ledger.has_drawn(node, *pool) && !is_replaced(*pool))
        });
        breakdown.backup_activates_in_ms =
            pools.first().map_or(0, |pool| backup_activates_in_ms(ledger, requester, *pool));
        breakdown
    }

    /// The nodes with a live lease from which this leader has missed a heartbeat.
    pub(super) fn silent_nodes(&self, ledger: &Ledger) -> impl Iterator<Item = NodeId> {
        let limit_ms = ledger.wait_timings().map_or(0, |timings| 2 * timings.heartbeat_ms);
        let is_recent = move |report: &NodeReport| {
            self.last_tick.time.steady.since(report.received_at) <= limit_ms
        };
        ledger
            .leases()
            .filter(move |(node, lease)| {
                lease.live && !self.report_in_epoch(*node, lease.epoch).is_some_and(is_recent)
            })
            .map(|(node, _)| node)
    }

    /// The other nodes that have a live lease and are not isolated, each with its last report under
    /// that lease. A node without such a report may have idle units.
    fn other_live_nodes<'a>(
        &'a self,
        ledger: &'a Ledger,
        requester: NodeId,
    ) -> impl Iterator<Item = (NodeId, Option<&'a NodeReport>)> {
        ledger
            .connected_leases()
            .filter(move |(node, _)| *node != requester)
            .map(|(node, lease)| (node, self.report_in_epoch(node, lease.epoch)))
    }

    /// Asks the other nodes for idle units of a pool, and returns whether units may come back.
    ///
    /// A recall also says how long a checkout has waited. If units become free at the recalled node
    /// later, that node returns them too, provided that this checkout has priority over its own
    /// waiting checkouts (see [`leasehold_messages::has_priority_over`]).
    ///
    /// Example: node 1 needs 6 units and could draw 2. Node 2 has reported that all its units are in
    /// use. Node 3 has none.
    ///
    /// * Node 2 gets a recall for 4 units, because calls may have ended since its report. Node 1 gets
    ///   the result `Recalling`.
    /// * If node 2 returns the 4 units to the reserve, node 1 draws them when it retries.
    /// * If node 2 still uses all its units, it answers with 0. A retry 50 ms after the recall
    ///   then causes no new recall, and gets the result `Exhausted`.
    fn recall_idle_units(
        &mut self,
        now: Now,
        ledger: &Ledger,
        requester: NodeId,
        recall: Recall,
        outgoing: &mut OutgoingRecalls,
    ) -> bool {
        let pool = recall.pool;
        let holders: Vec<NodeId> = self
            .other_live_nodes(ledger, requester)
            .filter(|(node, report)| {
                ledger.has_drawn(*node, pool)
                    || report.is_none_or(|report| report.free_units(pool) > 0)
            })
            .map(|(node, _)| node)
            .collect();
        let mut expects_units = false;
        for node in holders {
            // Rate limit: if the node was asked a moment ago, rely on that recall.
            if let Some(previous) = self.recalls.get(&(node, pool))
                && !previous.may_be_repeated(now.steady, recall.waited_ms)
            {
                expects_units |= previous.expects_units;
                continue;
            }
            let waited_ms =
                self.recent_requests.max_wait_ms(now.steady, node, pool).max(recall.waited_ms);
            expects_units = true;
            let state = RecallState { sent_at: now.steady, expects_units, has_returned: false };
            self.recalls.insert((node, pool), state);
            self.failure_signs.on_recall_sent(now.steady, node);
            // Recall enough for all other nodes together, so that one commit serves them.
            let units = self
                .recent_requests
                .needed_at_other_nodes(now.steady, node, pool)
                .max(recall.units);
            outgoing.entry(node).or_default().push(Recall { pool, units, waited_ms });
        }
        expects_units
    }

    /// Records that units of `node` have reached the reserve.
    pub(super) fn finish_recalls(&mut self, node: NodeId, pools: &[PoolId]) {
        for pool in pools {
            self.recalls.entry((node, *pool)).and_modify(|recall| recall.has_returned = true);
        }
    }

    /// Forgets expired requests, and recalls that are old enough to be repeated.
    pub(super) fn prune_recalls_and_requests(&mut self, now: Now) {
        self.recent_requests.prune(now.steady);
        self.recalls.retain(|_, recall| now.steady.since(recall.sent_at) < MIN_RECALL_INTERVAL_MS);
    }

    /// Handles a node's response to a recall of `pools`. `returning` lists the units of each pool
    /// that the node is returning, or will with its next operation. It is `None` if the node could
    /// not be reached, which is treated as returning nothing.
    pub fn on_recall_response(
        &mut self,
        node: NodeId,
        pools: &[PoolId],
        returning: Option<&[(PoolId, u64)]>,
    ) {
        match returning {
            Some(_) => self.failure_signs.on_heard(node),
            None => self.failure_signs.on_recall_failed(node),
        }
        for pool in pools {
            let returned_units = returning
                .and_then(|returning| returning.iter().find(|(id, _)| id == pool))
                .map_or(0, |(_, units)| *units);
            if let Some(recall) = self.recalls.get_mut(&(node, *pool)) {
                // If units are on their way, requesters keep waiting for them until the next recall
                // may be sent.
                recall.expects_units = returned_units > 0;
            }
            // Until its next report, assume that the node has no more idle units than it returns.
            if let Some(node_report) = self.node_reports.get_mut(&node) {
                node_report.limit_free_units(*pool, returned_units);
            }
        }
    }
}
