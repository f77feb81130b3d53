//! Tenants in the ledger: the policy in force, and the operators' orders to evict calls.
//! [`crate::policy`] explains the terms.
//!
//! `permits` accounts for caps, `reservations` divides license pools, and `rollout` knows which
//! nodes follow a new policy. Permits and reserved units are ordinary allocations, so they freeze
//! and come back with a node's licenses.

mod permits;
mod reservations;
mod rollout;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use leasehold_types::entitlement::Date;
use leasehold_types::limits::{
    AUTONOMY_S_MAX, ELAPSED_MS_MAX, EVICTION_ORDERS_MAX, TENANT_NAMES_MAX, TENANTS_MAX,
};
use rollout::PolicyRollout;
use serde::{Deserialize, Serialize};

use crate::event::EventKind;
use crate::id::{Epoch, NodeId, PoolId, SetName, ShortText, TenantId, TenantName};
use crate::policy::{
    ActivePolicy, CallTag, DEFAULT_TENANT, EvictionFilter, EvictionOrder, FeaturePattern, Policy,
    PolicyError, ReservedPart, Tenant, TenantRules,
};
use crate::replay::OldRule;
use crate::units::Units;
use crate::{Ledger, is_default};

pub use reservations::ReservationStatus;

/// A removed tenant keeps its number for this long, which outlasts its 14 months of usage.
const REMOVED_TENANT_DAYS: u64 = 15 * 31;
/// Enough for twenty of the largest policies, each with new names.
const NUMBERS_SKIPPED: u32 = 1 << 18;
/// How many earlier policies are kept, and how many tenants they may have together.
const MAX_EARLIER_POLICIES: usize = 10;
const MAX_EARLIER_TENANTS: usize = 2 * (TENANTS_MAX + 1);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TenantCommand {
    /// Replaces the policy, if its revision is still `after` (0 for none).
    SetPolicy { after: u64, policy: Policy },
    /// Makes nodes deny the renewals of some calls. `calls` describes them for the event log.
    Evict { filter: EvictionFilter, calls: ShortText },
    /// The holder of a lease follows this revision, has a permit for each running unit, and knows
    /// the ledger up to `view_version`.
    ConfirmPolicy { epoch: Epoch, revision: u64, view_version: u64 },
    /// The units of each reserved part that calls of other tenants use at a node.
    RecordBorrowed { node: NodeId, epoch: Epoch, parts: Vec<(PoolId, Units)> },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum TenantRefusal {
    #[error(transparent)]
    InvalidPolicy(Box<PolicyError>),
    #[error(
        "the policy was changed meanwhile (revision {revision}): look at it with `leasehold policy \
         show`, and decide again"
    )]
    PolicyChanged { revision: u64 },
    #[error(
        "the cluster would know more than {TENANT_NAMES_MAX} tenants, with those removed in the \
         last 15 months: use their names again"
    )]
    TooManyNames,
    #[error("the cluster has no numbers left for new tenants or caps")]
    OutOfNumbers,
    #[error(
        "{EVICTION_ORDERS_MAX} evictions are in force, each for a day: set a `max_duration` in the \
         policy instead"
    )]
    TooManyEvictions,
    #[error("an eviction can't name calls that begin in the future")]
    EvictionInFuture,
}

/// It has its default until the first policy, eviction or rebuild.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TenantState {
    policy: Arc<ActivePolicy>,
    removed: BTreeMap<TenantId, RemovedTenant>,
    /// How many numbers were given to tenants and to caps. None is given twice.
    numbers_used: u32,
    rollout: PolicyRollout,
    evictions: Vec<EvictionOrder>,
    /// The license sets that have a feature of each cap's pattern.
    sets_by_pattern: BTreeMap<FeaturePattern, BTreeSet<SetName>>,
    /// The pools with more permits allocated than their cap.
    exceeded_caps: BTreeSet<PoolId>,
    parts: BTreeMap<PoolId, ReservedPart>,
    /// See [`TenantCommand::RecordBorrowed`].
    borrowed: BTreeMap<NodeId, BTreeMap<PoolId, Units>>,
    /// The oldest first.
    #[serde(default, skip_serializing_if = "is_default")]
    earlier_policies: Vec<Arc<ActivePolicy>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct RemovedTenant {
    name: TenantName,
    removed_on: Option<Date>,
    #[serde(default, skip_serializing_if = "is_default")]
    max_duration_s: Option<u32>,
}

impl TenantState {
    /// A copy for a ledger that forgets who holds which units.
    pub(crate) fn without_holders(&self) -> Self {
        Self { rollout: PolicyRollout::default(), borrowed: BTreeMap::new(), ..self.clone() }
    }

