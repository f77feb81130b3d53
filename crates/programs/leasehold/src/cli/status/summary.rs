//! What `leasehold status` shows: whether callers are served, what needs the operator,
//! and how many licenses are free. [`leasehold_health`] has the answers.

use std::collections::BTreeSet;

use leasehold_display::Column::{Number, Text};
use leasehold_display::{
    describe_caller_window, format_count, format_list, format_rows_within, node_state, to_sentence,
    wrap,
};
use leasehold_health::{
    ClusterOverview, FeatureAvailability, Grade, Kind, NextStep, Problem, outage_problems,
};
use leasehold_wire::v1::{self, CallerCondition};

use super::details::{level_text, role_text};
use super::nodes_holding_level_back;
use crate::cli::leaderless::LeaderlessAnswer;
use crate::cli::members::{node_name, node_names};
use crate::cli::{AdminTarget, Failure};

const WIDTH: usize = 100;
/// Texts begin in this column, after a word for their grade.
const INDENT: &str = "         ";
const MAX_INCIDENTS: usize = 10;
const MAX_COMMANDS: usize = 4;
/// Of more features, the tightest are shown.
const MAX_FEATURES: usize = 20;
/// Of more nodes, those that are not up are shown first.
const MAX_NODES: usize = 12;

pub(super) async fn fetch(target: &AdminTarget) -> Result<ClusterOverview, Failure> {
    let answer = LeaderlessAnswer::fetch(target).await?;
    complete(target, super::fetch(target).await?, answer).await
}

/// Asks the node for all else that the health rules need.
pub(super) async fn complete(
    target: &AdminTarget,
    status: v1::StatusResponse,
    answer: Option<LeaderlessAnswer>,
) -> Result<ClusterOverview, Failure> {
    let mut overview = ClusterOverview::from_status(status);
    // An election may have ended between the two requests.
    if let Some(answer) = answer.filter(|_| overview.status.leader.is_none()) {
        overview.leaderless = Some(answer.leaderless);
        overview.leader_seen_at = answer.leader_seen_at;
    }
    if overview.status.standing() == v1::Standing::Member {
        let (mut failover, mut cloud) = (target.failover(), target.cloud());
        let (failover, cloud) = tokio::try_join!(
            target.call(failover.show_failover(v1::ShowFailoverRequest {})),
            target.call(cloud.cloud_status(v1::CloudStatusRequest {})),
        )?;
        overview.set_failover(failover);
        overview.set_cloud(cloud);
    }
    Ok(overview)
}

pub(super) fn text(overview: &ClusterOverview) -> String {
    let parts = [
        verdict_text(overview),
        incidents_text(overview),
        features_text(overview),
        nodes_text(overview),
        source_text(overview),
    ];
    parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join("\n")
}

fn verdict_text(overview: &ClusterOverview) -> String {
    let verdict = overview.verdict();
    let mut text = labeled(verdict.grade, &verdict.sentence);
    let callers = &overview.callers;
    if callers.condition() == CallerCondition::Served && overview.leaderless.is_none() {
        let counts = [callers.lost_license, callers.went_without];
        let is_exact = counts.iter().flatten().all(|calls| calls.is_exact);
        let known = if is_exact { "" } else { ", as far as the nodes have seen" };
        let window = describe_caller_window(callers);
        text += &indented(&to_sentence(&format!(
            "{window}, no call was left without a license{known}"
        )));
    }
    text
}

fn incidents_text(overview: &ClusterOverview) -> String {
    let incidents = overview.incidents();
    let outages = outage_problems(overview);
    if incidents.is_empty() && outages.is_empty() {
        return "Nothing needs you.\n".to_owned();
    }
    let mut text = "Needs you:\n".to_owned();
    for incident in incidents.iter().take(MAX_INCIDENTS) {
        text += &incident_text(overview, &incident.cause, &incident.details);
    }
    if incidents.len() > MAX_INCIDENTS {
        text += &indented(&format!("There are {} more.", incidents.len() - MAX_INCIDENTS));
    }
    outages.iter().fold(text, |text, outage| text + &incident_text(overview, outage, &[]))
}

fn incident_text(overview: &ClusterOverview, cause: &Problem, details: &[Problem]) -> String {
    let since = cause.since_unix_ms.filter(|_| cause.kind != Kind::PastOutage);
    let since =
        since.map_or_default(|unix_ms| format!(" Since {}.", overview.format_time(unix_ms)));
    let mut text = labeled(cause.grade, &(cause.cause() + &since)) + &indented(&cause.advice());
    for detail in details {
        let (first, rest) = (format!("{INDENT}- "), format!("{INDENT}  "));
        text += &wrap(&format!("{} {}", detail.cause(), detail.advice()), WIDTH, &first, &rest);
    }
    for command in commands(cause) {
        text += &format!("{INDENT}$ {command}\n");
    }
    text
}

