//! The largest policy for the large cluster: 2,000 tenants, 10,000 caps, and 128 reservations that
//! are all short. Each tenant has calls at each node.

use std::collections::BTreeMap;

use bytes::Bytes;
use leasehold_history::{CallerHealth, RuleCount, TenantRecord, TenantUse};
use leasehold_ledger::command::{AllocationAction, Command};
use leasehold_ledger::id::{FeatureId, TenantId};
use leasehold_ledger::policy::{Policy, PolicyRule, TenantRules};
use leasehold_ledger::units::Units;
use leasehold_ledger::{Ledger, TenantCommand};
use leasehold_node::fanout::running_calls::{self, CallGroup, CallSums, ClusterCalls};
use leasehold_node::peers::tenant_use::ClusterTenantUse;
use leasehold_node::peers::{NodeReports, decode, encode};
use leasehold_node::testing::ledgers;
use leasehold_types::limits::{CAPS_MAX, RESERVATIONS_MAX, TENANTS_MAX};
use leasehold_wire::v1;

use crate::service::tenants::TenantPage;
use crate::service::tenants::snapshot::TenantsSnapshot;

const CAPS_PER_TENANT: usize = CAPS_MAX / TENANTS_MAX;
pub(super) const FIRST_TENANT: &str = "customer-0000";

/// What a follower gets from other nodes when it lists tenants.
pub(super) struct TenantSources {
    in_use: Bytes,
    health: CallerHealth,
}

impl TenantSources {
    pub(super) fn new(ledger: &Ledger, reports: &NodeReports) -> Self {
        let in_use = ClusterTenantUse::sum(&ClusterTenantUse::connected_leases(ledger), reports);
        let denials = ledger.policy().tenants().keys().flat_map(|tenant| {
            let count = RuleCount { count: 12_345, last_s: 1 };
            [PolicyRule::CapReached, PolicyRule::TooOld].map(|rule| ((*tenant, rule), count))
        });
        let mut health = CallerHealth::default();
        health.policy_denials = decode(&encode(&BTreeMap::from_iter(denials)).unwrap()).unwrap();
        Self { in_use: encode(&in_use).unwrap(), health }
    }

    pub(super) fn list(
        &self,
        ledger: &Ledger,
        request: &v1::ListTenantsRequest,
    ) -> v1::ListTenantsResponse {
        let in_use = decode(&self.in_use).unwrap();
        let snapshot = TenantsSnapshot::new(ledger, in_use, Some(self.health.clone()));
        let page = TenantPage::select(&snapshot, request);
        let query = page.call_query();
        assert!(query.omits_breakdown);
        let running = CallSums { calls: 1, oldest_age_ms: 200_000, ..CallSums::default() };
        let group = CallGroup { running, ..CallGroup::default() };
        let tenants = query.tenants.into_iter().flatten();
        let groups = tenants.map(|tenant| ((tenant, None), group.clone())).collect();
        let answer = encode(&ClusterCalls { groups, ..ClusterCalls::default() }).unwrap();
        let answers = ledger.nodes().map(|(node, _)| (node, decode(&answer).ok()));
        page.to_response(ledger, &running_calls::merge_responses(answers.collect()), 0)
    }
}

/// Applies the policy, and gives each node a call and a permit of each tenant.
pub(super) fn add_tenants(ledger: &mut Ledger, reports: &mut NodeReports) {
    let units = |count| Units::new(count).unwrap();
    let tenants = (0..TENANTS_MAX).map(|number| {
        let pattern = |cap| feature(cap).as_str().parse().unwrap();
        let cap = (0..CAPS_PER_TENANT).map(|cap| (pattern(cap), units(300))).collect();
        let reserve = (number < RESERVATIONS_MAX).then(|| (feature(1), units(300)));
        let rules =
            TenantRules { cap, reserve: reserve.into_iter().collect(), ..Default::default() };
        (format!("customer-{number:04}").parse().unwrap(), rules)
    });
    let policy = Policy { tenants: tenants.collect() };
    ledgers::apply(ledger, &Command::Tenants(TenantCommand::SetPolicy { after: 0, policy }));
    let policy = ledger.policy().clone();
    for ((&node, aged), cap) in reports.iter_mut().zip((0..CAPS_PER_TENANT).cycle()) {
        let feature = feature(cap);
        let (&pool, _) =
            ledger.pools().iter().find(|(_, pool)| pool.spec.feature == feature).unwrap();
        let tenants = policy.tenants().keys();
        aged.report.policy.in_use = tenants.clone().map(|tenant| (*tenant, pool, 1)).collect();
        let permits = tenants.filter_map(|tenant| policy.permit_pool(*tenant, &feature));
        let draws =
            Vec::from_iter(permits.map(|pool| AllocationAction::Draw { pool, units: units(1) }));
        // The first two operations have drawn the licenses.
        for (operation, actions) in (3..).zip(draws.chunks(500).map(<[_]>::to_vec)) {
            ledgers::apply(
                ledger,
                &Command::Operate { node, epoch: aged.epoch, operation, actions },
            );
        }
    }
}

/// A minute in which the first tenant uses five features, the second all, and each other tenant one.
pub(super) fn minute_of_tenants(minute: u64) -> TenantRecord {
    let mut record = TenantRecord { known_s: 60, ..TenantRecord::default() };
    // The ledger numbers each tenant, and then its caps.
    let ids = (TenantId::DEFAULT.0 + 1..).step_by(1 + CAPS_PER_TENANT);
    let tenants = ids.map(TenantId).take(TENANTS_MAX);
    for (number, tenant) in tenants.enumerate() {
        let unit_s = 6_000 + minute * 7_919 % 9_000;
        let feature_count = match number {
            0 => CAPS_PER_TENANT,
            1 => 1_000,
            _ => 1,
        };
        for index in 0..feature_count {
            *record.used_mut(tenant, &feature(index)) =
                TenantUse { unit_s, peak_minute_unit_s: unit_s };
        }
    }
    record
}

fn feature(number: usize) -> FeatureId {
    format!("engine.voice-{number}").parse().unwrap()
}
