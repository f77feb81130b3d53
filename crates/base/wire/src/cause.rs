//! Why a call got no license, in the words that engines, commands, the dashboard and the log share.

use crate::v1::{DenialCause, PolicyRule, Reason};

/// What the cause of a denial means, and what helps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CauseText {
    /// For JSON, tables and the log, such as `all_in_use`.
    pub name: &'static str,
    /// A clause, such as "all units are in use".
    pub meaning: &'static str,
    /// Whole sentences.
    pub advice: &'static str,
}

/// Words a denial by the most exact thing that its node has said: the cause, the rule or the reason.
#[must_use]
pub fn describe_denial(reason: Reason, rule: PolicyRule, cause: DenialCause) -> CauseText {
    match describe_cause(cause) {
        Some(frozen) if (cause, rule) == (DenialCause::Frozen, PolicyRule::CapReached) => {
            CauseText {
                advice: "They become free by themselves, usually within a minute. `soft_caps` in the \
                     policy bridges that time.",
                ..frozen
            }
        }
        Some(text) => text,
        None => rule_text(rule).unwrap_or_else(|| reason_text(reason)),
    }
}

/// Like [`describe_denial`], also for a call that no node has answered. Its `reason` is `None`.
#[must_use]
pub fn describe_failure(
    has_lost_license: bool,
    reason: Option<Reason>,
    rule: PolicyRule,
    cause: DenialCause,
) -> CauseText {
    if reason.is_some() || rule != PolicyRule::Unspecified {
        return describe_denial(reason.unwrap_or_default(), rule, cause);
    }
    let (name, meaning) = if has_lost_license {
        ("not_renewed_in_time", "no renewal or check-in reached a node in time")
    } else {
        ("no_node_reached", "no request reached a node")
    };
    let advice = "Check whether the client's engines hang, or can't reach the nodes.";
    CauseText { name, meaning, advice }
}

/// The rule as a clause for people, such as "the tenant has reached its cap".
#[must_use]
pub fn describe_rule(rule: PolicyRule) -> &'static str {
    rule_text(rule).map_or("no rule of the policy applies", |text| text.meaning)
}

/// Returns `None` for [`DenialCause::Unspecified`].
#[must_use]
pub fn describe_cause(cause: DenialCause) -> Option<CauseText> {
    let (name, meaning, advice) = match cause {
        DenialCause::Unspecified => return None,
        DenialCause::AllInUse => (
            "all_in_use",
            "all units are in use",
            "Check whether an engine holds units for longer than a call lasts. If all are real calls, \
             activate a backup set, or buy more units.",
        ),
        DenialCause::TooFew => (
            "too_few",
            "too few units are free for this request",
            "Ask for fewer units at once, let the checkout wait, or buy more units.",
        ),
        DenialCause::Frozen => (
            "frozen",
            "units are frozen, because a node has failed or stopped",
            "They become free by themselves, usually within a minute. A backup set bridges that time.",
        ),
        DenialCause::Cap => return rule_text(PolicyRule::CapReached),
        DenialCause::AboveCap => (
            "above_cap",
            "this checkout alone exceeds the tenant's cap",
            "Ask for fewer units at once, or raise the tenant's `cap` in the policy.",
        ),
        DenialCause::AboveEntitlement => (
            "above_entitlement",
            "one checkout never gets so many units",
            "Ask for fewer units at once, or buy more units.",
        ),
        DenialCause::StandbyOrOtherSite => (
            "standby_or_other_site",
            "all units are for another site, or in a backup set on standby",
            "`leasehold set list` shows where each set serves, and `leasehold set place` changes that.",
        ),
        DenialCause::ContractEnded => return Some(reason_text(Reason::ContractEnded)),
        DenialCause::NoLeader => return Some(reason_text(Reason::CutOff)),
        DenialCause::Overloaded => (
            "overloaded",
            "the node lacks processor time, and serves running calls first",
            "Raise the node's CPU limit, or move other programs off its machine.",
        ),
    };
    Some(CauseText { name, meaning, advice })
}