pub(super) fn commands(problem: &Problem) -> Vec<String> {
    // An operator should look at the holders before a backup set is activated.
    let mut steps = Vec::from_iter(&problem.steps);
    steps.sort_by_key(|step| matches!(step, NextStep::ActivateSet(_)));
    steps
        .into_iter()
        .filter_map(command)
        .take(MAX_COMMANDS)
        .map(|command| format!("leasehold {command}"))
        .collect()
}

/// `None`: this view shows enough, or only the dashboard has more.
fn command(step: &NextStep) -> Option<String> {
    Some(match step {
        NextStep::AcknowledgeOutages { up_to } => format!("outage acknowledge {up_to}"),
        NextStep::ActivateSet(set) => format!("failover activate {set} --reason TEXT"),
        NextStep::Explain { feature } => format!("explain {feature}"),
        NextStep::RunDiagnostics => "doctor".to_owned(),
        NextStep::SendReport => "cloud sync".to_owned(),
        NextStep::StepDown { node } => format!("node step-down {}", node_name(*node)),
        NextStep::Unfence { node } => format!("node unfence {}", node_name(*node)),
        NextStep::SeeDenials | NextStep::SeeLostCalls => "denials".to_owned(),
        NextStep::SeeEntitlement => "entitlement show".to_owned(),
        NextStep::SeeEvents => "events".to_owned(),
        NextStep::SeeHolders { feature } => format!("who {feature} --by engine --oldest"),
        NextStep::SeeSets => "set list".to_owned(),
        NextStep::SeeTenants => "policy show".to_owned(),
        NextStep::SeeVendor => "cloud status".to_owned(),
        NextStep::FencePoweredOff { node } => {
            format!("node fence {} --powered-off    # only if its machine is off", node_name(*node))
        }
        NextStep::SeeCertificates
        | NextStep::SeeNode(_)
        | NextStep::SeeNodes
        | NextStep::SeePeople
        | NextStep::SeeRejectedConnections
        | NextStep::SeeUsage => return None,
    })
}

fn features_text(overview: &ClusterOverview) -> String {
    if overview.features.is_empty() {
        return String::new();
    }
    let mut features = Vec::from_iter(&overview.features);
    features.sort_by_key(|(_, units)| units.scarcity());
    let omitted = features.split_off(features.len().min(MAX_FEATURES)).len();
    features.sort_by_key(|(name, _)| *name);
    let rows = features.into_iter().map(|(name, units)| {
        let FeatureAvailability { entitled, in_use, free, .. } = *units;
        [name.into(), entitled.into(), in_use.into(), free.into(), feature_note(units).into()]
    });
    let columns =
        [Text("Feature"), Number("Entitled"), Number("In use"), Number("Free"), Text("Note")];
    let mut text = format_rows_within(WIDTH, &columns, rows);
    if omitted > 0 {
        text += &format!(
            "Omitted, with a larger share free: {}.\n",
            format_count(omitted as u64, "feature")
        );
    }
    if overview.leaderless.is_some() {
        text +=
            "Without a leader, these numbers lack the other nodes' calls and units, or are old.\n";
    } else if !overview.has_exact_use() {
        text += "These numbers are not exact, because a node has not reported.\n";
    }
    text
}

/// Explains why the columns of a row don't add up, and what else there is.
fn feature_note(units: &FeatureAvailability) -> String {
    if units.has_ended {
        return "the contract has ended".to_owned();
    }
    let notes = [
        (units.frozen.saturating_add(units.held_back), "frozen after a failover"),
        (units.in_use_on_closed_sets, "in use belong to inactive sets"),
        (units.free_reserved.min(units.free), "of the free are reserved"),
        (units.waiting, "waited for"),
        (units.from_burst_sets, "are billed by use"),
        (units.on_standby, "more in backup sets"),
        (units.from_backup_sets, "are from backup sets"),
    ];
    format_list(
        notes.iter().filter(|(count, _)| *count > 0).map(|(count, what)| format!("{count} {what}")),
    )
}

