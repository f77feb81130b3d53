//! The timeline of an incident: what has happened, in few words, and what the cluster does next.
//! Each subject has a module that chooses its steps. This one words the entries of the event log.

mod feature;
mod leaderless;
mod site;
mod vendor;

use leasehold_display::FailoverEvent::{
    self, NewLeader, NodeDown, NodeFenced, NodeIsolated, NodeReconnected, NodeStopped, NodeUp,
};
use leasehold_display::{format_list, format_rough_duration, format_timestamp};
use leasehold_health::{ClusterOverview, Subject};
use leasehold_pages::Tone;
use leasehold_pages::incident::Step;
use leasehold_wire::v1;

/// A longer timeline keeps this many steps of its beginning, and as many of its end.
const STEPS_AT_EACH_END: usize = 4;
/// After this time, a time of day could be mistaken for one of another day.
const SHOW_DATE_AFTER_MS: u64 = 12 * 3_600_000;
/// The nodes of a site that fails send their last heartbeats within this time of each other.
const SAME_STEP_MS: u64 = 2_000;

/// The kind of each event that a timeline shows, its tone, and the words before and after its names.
const WORDINGS: [(&str, Tone, &str, &str); 20] = [
    ("lease.ended", Tone::Bad, "", " declared down"),
    ("lease.closed", Tone::Warn, "", " stopped"),
    ("lease.opened", Tone::Good, "", " came up"),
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
    ("set.opened", Tone::Good, "Set ", " began to grant"),
    ("set.closed", Tone::Plain, "Set ", " grants nothing"),
    ("set.placed", Tone::Plain, "Placement of set ", " changed"),
    ("entitlement.installed", Tone::Plain, "Entitlement installed", ""),
];

/// An event, and the name of its node, site or set.
type NamedEvent<'a> = (&'a v1::Event, &'a str);

/// `events` is the event log, the newest event first.
pub(crate) fn timeline(
    overview: &ClusterOverview,
    subject: &Subject,
    events: &[v1::Event],
) -> Vec<Step> {
    match subject {
        Subject::Service => leaderless::steps(overview, events),
        Subject::Site(site) => site::steps(overview, site, events),
        Subject::Feature(feature) => feature::steps(overview, feature, events),
        Subject::Vendor => vendor::steps(overview),
        Subject::Other => Vec::new(),
    }
}

/// The number of the first event since the node was last healthy.
fn first_failure_of(node: u64, newest_first: &[v1::Event]) -> Option<u64> {
    first_since(
        newest_first.iter().filter(|event| event.node_id == node),
        &[NodeUp, NodeReconnected],
        &[NodeDown, NodeStopped, NodeIsolated, NodeFenced],
    )
}

/// The number of the first event of a kind in `failures` after the last one in `recoveries`.
fn first_since<'a>(
    newest_first: impl Iterator<Item = &'a v1::Event>,
    recoveries: &[FailoverEvent],
    failures: &[FailoverEvent],
) -> Option<u64> {
    let is_among = |kinds: &[FailoverEvent], event: &v1::Event| {
        kinds.iter().any(|kind| kind.is_kind_of(event))
    };
    let since = newest_first.take_while(|event| !is_among(recoveries, event));
    since.filter(|event| is_among(failures, event)).map(|event| event.number).min()
}

fn event_steps(overview: &ClusterOverview, oldest_first: &[NamedEvent<'_>]) -> Vec<Step> {
    let runs = oldest_first.chunk_by(|(left, _), (right, _)| {
        left.kind == right.kind
            && left.by == right.by
            && !NewLeader.is_kind_of(left)
            && left.unix_ms.abs_diff(right.unix_ms) <= SAME_STEP_MS
    });
    runs.filter_map(|run| event_step(overview, run)).collect()
}

/// One step for events of one kind, such as the end of all leases at a site.
fn event_step(overview: &ClusterOverview, run: &[NamedEvent<'_>]) -> Option<Step> {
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

fn future_step(in_ms: u64, tone: Tone, text: String) -> Step {
    Step::new(&format!("in {}", format_rough_duration(in_ms)), tone, text)
}

fn shorten(steps: &mut Vec<Step>) {
    if steps.len() > 2 * STEPS_AT_EACH_END + 1 {
        let omitted = steps.drain(STEPS_AT_EACH_END..steps.len() - STEPS_AT_EACH_END).count();
        steps.insert(
            STEPS_AT_EACH_END,
            Step::new("…", Tone::Plain, format!("{omitted} more steps")),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The event log with these kinds and nodes, which are given the oldest first.
    pub(super) fn node_events(log: &[(&str, u64)]) -> Vec<v1::Event> {
        let events = (1..).zip(log).map(|(number, &(kind, node_id))| v1::Event {
            number,
            kind: kind.to_owned(),
            node_id,
            ..Default::default()
        });
        let mut events: Vec<_> = events.collect();
        events.reverse();
        events
    }

    pub(super) fn texts(steps: &[Step]) -> Vec<&str> {
        steps.iter().map(|step| step.text.as_str()).collect()
    }
}
