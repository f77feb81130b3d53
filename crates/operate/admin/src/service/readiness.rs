//! The warnings of `leasehold status` about a failover that is no longer as good as when it was set up.

use leasehold_analysis::loss::{self, ReportsByNode, VoterHealth};
use leasehold_analysis::readiness;
use leasehold_consensus::ConsensusStatus;
use leasehold_display::format_count;
use leasehold_ledger::Ledger;
use leasehold_wire::v1::WarningKind;

use super::warnings::{EXPIRY_WARNING_DAYS, Warning};

/// The voters, as far as the ledger knows whether they work. A fenced node may still vote.
pub(crate) fn known_voters(ledger: &Ledger, raft: &ConsensusStatus) -> VoterHealth {
    let is_fenced = |node| ledger.node(node).is_some_and(|record| record.fence.is_some());
    let voters = raft.voters.keys().copied();
    VoterHealth(
        voters.map(|node| (node, ledger.is_live_and_connected(node) || is_fenced(node))).collect(),
    )
}

pub(super) fn warnings(
    ledger: &Ledger,
    raft: &ConsensusStatus,
    reports: &ReportsByNode<'_>,
    has_leader: bool,
) -> Vec<Warning> {
    if !ledger.has_unlimited_autonomy() {
        return Vec::new();
    }
    let voters = known_voters(ledger, raft);
    let mut warnings = sets_that_need_quorum(ledger, &voters);
    warnings.extend(readiness::units_away(ledger).into_iter().map(|((set, site), units)| {
        let text = format!(
            "calls at site {site} use {} of set {set}, which its home lacks if {site} fails. Wait until those calls \
             have ended before you stop a node there, and check that their engines reach both sites",
            format_count(units, "unit")
        );
        Warning::new(WarningKind::SiteServedElsewhere, text).about_site(site)
    }));
    // During an outage, other warnings say what matters.
    if has_leader && ledger.sites().all(|(_, site)| site.outage.is_none()) {
        let uncovered = loss::unreplaced_units_by_site(ledger, &voters, reports).into_iter();
        warnings.extend(uncovered.filter(|(.., units)| *units > 0).map(|(site, feature, units)| {
            let text = format!(
                "if site {site} fails now, running calls lack {} of {feature}: see `leasehold failover what-if {site}`, \
                 and place the sets that it leaves out, or order backup units",
                format_count(units, "unit")
            );
            Warning::new(WarningKind::SiteHoldsQuorum, text).about_site(&site)
        }));
    }
    warnings.extend(reports.iter().filter(|(_, report)| report.is_record_outlived).map(|(node, _)| {
        let text = format!(
            "node {node} has started from an older state than the cluster knew, and may have granted units twice at \
             first. Never set its disk back to a snapshot. This warning ends with its next restart"
        );
        Warning::new(WarningKind::LeaseContested, text).about(*node)
    }));
    warnings
}

/// A renewal has its own warning.
fn sets_that_need_quorum(ledger: &Ledger, voters: &VoterHealth) -> Vec<Warning> {
    let renewals =
        ledger.today().map(|today| ledger.unplaced_successors(today, EXPIRY_WARNING_DAYS));
    let renewals = renewals.unwrap_or_default();
    let mut sets = readiness::sets_that_need_quorum(ledger, voters);
    sets.retain(|(set, _)| renewals.iter().all(|(_, renewal)| renewal != set));
    let warnings = sets.into_iter().map(|(set, home)| {
        let text = format!(
            "set {set} has no autonomy, so no site grants it after the loss of the quorum. Run \
             `leasehold set place {set} --home {home} --autonomy unlimited --reason failover`"
        );
        Warning::new(WarningKind::SetNotPlaced, text).about_set(set)
    });
    warnings.collect()
}
