//! The warnings of `leasehold status` about the members: a configuration that has not taken effect,
//! two processes under one id, a split brain, and a site on which all others depend.

use std::collections::BTreeMap;

use leasehold_consensus::{ConsensusStatus, Peer};
use leasehold_core::id::{NodeId, SiteName};
use leasehold_core::ledger::command::MemberConfiguration;
use leasehold_core::ledger::{Ledger, NodeRecord};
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
    warnings.extend(site_that_holds_quorum(ledger, raft));
    warnings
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

/// Two voters get another warning. One site, or an autonomy at the other sites, is a design.
fn site_that_holds_quorum(ledger: &Ledger, raft: &ConsensusStatus) -> Option<Warning> {
    let mut votes: BTreeMap<&SiteName, usize> = BTreeMap::new();
    for voter in raft.voters.values() {
        *votes.entry(&voter.site).or_default() += 1;
    }
    let total = raft.voters.len();
    let has_autonomy_elsewhere = |site: &SiteName| {
        ledger.sets().iter().any(|(_, set)| set.autonomy_ms > 0 && set.home.as_ref() != Some(site))
    };
    let (site, count) = votes.into_iter().find(|(site, count)| {
        (2..total).contains(count) && 2 * count >= total && !has_autonomy_elsewhere(site)
    })?;
    let text = format!(
        "site {site} has {count} of {total} votes: if it fails, the other sites stop granting licenses, too. \
         Spread the nodes over three sites, or give each site a set with an autonomy"
    );
    Some(Warning::new(WarningKind::SiteHoldsQuorum, text))
}

#[cfg(test)]
mod tests {
    use leasehold_core::id::Incarnation;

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
            let voters = (1..).map(NodeId).zip(sites.split(' ')).map(|(node, site)| {
                let (site, incarnation) = (site.parse().unwrap(), Incarnation([0; 16]));
                (node, Peer { address: String::new(), site, name: node.into(), incarnation })
            });
            let raft = ConsensusStatus { voters: voters.collect(), ..ConsensusStatus::default() };
            assert_eq!(!collect(&Ledger::default(), &raft).is_empty(), has_warning, "{sites}");
        }
    }
}
