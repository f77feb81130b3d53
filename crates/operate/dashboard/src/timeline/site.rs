//! The timeline of an incident at a site: its entries in the event log, in few words, followed by
//! where the site's calls run now and what the cluster does next.

use leasehold_display::EventType::{
    self, NodeLeads, SetActivated, SiteDown, SiteDrained, SiteWell,
};
use leasehold_display::{format_count, format_list};
use leasehold_health::{CheckoutFlows, ClusterOverview, covers_site};
use leasehold_pages::Tone;
use leasehold_pages::incident::Step;
use leasehold_wire::v1::{self, LeaseState};

use super::{event_steps, first_failure_of, first_since, future_step, past_step, shorten};

pub(super) fn steps(overview: &ClusterOverview, site: &str, events: &[v1::Event]) -> Vec<Step> {
    let failed: Vec<_> = overview
        .nodes()
        .filter(|node| node.site == site && node.lease() != LeaseState::Live)
        .collect();
    let silent = failed.iter().filter(|node| !(node.lease() == LeaseState::Fenced && node.is_up));
    let first_silent = silent.filter_map(|node| Some((node.last_beat_ms_ago?, &node.name))).max();
    let silent_since_ms = first_silent.map(|(ago_ms, _)| overview.unix_ms_before(ago_ms));
    let first_number = first_event_number(overview, site, &failed, events);
    // An election and the start of a backup set precede the first event about the node that has failed.
    let is_recent = |event: &&v1::Event| {
        first_number.is_some_and(|first| event.number >= first)
            || (EventType::includes(&[NodeLeads, SetActivated], event)
                && silent_since_ms.is_some_and(|ms| event.unix_ms >= ms))
    };
    let recent = events.iter().rev().filter(is_recent);
    let named: Vec<_> =
        recent.filter_map(|event| Some((event, name_in(overview, site, event)?))).collect();

    let mut steps = Vec::new();
    if let Some(((_, name), unix_ms)) = first_silent.zip(silent_since_ms) {
        // If a node has failed later in the incident, its last heartbeat is not the beginning.
        if named.first().is_none_or(|(event, _)| unix_ms <= event.unix_ms) {
            steps.push(past_step(
                overview,
                unix_ms,
                Tone::Warn,
                format!("Last sign of life from {name}"),
            ));
        }
    }
    steps.extend(event_steps(overview, &named));
    shorten(&mut steps);
    steps.extend(present_steps(overview, site));
    steps
}

/// The first event since the site and its `failed` nodes were last healthy.
fn first_event_number(
    overview: &ClusterOverview,
    site: &str,
    failed: &[&v1::NodeStatus],
    events: &[v1::Event],
) -> Option<u64> {
    let of_nodes = failed.iter().filter_map(|node| first_failure_of(node.node_id, events));
    let has_outage =
        overview.failover.sites.iter().any(|record| record.name == site && record.outage.is_some());
    let own = events.iter().filter(|event| has_outage && event.site == site);
    of_nodes.chain(first_since(own, &[SiteWell], &[SiteDown, SiteDrained])).min()
}

/// The node, site or backup set of an event. `None`: the event has no bearing on the site.
fn name_in<'a>(overview: &'a ClusterOverview, site: &str, event: &'a v1::Event) -> Option<&'a str> {
    if let Some(node) = overview.node(event.node_id) {
        return (node.site == site || EventType::of(event) == Some(NodeLeads))
            .then_some(node.name.as_str());
    }
    if event.site == site {
        return Some(&event.site);
    }
    let set = overview.failover.sets.iter().find(|set| set.name == event.set)?;
    covers_site(set, site).then_some(set.name.as_str())
}

fn present_steps(overview: &ClusterOverview, site: &str) -> Vec<Step> {
    let flows = CheckoutFlows::new(overview);
    let hosts: Vec<_> = flows.leaving(site).collect();
    let mut steps = Vec::new();
    if !hosts.is_empty() {
        let count = hosts.iter().map(|(_, count)| *count).fold(0, u64::saturating_add);
        let hosts = format_list(hosts.iter().map(|(host, _)| host));
        let text = format!("{} of {site} served by {hosts}", format_count(count, "checkout"));
        steps.push(Step::new("now", Tone::Good, text));
    }
    let pending = overview.failover.sets.iter().filter_map(|set| {
        let next = set.next.as_ref().filter(|next| next.site == site)?;
        Some((next.in_ms, &set.name))
    });
    steps.extend(pending.min().map(|(in_ms, set)| {
        future_step(in_ms, Tone::Plain, format!("Backup set {set} becomes active"))
    }));
    steps
}

#[cfg(test)]
mod tests {
    use super::super::tests::{node_events, texts};
    use super::*;
    use crate::map::tests::cluster;

    #[test]
    fn a_timeline_omits_earlier_incidents_and_other_sites() {
        let log = [
            ("lease.ended", 1),
            ("lease.opened", 1),
            ("node.leads", 1),
            ("lease.ended", 1),
            ("lease.ended", 2),
            ("lease.opened", 3),
            ("node.leads", 3),
        ];
        let events = node_events(&log);
        let steps = steps(&cluster("a! a! b"), "a", &events);
        assert_eq!(texts(&steps), ["a-1, a-2 declared down", "b-3 became the leader"]);
    }

    #[test]
    fn a_backup_set_starts_before_the_node_is_declared_down() {
        let mut overview = cluster("a! b");
        overview.status.nodes[0].last_beat_ms_ago = Some(60_000);
        let set = overview.failover.sets.push_mut(Default::default());
        (set.name, set.covers) = ("spare".to_owned(), vec!["a".to_owned()]);
        let mut events = node_events(&[("set.activated", 0), ("lease.ended", 1)]);
        (events[1].set, events[1].unix_ms) = ("spare".to_owned(), overview.unix_ms_before(58_000));
        assert_eq!(
            texts(&steps(&overview, "a", &events)),
            ["Last sign of life from a-1", "Backup set spare activated", "a-1 declared down"]
        );
    }
}
