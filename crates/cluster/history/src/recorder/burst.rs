//! The meter for burst sets. Once a second, it samples the burst units in use, less the bought units that no call uses.
//! So burst use beside idle, reserved or frozen units is never billed.
//!
//! The calls of a failed node are unknown until they have moved. So a sample stays open for a checkout's lifetime,
//! and each call that arrives is added to it. For example, with 100 bought units:
//!
//! | known about one second | bought units in use | burst units in use | billed |
//! |---|--:|--:|--:|
//! | two nodes of three | 70 | 20 | 0 |
//! | also 28 + 10 calls of the third | 98 | 30 | 28 |

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use leasehold_ledger::id::{FeatureId, NodeId, PoolId};
use leasehold_ledger::usage::BurstSecond;
use leasehold_messages::activity::{CallKey, MovedCall};
use serde::{Deserialize, Serialize};

use crate::ClusterRoster;

/// Seconds wait for the ledger only while a leader can't commit. This bounds a command and the checkpoint.
const MAX_UNSTORED_SECONDS: usize = 120;

/// It is part of the recorder's checkpoint.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BurstMeter {
    open: VecDeque<BurstSample>,
    /// Final, but perhaps not in the ledger yet.
    pub(crate) unstored: Vec<BurstSecond>,
    /// From which node each call last moved, and when.
    #[serde(skip)]
    last_moves: BTreeMap<CallKey, (NodeId, u64)>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct BurstSample {
    unix_s: u64,
    burst_in_use: BTreeMap<PoolId, u64>,
    bought_unused: BTreeMap<PoolId, u64>,
    missing_nodes: BTreeSet<NodeId>,
}

impl BurstMeter {
    /// Samples the end of a second. `in_use` lacks the calls of `missing_nodes`.
    pub(crate) fn record_second(
        &mut self,
        unix_s: u64,
        in_use: impl Fn(PoolId) -> u64,
        missing_nodes: impl Iterator<Item = NodeId>,
        roster: &ClusterRoster,
    ) {
        if !roster.burst_pools.is_empty() {
            let unused = roster
                .bought_beside_burst
                .iter()
                .map(|(pool, bought)| (*pool, bought.saturating_sub(in_use(*pool))));
            self.open.push_back(BurstSample {
                unix_s,
                burst_in_use: roster
                    .burst_pools
                    .iter()
                    .map(|pool| (*pool, in_use(*pool)))
                    .collect(),
                bought_unused: unused.collect(),
                missing_nodes: missing_nodes.collect(),
            });
        }
        let is_over = |since_s: u64| since_s + roster.checkout_hold_ms.div_ceil(1_000) <= unix_s;
        while let Some(sample) = self
            .open
            .pop_front_if(|sample| sample.missing_nodes.is_empty() || is_over(sample.unix_s))
        {
            let second = sample.into_billed(roster);
            if !second.units.is_empty() && self.unstored.len() < MAX_UNSTORED_SECONDS {
                self.unstored.push(second);
            }
        }
        self.last_moves.retain(|_, (_, moved_ms)| !is_over(*moved_ms / 1_000));
    }

    pub(crate) fn add_moved_call(&mut self, at_ms: u64, call: &MovedCall) {
        let arrived_ms = match self.last_moves.insert(call.key, (call.from, at_ms)) {
            // Two nodes take the same call over if the answer of the first one is lost.
            Some((from, _)) if from == call.from => return,
            // Before its last move, the call was counted for another node.
            Some((_, moved_ms)) => moved_ms,
            None => 0,
        };
        let began_ms = at_ms.saturating_sub(call.began_ago_ms).max(arrived_ms);
        let ran_ms = began_ms..at_ms.saturating_sub(call.ended_ago_ms);
        let lacks_call = |sample: &&mut BurstSample| {
            sample.missing_nodes.contains(&call.from)
                && ran_ms.contains(&((sample.unix_s + 1) * 1_000))
        };
        for sample in self.open.iter_mut().filter(lacks_call) {
            for &(pool, units) in &call.units {
                sample
                    .burst_in_use
                    .entry(pool)
                    .and_modify(|in_use| *in_use = in_use.saturating_add(units));
                sample
                    .bought_unused
                    .entry(pool)
                    .and_modify(|unused| *unused = unused.saturating_sub(units));
            }
        }
    }
}

impl BurstSample {
    fn into_billed(self, roster: &ClusterRoster) -> BurstSecond {
        let mut unused: BTreeMap<Option<&FeatureId>, u64> = BTreeMap::new();
        for (pool, units) in self.bought_unused {
            *unused.entry(roster.features.get(&pool)).or_default() += units;
        }
        let billed = self.burst_in_use.into_iter().map(|(pool, in_use)| {
            let unused = unused.entry(roster.features.get(&pool)).or_default();
            let covered = in_use.min(*unused);
            *unused -= covered;
            (pool, in_use - covered)
        });
        BurstSecond { unix_s: self.unix_s, units: billed.filter(|(_, units)| *units > 0).collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_that_moves_twice_counts_once() {
        let pool = PoolId(0);
        let roster = ClusterRoster {
            burst_pools: vec![pool],
            checkout_hold_ms: 9_000,
            ..Default::default()
        };
        let mut meter = BurstMeter::default();
        meter.record_second(10, |_| 0, [1, 2].map(NodeId).into_iter(), &roster);
        for (at_ms, from) in [(12_000, 1), (13_000, 1), (15_000, 2)] {
            let call = MovedCall {
                key: CallKey(1),
                from: NodeId(from),
                units: vec![(pool, 1)],
                began_ago_ms: at_ms - 5_000,
                ended_ago_ms: 0,
            };
            meter.add_moved_call(at_ms, &call);
        }
        meter.record_second(19, |_| 0, std::iter::empty(), &roster);
        assert_eq!(meter.unstored, [BurstSecond { unix_s: 10, units: vec![(pool, 1)] }]);
    }
}
