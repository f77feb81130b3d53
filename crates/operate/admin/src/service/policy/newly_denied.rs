//! Replays running calls and recent requests against a new policy, to name who would be denied.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use leasehold_display::format_list;
use leasehold_grantor::RecentRequest;
use leasehold_history::tenant_query::ReservedUnits;
use leasehold_ledger::Ledger;
use leasehold_ledger::id::{ClientId, FeatureId, TenantId, TenantName};
use leasehold_ledger::policy::{ActivePolicy, PolicyRule};
use leasehold_messages::FeatureUnits;
use leasehold_node::fanout::running_calls::ClusterCalls;
use leasehold_node::services::licensing::wire_rule;
use leasehold_types::entitlement::SetKind;
use leasehold_wire::v1;

use super::effects::tenant_under;

pub(super) const MAX_ROWS: usize = 1_000;

pub(super) struct PolicyComparison<'a> {
    before: &'a ActivePolicy,
    /// The ledger with the new policy.
    after: &'a Ledger,
    calls: &'a ClusterCalls,
    /// The new reservations of the features whose reservations change, and the units that they leave to all.
    pub(super) reserved: ReservedUnits,
    shared: BTreeMap<FeatureId, u64>,
}

/// Why a request is denied. It has no feature if all are.
type Obstacle = (PolicyRule, Option<FeatureId>);

impl<'a> PolicyComparison<'a> {
    pub(super) fn new(
        before: &'a ActivePolicy,
        after: &'a Ledger,
        calls: &'a ClusterCalls,
    ) -> Self {
        let [old, new] = [before, after.policy()].map(|policy| {
            let tenants = policy.tenants().iter();
            BTreeSet::from_iter(tenants.flat_map(|(id, tenant)| {
                tenant.rules.reserve.iter().map(move |(feature, units)| (feature, id, units))
            }))
        });
        let changed: BTreeSet<&FeatureId> =
            old.symmetric_difference(&new).map(|(feature, ..)| *feature).collect();
        let mut reserved = ReservedUnits::new();
        for status in after
            .reservations()
            .into_iter()
            .filter(|status| status.reserved > 0 && changed.contains(&status.feature))
        {
            reserved.entry(status.feature).or_default().insert(status.tenant, status.reserved);
        }
        let shared = reserved.iter().map(|(feature, by_tenant)| {
            (
                feature.clone(),
                production_units(after, feature).saturating_sub(by_tenant.values().sum()),
            )
        });
        Self { before, after, calls, shared: shared.collect(), reserved }
    }

    pub(super) fn newly_denied(&self) -> Vec<v1::NewlyDeniedCalls> {
        // By tenant, client and obstacle: the running calls, and the age of the last request.
        let mut rows: BTreeMap<(String, &str, Obstacle), (u64, Option<u64>)> = BTreeMap::new();
        let mut names: BTreeMap<(TenantId, ClientId), BTreeSet<Option<&TenantName>>> =
            BTreeMap::new();
        for RecentRequest { kind, age_ms } in &self.calls.recent {
            let name = kind.tenant.as_ref();
            names
                .entry((self.before.resolve(kind.client, name), kind.client))
                .or_default()
                .insert(name);
            if let Some((tenant, obstacle)) = self.new_obstacle(kind.client, name, &kind.lines) {
                let (_, last_ms) =
                    rows.entry((tenant, kind.client_name.as_str(), obstacle)).or_default();
                *last_ms = Some(last_ms.unwrap_or(u64::MAX).min(*age_ms));
            }
        }
        for (&(tenant, client), group) in &self.calls.groups {
            let Some(client) = client else { continue };
            let tenant = if self.before.is_empty() { TenantId::NONE } else { tenant };
            // A call of the client's default tenant may have named any tenant, or none.
            let likely = self
                .after
                .tenant_name(tenant)
                .filter(|_| tenant != self.before.default_tenant(client));
            let names = names.get(&(tenant, client)).cloned().unwrap_or_else(|| [likely].into());
            for (features, count) in &group.calls_by_features {
                let lines = Vec::from_iter(
                    features
                        .iter()
                        .map(|feature| FeatureUnits { feature: feature.clone(), units: 1 }),
                );
                let denials = names.iter().map(|name| self.new_obstacle(client, *name, &lines));
                if let Some((tenant, obstacle)) = denials.reduce(Option::and).flatten() {
                    rows.entry((tenant, &group.client_name, obstacle)).or_default().0 += count;
                }
            }
        }
        let rows = rows.into_iter().map(
            |((tenant, client, (rule, feature)), (running_calls, last_request_ms))| {
                v1::NewlyDeniedCalls {
                    tenant,
                    client: client.to_owned(),
                    feature: feature.map(|feature| feature.to_string()).unwrap_or_default(),
                    rule: wire_rule(Some(rule)).into(),
                    running_calls,
                    last_request_ms,
                }
            },
        );
        let mut rows = Vec::from_iter(rows);
        rows.sort_by_key(|row| Reverse(row.running_calls));
        rows.truncate(MAX_ROWS);
        rows
    }

