//! Decides how many units a node gets, and what to answer if there are not enough.

use std::collections::BTreeMap;

use super::message::Effect;
use super::{NodeReport, Steward};
use crate::desk::message::{Holdings, Recall, Supply, Want, comes_before};
use crate::id::{NodeId, PoolId};
use crate::ledger::command::{Action, ActionOutcome};
use crate::ledger::{Ledger, SetState};
use crate::limits::WAIT_MS_MAX;
use crate::time::{Moment, Now};
use crate::units::Units;

/// The shortest time between two recalls of a pool from the same node. Without this pause, the last
/// unit would move back and forth all the time.
const RECALL_AGAIN_MS: u64 = 250;

/// Heartbeats are committed all the time. If no commit came for one interval plus this time,
/// another node may be the leader.
const COMMIT_MS_MAX: u64 = 500;

/// Recalls that are under way or were answered lately.
pub(super) type Recalls = BTreeMap<(NodeId, PoolId), Recalled>;

#[derive(Clone, Copy, Debug)]
pub(super) struct Recalled {
    asked_at: Moment,
    /// Whether no units are expected from this recall any longer.
    is_answered: bool,
}

/// What the leader knows about idle units of one pool at one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Idle {
    /// The node reported idle units, or has not reported yet.
    Likely,
    /// The node reported no idle units, but a call may have ended since. Nodes report with each
    /// heartbeat.
    Possible,
    /// All units of the node were in use a moment ago.
    NoneNow,
    /// The node has no units of the pool.
    NoUnits,
}

impl Idle {
    fn of(known: Option<&NodeReport>, has_drawn: bool, pool: PoolId, now: Moment) -> Self {
        match known {
            None => Self::Likely,
            Some(known) if known.free(pool) > 0 => Self::Likely,
            Some(_) if !has_drawn => Self::NoUnits,
            Some(known) if now.since(known.at) < RECALL_AGAIN_MS => Self::NoneNow,
            Some(_) => Self::Possible,
        }
    }
}

/// How long a node's wants are remembered. A node where requests wait asks again within this time.
const WAITS_FOR_MS: u64 = 300;

/// The nodes where requests wait, with what each asked for last.
#[derive(Debug, Default)]
pub(super) struct Waits {
    by_node: BTreeMap<NodeId, Asked>,
}

#[derive(Debug)]
struct Asked {
    at: Moment,
    wants: Vec<Want>,
}

impl Waits {
    pub(super) fn note(&mut self, at: Moment, node: NodeId, wants: &[Want]) {
        let wants: Vec<Want> = wants.iter().filter(|want| want.need > 0).cloned().collect();
        // An operation without needs may be about other things only, so the last needs stay.
        if !wants.is_empty() {
            self.by_node.insert(node, Asked { at, wants });
        }
    }

    /// Notes that the node got some of the units that it had asked for.
    fn on_drawn(&mut self, node: NodeId, pools: &[PoolId], units: u64) {
        let wants = self.by_node.get_mut(&node).into_iter().flat_map(|asked| &mut asked.wants);
        for want in wants.filter(|want| want.pools == pools) {
            want.need = want.need.saturating_sub(units);
        }
    }

    /// For each recent want of other nodes that includes the pool: the units needed, and how long a
    /// request has waited for them. Takes time in proportion to all recent wants.
    fn elsewhere(
        &self,
        now: Moment,
        node: NodeId,
        pool: PoolId,
    ) -> impl Iterator<Item = (u64, u64)> {
        let others = self.by_node.iter().filter(move |(other, _)| **other != node);
        let lately = others.map(move |(_, asked)| (now.since(asked.at), &asked.wants));
        lately.filter(|(ago_ms, _)| *ago_ms <= WAITS_FOR_MS).flat_map(move |(ago_ms, wants)| {
            let needed = wants.iter().filter(move |it| it.need > 0 && it.pools.contains(&pool));
            needed.map(move |want| {
                (want.need, want.waited_ms.saturating_add(ago_ms).min(WAIT_MS_MAX))
            })
        })
    }

