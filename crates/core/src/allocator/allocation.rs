//! Decides how many units a node gets, and what to answer if there are not enough.

use std::collections::BTreeMap;

use super::message::AllocatorEffect;
use super::{Allocator, NodeReport};
use crate::grantor::message::{
    AllocationRequest, AllocationResult, Recall, UnitBreakdown, has_priority_over,
};
use crate::id::{NodeId, PoolId};
use crate::ledger::command::{ActionOutcome, AllocationAction};
use crate::ledger::{Ledger, SetState};
use crate::limits::WAIT_MS_MAX;
use crate::time::{Moment, Now};
use crate::units::Units;

/// The shortest time between two recalls of a pool from the same node. Without this pause, the last
/// unit would move back and forth all the time.
const MIN_RECALL_INTERVAL_MS: u64 = 250;

/// Heartbeats are committed all the time. If no commit came for one interval plus this time,
/// another node may be the leader.
const MAX_COMMIT_LATENCY_MS: u64 = 500;

/// Recalls that are under way or were answered lately.
pub(super) type RecentRecalls = BTreeMap<(NodeId, PoolId), RecallState>;

#[derive(Clone, Copy, Debug)]
pub(super) struct RecallState {
    sent_at: Moment,
    /// Whether no units are expected from this recall any longer.
    is_answered: bool,
}

/// What the leader knows about idle units of one pool at one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum IdleUnitsEstimate {
    /// The node reported idle units, or has not reported yet.
    Likely,
    /// The node reported no idle units, but a call may have ended since. Nodes report with each
    /// heartbeat.
    Possible,
    /// All units of the node were in use a moment ago.
    AllInUse,
    /// The node has no units of the pool.
    NoUnits,
}

impl IdleUnitsEstimate {
    fn from_report(known: Option<&NodeReport>, has_drawn: bool, pool: PoolId, now: Moment) -> Self {
        match known {
            None => Self::Likely,
            Some(known) if known.free_units(pool) > 0 => Self::Likely,
            Some(_) if !has_drawn => Self::NoUnits,
            Some(known) if now.since(known.received_at) < MIN_RECALL_INTERVAL_MS => Self::AllInUse,
            Some(_) => Self::Possible,
        }
    }
}

/// How long a node's wants are remembered. A node where requests wait asks again within this time.
const REQUEST_RETENTION_MS: u64 = 300;

/// The nodes where requests wait, with what each asked for last.
#[derive(Debug, Default)]
pub(super) struct RecentAllocationRequests {
    by_node: BTreeMap<NodeId, NodeAllocationRequests>,
}

#[derive(Debug)]
struct NodeAllocationRequests {
    received_at: Moment,
    requests: Vec<AllocationRequest>,
}

impl RecentAllocationRequests {
    pub(super) fn record(&mut self, at: Moment, node: NodeId, wants: &[AllocationRequest]) {
        let wants: Vec<AllocationRequest> =
            wants.iter().filter(|want| want.needed_units > 0).cloned().collect();
        // An operation without needs may be about other things only, so the last needs stay.
        if !wants.is_empty() {
            self.by_node.insert(node, NodeAllocationRequests { received_at: at, requests: wants });
        }
    }

    /// Notes that the node got some of the units that it had asked for.
    fn on_drawn(&mut self, node: NodeId, pools: &[PoolId], units: u64) {
        let wants = self.by_node.get_mut(&node).into_iter().flat_map(|asked| &mut asked.requests);
        for want in wants.filter(|want| want.pools == pools) {
            want.needed_units = want.needed_units.saturating_sub(units);
        }
    }

    /// For each recent want of other nodes that includes the pool: the units needed, and how long a
    /// request has waited for them. Takes time in proportion to all recent wants.
    fn at_other_nodes(
        &self,
        now: Moment,
        node: NodeId,
        pool: PoolId,
    ) -> impl Iterator<Item = (u64, u64)> {
        let others = self.by_node.iter().filter(move |(other, _)| **other != node);
        let lately = others.map(move |(_, asked)| (now.since(asked.received_at), &asked.requests));
        lately.filter(|(ago_ms, _)| *ago_ms <= REQUEST_RETENTION_MS).flat_map(
            move |(ago_ms, wants)| {
                let needed =
                    wants.iter().filter(move |it| it.needed_units > 0 && it.pools.contains(&pool));
                needed.map(move |want| {
                    (want.needed_units, want.waited_ms.saturating_add(ago_ms).min(WAIT_MS_MAX))
                })
            },
        )
    }

