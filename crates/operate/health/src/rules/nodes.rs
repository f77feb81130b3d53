//! The problems about one node.
//!
//! A node may grant units only while it has a lease. When the lease ends, its units are *frozen*:
//! phone calls may still use them, so no node may grant them yet.

use leasehold_display::{format_count, format_rough_duration, format_us_as_ms};
use leasehold_wire::v1::{self, LeaseState};

use crate::{ClusterOverview, Kind, NextStep, Problem};

/// A disk sync that takes this long is slow. A commit waits for the disk, and heartbeats wait for
/// commits, so heartbeats begin to be late.
pub const SLOW_SYNC_US: u64 = 100_000;

/// The problems about one node: its lease, a competing process, its disk, and rejected engines.
pub fn node_problems(overview: &ClusterOverview, node: &v1::NodeStatus) -> Vec<Problem> {
    lease_problem(overview, node).into_iter().chain(process_problems(node)).collect()
}

pub(super) fn process_problems(node: &v1::NodeStatus) -> Vec<Problem> {
    let mut problems = Vec::new();
    if let Some(sync_us) = node.disk_sync_us.filter(|us| *us >= SLOW_SYNC_US) {
        let what = format!(
            "The disk of {} is slow: a sync takes {}.",
            node.name,
            format_us_as_ms(sync_us)
        );
        let advice = "A slow disk delays heartbeats, and causes elections. Let another node lead, and \
                      move this node's data directory to a faster disk.";
        let is_leader = node.role() == v1::NodeRole::Leader;
        let step_down = is_leader.then_some(NextStep::StepDown { node: node.node_id });
        problems.push(Problem::new(Kind::SlowDisk, what, advice).with_steps(step_down));
    }
    if let Some(most_frequent) = node.rejected_engines.iter().max_by_key(|rejected| rejected.times)
    {
        let v1::RejectedEngines { address, why, times, .. } = most_frequent;
        let connections = format_count(*times, "connection");
        let what = format!(
            "Node {} has rejected {connections} of engines from {address}: {why}.",
            node.name
        );
        problems.push(
            Problem::new(Kind::EnginesRejected, what, rejection_advice(most_frequent))
                .with_steps([NextStep::SeeRejectedConnections]),
        );
    }
    problems
}

/// A node that is out of reach may still grant the units that it holds with an autonomy. Neither time nor a fence
/// as powered off frees those with an unlimited one.
pub fn withheld_units_problem(node: &v1::NodeStatus) -> Option<Problem> {
    let v1::NodeStatus { node_id: id, name, .. } = node;
    let (state, repair, step) = match node.lease() {
        LeaseState::Alone if node.units_unlimited == 0 => {
            let units = format_count(node.units_lent, "unit");
            let cause = format!("node {name} is down or isolated, and holds {units}");
            let advice = format!(
                "Other nodes can't use these units until its autonomy ends. Repair the network. If you know that the \
                 machine is off, run `leasehold node fence {id} --powered-off`"
            );
            let steps = [NextStep::FencePoweredOff { node: *id }, NextStep::RunDiagnostics];
            return Some(
                Problem::new(Kind::NodeDown, cause, advice).at_node(*id).with_steps(steps),
            );
        }
        _ if node.units_unlimited == 0 => return None,
        LeaseState::Alone | LeaseState::Ended => (
            "is down or isolated",
            "Start it, or repair the network",
            Some(NextStep::RunDiagnostics),
        ),
        LeaseState::Fenced => {
            let repair = if node.is_up { "Unfence it" } else { "Start and unfence it" };
            ("is fenced", repair, Some(NextStep::Unfence { node: *id }))
        }
        LeaseState::Removed => ("was removed", "They come back when it reaches the cluster", None),
        LeaseState::Live | LeaseState::Silent | LeaseState::None | LeaseState::Unspecified => {
            return None;
        }
    };
    let units = format_count(node.units_unlimited, "unit");
    let cause = format!("node {name} {state}, and keeps {units} without a time limit");
    let advice = format!(
        "{repair}. If its data directory will never run again, `leasehold node fence {id} --gone` frees the units"
    );
    Some(Problem::new(Kind::UnitsStranded, cause, advice).at_node(*id).with_steps(step))
}

pub(super) fn lease_problem(overview: &ClusterOverview, node: &v1::NodeStatus) -> Option<Problem> {
    let v1::NodeStatus { node_id: id, name, .. } = node;
    let last_heard = node.last_beat_ms_ago.map(|ms| overview.unix_ms_before(ms));
    let frozen = match node.units_frozen {
        0 => String::new(),
        units => {
            format!(" Frozen until its calls have moved or ended: {}.", format_count(units, "unit"))
        }
    };
    let problem = match node.lease() {
        LeaseState::Live | LeaseState::Removed | LeaseState::Unspecified => return None,
        // After an election, the heartbeats of healthy nodes are late.
        LeaseState::Silent if node.is_up => return None,
        // The verdict describes the answering node's own isolation.
        LeaseState::Alone if *id == overview.status.answering_node => return None,
        _ if let Some(problem) = withheld_units_problem(node) => problem,
        LeaseState::Fenced => {
            let runs = if node.is_up { " It runs." } else { "" };
            let cause = format!("Node {name} is fenced, and grants nothing.{runs}{frozen}");
            Problem::new(Kind::NodeFenced, cause, "Unfence it when it is repaired.")
                .with_steps([NextStep::Unfence { node: *id }])
        }
        LeaseState::Ended | LeaseState::None if node.is_up => {
            let cause = format!("Node {name} runs, but has no lease yet.{frozen}");
            Problem::new(Kind::NodeDown, cause, "If that lasts, its log says why.")
        }
        LeaseState::Silent | LeaseState::Ended | LeaseState::None | LeaseState::Alone => {
            let silence = node.last_beat_ms_ago.map_or_default(|ms| {
                format!(", and was last heard {} ago", format_rough_duration(ms))
            });
            let advice = "Its calls move to other nodes by themselves. Start the node. If it runs, it is cut off: run \
                          the diagnostics.";
            Problem::new(Kind::NodeDown, format!("Node {name} is down{silence}.{frozen}"), advice)
                .with_steps([NextStep::RunDiagnostics])
        }
    };
    Some(problem.at_node(*id).since(last_heard))
}

/// What the operator must do so that rejected engines can connect.
pub fn rejection_advice(rejected: &v1::RejectedEngines) -> &'static str {
    match rejected.reason.as_str() {
        "wrong_role" => "Give these engines a certificate with the role engine.",
        "no_certificate" => "Give these engines a certificate, because this node requires one.",
        "expired_certificate" => "Renew the certificate of these engines, and check their clock.",
        "wrong_authority" => {
            "Give these engines a certificate from an authority in this node's ca file."
        }
        "bad_certificate" => {
            "Give these engines a new certificate, unless you revoked theirs on purpose."
        }
        "refused_by_client" => {
            "Give these engines the authority that issued this node's certificate."
        }
        "no_proof" => "Get the cluster certificate from the vendor.",
        "not_tls" => "Turn on TLS in these engines.",
        "too_many_connections" => "Raise connections_max in the section [engines] of this node.",
        _ => "Check the network between these engines and this node.",
    }
}
