//! A dry run of an operator's command, for the admin service. It applies the command to a copy of
//! the ledger, and compares the copy with the original.
//!
//! The comparison shows which sites would gain or lose the right to *draw* from a license set:
//! to take its free units for their nodes to grant.

use std::collections::BTreeSet;

use leasehold_ledger::Ledger;
use leasehold_ledger::command::{Command, CommandOutcome, CommandRefusal};
use leasehold_ledger::id::{SetName, SiteName};

/// A change in whether the nodes of `site` may draw units from the license set `set`.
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
        // A set has one pool for each feature. All of its pools with entitled units follow the same
        // rules, so it is enough to check one.
        let mut pools = after.pools().values().filter(|pool| pool.spec.set == *set);
        let Some(pool) = pools.find(|pool| !pool.spec.entitled.is_zero()) else {
            continue;
        };
        for site in &sites {
            let may_draw = after.sets().check_draw(&pool.spec, site).is_ok();
            let may_draw_before = ledger.sets().check_draw(&pool.spec, site).is_ok();
            if may_draw != may_draw_before {
                changes.push(DrawChange { site: (*site).clone(), set: set.clone(), may_draw });
            }
        }
    }
    Ok((after, changes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use leasehold_ledger::testing::fixture::{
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
        let changed = changes
            .iter()
            .map(|change| (change.site.as_str(), change.set.as_str(), change.may_draw));
        let expected =
            [("east", "eastern", false), ("west", "eastern", true), ("west", "spare", true)];
        assert_eq!(changed.collect::<Vec<_>>(), expected);
    }
}