    /// For a rebuild. The lost log may have numbered further tenants, which histories still name.
    pub(crate) fn skip_numbers(&mut self) {
        self.numbers_used = self.numbers_used.saturating_add(NUMBERS_SKIPPED);
    }

    fn next_number(&mut self) -> u32 {
        self.numbers_used += 1;
        TenantId::DEFAULT.0 + self.numbers_used
    }

    /// Numbers the caps of a tenant. Those that it had before keep their pools.
    fn number_caps(&mut self, id: TenantId, name: TenantName, rules: TenantRules) -> Tenant {
        let mut permit_pools = BTreeMap::new();
        for pattern in rules.cap.keys() {
            let before = self.policy.tenants().get(&id);
            let known = before.and_then(|before| before.permit_pools.get(pattern).copied());
            let pool = known.unwrap_or_else(|| PoolId::of_permits(self.next_number()));
            permit_pools.insert(pattern.clone(), pool);
        }
        Tenant { name, rules, permit_pools }
    }

    /// Keeps the policy that was just replaced, and the time limits of the tenants that went with it.
    fn archive(&mut self, replaced: Arc<ActivePolicy>) {
        for (id, tenant) in &mut self.removed {
            let last =
                replaced.rules(*id).map_or(tenant.max_duration_s, |rules| rules.max_duration_s);
            tenant.max_duration_s = last.filter(|_| !self.policy.is_empty());
        }
        let earlier = &mut self.earlier_policies;
        earlier.push(replaced);
        while earlier.len() > MAX_EARLIER_POLICIES
            || earlier.iter().map(|policy| policy.tenants().len()).sum::<usize>()
                > MAX_EARLIER_TENANTS
        {
            earlier.remove(0);
        }
    }

    /// Makes `policy` the one in force. A tenant that comes back gets its former number.
    fn activate(&mut self, mut policy: Policy, today: Option<Date>) -> Result<(), TenantRefusal> {
        let mut removed = self.removed.clone();
        removed.retain(|_, tenant| !tenant.is_forgotten(today));
        for (id, tenant) in self.policy.tenants() {
            removed.insert(
                *id,
                RemovedTenant {
                    name: tenant.name.clone(),
                    removed_on: today,
                    max_duration_s: None,
                },
            );
        }
        let mut known_ids: BTreeMap<TenantName, TenantId> =
            removed.iter().map(|(id, tenant)| (tenant.name.clone(), *id)).collect();
        if let Ok(name) = DEFAULT_TENANT.parse::<TenantName>()
            && !policy.tenants.is_empty()
        {
            policy.tenants.entry(name.clone()).or_default();
            known_ids.insert(name, TenantId::DEFAULT);
        }
        let new_names = policy.tenants.keys().filter(|name| !known_ids.contains_key(*name));
        if known_ids.len() + new_names.count() > TENANT_NAMES_MAX {
            return Err(TenantRefusal::TooManyNames);
        }
        if self.numbers_used > PoolId::PERMIT_NUMBER_MAX / 2 {
            return Err(TenantRefusal::OutOfNumbers);
        }
        let mut tenants = BTreeMap::new();
        for (name, rules) in policy.tenants {
            let id = known_ids.get(&name).copied().unwrap_or_else(|| TenantId(self.next_number()));
            removed.remove(&id);
            tenants.insert(id, self.number_caps(id, name, rules));
        }
        self.removed = removed;
        self.policy = Arc::new((self.policy.revision().saturating_add(1), tenants).into());
        Ok(())
    }
}

impl RemovedTenant {
    fn is_forgotten(&self, today: Option<Date>) -> bool {
        self.removed_on.zip(today).is_some_and(|(removed_on, today)| {
            today.days_since_epoch() > removed_on.days_since_epoch() + REMOVED_TENANT_DAYS
        })
    }
}

impl Ledger {
    #[must_use]
    pub fn policy(&self) -> &Arc<ActivePolicy> {
        &self.tenants.policy
    }

    /// The policies before the one in force, the oldest first.
    #[must_use]
    pub fn earlier_policies(&self) -> &[Arc<ActivePolicy>] {
        &self.tenants.earlier_policies
    }

    pub(crate) fn former_max_durations_s(&self) -> BTreeMap<TenantId, u32> {
        self.tenants
            .removed
            .iter()
            .filter_map(|(id, tenant)| Some((*id, tenant.max_duration_s?)))
            .collect()
    }

