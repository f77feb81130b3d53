//! The rules of the operator's policy for tenants, as they appear in denials.

use leasehold_wire::v1::PolicyRule;

/// The rule's name in JSON, logs and metrics, such as `cap_reached`.
#[must_use]
pub fn rule_name(rule: PolicyRule) -> String {
    rule.as_str_name().trim_start_matches("POLICY_RULE_").to_lowercase()
}

/// Whether the rule takes a call's license away for good.
pub(crate) fn is_eviction(rule: PolicyRule) -> bool {
    matches!(rule, PolicyRule::Evicted | PolicyRule::TooOld)
}
