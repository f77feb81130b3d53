//! How many more failures the cluster survives. It survives while a majority of the voters is up, and
//! some node has a lease. Whether the units would suffice is a matter for the page "License sets".

use leasehold_display::{format_count, format_list};
use leasehold_health::ClusterOverview;
use leasehold_pages::Tone;
use leasehold_pages::map::Resilience;
use leasehold_wire::v1::{self, LeaseState, NodeRole};

use crate::view::problem::tone;

pub(super) fn assess(overview: &ClusterOverview) -> Resilience {
    if let Some(v1::Leaderless { voters, needed, .. }) = &overview.leaderless {
        let answering = voters.iter().filter(|voter| voter.answers).count();
        return Resilience {
            tone: tone(overview.leaderless_grade()),
            verdict: "No leader".to_owned(),
            detail: format!(
                "{answering} of {} voting nodes answer, {needed} needed.",
                voters.len()
            ),
        };
    }
    let is_voter =
        |node: &&v1::NodeStatus| matches!(node.role(), NodeRole::Leader | NodeRole::Voter);
    let voters = overview.nodes().filter(is_voter).count();
    let quorum = voters / 2 + 1;
    // How many more nodes may fail after the loss of a site. `None`: that loss is already too much.
    let spare_without = |lost_site: Option<&String>| {
        let left = || overview.nodes().filter(|node| node.is_up && Some(&node.site) != lost_site);
        let spare_votes = left().filter(is_voter).count().checked_sub(quorum)?;
        let leases = left().filter(|node| node.lease() == LeaseState::Live).count();
        Some(spare_votes.min(leases.checked_sub(1)?))
    };
    let up = overview.nodes().filter(is_voter).filter(|node| node.is_up).count();
    let detail =
        format!("{up} of {} up, {quorum} needed.", format_count(voters as u64, "voting node"));
    if is_each_site_autonomous(overview) {
        let detail = format!("{detail} Each site has units that it grants without a quorum.");
        return Resilience {
            tone: Tone::Good,
            verdict: "Survives the loss of a site".to_owned(),
            detail,
        };
    }
    let spare = spare_without(None).unwrap_or(0);
    if spare == 0 {
        let (tone, verdict) = match overview.nodes().count() {
            1 => (Tone::Plain, "A single node survives no failure"),
            _ => (Tone::Warn, "Survives no more node failures"),
        };
        return Resilience { tone, verdict: verdict.to_owned(), detail };
    }
    let sites = overview.status.sites.iter().map(|site| &site.name);
    let vital_sites = format_list(sites.filter(|site| spare_without(Some(site)).is_none()));
    let site_loss = match vital_sites.as_str() {
        "" => "It survives the loss of any one site.".to_owned(),
        sites => format!("It can't lose all of {sites}."),
    };
    Resilience {
        tone: Tone::Good,
        verdict: format!("Survives {}", format_count(spare as u64, "more node failure")),
        detail: format!("{detail} {site_loss}"),
    }
}

fn is_each_site_autonomous(overview: &ClusterOverview) -> bool {
    let sites = &overview.status.sites;
    let has_holder = |site: &v1::SiteStatus| {
        overview.nodes().any(|node| {
            node.site == site.name && node.lease() == LeaseState::Live && node.units_unlimited > 0
        })
    };
    sites.len() > 1
        && sites.iter().all(has_holder)
        && !overview.failover.sets.iter().any(|set| set.manual)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::map::tests::cluster;

    #[test]
    fn two_live_sites_with_unlimited_units_need_no_quorum() {
        for (nodes, tone) in [("a b", Tone::Good), ("a a b!", Tone::Warn), ("a a", Tone::Warn)] {
            let mut overview = cluster(nodes);
            overview.status.nodes.iter_mut().for_each(|node| node.units_unlimited = 5);
            assert_eq!(assess(&overview).tone, tone, "{nodes}");
        }
    }

    #[test]
    fn the_cluster_survives_while_it_has_a_quorum_and_a_lease() {
        for (nodes, verdict, detail) in [
            ("a", "single node", "1 of 1 voting node up, 1 needed."),
            ("a b", "no more", "2 needed."),
            ("a b c", "1 more", "It survives the loss of any one site."),
            ("a a b", "1 more", "can't lose all of a."),
            ("a b c!", "no more", "2 of 3 voting nodes up, 2 needed."),
            ("a a b b c", "2 more", "It survives the loss of any one site."),
            ("a a b b c!", "1 more", "can't lose all of a, b."),
            ("a b c#", "1 more", "It survives the loss of any one site."),
            ("a b# c#", "no more", "3 of 3 voting nodes up, 2 needed."),
        ] {
            let found = assess(&cluster(nodes));
            assert!(found.verdict.contains(verdict), "{nodes}: {found:?}");
            assert!(found.detail.ends_with(detail), "{nodes}: {found:?}");
        }
    }
}
