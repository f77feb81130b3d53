//! A term is granted only on its days. The checker goes by true time and by the steps that the simulator
//! has given to wall clocks, and not by the ledger's day.

use leasehold_grantor::receipt::Receipt;
use leasehold_machines::clock::{MS, SECOND, TrueTime};

use crate::entitlements::{ENDING_TERM, NEXT_TERM};
use crate::event::MachineIndex;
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
    pub(super) fn check_terms(&mut self, machine: MachineIndex, receipt: &Receipt) {
        let Some(ends_at) = self.plan.last_day_ends_at else { return };
        let Some(noticed_at) = self.now.checked_sub(DAY_NOTICE_TIME) else { return };
        let has_set = |name: &str| {
            let mut pools = receipt
                .lines
                .iter()
                .filter_map(|line| self.raft.ledger.pools().get(&line.pool.whole()));
            pools.any(|pool| pool.spec.set.as_str() == name)
        };
        let WallSteps { forward, back } = self.notes.wall_steps;
        let is_late = has_set(ENDING_TERM) && ends_at + back < noticed_at;
        let is_early = has_set(NEXT_TERM) && self.now + forward + SECOND < ends_at;
        self.event_counts.add("next term granted", has_set(NEXT_TERM).into());
        // A node with a fault may not know the day, and takes every term for running until it has one.
        if (is_late || is_early) && self.was_ready_since(machine, noticed_at) {
            let when = if is_late { "after" } else { "before" };
            self.record_violation(format!("a set was granted long {when} its term: {receipt:?}"));
        }
    }
}