    /// `shared_peaks` are the most units that were in use beyond the new reservations.
    pub(super) fn warnings(&self, shared_peaks: &BTreeMap<FeatureId, u64>) -> Vec<String> {
        let too_few = self.shared.iter().filter_map(|(feature, shared)| {
            let needed = self.shared_in_use(feature).max(shared_peaks.get(feature).copied().unwrap_or(0));
            (needed > *shared).then(|| format!(
                "the reservations leave {shared} units of {feature} to all other calls, which have used {needed}"
            ))
        });
        too_few.chain(self.removed_tenants_warning()).collect()
    }

    fn removed_tenants_warning(&self) -> Option<String> {
        let after = self.after.policy();
        let running = self.calls.groups.keys().map(|(tenant, _)| *tenant);
        let recent = self.calls.recent.iter().map(|RecentRequest { kind, .. }| {
            self.before.resolve(kind.client, kind.tenant.as_ref())
        });
        let removed =
            running.chain(recent).filter(|id| !after.is_empty() && after.rules(*id).is_none());
        let names: BTreeSet<&TenantName> =
            removed.filter_map(|id| Some(&self.before.tenants().get(&id)?.name)).collect();
        (!names.is_empty()).then(|| format!(
            "engines still use the removed tenants {}. Their new calls get the rights and the bill of their \
             clients' default tenants", format_list(names)
        ))
    }

    fn shared_in_use(&self, feature: &FeatureId) -> u64 {
        let mut by_tenant: BTreeMap<TenantId, u64> = BTreeMap::new();
        for (&(tenant, client), group) in &self.calls.groups {
            let sum =
                by_tenant.entry(tenant_under(self.after.policy(), tenant, client)).or_default();
            *sum += group.running.units.get(feature).unwrap_or(&0);
        }
        by_tenant
            .iter()
            .map(|(tenant, units)| units.saturating_sub(self.reserved_for(*tenant, feature)))
            .sum()
    }

    fn reserved_for(&self, tenant: TenantId, feature: &FeatureId) -> u64 {
        self.reserved
            .get(feature)
            .and_then(|by_tenant| by_tenant.get(&tenant))
            .copied()
            .unwrap_or(0)
    }

    /// The request's tenant and what denies it, if only the new policy does so.
    fn new_obstacle(
        &self,
        client: ClientId,
        name: Option<&TenantName>,
        lines: &[FeatureUnits],
    ) -> Option<(String, Obstacle)> {
        let earlier = self.before.resolve(client, name);
        if access_obstacle(self.before, client, earlier, lines).is_some() {
            return None;
        }
        let policy = self.after.policy();
        let tenant = policy.resolve(client, name);
        let is_crowded_out = |line: &&FeatureUnits| {
            self.shared.get(&line.feature).is_some_and(|shared| {
                line.units > shared + self.reserved_for(tenant, &line.feature)
            })
        };
        let by_reservation = || {
            Some((
                PolicyRule::ReservedForOthers,
                Some(lines.iter().find(is_crowded_out)?.feature.clone()),
            ))
        };
        let obstacle = access_obstacle(policy, client, tenant, lines).or_else(by_reservation)?;
        let shown = if earlier > TenantId::DEFAULT { earlier } else { tenant };
        Some((self.after.tenant_name(shown)?.to_string(), obstacle))
    }
}

fn access_obstacle(
    policy: &ActivePolicy,
    client: ClientId,
    tenant: TenantId,
    lines: &[FeatureUnits],
) -> Option<Obstacle> {
    if !policy.may_act_for(client, tenant) {
        return Some((PolicyRule::TenantNotAllowed, None));
    }
    lines.iter().find_map(|line| {
        Some((policy.rule_against(tenant, &line.feature, line.units)?, Some(line.feature.clone())))
    })
}

fn production_units(ledger: &Ledger, feature: &FeatureId) -> u64 {
    let sets = ledger.sets();
    let specs = ledger.pools().values().map(|pool| &pool.spec).filter(|spec| {
        spec.feature == *feature
            && sets.get(&spec.set).is_some_and(|set| set.kind == SetKind::Production)
            && sets.check_grantable(spec).is_ok()
    });
    specs.map(|spec| spec.entitled.get()).sum()
}
