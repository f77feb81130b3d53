//! Tenants in the metering simulation. Each work item has a fixed tenant, so the ledger's months show
//! whether retries, crashes and restores have given it to another one.

use leasehold_ledger::TenantCommand;
use leasehold_ledger::command::Command;
use leasehold_ledger::id::{FeatureId, TenantId};
use leasehold_ledger::policy::{Policy, TenantRules};
use leasehold_ledger::usage::{MeteredUsage, UsageCounts};
use leasehold_machines::commands::parse;

use super::MeteringWorld;
use crate::tenants::usage::usage_by_tenant;

impl MeteringWorld {
    pub(super) fn declare_tenants(&mut self) {
        let tenants = ["acme", "dialer"].map(|name| (parse(name), TenantRules::default()));
        let policy = Policy { tenants: tenants.into() };
        self.apply(&Command::Tenants(TenantCommand::SetPolicy { after: 0, policy }));
    }

    pub(super) fn attribute(&self, counted: &UsageCounts) -> MeteredUsage {
        let mut usage = MeteredUsage::default();
        for (item, kind, counts) in counted.rows() {
            usage.add(self.tenant_of(item), item, kind, counts);
        }
        usage
    }

    pub(super) fn check_tenants(&self) -> Result<(), String> {
        if self.ledger.policy().is_empty() {
            return Ok(());
        }
        for (tenant, item, ..) in usage_by_tenant(&self.ledger)?.rows() {
            if tenant != self.tenant_of(item) {
                return Err(format!("metering: {item} is billed to tenant {tenant}"));
            }
        }
        Ok(())
    }

    /// Some items belong to calls from before the policy.
    fn tenant_of(&self, item: &FeatureId) -> TenantId {
        let last_digit = item.as_str().bytes().last().map_or(0, usize::from);
        let mut tenants = self.ledger.policy().tenants().keys().copied();
        tenants.nth(last_digit % 4).unwrap_or(TenantId::NONE)
    }
}
