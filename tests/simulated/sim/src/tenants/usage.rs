//! Usage by tenant, from the grantors' counts to the ledger's months. `metering` covers the faults
//! on the way. Here nothing is lost, so each tenant must be billed for exactly its checkouts.

use std::collections::BTreeMap;

use leasehold_ledger::Ledger;
use leasehold_ledger::cloud::ReportSeed;
use leasehold_ledger::command::Command;
use leasehold_ledger::id::{NodeId, TenantId};
use leasehold_ledger::usage::journal::Journal;
use leasehold_ledger::usage::{
    CounterValues, MeteredUsage, TenantUsage, UsageCounter, UsageCounts,
};
use leasehold_machines::commands::parse;
use leasehold_types::entitlement::SetKind;

use super::operators::UNDECLARED_TENANT;
use crate::entitlements::FEATURES;
use crate::mutation::Mutation;
use crate::world::SimWorld;

impl SimWorld {
    /// Without work, a report to the vendor would have no usage.
    fn work_of_each_tenant(&self) -> MeteredUsage {
        let mut counts = UsageCounts::default();
        let recognition = CounterValues::single(UsageCounter::Recognitions, 1);
        counts.add(&parse(FEATURES[0]), SetKind::Production, &recognition);
        let mut work = MeteredUsage::default();
        self.tenants.granted_lines.keys().for_each(|tenant| work.add_usage(*tenant, &counts));
        work
    }

    pub(crate) fn check_tenant_usage(&mut self) {
        if !self.tenants.is_enabled {
            return;
        }
        let ledger = self.ledger_with_all_usage();
        if let Err(violation) = self.compare_checkouts(&ledger) {
            self.record_violation(violation);
        }
        let report = ledger.next_report(ReportSeed([1; 32]));
        if !report.usage.is_empty() && !ledger.policy().is_empty() {
            self.event_counts.count("report to the vendor searched for tenants");
        }
        let report = format!("{report:?}");
        if ["acme", "dialer", "prober", "TenantId"].iter().any(|word| report.contains(word)) {
            self.record_violation(format!("a report to the vendor names a tenant: {report}"));
        }
        if format!("{ledger:?}").contains(UNDECLARED_TENANT) {
            self.record_violation("the ledger has stored an undeclared tenant".to_owned());
        }
    }

    /// A copy of the ledger, with the counts of all processes that ever ran.
    fn ledger_with_all_usage(&mut self) -> Ledger {
        let mut ledger = self.raft.ledger.clone();
        let node = NodeId(1);
        let mut journal = Journal::new(node, 0);
        journal.add_usage(ledger.usage().totals.series, None, &self.work_of_each_tenant());
        for process in &mut self.processes {
            journal.add_usage(ledger.usage().totals.series, None, &process.grantor.take_usage());
        }
        for mut segment in journal.with_open_segment_sealed().sealed().cloned() {
            if self.mutation == Some(Mutation::UsageWithoutTenant) {
                segment.by_tenant = TenantUsage::default();
            }
            ledger.apply(&Command::AggregateUsage { node, segment });
        }
        ledger
    }

    fn compare_checkouts(&mut self, ledger: &Ledger) -> Result<(), String> {
        let mut billed: BTreeMap<TenantId, u64> = BTreeMap::new();
        for (tenant, _, _, counts) in usage_by_tenant(ledger)?.rows() {
            *billed.entry(tenant).or_default() += counts.get(UsageCounter::Checkouts);
        }
        billed.retain(|_, checkouts| *checkouts > 0);
        let granted = &self.tenants.granted_lines;
        self.event_counts.add("usage of a tenant compared", granted.len() as u64);
        if billed == *granted {
            return Ok(());
        }
        Err(format!("usage by tenant has the checkouts {billed:?}, but nodes granted {granted:?}"))
    }
}

/// The usage of all months. Fails if it does not add up to the totals.
pub(crate) fn usage_by_tenant(ledger: &Ledger) -> Result<TenantUsage, String> {
    let mut by_tenant = TenantUsage::default();
    ledger.usage().months().iter().for_each(|(_, month)| by_tenant.add_all(month));
    let mut totals = UsageCounts::default();
    ledger.usage().all_totals().for_each(|series| totals.add_all(&series.counted));
    if by_tenant.sum() == totals {
        return Ok(by_tenant);
    }
    Err(format!("usage by tenant adds up to {:?}, and not to {totals:?}", by_tenant.sum()))
}
