//! The warnings of `leasehold status` about the members: a configuration that has not taken effect,
//! two processes under one id, a split brain, stranded units, and a site on which all others depend.

use std::collections::BTreeMap;

use leasehold_analysis::loss::is_activated_manually;
use leasehold_consensus::{ConsensusStatus, Peer};
use leasehold_display::format_count;
use leasehold_ledger::command::MemberConfiguration;
use leasehold_ledger::id::{NodeId, SetName, SiteName};
use leasehold_ledger::{ContractPhase, HolderStatus, Ledger, NodeRecord, SetRecord, TwoSites};
use leasehold_types::entitlement::SetKind;
use leasehold_wire::v1::WarningKind;

use super::warnings::Warning;

/// Long enough for the operator who caused the split brain to see it. The event stays.
const SPLIT_BRAIN_WARNING_MS: u64 = 3_600_000;

pub(crate) fn collect(ledger: &Ledger, raft: &ConsensusStatus) -> Vec<Warning> {
    let mut warnings = Vec::from_iter(split_brain(ledger));
    for (node, record) in ledger.nodes().filter(|(_, record)| !record.removed) {
        if record.lease.as_ref().is_some_and(|lease| lease.is_contested()) {
            let text = format!(
                "a second process has asked for the lease of node {}, and only one of the two grants licenses: \
                 find and stop the copy, and then restart the node",
                record.name
            );
            warnings.push(Warning::critical(WarningKind::LeaseContested, text).about(node));
        }
        let texts = ignored_settings(node, record, raft.member(node)).into_iter();
        warnings
            .extend(texts.map(|text| Warning::new(WarningKind::Configuration, text).about(node)));
    }
    warnings.extend(ledger.holders().iter().filter_map(|holder| stranded_units(ledger, holder)));
    let layout = layout_warnings(ledger, raft).into_iter();
    warnings.extend(layout.map(|text| Warning::new(WarningKind::SiteHoldsQuorum, text)));
    warnings
}

/// Tells an operator who has fenced or removed a node that this frees no unlimited units.
pub(super) fn kept_units_notice(ledger: &Ledger, node: NodeId) -> Option<String> {
    ledger.holds_unlimited(node).then(|| {
        format!(
            "if node {node} is down or cut off, this does not free its units with an unlimited autonomy. {}",
            gone_advice(node)
        )
    })
}

fn stranded_units(ledger: &Ledger, holder: &HolderStatus) -> Option<Warning> {
    let HolderStatus { node, units, silent_ms, .. } = *holder;
    let record = ledger.node(node).filter(|_| units > 0 && ledger.units_withheld(node) > 0)?;
    let (kind, state) = if record.removed {
        (WarningKind::RemovedNodeHoldsUnits, "was removed")
    } else if record.fence.is_some() {
        (WarningKind::NodeFenced, "is fenced")
    } else if record.lease.as_ref().is_some_and(|lease| lease.is_isolated) {
        (WarningKind::NodeIsolated, "is isolated")
    } else if silent_ms > 0 {
        (WarningKind::NodeIsolated, "has stopped")
    } else {
        return None;
    };
    let text = format!(
        "node {node} in site {} {state}, and keeps {} with an unlimited autonomy. {}",
        record.site,
        format_count(units, "unit"),
        gone_advice(node)
    );
    Some(Warning::new(kind, text).about(node))
}

fn gone_advice(node: NodeId) -> String {
    format!(
        "They come back when the node reaches the cluster. If its data directory will never run again, run \
         `leasehold node fence {node} --gone`"
    )
}

fn split_brain(ledger: &Ledger) -> Option<Warning> {
    let other = ledger.split_brain_within(SPLIT_BRAIN_WARNING_MS)?;
    let text = format!(
        "split brain: node {other} has run this cluster separately, since a recovery or restore, so units may \
         have been granted twice. Check that all nodes that are no members have stopped"
    );
    Some(Warning::critical(WarningKind::SplitBrain, text))
}

fn ignored_settings(node: NodeId, record: &NodeRecord, peer: Option<&Peer>) -> Vec<String> {
    let Some(MemberConfiguration { name, site, peer_address }) = &record.configured else {
        return Vec::new();
    };
    let mut texts = Vec::new();
    if *site != record.site {
        texts.push(format!(
            "node {node} is configured for site {site}, but has joined in site {}, and stays there. To change \
             its site, run `leasehold node remove {node}`, and let it join with a new id and an empty data directory",
            record.site
        ));
    }
    if *name != record.name {
        texts.push(format!(
            "node {node} is configured with the name {name}, which another node had at its start: give it a \
             name of its own, and restart it"
        ));
    }
    if let Some((configured, Peer { address, .. })) = peer_address.as_ref().zip(peer)
        && !address.eq_ignore_ascii_case(configured.as_str())
    {
        texts.push(format!(
            "node {node} is configured with the peer address {configured}, but the cluster still uses {address}: \
             correct it, or see what `leasehold node set-address {node} {configured}` says"
        ));
    }
    texts
}

