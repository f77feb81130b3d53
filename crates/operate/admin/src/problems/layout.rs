//! Problems of the layout: a site on which all others depend, and a failover that is not as good as when it was set up.

use std::collections::BTreeMap;

use leasehold_analysis::loss::{self, ReportsByNode, VoterHealth, is_activated_manually};
use leasehold_analysis::{readiness, served_elsewhere};
use leasehold_consensus::ConsensusStatus;
use leasehold_display::format_count;
use leasehold_health::{Kind, Problem};
use leasehold_ledger::id::{SetName, SiteName};
use leasehold_ledger::{ContractPhase, Ledger, SetRecord, TwoSites};
use leasehold_types::entitlement::SetKind;

use super::licenses::EXPIRY_WARNING_DAYS;

type VotesBySite<'a> = BTreeMap<&'a SiteName, usize>;

/// The voters, as far as the ledger knows whether they work. A fenced node may still vote.
pub(crate) fn known_voters(ledger: &Ledger, raft: &ConsensusStatus) -> VoterHealth {
    let is_fenced = |node| ledger.node(node).is_some_and(|record| record.fence.is_some());
    let voters = raft.voters.keys().copied();
    VoterHealth(
        voters.map(|node| (node, ledger.is_live_and_connected(node) || is_fenced(node))).collect(),
    )
}

pub(super) fn collect(ledger: &Ledger, raft: &ConsensusStatus) -> Vec<Problem> {
    if *ledger.two_sites() == TwoSites::Declined && ledger.member_sites().len() == 2 {
        return Vec::new();
    }
    if let Some(problem) = undecided_two_sites(ledger) {
        return vec![problem];
    }
    let mut votes = VotesBySite::new();
    for voter in raft.voters.values() {
        *votes.entry(&voter.site).or_default() += 1;
    }
    let sets = ledger.sets().iter().filter(|(_, set)| set.contract != ContractPhase::Ended);
    let mut problems = Vec::from_iter(
        sets.filter_map(|(name, set)| backup_that_never_starts(ledger, name, set, &votes)),
    );
    if problems.is_empty() {
        problems.extend(site_that_holds_quorum(ledger, raft, &votes));
    }
    problems
}

/// Two sites of which nobody has said what happens when one fails.
pub(crate) fn undecided_two_sites(ledger: &Ledger) -> Option<Problem> {
    let [first, second] = Vec::from_iter(ledger.member_sites())[..] else { return None };
    let is_undecided = *ledger.two_sites() == TwoSites::Undecided
        && ledger.installed_entitlement().is_some()
        && ledger.sets().iter().all(|(_, set)| set.autonomy_ms == 0 || set.home.is_none());
    let cause = format!(
        "sites {first} and {second} don't fail over: the loss of one can stop all licenses"
    );
    let advice = "Add a witness at a third place, or run `leasehold cluster two-sites --production SITE \
                  --disks-never-cloned`. To accept the risk, run `leasehold cluster two-sites --decline`";
    is_undecided.then(|| Problem::new(Kind::SiteHoldsQuorum, cause, advice))
}

fn backup_that_never_starts(
    ledger: &Ledger,
    name: &SetName,
    set: &SetRecord,
    votes: &VotesBySite<'_>,
) -> Option<Problem> {
    let total: usize = votes.values().sum();
    let holds_quorum = |site: &SiteName| 2 * votes[site] >= total;
    let is_manual = is_activated_manually(ledger, name);
    let mut covered = votes.keys().copied().filter(|site| set.is_backup_for(site));
    let (site, cause) = match set.home.as_ref().filter(|_| set.is_resident_backup()) {
        // Three sites need other votes. Homes would take the production sets from two of them.
        None if votes.len() > 2 => return None,
        None => (covered.find(|site| holds_quorum(site))?, "the other sites have no quorum"),
        Some(home) if !votes.contains_key(home) => (covered.next()?, "its home has no node"),
        Some(home) if set.covers.iter().eq([home]) => (home, "that is its own home"),
        Some(home) if is_manual => (
            covered.find(|site| *site != home && holds_quorum(site))?,
            "a manual activation needs a quorum",
        ),
        Some(_) => return None,
    };
    let others = votes.keys().copied().filter(|other| *other != site);
    let home = others.max_by_key(|other| (set.serves_at(other), votes[other]))?;
    let production = ledger.sets().iter().filter(|(_, other)| {
        votes.len() <= 2
            && other.kind == SetKind::Production
            && other.contract != ContractPhase::Ended
            && !other.is_unlimited()
            && other.home.as_ref().is_none_or(|home| home == site)
    });
    let mut commands = Vec::from_iter(production.map(|(other, _)| place_command(other, site, "")));
    commands.push(place_command(name, home, if is_manual { " --activate auto" } else { "" }));
    let cause = format!("backup set {name} can't start if site {site} fails, because {cause}");
    Some(Problem::new(Kind::SiteHoldsQuorum, cause, format!("Run {}", commands.join(" and "))))
}

