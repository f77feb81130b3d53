//! Problems of the machines: failing dependencies, wrong addresses, and nodes that are not set up like the others, or
//! not like their own file.

use std::collections::BTreeMap;

use leasehold_analysis::loss::ReportsByNode;
use leasehold_display::format_list;
use leasehold_health::{Kind, Problem};
use leasehold_ledger::Ledger;
use leasehold_ledger::id::NodeId;
use leasehold_messages::SetupReport;
use leasehold_node::address_check::ADDRESS_ADVICE;
use leasehold_node::dependencies::{self, DependencyFailures};

/// Prometheus's own default interval is a minute.
const SCRAPE_INTERVAL_MAX_MS: u64 = 120_000;
/// Fewer scrapes are a person with curl.
const REGULAR_SCRAPES_MIN: u64 = 5;
/// Leaves time to give Prometheus a new node's address.
const UNSCRAPED_MAX_MS: u64 = 300_000;

pub(super) fn failing_dependencies(
    ledger: &Ledger,
    node: NodeId,
    failures: &DependencyFailures,
) -> Vec<Problem> {
    let causes = dependencies::warnings(ledger.node_name(node), failures);
    causes.map(|cause| Problem::new(Kind::Dependency, cause, "").at_node(node.0)).collect()
}

/// The dependencies of `own_node` are left out, because it knows them without a report.
pub(super) fn collect(
    ledger: &Ledger,
    own_node: NodeId,
    reports: &ReportsByNode<'_>,
) -> Vec<Problem> {
    let setups: BTreeMap<NodeId, &SetupReport> = reports
        .iter()
        .filter_map(|(node, report)| Some((*node, report.setup.as_deref()?)))
        .collect();
    let has_prometheus = setups.values().any(|setup| {
        setup.scrapes >= REGULAR_SCRAPES_MIN && setup.unscraped_ms < SCRAPE_INTERVAL_MAX_MS
    });
    let mut problems = Vec::from_iter(time_zones(ledger, &setups));
    for (id, report) in reports {
        if *id != own_node {
            problems.extend(failing_dependencies(ledger, *id, &report.failing_dependencies));
        }
        let node = ledger.node_name(*id);
        let mut add = |kind, cause: String, advice: &str| {
            problems.push(Problem::new(kind, cause, advice).at_node(id.0));
        };
        for address in &report.wrong_addresses {
            add(Kind::Address, format!("node {node}: {address}"), ADDRESS_ADVICE);
        }
        let Some(setup) = setups.get(id) else { continue };
        if has_prometheus && setup.unscraped_ms > UNSCRAPED_MAX_MS {
            let cause = format!(
                "Prometheus reads the metrics of other nodes, but not those of node {node}"
            );
            add(Kind::NotScraped, cause, "Add it to the targets");
        }
        if let Some(pending) = &setup.pending_settings {
            let cause = format!("node {node} does not run as its node.toml says: {pending}");
            add(Kind::Configuration, cause, "");
        }
        if setup.has_untrusted_key {
            let cause = format!(
                "`cluster.trust` of node {node} has a key that the cluster doesn't trust, because it was founded with another"
            );
            add(
                Kind::Configuration,
                cause,
                "Correct the file. If the cluster has the wrong key, found a new one",
            );
        }
        let lists_another =
            setups.keys().any(|other| other != id && !setup.unlisted_members.contains(other));
        if !setup.unlisted_members.is_empty() && !lists_another {
            let cause = format!(
                "`cluster.members` of node {node} has no other running node, so it could not join again after the loss of its disk"
            );
            add(Kind::Configuration, cause, "Add the others");
        }
    }
    problems
}

fn time_zones(ledger: &Ledger, setups: &BTreeMap<NodeId, &SetupReport>) -> Option<Problem> {
    let mut zones = BTreeMap::new();
    // A node that has just started reports no zone.
    for (node, setup) in setups.iter().filter(|(_, setup)| !setup.time_zone.as_str().is_empty()) {
        zones.entry(&setup.time_zone).or_insert_with(|| ledger.node_name(*node));
    }
    let examples = format_list(zones.iter().map(|(zone, node)| format!("{zone} at node {node}")));
    let cause = format!("the nodes count days in different time zones, such as {examples}");
    (zones.len() > 1)
        .then(|| Problem::new(Kind::Configuration, cause, "Give all the same `time_zone`"))
}

#[cfg(test)]
mod tests {
    use leasehold_ledger::id::ShortText;
    use leasehold_messages::GrantorReport;

    use super::*;

    #[test]
    fn a_node_that_differs_from_the_other_is_named() {
        let text = ShortText::from_text_lossy;
        let usual = SetupReport { time_zone: text("UTC"), scrapes: 9, ..SetupReport::default() };
        let unscraped = SetupReport { scrapes: 0, unscraped_ms: 400_000, ..usual.clone() };
        for (first, second, expected) in [
            (usual.clone(), usual.clone(), ""),
            (usual.clone(), unscraped.clone(), "not those of node 2"),
            (SetupReport { scrapes: 1, ..usual.clone() }, unscraped, ""),
            (
                usual.clone(),
                SetupReport { time_zone: text("Asia/Tokyo"), ..usual.clone() },
                "Asia/Tokyo at node 2",
            ),
            (
                usual.clone(),
                SetupReport { pending_settings: Some(text("log.level")), ..usual.clone() },
                "log.level",
            ),
            (
                usual.clone(),
                SetupReport { unlisted_members: vec![NodeId(1)], ..usual.clone() },
                "no other running node",
            ),
            (
                usual.clone(),
                SetupReport { has_untrusted_key: true, ..usual.clone() },
                "cluster.trust",
            ),
            (usual.clone(), SetupReport { unlisted_members: vec![NodeId(3)], ..usual }, ""),
        ] {
            let [first, second] = [first, second]
                .map(|setup| GrantorReport { setup: Some(setup.into()), ..Default::default() });
            let reports = [(NodeId(1), &first), (NodeId(2), &second)].into();
            let text = crate::problems::joined(collect(&Ledger::default(), NodeId(1), &reports));
            assert!(
                text.contains(expected) && text.is_empty() == expected.is_empty(),
                "{expected}: {text}"
            );
        }
    }
}