type VotesBySite<'a> = BTreeMap<&'a SiteName, usize>;

fn layout_warnings(ledger: &Ledger, raft: &ConsensusStatus) -> Vec<String> {
    if *ledger.two_sites() == TwoSites::Declined && ledger.member_sites().len() == 2 {
        return Vec::new();
    }
    if let Some(text) = super::two_sites::undecided_warning(ledger) {
        return vec![text];
    }
    let mut votes = VotesBySite::new();
    for voter in raft.voters.values() {
        *votes.entry(&voter.site).or_default() += 1;
    }
    let sets = ledger.sets().iter().filter(|(_, set)| set.contract != ContractPhase::Ended);
    let mut texts: Vec<String> = sets
        .filter_map(|(name, set)| backup_that_never_starts(ledger, name, set, &votes))
        .collect();
    if texts.is_empty() {
        texts.extend(site_that_holds_quorum(ledger, &votes));
    }
    texts
}

fn backup_that_never_starts(
    ledger: &Ledger,
    name: &SetName,
    set: &SetRecord,
    votes: &VotesBySite<'_>,
) -> Option<String> {
    let total: usize = votes.values().sum();
    let holds_quorum = |site: &SiteName| 2 * votes[site] >= total;
    let is_manual = is_activated_manually(ledger, name);
    let mut covered = votes.keys().copied().filter(|site| set.is_backup_for(site));
    let (site, cause) = match set.home.as_ref().filter(|_| set.is_resident_backup()) {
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
    let place = |set: &SetName, home: &SiteName, options: &str| {
        format!(
            "`leasehold set place {set} --home {home} --autonomy unlimited{options} --reason failover`"
        )
    };
    let production = ledger.sets().iter().filter(|(_, other)| {
        other.kind == SetKind::Production
            && other.contract != ContractPhase::Ended
            && !other.is_unlimited()
            && other.home.as_ref().is_none_or(|home| home == site)
    });
    let mut commands: Vec<String> = production.map(|(other, _)| place(other, site, "")).collect();
    commands.push(place(name, home, if is_manual { " --activate auto" } else { "" }));
    Some(format!(
        "backup set {name} can't start if site {site} fails, because {cause}. Run {}",
        commands.join(" and ")
    ))
}

/// One site, or an autonomy at the other sites, is a design.
fn site_that_holds_quorum(ledger: &Ledger, votes: &VotesBySite<'_>) -> Option<String> {
    let total: usize = votes.values().sum();
    let has_autonomy_elsewhere = |site: &SiteName| {
        ledger.sets().iter().any(|(_, set)| set.autonomy_ms > 0 && set.home.as_ref() != Some(site))
    };
    // Two voters without an autonomy get another warning.
    let min_count = if ledger.has_unlimited_autonomy() { 1 } else { 2 };
    let (site, count) = votes.iter().find(|(site, count)| {
        (min_count..total).contains(*count) && 2 * **count >= total && !has_autonomy_elsewhere(site)
    })?;
    Some(format!(
        "site {site} has {count} of {total} votes: if it fails, the other sites stop granting licenses, too. \
         Spread the nodes over three sites, or give each site a set with an autonomy"
    ))
}

#[cfg(test)]
mod tests {
    use leasehold_ledger::UNLIMITED_AUTONOMY_MS;
    use leasehold_ledger::command::Command;
    use leasehold_ledger::id::Incarnation;
    use leasehold_node::testing::ledgers::{apply, freeze, ledger_with_backup, place_at_home};
    use leasehold_wire::v1;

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
    fn stranded_units_are_named_with_their_command() {
        let sites = ["east", "west", "north"];
        let mut ledger = ledger_with_backup(&sites);
        place_at_home(&mut ledger, "main", "east", UNLIMITED_AUTONOMY_MS);
        freeze(&mut ledger, NodeId(1));
        assert!(texts(&ledger, &sites).contains("is isolated, and keeps 10 units"));
        apply(&mut ledger, &Command::Remove { node: NodeId(1) });
        assert!(texts(&ledger, &sites).ends_with("`leasehold node fence 1 --gone`"));
    }

    /// All warnings of a cluster with a voter at each of these sites.
    fn texts(ledger: &Ledger, sites: &[&str]) -> String {
        let voters = (1..).map(NodeId).zip(sites).map(|(node, site)| {
            let (site, incarnation) = (site.parse().unwrap(), Incarnation([0; 16]));
            (node, Peer { address: String::new(), site, name: node.into(), incarnation })
        });
        let raft = ConsensusStatus { voters: voters.collect(), ..ConsensusStatus::default() };
        let mut status = v1::StatusResponse::default();
        collect(ledger, &raft).into_iter().for_each(|warning| warning.add_to(&mut status));
        status.warnings.concat()
    }
}