    /// Units of the pool to keep for other nodes, where requests have waited longer than
    /// `waited_ms`.
    fn reserved_for_older_waiters(
        &self,
        now: Moment,
        node: NodeId,
        waited_ms: u64,
        pool: PoolId,
    ) -> u64 {
        let before = self.at_other_nodes(now, node, pool).filter(|(_, ms)| *ms > waited_ms);
        before.map(|(need, _)| need).fold(0, u64::saturating_add)
    }

    /// Units of the pool that requests wait for at any node but `node`.
    fn needed_at_other_nodes(&self, now: Moment, node: NodeId, pool: PoolId) -> u64 {
        self.at_other_nodes(now, node, pool).map(|(need, _)| need).fold(0, u64::saturating_add)
    }

    /// The longest time that a request has waited for units of the pool at any node but `node`.
    fn max_wait_ms(&self, now: Moment, node: NodeId, pool: PoolId) -> u64 {
        self.at_other_nodes(now, node, pool).map(|(_, waited_ms)| waited_ms).max().unwrap_or(0)
    }

    fn prune(&mut self, now: Moment) {
        self.by_node.retain(|_, asked| now.since(asked.received_at) <= REQUEST_RETENTION_MS);
    }
}

/// The wanted pools that `node` may draw from now, in the order of its preference.
fn drawable_pools<'a>(
    ledger: &'a Ledger,
    node: NodeId,
    want: &'a AllocationRequest,
) -> impl Iterator<Item = PoolId> + use<'a> {
    want.pools.iter().copied().filter(move |pool| ledger.check_draw(node, *pool).is_ok())
}

/// In how many milliseconds a backup set will offer more units of the pool's feature at a node. 0:
/// no backup set is about to, for example because no site is down. Takes time in proportion to the
/// pools.
fn backup_activates_in_ms(ledger: &Ledger, node: NodeId, pool: PoolId) -> u64 {
    let has_outage = ledger.sites().any(|(_, site)| site.outage.is_some());
    let feature = ledger.pools().get(&pool).filter(|_| has_outage).map(|pool| &pool.spec.feature);
    let same = ledger.pools().values().filter(|it| Some(&it.spec.feature) == feature);
    let due = same.filter_map(|it| {
        let set = ledger.sets().get(&it.spec.set)?;
        let is_near = set.state == SetState::Standby && set.serves_at(ledger.site_of(node)?);
        Some(ledger.next_activation(&it.spec.set).filter(|_| is_near)?.1)
    });
    due.min().map_or(0, |due_ms| due_ms.saturating_sub(ledger.clock_ms()).max(1))
}

/// Units drawn for each want, by the want's index. `None`: the outcomes are those of an earlier
/// attempt of the same operation, which may have had other draws.
pub(super) fn drawn_units_by_request(
    outcomes: &[ActionOutcome],
    draws: &[usize],
) -> Option<BTreeMap<usize, u64>> {
    if outcomes.len() != draws.len() {
        return None;
    }
    let mut drawn: BTreeMap<usize, u64> = BTreeMap::new();
    for (outcome, want) in outcomes.iter().zip(draws) {
        if let ActionOutcome::Drawn { units } = outcome {
            let sum = drawn.entry(*want).or_default();
            *sum = sum.saturating_add(units.get());
        }
    }
    Some(drawn)
}

impl Allocator {
    /// The draws that meet a want, as far as the reserve goes. For calls that are only likely to
    /// come, a node gets at most an equal part of the units that no request waits for.
    pub(super) fn plan_draws(
        &self,
        ledger: &Ledger,
        node: NodeId,
        want: &AllocationRequest,
    ) -> Vec<AllocationAction> {
        let live =
            ledger.leases().filter(|(_, lease)| lease.is_live_and_connected()).count() as u64;
        let mut need = want.needed_units;
        let mut spare = want.headroom_units;
        let mut draws = Vec::new();
        for pool in drawable_pools(ledger, node, want) {
            let reserve = self.available_reserve(ledger, node, want.waited_ms, pool);
            let for_need = need.min(reserve);
            // With a wait of 0, this leaves out all units that requests at other nodes wait for.
            let unwanted = self.available_reserve(ledger, node, 0, pool).saturating_sub(for_need);
            let for_spare = spare.min(unwanted / live.max(1));
            need -= for_need;
            spare -= for_spare;
            // The sum fits: it is at most the reserve.
            let units = Units::new(for_need + for_spare).unwrap_or_default();
            if !units.is_zero() {
                draws.push(AllocationAction::Draw { pool, units });
            }
        }
        draws
    }

    /// The reserve, without the units that are kept for requests at other nodes which have waited
    /// for longer than `waited_ms`.
    fn available_reserve(
        &self,
        ledger: &Ledger,
        node: NodeId,
        waited_ms: u64,
        pool: PoolId,
    ) -> u64 {
        let kept = self.recent_requests.reserved_for_older_waiters(
            self.last_tick.0.steady,
            node,
            waited_ms,
            pool,
        );
        let reserve =
            ledger.site_of(node).map_or(0, |site| ledger.reserve_available_to(site, pool).get());
        reserve.saturating_sub(kept)
    }

