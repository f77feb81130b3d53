//! The timeline of an incident at a site: its entries in the event log, in few words, followed by
//! where the site's calls run now and what the cluster does next.

use leasehold_display::{format_count, format_list, format_rough_duration, format_timestamp};
use leasehold_pages::Tone;
use leasehold_pages::incident::Step;
use leasehold_proto::v1::{self, LeaseState};

use super::covers_site;
use crate::map::CheckoutFlows;
use crate::overview::ClusterOverview;

/// A longer timeline keeps this many steps of its beginning, and as many of its end.
const STEPS_AT_EACH_END: usize = 4;
/// After this time, a time of day could be mistaken for one of another day.
const SHOW_DATE_AFTER_MS: u64 = 12 * 3_600_000;

/// The kind of each event that a timeline shows, its tone, and the words before and after its names.
const WORDINGS: [(&str, Tone, &str, &str); 16] = [
    ("lease.ended", Tone::Bad, "Lease of ", " ended"),
    ("lease.closed", Tone::Warn, "", " stopped"),
    ("lease.opened", Tone::Good, "", " got a lease"),
    ("node.alone", Tone::Warn, "", " became isolated"),
    ("node.heard", Tone::Good, "", " reconnected"),
    ("node.fenced", Tone::Warn, "", " fenced"),
    ("node.unfenced", Tone::Good, "", " unfenced"),
    ("node.leads", Tone::Good, "", " became the leader"),
    ("units.thawed", Tone::Good, "Frozen units of ", " released"),
    ("site.down", Tone::Bad, "Site ", " declared down"),
    ("site.up", Tone::Good, "Site ", " came back"),
    ("site.drained", Tone::Warn, "Site ", " drained"),
    ("site.resumed", Tone::Good, "Site ", " resumed"),
    ("set.activated", Tone::Good, "Backup set ", " activated"),
    ("set.draining", Tone::Plain, "Backup set ", " stood down"),
    ("set.standing-by", Tone::Plain, "Backup set ", " back on standby"),
];

/// `events` is the event log, the newest event first.
pub(crate) fn site_timeline(
    overview: &ClusterOverview,
    site: &str,
    events: &[v1::Event],
) -> Vec<Step> {
    let failed: Vec<_> = overview
        .nodes()
        .filter(|node| node.site == site && node.lease() != LeaseState::Live)
        .collect();
    let first_silent =
        failed.iter().filter_map(|node| Some((node.last_beat_ms_ago?, &node.name))).max();
    let silent_since_ms = first_silent.map(|(ago_ms, _)| overview.unix_ms_before(ago_ms));
    let first_number = first_event_number(overview, site, &failed, events);
    // An election precedes the first event about the node that has failed.
    let is_recent = |event: &&v1::Event| {
        first_number.is_some_and(|first| event.number >= first)
            || (event.kind == "node.leads" && silent_since_ms.is_some_and(|ms| event.unix_ms >= ms))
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
                format!("Last heartbeat of {name}"),
            ));
        }
    }
    let runs = named.chunk_by(|(left, _), (right, _)| {
        left.kind == right.kind
            && left.by == right.by
            && left.kind != "node.leads"
            && left.unix_ms.abs_diff(right.unix_ms) <= SAME_STEP_MS
    });
    steps.extend(runs.filter_map(|run| event_step(overview, run)));
    if steps.len() > 2 * STEPS_AT_EACH_END + 1 {
        let omitted = steps.drain(STEPS_AT_EACH_END..steps.len() - STEPS_AT_EACH_END).count();
        steps.insert(
            STEPS_AT_EACH_END,
            Step::new("…", Tone::Plain, format!("{omitted} more steps")),
        );
    }
    steps.extend(present_steps(overview, site));
    steps
}

/// The nodes of a site that fails send their last heartbeats within this time of each other.
const SAME_STEP_MS: u64 = 2_000;

/// The first event since the site and its `failed` nodes were last healthy.
fn first_event_number(
    overview: &ClusterOverview,
    site: &str,
    failed: &[&v1::NodeStatus],
    events: &[v1::Event],
) -> Option<u64> {
    let of_nodes = failed.iter().filter_map(|node| {
        let own = events.iter().filter(|event| event.node_id == node.node_id);
        first_since(
            own,
            &["lease.opened", "node.heard"],
            &["lease.ended", "lease.closed", "node.alone", "node.fenced"],
        )
    });
    let has_outage =
        overview.failover.sites.iter().any(|record| record.name == site && record.outage.is_some());
    let own = events.iter().filter(|event| has_outage && event.site == site);
    of_nodes.chain(first_since(own, &["site.well"], &["site.down", "site.drained"])).min()
}

/// The number of the first event of a kind in `failures` after the last one in `recoveries`.
fn first_since<'a>(
    newest_first: impl Iterator<Item = &'a v1::Event>,
    recoveries: &[&str],
    failures: &[&str],
) -> Option<u64> {
    let since = newest_first.take_while(|event| !recoveries.contains(&event.kind.as_str()));
    since.filter(|event| failures.contains(&event.kind.as_str())).map(|event| event.number).min()
}

/// The node, site or backup set of an event. `None`: the event has no bearing on the site.
fn name_in<'a>(overview: &'a ClusterOverview, site: &str, event: &'a v1::Event) -> Option<&'a str> {
    if let Some(node) = overview.node(event.node_id) {
        return (node.site == site || event.kind == "node.leads").then_some(node.name.as_str());
    }
    if event.site == site {
        return Some(&event.site);
    }
    let set = overview.failover.sets.iter().find(|set| set.name == event.set)?;
    covers_site(set, site).then_some(set.name.as_str())
}

/// One step for events of one kind, such as the end of all leases at a site.
fn event_step(overview: &ClusterOverview, run: &[(&v1::Event, &str)]) -> Option<Step> {
    let (first, _) = run.first()?;
    let (_, tone, before, after) = WORDINGS.iter().find(|(kind, ..)| *kind == first.kind)?;
    let mut names: Vec<&str> = run.iter().map(|(_, name)| *name).collect();
    names.dedup();
    let by = if first.by.is_empty() { String::new() } else { format!(" by {}", first.by) };
    Some(past_step(
        overview,
        first.unix_ms,
        *tone,
        format!("{before}{}{after}{by}", format_list(names)),
    ))
}

fn past_step(overview: &ClusterOverview, unix_ms: i64, tone: Tone, text: String) -> Step {
    let time = overview.format_time(unix_ms);
    let has_date = unix_ms < overview.unix_ms_before(SHOW_DATE_AFTER_MS);
    let time_of_day = time.split_once(' ').filter(|_| !has_date).map(|(_, clock)| clock);
    let step = Step::new(time_of_day.unwrap_or(&time), tone, text);
    Step { datetime: format_timestamp(unix_ms), has_date, ..step }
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
        let when = format!("in {}", format_rough_duration(in_ms));
        Step::new(&when, Tone::Plain, format!("Backup set {set} becomes active"))
    }));
    steps
}

#[cfg(test)]
mod tests {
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
        let events = (1..).zip(log).map(|(number, (kind, node_id))| v1::Event {
            number,
            kind: kind.to_owned(),
            node_id,
            ..Default::default()
        });
        let mut events: Vec<_> = events.collect();
        events.reverse();
        let steps = site_timeline(&cluster("a! a! b"), "a", &events);
        let texts: Vec<_> = steps.iter().map(|step| &step.text).collect();
        assert_eq!(texts, ["Lease of a-1, a-2 ended", "b-3 became the leader"]);
    }
}