    /// The name of a tenant, also of one that was removed in the last 15 months.
    #[must_use]
    pub fn tenant_name(&self, id: TenantId) -> Option<&TenantName> {
        let current = self.policy().tenants().get(&id).map(|tenant| &tenant.name);
        current.or_else(|| self.tenants.removed.get(&id).map(|tenant| &tenant.name))
    }

    /// The inverse of [`Ledger::tenant_name`].
    #[must_use]
    pub fn tenant_id(&self, name: &str) -> Option<TenantId> {
        self.policy().tenant_id(name).or_else(|| {
            let mut removed = self.tenants.removed.iter();
            removed.find(|(_, tenant)| tenant.name.as_str() == name).map(|(id, _)| *id)
        })
    }

    #[must_use]
    pub fn evictions(&self) -> &[EvictionOrder] {
        &self.tenants.evictions
    }

    pub(crate) fn apply_tenants(&mut self, command: &TenantCommand) -> Result<(), TenantRefusal> {
        match command {
            TenantCommand::SetPolicy { after, policy } => self.set_policy(*after, policy)?,
            TenantCommand::Evict { filter, calls } => self.evict(filter, calls)?,
            TenantCommand::ConfirmPolicy { epoch, revision, view_version } => {
                self.confirm_policy(*epoch, *revision, *view_version);
            }
            TenantCommand::RecordBorrowed { node, epoch, parts } => {
                self.record_borrowed(*node, *epoch, parts);
            }
        }
        Ok(())
    }

    pub(crate) fn set_policy(&mut self, after: u64, policy: &Policy) -> Result<(), TenantRefusal> {
        let revision = self.policy().revision();
        if after != revision {
            return Err(TenantRefusal::PolicyChanged { revision });
        }
        policy.validate().map_err(|error| TenantRefusal::InvalidPolicy(Box::new(error)))?;
        let replaced = Arc::clone(self.policy());
        let mut stored = policy.clone();
        self.soften_caps(&mut stored);
        self.tenants.activate(stored, self.today)?;
        if !self.replays(OldRule::NoPolicyRevisions) {
            self.tenants.archive(replaced);
        }
        self.resize_permit_pools();
        self.fit_policy_to_sets();
        self.update_autonomies();
        self.begin_rollout();
        self.catalog_version += 1;
        let revision = self.policy().revision();
        self.record_event(EventKind::PolicySet { revision, tenants: policy.tenants.len() as u64 });
        Ok(())
    }

    /// Call this when the policy, the entitlement, a placement or a contract has changed.
    pub(crate) fn fit_policy_to_sets(&mut self) {
        self.index_capped_sets();
        self.divide_pools();
    }

    fn evict(&mut self, filter: &EvictionFilter, calls: &ShortText) -> Result<(), TenantRefusal> {
        // The proposer adds the time since the ledger's clock last advanced.
        let latest_ms = self.clock_ms.saturating_add(ELAPSED_MS_MAX);
        if filter.started_by_s > CallTag::second_after(latest_ms) {
            return Err(TenantRefusal::EvictionInFuture);
        }
        // An order replaces earlier ones for the same calls, so a script may repeat it all day.
        self.tenants.evictions.retain(|order| {
            let started_by_s = order.filter.started_by_s.max(filter.started_by_s);
            EvictionFilter { started_by_s, ..order.filter.clone() } != *filter
        });
        if self.tenants.evictions.len() >= EVICTION_ORDERS_MAX {
            return Err(TenantRefusal::TooManyEvictions);
        }
        // A node that is isolated now may renew the calls for the longest autonomy.
        let timings = self.wait_timings().unwrap_or_default();
        let lasts_ms =
            timings.extend_for_drift(AUTONOMY_S_MAX * 1_000) + timings.unfreeze_after_ms();
        let expires_at_ms = self.clock_ms.saturating_add(lasts_ms);
        self.tenants.evictions.push(EvictionOrder { filter: filter.clone(), expires_at_ms });
        self.catalog_version += 1;
        self.record_event(EventKind::EvictionOrdered { calls: calls.clone() });
        Ok(())
    }

    pub(crate) fn expire_evictions(&mut self) {
        let count_before = self.tenants.evictions.len();
        if count_before > 0 && self.has_absent_holder() {
            // When that node is back, each of its calls must come for a renewal.
            let until_ms = self.clock_ms.saturating_add(2 * self.steady_after_ms());
            for order in &mut self.tenants.evictions {
                order.expires_at_ms = order.expires_at_ms.max(until_ms);
            }
        }
        self.tenants.evictions.retain(|order| order.expires_at_ms > self.clock_ms);
        if self.tenants.evictions.len() < count_before {
            self.catalog_version += 1;
        }
    }
}