    /// Answers an inquiry: whether these wants can still not be met. The answer is [`AllocationResult::Fulfilled`]
    /// if units can be drawn, or if this process may no longer lead. In both cases the node sends
    /// an operation next, and gets a certain answer.
    pub(super) fn answer_inquiry(
        &mut self,
        ledger: &Ledger,
        node: NodeId,
        wants: &[AllocationRequest],
    ) -> Vec<AllocationResult> {
        let now = self.last_tick.0;
        let known_for_ms =
            ledger.wait_timings().map_or(0, |it| it.heartbeat_ms + MAX_COMMIT_LATENCY_MS);
        let leads = now.steady <= self.leadership_confirmed_at + known_for_ms;
        let has_any = |want: &AllocationRequest| {
            drawable_pools(ledger, node, want)
                .any(|pool| self.available_reserve(ledger, node, want.waited_ms, pool) > 0)
        };
        if !leads || wants.iter().any(has_any) {
            return vec![AllocationResult::Fulfilled; wants.len()];
        }
        self.resolve_requests(now, ledger, node, wants, Some(&BTreeMap::new()))
    }

    /// Returns how each want was met. If units are missing, this asks other nodes for idle units,
    /// each node once. Takes time in proportion to the pools of these wants, times the nodes.
    pub(super) fn resolve_requests(
        &mut self,
        now: Now,
        ledger: &Ledger,
        node: NodeId,
        wants: &[AllocationRequest],
        drawn: Option<&BTreeMap<usize, u64>>,
    ) -> Vec<AllocationResult> {
        let mut supplies = Vec::with_capacity(wants.len());
        let mut recalls = BTreeMap::new();
        for (index, want) in wants.iter().enumerate() {
            let got = drawn.map(|drawn| drawn.get(&index).copied().unwrap_or(0));
            self.recent_requests.on_drawn(node, &want.pools, got.unwrap_or(0));
            supplies.push(match got {
                _ if want.needed_units == 0 => AllocationResult::Fulfilled,
                Some(got) if got >= want.needed_units => AllocationResult::Fulfilled,
                // These are the outcomes of an earlier attempt. The node asks again and gets a
                // clear answer.
                None => {
                    let pools: Vec<PoolId> = drawable_pools(ledger, node, want).collect();
                    AllocationResult::Recalling(self.unit_breakdown(ledger, node, &pools))
                }
                Some(got) => self.handle_shortage(
                    now,
                    ledger,
                    node,
                    want,
                    want.needed_units - got,
                    &mut recalls,
                ),
            });
        }
        for (node, recalls) in recalls {
            self.effects.push_back(AllocatorEffect::Recall { node, recalls });
        }
        supplies
    }

    fn handle_shortage(
        &mut self,
        now: Now,
        ledger: &Ledger,
        node: NodeId,
        want: &AllocationRequest,
        missing: u64,
        recalls: &mut BTreeMap<NodeId, Vec<Recall>>,
    ) -> AllocationResult {
        let pools: Vec<PoolId> = drawable_pools(ledger, node, want).collect();
        if pools.is_empty() {
            return AllocationResult::NotServed;
        }
        let reserve =
            |pool: &PoolId| Some(ledger.reserve_available_to(ledger.site_of(node)?, *pool));
        // Units that are in the reserve can be drawn later, even if they are kept for other nodes
        // now.
        let mut is_coming = pools.iter().any(|pool| reserve(pool).is_some_and(|it| !it.is_zero()));
        for pool in &pools {
            let recall = Recall { pool: *pool, units: missing, waited_ms: want.waited_ms };
            is_coming |= self.recall_idle_units(now, ledger, node, recall, recalls);
        }
        let holdings = self.unit_breakdown(ledger, node, &pools);
        if is_coming {
            AllocationResult::Recalling(holdings)
        } else {
            AllocationResult::Exhausted(holdings)
        }
    }

    /// Where the units of these pools are, to explain a denial. Units that are free at `asker`
    /// count as in use here: `asker` knows them best, and subtracts them itself.
    fn unit_breakdown(&self, ledger: &Ledger, asker: NodeId, pools: &[PoolId]) -> UnitBreakdown {
        let mut sum = UnitBreakdown::default();
        // Reported numbers and the number of pools in a want have no limit, so the sums saturate.
        // They only explain a denial to engines.
        for pool in pools {
            let Some(total) = ledger.pool_totals(*pool) else { continue };
            let others = self.other_live_nodes(ledger, asker);
            let idle = others
                .filter_map(|(_, known)| Some(known?.free_units(*pool)))
                .fold(0, u64::saturating_add);
            let in_use = total.live.get().saturating_sub(idle);
            sum.in_use = sum.in_use.saturating_add(in_use);
            sum.frozen = sum.frozen.saturating_add(total.frozen.get());
            sum.entitled = sum.entitled.saturating_add(total.entitled.get());
        }
        sum.backup_activates_in_ms =
            pools.first().map_or(0, |pool| backup_activates_in_ms(ledger, asker, *pool));
        sum
    }

