//! The events of a failover in an operator's words.
//!
//! The API's texts name leases, epochs, terms and the numbers of a site's outages. Programs may read
//! them, so they stay as they are, and screens show these sentences instead.

use leasehold_wire::v1;

use crate::{format_duration, parse_duration_ms};

/// The kinds of events by which screens follow a failover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailoverEvent {
    NodeUp,
    NodeDown,
    NodeStopped,
    NodeIsolated,
    NodeReconnected,
    NodeFenced,
    NewLeader,
    SiteDown,
    SiteUp,
    SiteRecovered,
    SiteDrained,
    BackupActivated,
}

impl FailoverEvent {
    /// Returns `None` for an event of another kind.
    #[must_use]
    pub fn of(event: &v1::Event) -> Option<Self> {
        Some(match event.kind.as_str() {
            "lease.opened" => Self::NodeUp,
            "lease.ended" => Self::NodeDown,
            "lease.closed" => Self::NodeStopped,
            "node.alone" => Self::NodeIsolated,
            "node.heard" => Self::NodeReconnected,
            "node.fenced" => Self::NodeFenced,
            "node.leads" => Self::NewLeader,
            "site.down" => Self::SiteDown,
            "site.up" => Self::SiteUp,
            "site.well" => Self::SiteRecovered,
            "site.drained" => Self::SiteDrained,
            "set.activated" => Self::BackupActivated,
            _ => return None,
        })
    }

    #[must_use]
    pub fn is_kind_of(self, event: &v1::Event) -> bool {
        Self::of(event) == Some(self)
    }
}

/// Most events of other kinds keep the API's text.
#[must_use]
pub fn describe_event(event: &v1::Event) -> String {
    let v1::Event { text, node_id: node, site, set, .. } = event;
    let Some(kind) = FailoverEvent::of(event) else {
        return match event.kind.as_str() {
            "outage.ended" => text.split_once(": ").map_or(&**text, |(_, rest)| rest).to_owned(),
            "outage.acknowledged" => "an operator acknowledged the cluster's outages".to_owned(),
            _ => text.clone(),
        };
    };
    match kind {
        FailoverEvent::NodeUp => format!("node {node} is up"),
        FailoverEvent::NodeDown => format!("node {node} is down"),
        FailoverEvent::NodeStopped => format!("node {node} was stopped"),
        FailoverEvent::NodeIsolated => {
            format!("node {node} is down or isolated, and keeps its own site's units")
        }
        FailoverEvent::NodeReconnected => format!("node {node} is up, and no longer isolated"),
        FailoverEvent::NodeFenced => text.split(';').next().unwrap_or_default().to_owned(),
        FailoverEvent::NewLeader => format!("node {node} became the leader"),
        FailoverEvent::SiteDown => format!("site {site} is down"),
        FailoverEvent::SiteUp => format!("site {site} is up again"),
        FailoverEvent::SiteRecovered => format!("site {site} has stayed up, so its failover ends"),
        FailoverEvent::SiteDrained => with_readable_duration(text).unwrap_or_else(|| text.clone()),
        FailoverEvent::BackupActivated => format!("backup set {set} is active"),
    }
}

/// Turns `… for 14400 s: …` into `… for 4h: …`.
fn with_readable_duration(text: &str) -> Option<String> {
    let (before, rest) = text.split_once(" for ")?;
    let (seconds, after) = rest.split_once(':')?;
    Some(format!("{before} for {}:{after}", format_duration(parse_duration_ms(seconds).ok()?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_has_no_number_of_an_outage_and_no_long_count_of_seconds() {
        for (kind, text, expected) in [
            ("outage.ended", "cluster outage 3: no node could grant", "no node could grant"),
            ("site.drained", "drained for 14400 s: it grants", "drained for 4h: it grants"),
            ("site.drained", "drained: it grants", "drained: it grants"),
        ] {
            let event = v1::Event { kind: kind.into(), text: text.into(), ..Default::default() };
            assert_eq!(describe_event(&event), expected);
        }
    }
}
