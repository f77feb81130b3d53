//! The timeline of an incident: what has happened, in few words, and what the cluster does next.
//! Each subject has a module that chooses its steps.

mod feature;
mod leaderless;
mod site;
mod vendor;

use leasehold_display::EventType::{
    self, LeaseClosed, LeaseEnded, LeaseOpened, NodeAlone, NodeFenced, NodeHeard, NodeLeads,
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
        &[LeaseOpened, NodeHeard],
        &[LeaseEnded, LeaseClosed, NodeAlone, NodeFenced],
    )
}

/// The number of the first event of a kind in `failures` after the last one in `recoveries`.
fn first_since<'a>(
    newest_first: impl Iterator<Item = &'a v1::Event>,
    recoveries: &[EventType],
    failures: &[EventType],
) -> Option<u64> {
    let since = newest_first.take_while(|event| !EventType::includes(recoveries, event));
    since.filter(|event| EventType::includes(failures, event)).map(|event| event.number).min()
}

fn event_steps(overview: &ClusterOverview, oldest_first: &[NamedEvent<'_>]) -> Vec<Step> {
    let runs = oldest_first.chunk_by(|(left, _), (right, _)| {
        left.kind == right.kind
            && left.by == right.by
            && EventType::of(left) != Some(NodeLeads)
            && left.unix_ms.abs_diff(right.unix_ms) <= SAME_STEP_MS
    });
    runs.filter_map(|run| event_step(overview, run)).collect()
}

/// One step for events of one kind, such as the end of all leases at a site.
fn event_step(overview: &ClusterOverview, run: &[NamedEvent<'_>]) -> Option<Step> {
    let (first, _) = run.first()?;
    let event_type = EventType::of(first)?;
    let mut names: Vec<&str> = run.iter().map(|(_, name)| *name).collect();
    names.dedup();
    let by = if first.by.is_empty() { String::new() } else { format!(" by {}", first.by) };
    let text = event_type.label(&format_list(names))? + &by;
    Some(past_step(overview, first.unix_ms, event_type.tone(), text))
}

pub(crate) fn past_step(
    overview: &ClusterOverview,
    unix_ms: i64,
    tone: Tone,
    text: String,
) -> Step {
    let has_date = unix_ms < overview.unix_ms_before(SHOW_DATE_AFTER_MS);
    let time =
        if has_date { overview.format_time(unix_ms) } else { overview.format_clock(unix_ms) };
    let step = Step::new(&time, tone, text);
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