    /// Units of the pool to keep for other nodes, where requests have waited longer than
    /// `waited_ms`.
    fn kept_from(&self, now: Moment, node: NodeId, waited_ms: u64, pool: PoolId) -> u64 {
        let before = self.elsewhere(now, node, pool).filter(|(_, ms)| *ms > waited_ms);
        before.map(|(need, _)| need).fold(0, u64::saturating_add)
    }

    /// Units of the pool that requests wait for at any node but `node`.
    fn needed(&self, now: Moment, node: NodeId, pool: PoolId) -> u64 {
        self.elsewhere(now, node, pool).map(|(need, _)| need).fold(0, u64::saturating_add)
    }

    /// The longest time that a request has waited for units of the pool at any node but `node`.
    fn longest_wait_ms(&self, now: Moment, node: NodeId, pool: PoolId) -> u64 {
        self.elsewhere(now, node, pool).map(|(_, waited_ms)| waited_ms).max().unwrap_or(0)
    }

    fn forget(&mut self, now: Moment) {
        self.by_node.retain(|_, asked| now.since(asked.at) <= WAITS_FOR_MS);
    }
}

/// The wanted pools that `node` may draw from now, in the order of its preference.
fn drawable_pools<'a>(
    ledger: &'a Ledger,
    node: NodeId,
    want: &'a Want,
) -> impl Iterator<Item = PoolId> + use<'a> {
    want.pools.iter().copied().filter(move |pool| ledger.may_draw(node, *pool).is_ok())
}

/// In how many milliseconds a backup set will offer more units of the pool's feature at a node. 0:
/// no backup set is about to, for example because no site is down. Takes time in proportion to the
/// pools.
fn more_in_ms(ledger: &Ledger, node: NodeId, pool: PoolId) -> u64 {
    let has_outage = ledger.sites().any(|(_, site)| site.outage.is_some());
    let feature = ledger.pools().get(&pool).filter(|_| has_outage).map(|pool| &pool.terms.feature);
    let same = ledger.pools().values().filter(|it| Some(&it.terms.feature) == feature);
    let due = same.filter_map(|it| {
        let set = ledger.sets().get(&it.terms.set)?;
        let is_near = set.state == SetState::Standby && set.serves_at(ledger.site_of(node)?);
        Some(ledger.next_activation(&it.terms.set).filter(|_| is_near)?.1)
    });
    due.min().map_or(0, |due_ms| due_ms.saturating_sub(ledger.clock_ms()).max(1))
}

