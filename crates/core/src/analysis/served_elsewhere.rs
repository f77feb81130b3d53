//! Finds sites whose engines ask nodes of other sites, while the site's own nodes serve none of
//! them. Such a site looks healthy to its nodes: only the engines can't reach them.

use std::collections::{BTreeMap, BTreeSet};

use crate::grantor::message::GrantorReport;
use crate::id::{NodeId, SiteName};
use crate::ledger::Ledger;

/// The nodes of a site must have served none of its engines for this many lifetimes of a checkout:
/// two minutes by default. After a failover, engines need less time to return.
const IDLE_AFTER_TTLS: u64 = 4;

/// The healthy sites whose engines are served by nodes of other sites only. An engine with a
/// running checkout asks at least once in a checkout's lifetime.
#[must_use]
pub fn sites_served_elsewhere(
    ledger: &Ledger,
    reports: &BTreeMap<NodeId, &GrantorReport>,
) -> BTreeSet<SiteName> {
    let lifetime_ms = ledger.timings().map_or(0, |timings| timings.checkout_ttl_ms);
    let idle_after_ms = IDLE_AFTER_TTLS * lifetime_ms;
    let healthy = ledger.sites().filter(|(_, site)| site.is_healthy).map(|(name, _)| name);
    let is_served_elsewhere = |site: &&SiteName| {
        let is_own = |node: &NodeId| ledger.site_of(*node) == Some(*site);
        let mut own = reports.iter().filter(|(node, _)| is_own(node)).peekable();
        let mut others = reports.iter().filter(|(node, _)| !is_own(node));
        let asked_ms_ago = |report: &GrantorReport| report.engine_sites.get(*site).copied();
        own.peek().is_some()
            // Older nodes don't report this, so they may well serve the site's engines.
            && own.all(|(_, it)| asked_ms_ago(it).is_some_and(|ms| ms > idle_after_ms))
            && others.any(|(_, it)| asked_ms_ago(it).is_some_and(|ms| ms <= lifetime_ms))
    };
    healthy.filter(is_served_elsewhere).cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ledger::tests::fixture::{bootstrapped_ledger, open_next_lease};

    /// Regression: all units of a site lay idle, because its engines could not reach its nodes, and
    /// nothing said so.
    #[test]
    fn a_site_is_served_elsewhere_if_only_other_nodes_serve_its_engines() {
        let mut ledger = bootstrapped_ledger(&[(1, "east"), (2, "east"), (3, "west")], vec![]);
        for node in 1..=3 {
            open_next_lease(&mut ledger, node, 1);
        }
        let (east, west): (SiteName, SiteName) = ("east".parse().unwrap(), "west".parse().unwrap());
        let found = |asked: [&[(&SiteName, u64)]; 3]| {
            let reports = asked.map(|sites| GrantorReport {
                engine_sites: sites.iter().map(|(site, ms)| ((*site).clone(), *ms)).collect(),
                ..GrantorReport::default()
            });
            let reports = (1..).map(NodeId).zip(&reports).collect();
            sites_served_elsewhere(&ledger, &reports)
        };
        let (now, lately, long_ago) = (1_000, 60_000, 200_000);
        let served_here: &[_] = &[(&west, now), (&east, now)];
        let idle: &[_] = &[(&east, long_ago)];
        assert_eq!(found([idle, idle, served_here]), BTreeSet::from([east.clone()]));
        for (why_not, asked) in [
            ("one of its nodes serves the site's engines", [idle, &[(&east, now)], served_here]),
            ("its engines may still return", [idle, &[(&east, lately)], served_here]),
            ("it has no engines at work", [idle, idle, &[(&west, now), (&east, long_ago)]]),
            ("a node is too old to report it", [idle, &[], served_here]),
        ] {
            assert_eq!(found(asked), BTreeSet::new(), "{why_not}");
        }
    }
}
