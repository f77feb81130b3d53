//! Why a change of the policy needs `--force`.

use std::collections::BTreeSet;

use leasehold_wire::v1;

use crate::{format_list, is_lockout};

/// `None`: the change needs no `--force`.
#[must_use]
pub fn policy_force_reason(effects: &v1::PolicyEffects) -> Option<String> {
    let locked_out = effects.denied.iter().filter(|row| is_lockout(row.rule()));
    let locked_out = BTreeSet::from_iter(locked_out.map(|row| &row.client));
    let uncapped = BTreeSet::from_iter(effects.uncapped.iter().map(|row| &row.client));
    let harms = [
        (!locked_out.is_empty())
            .then(|| format!("deny calls that {} made lately", format_list(&locked_out))),
        (!uncapped.is_empty())
            .then(|| format!("take the calls of {} out of their cap", format_list(&uncapped))),
    ];
    let harms = harms.into_iter().flatten().reduce(|first, second| first + ", and " + &second)?;
    Some(format!("this policy would {harms}"))
}
