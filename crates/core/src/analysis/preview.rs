//! Shows what an operator's command would change, before the command is given.

use std::collections::BTreeSet;

use crate::id::{SetName, SiteName};
use crate::ledger::Ledger;
use crate::ledger::command::{Command, CommandOutcome, CommandRefusal};

/// A site and a license set. The command would change whether the site's nodes may draw units from
/// the set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DrawChange {
    pub site: SiteName,
    pub set: SetName,
    /// Whether they may do so after the command.
    pub may_draw: bool,
}

/// Returns the ledger as the command would leave it, and the sites whose right to draw would
/// change.
///
/// # Errors
/// The ledger would refuse the command.
pub fn dry_run(
    ledger: &Ledger,
    command: &Command,
) -> Result<(Ledger, Vec<DrawChange>), CommandRefusal> {
    let mut after = ledger.clone();
    if let CommandOutcome::Refused(refusal) = after.apply(command) {
        return Err(refusal);
    }
    let members = ledger.nodes().filter(|(_, node)| !node.removed);
    let sites: BTreeSet<&SiteName> = members.map(|(_, node)| &node.site).collect();
    let mut changes = Vec::new();
    for (set, _) in after.sets().iter() {
        // All pools of a set that have entitled units follow the same rules, so one of them is
        // enough.
        let mut pools = after.pools().values().filter(|pool| pool.spec.set == *set);
        let Some(terms) = pools.find(|pool| !pool.spec.entitled.is_zero()).map(|it| &it.spec)
        else {
            continue;
        };
        for site in &sites {
            let may_draw = after.sets().check_draw(terms, site).is_ok();
            if ledger.sets().check_draw(terms, site).is_ok() != may_draw {
                changes.push(DrawChange { site: (*site).clone(), set: set.clone(), may_draw });
            }
        }
    }
    Ok((after, changes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ledger::tests::fixture::{
        backup_for, bootstrapped_ledger, open_next_lease, production_set, with_home,
    };

    #[test]
    fn a_preview_of_a_drain_lists_the_sites_whose_right_to_draw_changes() {
        let sets = vec![
            with_home("east", production_set("eastern", &[("cpa", 2)])),
            backup_for("east", production_set("spare", &[("cpa", 3)])),
        ];
        let mut ledger = bootstrapped_ledger(&[(1, "east"), (2, "west")], sets);
        let drain = Command::DrainSite { site: "east".parse().unwrap(), for_ms: None };
        open_next_lease(&mut ledger, 1, 1);
        let refusal = dry_run(&ledger, &drain).unwrap_err();
        assert_eq!(refusal, CommandRefusal::LastSite { site: "east".parse().unwrap() });
        open_next_lease(&mut ledger, 2, 1);
        let (after, changes) = dry_run(&ledger, &drain).unwrap();
        assert_eq!(after.version(), ledger.version() + 1);
        let changed = changes.iter().map(|it| (it.site.as_str(), it.set.as_str(), it.may_draw));
        let expected =
            [("east", "eastern", false), ("west", "eastern", true), ("west", "spare", true)];
        assert_eq!(changed.collect::<Vec<_>>(), expected);
    }
}