fn place_command(set: &SetName, home: &SiteName, options: &str) -> String {
    format!(
        "`leasehold set place {set} --home {home} --autonomy unlimited{options} --reason failover`"
    )
}

/// One site, or an autonomy at the other sites, is a design.
fn site_that_holds_quorum(
    ledger: &Ledger,
    raft: &ConsensusStatus,
    votes: &VotesBySite<'_>,
) -> Option<Problem> {
    let total: usize = votes.values().sum();
    let has_autonomy_elsewhere = |site: &SiteName| {
        let mut autonomous = ledger.sets().iter().filter(|(_, set)| set.autonomy_ms > 0);
        autonomous.any(|(_, set)| set.home.as_ref().is_some_and(|home| home != site))
    };
    // Two voters without an autonomy are another problem.
    let min_count = if ledger.has_unlimited_autonomy() { 1 } else { 2 };
    let (site, count) = votes.iter().find(|(site, count)| {
        (min_count..total).contains(*count) && 2 * **count >= total && !has_autonomy_elsewhere(site)
    })?;
    let is_one_too_many = votes.len() > 2 && 2 * count == total;
    let is_down = |node| ledger.lease(node).is_some_and(|lease| !lease.live);
    let advice = match is_one_too_many {
        // A machine is being replaced, and the problem of the dead node says what to do.
        true if raft.voters.iter().any(|(id, peer)| peer.site == **site && is_down(*id)) => {
            return None;
        }
        true => "Remove a node there, or add one at another site",
        false => "Spread the nodes over three sites, or give each site a set with an autonomy",
    };
    let cause = format!(
        "site {site} has {count} of {total} votes: if it fails, the other sites stop granting licenses, too"
    );
    Some(Problem::new(Kind::SiteHoldsQuorum, cause, advice))
}

/// A site's nodes are up, but all of its engines use nodes of other sites.
pub(super) fn sites_served_elsewhere(
    ledger: &Ledger,
    reports: &ReportsByNode<'_>,
) -> impl Iterator<Item = Problem> {
    let sites = served_elsewhere::sites_served_elsewhere(ledger, reports).into_iter();
    sites.map(|site| {
        let cause =
            format!("engines of site {site} are served by other sites, and none by its own nodes");
        Problem::new(Kind::SiteServedElsewhere, cause, "Check that they can reach these nodes")
            .at_site(site)
    })
}

pub(super) fn weakened_failover(
    ledger: &Ledger,
    raft: &ConsensusStatus,
    reports: &ReportsByNode<'_>,
    has_leader: bool,
) -> Vec<Problem> {
    if !ledger.has_unlimited_autonomy() {
        return Vec::new();
    }
    let voters = known_voters(ledger, raft);
    // A renewal is a problem of its own.
    let renewals = ledger
        .today()
        .map_or_default(|today| ledger.unplaced_successors(today, EXPIRY_WARNING_DAYS));
    let mut sets = readiness::sets_that_need_quorum(ledger, &voters);
    sets.retain(|(set, _)| renewals.iter().all(|(_, renewal)| renewal != set));
    let mut problems = Vec::from_iter(sets.into_iter().map(|(set, home)| {
        let cause =
            format!("set {set} has no autonomy, so no site grants it after the loss of the quorum");
        Problem::new(Kind::SetNotPlaced, cause, format!("Run {}", place_command(set, home, "")))
            .of_set(set)
    }));
    problems.extend(readiness::units_away(ledger).into_iter().map(|((set, site), units)| {
        let units = format_count(units, "unit");
        let cause = format!("calls at site {site} use {units} of set {set}, which its home lacks if {site} fails");
        let advice = "Wait until those calls have ended before you stop a node there, and check that their engines \
                      reach both sites";
        Problem::new(Kind::SiteServedElsewhere, cause, advice).at_site(site)
    }));
    // During an outage, other problems say what matters.
    if has_leader && ledger.sites().all(|(_, site)| site.outage.is_none()) {
        let uncovered = loss::unreplaced_units_by_site(ledger, &voters, reports).into_iter();
        problems.extend(uncovered.filter(|(.., units)| *units > 0).map(|(site, feature, units)| {
            let units = format_count(units, "unit");
            let cause = format!("if site {site} fails now, running calls lack {units} of {feature}");
            let advice = format!(
                "See `leasehold failover what-if {site}`, and place the sets that it leaves out, or order backup units"
            );
            Problem::new(Kind::SiteHoldsQuorum, cause, advice).at_site(site)
        }));
    }
    problems
}

