//! Counts, by tenant and rule, the callers that the policy has denied and the calls that were
//! evicted. The counts are part of the recorder's checkpoint, so they survive a change of leader.

use std::collections::BTreeMap;
use std::sync::Arc;

use leasehold_ledger::id::TenantId;
use leasehold_ledger::policy::PolicyRule;
use leasehold_types::limits::TENANTS_MAX;
use serde::{Deserialize, Serialize};

/// Each of six rules for each tenant. Above that, the count that has rested longest is dropped.
const MAX_COUNTS: usize = 6 * (TENANTS_MAX + 1);

/// Counts since the history began. Each status request clones them, so they are copied on write.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyDenials(Arc<BTreeMap<(TenantId, PolicyRule), RuleCount>>);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuleCount {
    pub count: u64,
    /// The Unix time at which the last one was counted.
    pub last_s: u64,
}

impl PolicyDenials {
    pub fn iter(&self) -> impl Iterator<Item = (TenantId, PolicyRule, RuleCount)> {
        self.0.iter().map(|((tenant, rule), count)| (*tenant, *rule, *count))
    }

    pub fn of(&self, tenant: TenantId) -> impl Iterator<Item = (PolicyRule, RuleCount)> {
        let from_first_rule = self.0.range((tenant, PolicyRule::CapReached)..);
        from_first_rule
            .take_while(move |((other, _), _)| *other == tenant)
            .map(|((_, rule), count)| (*rule, *count))
    }

    pub(crate) fn count(&mut self, now_s: u64, tenant: TenantId, rule: PolicyRule) {
        let counts = Arc::make_mut(&mut self.0);
        let counted = counts.entry((tenant, rule)).or_default();
        *counted = RuleCount { count: counted.count.saturating_add(1), last_s: now_s };
        if counts.len() > MAX_COUNTS
            && let Some((&oldest, _)) = counts.iter().min_by_key(|(_, counted)| counted.last_s)
        {
            counts.remove(&oldest);
        }
    }
}