fn nodes_text(overview: &ClusterOverview) -> String {
    let mut nodes = Vec::from_iter(overview.nodes());
    if nodes.len() < 2 {
        return String::new();
    }
    nodes.sort_by_key(|node| node.lease() == v1::LeaseState::Live);
    let omitted = nodes.split_off(nodes.len().min(MAX_NODES)).len();
    nodes.sort_by_key(|node| (&node.site, &node.name));
    let rows = nodes.into_iter().map(|node| {
        let leader = if overview.status.leader == Some(node.node_id) { ", leader" } else { "" };
        let witness = if node.is_witness { ", witness" } else { "" };
        let state =
            format!("{}{leader}{witness}", node_state(node, overview.leaderless.as_ref()).1);
        let calls = overview.running_calls(node).into();
        [node.node_id.into(), (&node.name).into(), (&node.site).into(), state.into(), calls]
    });
    let columns = [Number("Id"), Text("Node"), Text("Site"), Text("State"), Number("Calls")];
    let more =
        format!("Omitted: {}. See `leasehold node list`.\n", format_count(omitted as u64, "node"));
    format_rows_within(WIDTH, &columns, rows) + if omitted > 0 { &more } else { "" }
}

/// What `leasehold node list` shows.
pub(in crate::cli) fn members_text(
    status: &v1::StatusResponse,
    leaderless: Option<&v1::Leaderless>,
) -> String {
    let mut nodes =
        Vec::from_iter(status.nodes.iter().filter(|it| it.lease() != v1::LeaseState::Removed));
    nodes.sort_by_key(|node| (&node.site, &node.name));
    let rows = nodes.into_iter().map(|node| {
        [
            node.node_id.into(),
            (&node.name).into(),
            (&node.site).into(),
            node_state(node, leaderless).1.into(),
            role_text(&node.clone().into()).into(),
            (&node.software_version).into(),
        ]
    });
    let columns =
        [Number("Id"), Text("Node"), Text("Site"), Text("State"), Text("Role"), Text("Version")];
    let level = Some(status.format_level).filter(|level| *level > 0);
    let level = level_text(level, &nodes_holding_level_back(status));
    format_rows_within(WIDTH, &columns, rows)
        + &level.map(|level| format!("\nformat level {level}\n")).unwrap_or_default()
        + &unlisted_text(status)
}

fn unlisted_text(status: &v1::StatusResponse) -> String {
    // A heartbeat may be older than a removal.
    let is_member = |id: &u64| {
        status.nodes.iter().any(|it| it.node_id == *id && it.lease() != v1::LeaseState::Removed)
    };
    let behind = || status.nodes.iter().filter(|node| node.unlisted_members.iter().any(is_member));
    let unlisted = behind().flat_map(|node| node.unlisted_members.iter().copied());
    let unlisted = BTreeSet::from_iter(unlisted.filter(is_member));
    if unlisted.is_empty() {
        return String::new();
    }
    let text = format!(
        "`cluster.members` lacks {} at {}. A node reads that list only to join again after the loss of its disk.",
        node_names(&Vec::from_iter(unlisted)),
        format_list(behind().map(|node| &node.name))
    );
    wrap(&text, WIDTH, "", "")
}

fn source_text(overview: &ClusterOverview) -> String {
    let status = &overview.status;
    let node = overview.node_name(status.answering_node);
    let purpose = if status.is_development { ", a node for development only" } else { "" };
    wrap(
        &format!("Answered by {node}{purpose}. `leasehold status --details` shows more."),
        WIDTH,
        "",
        "",
    )
}

pub(super) fn labeled(grade: Grade, text: &str) -> String {
    let label = match grade {
        Grade::Good => "OK",
        Grade::Warn => "WARNING",
        Grade::Bad => "PROBLEM",
    };
    wrap(text, WIDTH, &format!("{label:<0$}", INDENT.len()), INDENT)
}

fn indented(text: &str) -> String {
    wrap(text, WIDTH, INDENT, INDENT)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::tests::example_status;

    #[test]
    fn the_three_answers_come_in_their_order_and_fit_the_width() {
        let mut status = example_status();
        status.pools[0].withheld_reason = 0;
        for feature in ["x".repeat(64), "y".repeat(64)] {
            status.pools.push(v1::PoolStatus {
                feature,
                free_reserved: 1,
                ..status.pools[0].clone()
            });
        }
        let text = text(&ClusterOverview::from_status(status));
        // A command is never broken.
        assert!(
            text.lines().all(|line| line.len() <= WIDTH || line.contains("$ leasehold")),
            "{text}"
        );
        let mut rest = text.as_str();
        for part in [
            "PROBLEM ",
            "Needs you:",
            "$ leasehold denials",
            "outage acknowledge 3",
            "FREE",
            "--details",
        ] {
            rest = rest.split_once(part).unwrap_or_else(|| panic!("{part}: {text}")).1;
        }
        assert!(
            ["epoch", "RESERVE", "term", "ms ago"].iter().all(|word| !text.contains(word)),
            "{text}"
        );
    }
}