#[cfg(test)]
mod tests {
    use leasehold_consensus::Peer;
    use leasehold_ledger::UNLIMITED_AUTONOMY_MS;
    use leasehold_ledger::id::{Incarnation, NodeId};
    use leasehold_node::testing::ledgers::{freeze, ledger_with_backup, place_at_home};

    use super::*;

    #[test]
    fn a_site_gets_a_warning_if_the_others_have_no_quorum_without_it() {
        for (sites, has_warning) in [
            ("a a a", false),
            ("a b", false),
            ("a b c", false),
            ("a a b", true),
            ("a a b c", true),
            ("a a b b c", false),
        ] {
            let warnings = texts(&Ledger::default(), &Vec::from_iter(sites.split(' ')));
            assert_eq!(!warnings.is_empty(), has_warning, "{sites}");
        }
    }

    #[test]
    fn a_backup_set_that_dies_with_the_quorum_has_a_warning_until_both_sets_are_placed() {
        for sites in
            [&["east", "west"][..], &["east", "east", "west"], &["east", "east", "west", "west"]]
        {
            let mut ledger = ledger_with_backup(sites);
            assert!(texts(&ledger, sites).contains("cluster two-sites"));
            place_at_home(&mut ledger, "main", "east", UNLIMITED_AUTONOMY_MS);
            assert!(texts(&ledger, sites).contains("place spare --home west --autonomy unlimited"));
            place_at_home(&mut ledger, "spare", "west", UNLIMITED_AUTONOMY_MS);
            assert_eq!(texts(&ledger, sites), "");
        }
        for sites in [&["east"][..], &["east", "west", "west"], &["east", "west", "north"]] {
            assert!(!texts(&ledger_with_backup(sites), sites).contains("spare"), "{sites:?}");
        }
    }

    #[test]
    fn a_wrong_or_missing_placement_of_one_set_has_a_warning() {
        let sites = ["east", "west"];
        for (home, cause) in
            [("east", "its own home"), ("wets", "has no node"), ("west", "west has 1 of 2 votes")]
        {
            let mut ledger = ledger_with_backup(&sites);
            place_at_home(&mut ledger, "spare", home, UNLIMITED_AUTONOMY_MS);
            assert!(texts(&ledger, &sites).contains(cause), "{home}");
        }
    }

    #[test]
    fn three_sites_are_never_advised_to_give_the_production_set_a_home() {
        let voters = ["west", "east", "north", "east"];
        let mut ledger = ledger_with_backup(&voters);
        assert!(
            texts(&ledger, &voters).ends_with("Remove a node there, or add one at another site")
        );
        freeze(&mut ledger, NodeId(2));
        assert_eq!(texts(&ledger, &voters), "", "the dead node is the cause");
    }

    /// All warnings of a cluster with a voter at each of these sites.
    fn texts(ledger: &Ledger, sites: &[&str]) -> String {
        let voters = (1..).map(NodeId).zip(sites).map(|(node, site)| {
            let (site, incarnation) = (site.parse().unwrap(), Incarnation([0; 16]));
            (node, Peer { address: String::new(), site, name: node.into(), incarnation })
        });
        let raft = ConsensusStatus { voters: voters.collect(), ..ConsensusStatus::default() };
        crate::problems::joined(collect(ledger, &raft))
    }
}
