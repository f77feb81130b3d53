//! Lists the metrics with labels on a node's page, with the names of the labels.
//!
//! `scripts/released-names` lists all metrics, also those that a page has only after an election.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use crate::http::http_get;

/// A line for each metric and each set of its labels, such as
/// `leasehold_pool_units feature set state`.
///
/// # Panics
/// If the node does not answer.
pub(super) async fn list_labeled_metrics(address: SocketAddr) -> BTreeSet<String> {
    let (_, page) = http_get(address, "/metrics").await.expect("a page of metrics");
    page.lines().filter(|line| !line.starts_with('#')).filter_map(name_and_labels).collect()
}

/// The metric and its labels in a line of the page; `None` if it has no labels.
fn name_and_labels(line: &str) -> Option<String> {
    let (series, _) = line.rsplit_once(' ')?;
    let (name, labels) = series.split_once('{').unwrap_or((series, ""));
    // No label's value contains a quotation mark.
    let names = labels.split('"').step_by(2).map(|it| it.trim_matches([',', '=', '}']));
    // Prometheus's client adds `le` to each histogram.
    let mut names: Vec<&str> = names.filter(|it| !it.is_empty() && *it != "le").collect();
    names.sort_unstable();
    (!names.is_empty()).then(|| [&[name], &names[..]].concat().join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_listed_without_their_values() {
        let line = r#"leasehold_pool_units{set="main",feature="cpa"} 5"#;
        assert_eq!(name_and_labels(line).as_deref(), Some("leasehold_pool_units feature set"));
        assert_eq!(name_and_labels("leasehold_ready 1"), None);
    }
}