    /// The other nodes that have a live lease and are not isolated, with what each last reported
    /// under that lease. `None`: the node has not reported since this leader took over, so it may
    /// have idle units. Reports from under an earlier lease don't count.
    fn other_live_nodes<'a>(
        &'a self,
        ledger: &'a Ledger,
        asker: NodeId,
    ) -> impl Iterator<Item = (NodeId, Option<&'a NodeReport>)> {
        let live = ledger
            .leases()
            .filter(move |(node, lease)| lease.is_live_and_connected() && *node != asker);
        live.map(|(node, lease)| {
            (node, self.node_reports.get(&node).filter(|known| known.epoch == lease.epoch))
        })
    }

    /// Asks the other nodes for idle units of a pool, and tells them how long a request has waited
    /// for these units. Units that become free at those nodes go to that request, unless requests
    /// there have waited as long. Returns whether units may come.
    fn recall_idle_units(
        &mut self,
        now: Now,
        ledger: &Ledger,
        asker: NodeId,
        recall: Recall,
        recalls: &mut BTreeMap<NodeId, Vec<Recall>>,
    ) -> bool {
        let pool = recall.pool;
        let others: Vec<(NodeId, IdleUnitsEstimate)> = self
            .other_live_nodes(ledger, asker)
            .map(|(node, known)| {
                (
                    node,
                    IdleUnitsEstimate::from_report(
                        known,
                        ledger.has_drawn(node, pool),
                        pool,
                        now.steady,
                    ),
                )
            })
            .collect();
        let mut is_coming = false;
        for (node, idle) in others {
            let recent = self
                .recalls
                .get(&(node, pool))
                .filter(|recall| now.steady.since(recall.sent_at) < MIN_RECALL_INTERVAL_MS);
            if let Some(recall) = recent {
                is_coming |= !recall.is_answered;
                continue;
            }
            let waited_ms =
                self.recent_requests.max_wait_ms(now.steady, node, pool).max(recall.waited_ms);
            let may_have_idle =
                matches!(idle, IdleUnitsEstimate::Likely | IdleUnitsEstimate::Possible);
            // All units were in use a moment ago. If a request has waited for long, ask all the
            // same, so that the node gives up units as they become free.
            let gives_way = idle == IdleUnitsEstimate::AllInUse && has_priority_over(waited_ms, 0);
            if !may_have_idle && !gives_way {
                continue;
            }
            is_coming |= may_have_idle;
            let recalled = RecallState { sent_at: now.steady, is_answered: !may_have_idle };
            self.recalls.insert((node, pool), recalled);
            // Ask for the needs of all other nodes together, because this node is not asked again
            // so soon.
            let units = self
                .recent_requests
                .needed_at_other_nodes(now.steady, node, pool)
                .max(recall.units);
            recalls.entry(node).or_default().push(Recall { pool, units, waited_ms });
        }
        is_coming
    }

    /// Removes recalls that are old enough to be repeated, and needs that are too old.
    pub(super) fn prune_recalls_and_requests(&mut self, now: Now) {
        self.recent_requests.prune(now.steady);
        self.recalls.retain(|_, recall| now.steady.since(recall.sent_at) < MIN_RECALL_INTERVAL_MS);
    }

    /// Takes a node's answer to a recall of `pools`: the units of each pool that the node returns
    /// with its next operation. `None`: the node could not be reached, so it returns nothing.
    pub fn on_recall_response(
        &mut self,
        node: NodeId,
        pools: &[PoolId],
        returning: Option<&[(PoolId, u64)]>,
    ) {
        for pool in pools {
            let units = returning
                .and_then(|returning| returning.iter().find(|(id, _)| id == pool))
                .map_or(0, |(_, units)| *units);
            if let Some(recall) = self.recalls.get_mut(&(node, *pool)) {
                // If units are on their way, requests wait for them until the next recall may be
                // sent.
                recall.is_answered = units == 0;
            }
            let known = self.node_reports.get_mut(&node);
            if let Some(pool_use) = known.and_then(|known| known.report.pools.get_mut(*pool)) {
                pool_use.free = pool_use.free.min(units);
            }
        }
    }
}
