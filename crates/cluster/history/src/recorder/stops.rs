//! Planned stops, which leave the numbers exact. A stopping node logs its running calls, and waits until
//! that is recorded. The recorder counts each of these calls until another log says that it has moved or
//! ended. Meanwhile it takes the node's silence for an empty log.

use std::collections::BTreeMap;

use leasehold_ledger::id::{Epoch, NodeId, SiteName, TenantId};
use leasehold_messages::activity::{CallKey, LeftCall};
use serde::{Deserialize, Serialize};

use super::sums::UseSums;
use crate::{ClusterRoster, TenantRecord};

/// Part of the recorder's checkpoint, because the node that stops is often the leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PlannedStops {
    /// The last lease of each node that has stopped, and whose next process is not recorded yet.
    pub(crate) nodes: BTreeMap<NodeId, Epoch>,
    /// When the last stop was.
    pub(crate) last_ms: u64,
    left: Vec<LeftCalls>,
}

/// The calls of one stop that no node has seen since.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct LeftCalls {
    site: SiteName,
    stopped_ms: u64,
    calls: BTreeMap<CallKey, LeftCall>,
}

impl PlannedStops {
    pub(crate) fn add_calls(
        &mut self,
        stopped_ms: u64,
        site: &SiteName,
        calls: impl Iterator<Item = LeftCall>,
        sums: &mut UseSums,
    ) {
        let calls = calls.map(|call| (call.key, call)).collect();
        let left = LeftCalls { site: site.clone(), stopped_ms, calls };
        left.add_to(sums);
        self.left.push(left);
        self.last_ms = stopped_ms;
    }

    /// For the empty sums of a new leader.
    pub(crate) fn add_to(&self, sums: &mut UseSums) {
        self.left.iter().for_each(|left| left.add_to(sums));
    }

    /// Stops counting a call that has moved or ended.
    pub(crate) fn remove_call(&mut self, key: CallKey, sums: &mut UseSums) {
        for LeftCalls { site, calls, .. } in &mut self.left {
            calls.remove(&key).into_iter().for_each(|call| subtract(&call, site, sums));
        }
    }

    pub(crate) fn expire_calls(&mut self, now_ms: u64, sums: &mut UseSums) {
        self.left.retain_mut(|LeftCalls { site, stopped_ms, calls }| {
            let expired =
                calls.extract_if(.., |_, call| stopped_ms.saturating_add(call.left_ms) <= now_ms);
            expired.for_each(|(_, call)| subtract(&call, site, sums));
            !calls.is_empty()
        });
    }

    /// Adds one second of the calls, which are in no heartbeat.
    pub(crate) fn add_to_tenants(&self, roster: &ClusterRoster, record: &mut TenantRecord) {
        let calls = self.left.iter().flat_map(|left| left.calls.values());
        for call in calls.filter(|call| call.tenant != TenantId::NONE) {
            for (pool, units) in &call.units {
                let Some(feature) = roster.features.get(pool) else { continue };
                let used = record.used_mut(call.tenant, feature);
                used.unit_s = used.unit_s.saturating_add(*units);
            }
        }
    }
}

impl LeftCalls {
    fn add_to(&self, sums: &mut UseSums) {
        for (pool, units) in self.calls.values().flat_map(|call| &call.units) {
            sums.change(&self.site, *pool, 0, *units);
        }
    }
}

fn subtract(call: &LeftCall, site: &SiteName, sums: &mut UseSums) {
    call.units.iter().for_each(|(pool, units)| sums.change(site, *pool, *units, 0));
}