fn rule_text(rule: PolicyRule) -> Option<CauseText> {
    let (name, meaning, advice) = match rule {
        PolicyRule::Unspecified => return None,
        PolicyRule::CapReached => (
            "cap",
            "the tenant has reached its cap",
            "Wait until one of the tenant's calls ends, or raise its `cap` in the policy.",
        ),
        PolicyRule::TenantNotAllowed => (
            "tenant_not_allowed",
            "the call names no tenant that the policy allows this client",
            "Let the engine name a tenant that has it in its `clients`, or correct the policy. \
             `leasehold policy apply --revision N` restores an earlier one.",
        ),
        PolicyRule::FeatureNotAllowed => (
            "feature_not_allowed",
            "the policy does not allow the tenant to use the feature",
            "Correct the engine, or the tenant's `features` in the policy. `leasehold policy apply \
             --revision N` restores an earlier one.",
        ),
        PolicyRule::ReservedForOthers => (
            "reserved_for_others",
            "the only free units are reserved for other tenants",
            "Lower the `reserve` of other tenants, or buy more units.",
        ),
        PolicyRule::Evicted => (
            "evicted",
            "an operator has evicted the call",
            "`leasehold events` says who did, and why.",
        ),
        PolicyRule::TooOld => (
            "too_old",
            "the call has lasted longer than its tenant's `max_duration`",
            "Check whether the engine leaks licenses. If not, raise `max_duration` in the policy.",
        ),
    };
    Some(CauseText { name, meaning, advice })
}

const ASK_OTHER_NODES: &str = "Check that the engines know other nodes, and can reach them.";
const REPORT_DEFECT: &str = "The engine sends invalid requests. Report this to its developers.";

#[rustfmt::skip]
fn reason_text(reason: Reason) -> CauseText {
    let (name, meaning, advice) = match reason {
        Reason::Unspecified => ("unknown", "the node gave a reason that this version does not know",
            "See the log of the node."),
        Reason::Exhausted => ("exhausted", "no unit is free",
            "See the denials, and the calls that hold the units."),
        Reason::NoEntitlement => ("no_entitlement", "the cluster has no entitlement: install one",
            "Get the entitlement from your vendor."),
        Reason::NotEntitled => ("not_entitled", "the entitlement does not grant this at the node's site",
            "Check the feature's name in the engine, and which sites may use its license sets. If \
             no set has the feature, buy it."),
        Reason::Quota => ("quota", "the client has reached the operator's limit for one client",
            "Check whether the client leaks units. If not, raise its limit."),
        Reason::ContractEnded => ("contract_ended", "the contract has ended",
            "Renew the contract, and install the new entitlement."),
        Reason::MaintenanceEnded => ("maintenance_ended", "the engine was built after software maintenance ended",
            "Roll the engines back to an older build, or renew the software maintenance."),
        Reason::ContactLapsed => ("contact_lapsed", "the vendor has not been reached for too long",
            "Repair the connection to the vendor, and send a report."),
        Reason::CutOff => ("no_leader", "the node can't reach the leader",
            "Check that a majority of the nodes run and can reach each other, and that the engines \
             can reach the nodes of other sites."),
        Reason::Draining => ("draining", "the node is being stopped, or an operator has drained its site",
            ASK_OTHER_NODES),
        Reason::Quarantined => ("quarantined", "an operator has fenced the node, so it grants nothing",
            ASK_OTHER_NODES),
        Reason::NotReady => ("not_ready", "this node can't serve the request now, but another one may",
            "Check that the nodes have a leader and enough processor time, and that the engines can \
             reach the nodes of other sites."),
        Reason::ReceiptInvalid => ("receipt_invalid", "the receipt is of another cluster or client, or was altered",
            "Check whether the name in the engines' certificate changed while calls ran, and \
             whether the engines use nodes of another cluster."),
        Reason::ReceiptExpired => ("receipt_expired", "the receipt's checkout has ended",
            "The engines renewed too late. Check them for pauses, and check their network."),
        Reason::RequestReused => ("request_reused", "the request id was used before with other content",
            REPORT_DEFECT),
        Reason::BadRequest => ("bad_request", "the request is outside its limits", REPORT_DEFECT),
    };
    CauseText { name, meaning, advice }
}
