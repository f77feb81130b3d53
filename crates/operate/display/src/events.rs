//! The events of a failover in an operator's words.
//!
//! The API's texts name leases, epochs, terms and the numbers of a site's outages. Programs may read
//! them, so they stay as they are, and screens show these sentences instead.

use leasehold_wire::v1;

/// Events of other kinds keep the API's text.
#[must_use]
pub fn describe_event(event: &v1::Event) -> String {
    let v1::Event { kind, text, node_id: node, site, set, .. } = event;
    match kind.as_str() {
        "lease.opened" => format!("node {node} is up"),
        "lease.ended" => format!("node {node} is down"),
        "lease.closed" => format!("node {node} was stopped"),
        "node.alone" => format!("node {node} is down or isolated, and keeps its own site's units"),
        "node.heard" => format!("node {node} is up, and no longer isolated"),
        "node.leads" => format!("node {node} became the leader"),
        "node.fenced" => text.split(';').next().unwrap_or_default().to_owned(),
        "site.down" => format!("site {site} is down"),
        "site.up" => format!("site {site} is up again"),
        "site.well" => format!("site {site} has stayed up, so its failover ends"),
        "set.activated" => format!("backup set {set} is active"),
        _ => text.clone(),
    }
}
