//! Moves of calls on unlimited units that would cost new callers their units. Engines move calls to the node that
//! they prefer, and simply renew at the former one if that is refused.
//!
//! | a call stays if | because otherwise |
//! |---|---|
//! | it would take production units from their healthy home | the home lacks them if the other site dies with the quorum |
//! | it would leave an active resident backup set for a busy node | it holds two units for a TTL |
//! | it would come to a busy node from one of the same site, without a leader | it holds two units for a TTL |
//!
//! A call whose renewal is overdue may always move, because its engine may reach no other node.

use leasehold_ledger::SetState;
use leasehold_ledger::time::Now;

use crate::Grantor;
use crate::receipt::{Receipt, ReceiptLine};

impl Grantor {
    pub(super) fn should_refuse_move(&self, now: Now, receipt: &Receipt, age_ms: u64) -> bool {
        if receipt.node == self.config.node
            || self.calls.sources.source_node(receipt.node).epoch.is_none()
            || self.catalog.is_overdue(age_ms)
        {
            return false;
        }
        let is_busy = |line: &ReceiptLine| {
            let feature = self.catalog.feature_of(line);
            let balance =
                feature.and_then(|it| self.pools.feature_balance(&self.catalog, now.steady, it));
            balance.is_some_and(|balance| balance.free < balance.in_use)
        };
        let belongs_elsewhere = |line: &ReceiptLine| {
            self.catalog.set_of(line.pool).is_some_and(|set| {
                let is_active_backup = set.is_resident_backup() && set.state == SetState::Active;
                (set.stays_at_home() || (is_active_backup && is_busy(line)))
                    && set.home.as_ref() != Some(&self.config.site)
            })
        };
        let has_leader = self.lease.has_leader(now.steady, self.catalog.timings());
        if self.unlimited.autonomy.view.site_nodes.contains(&receipt.node) {
            !has_leader
                && self.catalog.are_unlimited(&receipt.lines)
                && receipt.lines.iter().any(is_busy)
        } else {
            has_leader && receipt.lines.iter().any(belongs_elsewhere)
        }
    }
}
