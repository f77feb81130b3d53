//! The checks of `leasehold cluster two-sites`.

use leasehold_ledger::id::SiteName;
use leasehold_ledger::{ContractPhase, Ledger, TwoSites};
use leasehold_wire::{parse_field, v1};
use tonic::Status;

/// What the operator asks for, if it can work.
pub(super) fn decision(
    ledger: &Ledger,
    request: &v1::SetTwoSitesRequest,
) -> Result<TwoSites, Status> {
    if request.production_site.is_empty() {
        return Ok(TwoSites::Declined);
    }
    let production: SiteName = parse_field("production_site", &request.production_site)?;
    if !request.disks_never_cloned {
        return Err(Status::invalid_argument(
            "a node without a quorum grants the units on its disk, so a clone or an old snapshot of that disk would \
             grant them twice. If no hypervisor or storage replication can start one, add `--disks-never-cloned`",
        ));
    }
    let sites = Vec::from_iter(ledger.member_sites());
    let standby = match sites[..] {
        [first, other] | [other, first] if *first == production => other.clone(),
        _ => {
            let sites = Vec::from_iter(sites.iter().map(|site| site.as_str())).join(", ");
            return Err(Status::failed_precondition(format!(
                "the cluster must have nodes at site {production} and at one other site, but its sites are: {sites}"
            )));
        }
    };
    let mut sets = ledger.sets().iter().filter(|(_, set)| set.contract != ContractPhase::Ended);
    if !request.force && !sets.any(|(_, set)| set.is_backup_for(&production)) {
        return Err(Status::failed_precondition(format!(
            "no backup set covers site {production}, so site {standby} could grant nothing after its failure. Install \
             an entitlement with one, or add `--force` if it comes later"
        )));
    }
    Ok(TwoSites::FailOver { production, standby })
}

#[cfg(test)]
mod tests {
    use leasehold_ledger::command::Command;
    use leasehold_ledger::testing::fixture::*;

    use super::*;
    use crate::problems::layout::undecided_two_sites;

    fn request(site: &str, disks_never_cloned: bool, force: bool) -> v1::SetTwoSitesRequest {
        let production_site = site.to_owned();
        v1::SetTwoSitesRequest { production_site, disks_never_cloned, force, ..Default::default() }
    }

    fn ledger() -> Ledger {
        let spare = backup_for("west", production_set("spare", &[("cpa", 1)]));
        bootstrapped_ledger(&[(1, "east"), (2, "west")], vec![spare])
    }

    #[test]
    fn a_refusal_names_what_is_missing() {
        for (request, expected) in [
            (request("west", false, true), "--disks-never-cloned"),
            (request("wets", true, true), "its sites are: east, west"),
            (request("east", true, false), "no backup set covers site east"),
        ] {
            let refusal = decision(&ledger(), &request).unwrap_err();
            assert!(refusal.message().contains(expected), "{refusal}");
        }
    }

    #[test]
    fn each_decision_ends_the_warning() {
        for request in
            [request("west", true, false), request("east", true, true), request("", false, false)]
        {
            let mut ledger = ledger();
            assert!(undecided_two_sites(&ledger).is_some());
            let command = Command::SetTwoSites(decision(&ledger, &request).unwrap());
            apply_ok(&mut ledger, &command);
            assert!(undecided_two_sites(&ledger).is_none());
        }
    }
}
