//! The warnings of `leasehold status` about nodes that are not set up like the others, or not like their own file.

use std::collections::BTreeMap;

use leasehold_display::format_list;
use leasehold_ledger::id::NodeId;
use leasehold_messages::{GrantorReport, SetupReport};
use leasehold_wire::v1::WarningKind;

use super::warnings::Warning;

/// Prometheus's own default interval is a minute.
const SCRAPE_INTERVAL_MAX_MS: u64 = 120_000;
/// Fewer scrapes are a person with curl.
const REGULAR_SCRAPES_MIN: u64 = 5;
/// Leaves time to give Prometheus a new node's address.
const UNSCRAPED_MAX_MS: u64 = 300_000;

pub(super) fn collect(reports: &BTreeMap<NodeId, &GrantorReport>) -> Vec<Warning> {
    let setups: BTreeMap<NodeId, &SetupReport> = reports
        .iter()
        .filter_map(|(node, report)| Some((*node, report.setup.as_deref()?)))
        .collect();
    let has_prometheus = setups.values().any(|setup| {
        setup.scrapes >= REGULAR_SCRAPES_MIN && setup.unscraped_ms < SCRAPE_INTERVAL_MAX_MS
    });
    let mut warnings = Vec::from_iter(time_zones(&setups));
    for (node, setup) in &setups {
        let mut warn = |kind, text: String| warnings.push(Warning::new(kind, text).about(*node));
        if has_prometheus && setup.unscraped_ms > UNSCRAPED_MAX_MS {
            warn(
                WarningKind::NotScraped,
                format!(
                    "Prometheus reads the metrics of other nodes, but not those of node {node}: add it to the targets"
                ),
            );
        }
        if let Some(pending) = &setup.pending_settings {
            warn(
                WarningKind::Configuration,
                format!("node {node} does not run as its node.toml says: {pending}"),
            );
        }
        let lists_another =
            setups.keys().any(|other| other != node && !setup.unlisted_members.contains(other));
        if !setup.unlisted_members.is_empty() && !lists_another {
            warn(
                WarningKind::Configuration,
                format!(
                    "cluster.members of node {node} has no other running node, so it could not join again after the loss of its disk: add the others"
                ),
            );
        }
    }
    warnings
}

fn time_zones(setups: &BTreeMap<NodeId, &SetupReport>) -> Option<Warning> {
    let mut zones = BTreeMap::new();
    // A node that has just started reports no zone.
    for (node, setup) in setups.iter().filter(|(_, setup)| !setup.time_zone.as_str().is_empty()) {
        zones.entry(&setup.time_zone).or_insert(node);
    }
    (zones.len() > 1).then(|| {
        let zones = format_list(zones.iter().map(|(zone, node)| format!("{zone} at node {node}")));
        let text = format!(
            "the nodes count days in different time zones, such as {zones}: give all the same `time_zone`"
        );
        Warning::new(WarningKind::Configuration, text)
    })
}

#[cfg(test)]
mod tests {
    use leasehold_ledger::id::ShortText;
    use leasehold_wire::v1;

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
            (usual.clone(), SetupReport { unlisted_members: vec![NodeId(3)], ..usual }, ""),
        ] {
            let [first, second] = [first, second]
                .map(|setup| GrantorReport { setup: Some(setup.into()), ..Default::default() });
            let mut status = v1::StatusResponse::default();
            let warnings = collect(&[(NodeId(1), &first), (NodeId(2), &second)].into());
            warnings.into_iter().for_each(|warning| warning.add_to(&mut status));
            let text = status.warnings.concat();
            assert!(
                text.contains(expected) && text.is_empty() == expected.is_empty(),
                "{expected}: {text}"
            );
        }
    }
}
