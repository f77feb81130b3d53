//! A term is granted only on its days. The checker goes by true time and by the steps that the simulator
//! has given to wall clocks, and not by the ledger's day.

use leasehold_grantor::receipt::Receipt;
use leasehold_machines::ClusterProcess;
use leasehold_machines::clock::{MS, SECOND, TrueTime};

use crate::entitlements::{ENDING_TERM, NEXT_TERM};
use crate::event::ProcessIndex;
use crate::world::SimWorld;

/// A new leader first waits three heartbeats for the clocks of the others. Then it commits the day, and a
/// heartbeat tells the node.
const DAY_NOTICE_TIME: TrueTime = 5 * SECOND;

/// How far wall clocks may be off: the sums of their steps.
#[derive(Debug, Default)]
pub(super) struct WallSteps {
    forward: TrueTime,
    back: TrueTime,
}

impl SimWorld {
    pub(crate) fn note_wall_step(&mut self, by_ms: i64) {
        let WallSteps { forward, back } = &mut self.notes.wall_steps;
        *(if by_ms < 0 { back } else { forward }) += by_ms.unsigned_abs() * MS;
    }

    /// Call this for the first receipt of a checkout.
    pub(super) fn check_terms(&mut self, process: ProcessIndex, receipt: &Receipt) {
        let Some(ends_at) = self.plan.last_day_ends_at else { return };
        let noticed_at = self.now.saturating_sub(DAY_NOTICE_TIME);
        let has_set = |name: &str| {
            let mut pools = receipt
                .lines
                .iter()
                .filter_map(|line| self.raft.ledger.pools().get(&line.pool.whole()));
            pools.any(|pool| pool.spec.set.as_str() == name)
        };
        let WallSteps { forward, back } = self.notes.wall_steps;
        let ClusterProcess { machine, grantor, .. } = &self.processes[process];
        let replica = &self.raft.nodes[process].replica;
        // A node with a fault may not have heard of the end.
        let is_late = has_set(ENDING_TERM)
            && ends_at + back < noticed_at
            && self.was_ready_since(*machine, noticed_at);
        // Until a node has been told any day, it takes every term for running.
        let has_a_day = replica.ledger.today().is_some()
            && grantor.catalog_version() >= replica.ledger.catalog_version();
        let is_early = has_set(NEXT_TERM) && self.now + forward + SECOND < ends_at && has_a_day;
        self.event_counts.add("next term granted", has_set(NEXT_TERM).into());
        if is_late || is_early {
            let when = if is_late { "after" } else { "before" };
            self.record_violation(format!("a set was granted long {when} its term: {receipt:?}"));
        }
    }
}
