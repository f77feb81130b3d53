//! The causes of denials, in the words that engines, commands and the dashboard share.

use leasehold_wire::v1::{DenialCause, PolicyRule};

use crate::describe_rule;

/// What a [`DenialCause`] means, and what helps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CauseText {
    /// For JSON and tables, such as `all_in_use`.
    pub name: &'static str,
    /// A clause, such as "all units are in use".
    pub meaning: &'static str,
    /// Whole sentences.
    pub advice: &'static str,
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
        DenialCause::Cap => (
            "cap",
            describe_rule(PolicyRule::CapReached),
            "Wait until one of the tenant's calls ends, or raise its `cap` in the policy.",
        ),
        DenialCause::ContractEnded => (
            "contract_ended",
            "the contract has ended",
            "Renew the contract, and install the new entitlement.",
        ),
        DenialCause::NoLeader => (
            "no_leader",
            "the node can't reach the leader",
            "Check that a majority of the nodes run and can reach each other, and that the engines can reach \
             the nodes of other sites.",
        ),
        DenialCause::Overloaded => (
            "overloaded",
            "the node lacks processor time, and serves running calls first",
            "Raise the node's CPU limit, or move other programs off its machine.",
        ),
    };
    Some(CauseText { name, meaning, advice })
}