/// Units drawn for each want, by the want's index. `None`: the outcomes are those of an earlier
/// attempt of the same operation, which may have had other draws.
pub(super) fn drawn(outcomes: &[ActionOutcome], draws: &[usize]) -> Option<BTreeMap<usize, u64>> {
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

impl Steward {
    /// The draws that meet a want, as far as the reserve goes. For calls that are only likely to
    /// come, a node gets at most an equal part of the units that no request waits for.
    pub(super) fn plan(&self, ledger: &Ledger, node: NodeId, want: &Want) -> Vec<Action> {
        let live =
            ledger.leases().filter(|(_, lease)| lease.is_live_and_connected()).count() as u64;
        let mut need = want.need;
        let mut spare = want.spare;
        let mut draws = Vec::new();
        for pool in drawable_pools(ledger, node, want) {
            let reserve = self.reserve_for(ledger, node, want.waited_ms, pool);
            let for_need = need.min(reserve);
            // With a wait of 0, this leaves out all units that requests at other nodes wait for.
            let unwanted = self.reserve_for(ledger, node, 0, pool).saturating_sub(for_need);
            let for_spare = spare.min(unwanted / live.max(1));
            need -= for_need;
            spare -= for_spare;
            // The sum fits: it is at most the reserve.
            let units = Units::new(for_need + for_spare).unwrap_or_default();
            if !units.is_zero() {
                draws.push(Action::Draw { pool, units });
            }
        }
        draws
    }

    /// The reserve, without the units that are kept for requests at other nodes which have waited
    /// for longer than `waited_ms`.
    fn reserve_for(&self, ledger: &Ledger, node: NodeId, waited_ms: u64, pool: PoolId) -> u64 {
        let kept = self.waits.kept_from(self.ticked.0.steady, node, waited_ms, pool);
        let reserve = ledger.site_of(node).map_or(0, |site| ledger.reserve_at(site, pool).get());
        reserve.saturating_sub(kept)
    }

    /// Answers an inquiry: whether these wants can still not be met. The answer is [`Supply::Met`]
    /// if units can be drawn, or if this process may no longer lead. In both cases the node sends
    /// an operation next, and gets a certain answer.
    pub(super) fn inquire(&mut self, ledger: &Ledger, node: NodeId, wants: &[Want]) -> Vec<Supply> {
        let now = self.ticked.0;
        let known_for_ms = ledger.promised().map_or(0, |it| it.heartbeat_ms + COMMIT_MS_MAX);
        let leads = now.steady <= self.led_at + known_for_ms;
        let has_any = |want: &Want| {
            drawable_pools(ledger, node, want)
                .any(|pool| self.reserve_for(ledger, node, want.waited_ms, pool) > 0)
        };
        if !leads || wants.iter().any(has_any) {
            return vec![Supply::Met; wants.len()];
        }
        self.supplies(now, ledger, node, wants, Some(&BTreeMap::new()))
    }

    /// Returns how each want was met. If units are missing, this asks other nodes for idle units,
    /// each node once. Takes time in proportion to the pools of these wants, times the nodes.
    pub(super) fn supplies(
        &mut self,
        now: Now,
        ledger: &Ledger,
        node: NodeId,
        wants: &[Want],
        drawn: Option<&BTreeMap<usize, u64>>,
    ) -> Vec<Supply> {
        let mut supplies = Vec::with_capacity(wants.len());
        let mut recalls = BTreeMap::new();
        for (index, want) in wants.iter().enumerate() {
            let got = drawn.map(|drawn| drawn.get(&index).copied().unwrap_or(0));
            self.waits.on_drawn(node, &want.pools, got.unwrap_or(0));
            supplies.push(match got {
                _ if want.need == 0 => Supply::Met,
                Some(got) if got >= want.need => Supply::Met,
                // These are the outcomes of an earlier attempt. The node asks again and gets a
                // clear answer.
                None => {
                    let pools: Vec<PoolId> = drawable_pools(ledger, node, want).collect();
                    Supply::Recalling(self.holdings(ledger, node, &pools))
                }
                Some(got) => self.shortage(now, ledger, node, want, want.need - got, &mut recalls),
            });
        }
        for (node, recalls) in recalls {
            self.effects.push_back(Effect::Recall { node, recalls });
        }
        supplies
    }

    fn shortage(
        &mut self,
        now: Now,
        ledger: &Ledger,
        node: NodeId,
        want: &Want,
        missing: u64,
        recalls: &mut BTreeMap<NodeId, Vec<Recall>>,
    ) -> Supply {
        let pools: Vec<PoolId> = drawable_pools(ledger, node, want).collect();
        if pools.is_empty() {
            return Supply::NotServed;
        }
        let reserve = |pool: &PoolId| Some(ledger.reserve_at(ledger.site_of(node)?, *pool));
        // Units that are in the reserve can be drawn later, even if they are kept for other nodes
        // now.
        let mut is_coming = pools.iter().any(|pool| reserve(pool).is_some_and(|it| !it.is_zero()));
        for pool in &pools {
            let recall = Recall { pool: *pool, units: missing, waited_ms: want.waited_ms };
            is_coming |= self.recall(now, ledger, node, recall, recalls);
        }
        let holdings = self.holdings(ledger, node, &pools);
        if is_coming { Supply::Recalling(holdings) } else { Supply::Exhausted(holdings) }
    }

    /// Where the units of these pools are, to explain a denial. Units that are free at `asker`
    /// count as in use here: `asker` knows them best, and subtracts them itself.
    fn holdings(&self, ledger: &Ledger, asker: NodeId, pools: &[PoolId]) -> Holdings {
        let mut sum = Holdings::default();
        // Reported numbers and the number of pools in a want have no limit, so the sums saturate.
        // They only explain a denial to engines.
        for pool in pools {
            let Some(total) = ledger.totals_of(*pool) else { continue };
            let others = self.others(ledger, asker);
            let idle = others
                .filter_map(|(_, known)| Some(known?.free(*pool)))
                .fold(0, u64::saturating_add);
            let in_use = total.live.get().saturating_sub(idle);
            sum.in_use = sum.in_use.saturating_add(in_use);
            sum.frozen = sum.frozen.saturating_add(total.frozen.get());
            sum.entitled = sum.entitled.saturating_add(total.entitled.get());
        }
        sum.more_in_ms = pools.first().map_or(0, |pool| more_in_ms(ledger, asker, *pool));
        sum
    }

    /// The other nodes that have a live lease and are not isolated, with what each last reported
    /// under that lease. `None`: the node has not reported since this leader took over, so it may
    /// have idle units. Reports from under an earlier lease don't count.
    fn others<'a>(
        &'a self,
        ledger: &'a Ledger,
        asker: NodeId,
    ) -> impl Iterator<Item = (NodeId, Option<&'a NodeReport>)> {
        let live = ledger
            .leases()
            .filter(move |(node, lease)| lease.is_live_and_connected() && *node != asker);
        live.map(|(node, lease)| {
            (node, self.nodes.get(&node).filter(|known| known.epoch == lease.epoch))
        })
    }

    /// Asks the other nodes for idle units of a pool, and tells them how long a request has waited
    /// for these units. Units that become free at those nodes go to that request, unless requests
    /// there have waited as long. Returns whether units may come.
    fn recall(
        &mut self,
        now: Now,
        ledger: &Ledger,
        asker: NodeId,
        recall: Recall,
        recalls: &mut BTreeMap<NodeId, Vec<Recall>>,
    ) -> bool {
        let pool = recall.pool;
        let others: Vec<(NodeId, Idle)> = self
            .others(ledger, asker)
            .map(|(node, known)| {
                (node, Idle::of(known, ledger.has_drawn(node, pool), pool, now.steady))
            })
            .collect();
        let mut is_coming = false;
        for (node, idle) in others {
            let recent = self
                .recalls
                .get(&(node, pool))
                .filter(|recall| now.steady.since(recall.asked_at) < RECALL_AGAIN_MS);
            if let Some(recall) = recent {
                is_coming |= !recall.is_answered;
                continue;
            }
            let waited_ms =
                self.waits.longest_wait_ms(now.steady, node, pool).max(recall.waited_ms);
            let may_have_idle = matches!(idle, Idle::Likely | Idle::Possible);
            // All units were in use a moment ago. If a request has waited for long, ask all the
            // same, so that the node gives up units as they become free.
            let gives_way = idle == Idle::NoneNow && comes_before(waited_ms, 0);
            if !may_have_idle && !gives_way {
                continue;
            }
            is_coming |= may_have_idle;
            let recalled = Recalled { asked_at: now.steady, is_answered: !may_have_idle };
            self.recalls.insert((node, pool), recalled);
            // Ask for the needs of all other nodes together, because this node is not asked again
            // so soon.
            let units = self.waits.needed(now.steady, node, pool).max(recall.units);
            recalls.entry(node).or_default().push(Recall { pool, units, waited_ms });
        }
        is_coming
    }

    /// Removes recalls that are old enough to be repeated, and needs that are too old.
    pub(super) fn forget_recalls(&mut self, now: Now) {
        self.waits.forget(now.steady);
        self.recalls.retain(|_, recall| now.steady.since(recall.asked_at) < RECALL_AGAIN_MS);
    }

    /// Takes a node's answer to a recall of `pools`: the units of each pool that the node returns
    /// with its next operation. `None`: the node could not be reached, so it returns nothing.
    pub fn on_recalled(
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
            let known = self.nodes.get_mut(&node);
            if let Some(pool_use) = known.and_then(|known| known.report.pools.get_mut(*pool)) {
                pool_use.free = pool_use.free.min(units);
            }
        }
    }
}
