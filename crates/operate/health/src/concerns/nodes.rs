//! The concerns about one node.
//!
//! A node may grant units only while it has a lease. When the lease ends, its units are *frozen*:
//! phone calls may still use them, so no node may grant them yet.

use leasehold_display::{format_count, format_rough_duration, format_us_as_ms};
use leasehold_wire::v1::{self, LeaseState};

use crate::{ClusterOverview, Concern, Grade, NextStep};

/// A disk sync that takes this long is slow. A commit waits for the disk, and heartbeats wait for
/// commits, so heartbeats begin to be late.
pub const SLOW_SYNC_US: u64 = 100_000;
pub(super) const SILENT_NODE_ADVICE: &str = "Its calls move to other nodes by themselves. Start the node. If it \
                                  runs, it is cut off: run the diagnostics.";

/// The concerns about one node: its lease, a competing process, its disk, and rejected engines.
pub fn node_concerns(overview: &ClusterOverview, node: &v1::NodeStatus) -> Vec<Concern> {
    lease_concern(overview, node).into_iter().chain(process_concerns(node)).collect()
}

pub(super) fn process_concerns(node: &v1::NodeStatus) -> Vec<Concern> {
    let mut concerns = Vec::new();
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
        concerns.push(Concern::new("slow_disk", Grade::Warn, what, advice).with_steps(step_down));
    }
    if let Some(most_frequent) = node.rejected_engines.iter().max_by_key(|rejected| rejected.times)
    {
        let v1::RejectedEngines { address, why, times, .. } = most_frequent;
        let connections = format_count(*times, "connection");
        let what =
            format!("{} has rejected {connections} of engines from {address}: {why}.", node.name);
        concerns.push(
            Concern::new("engines_rejected", Grade::Warn, what, rejection_advice(most_frequent))
                .with_steps([NextStep::SeeRejectedConnections]),
        );
    }
    concerns
}

/// Neither time nor a fence as powered off frees units with an unlimited autonomy.
fn stranded_concern(node: &v1::NodeStatus) -> Concern {
    let units = format_count(node.units_unlimited, "unit");
    let (state, repair, step) = if node.lease() == LeaseState::Fenced {
        let repair = if node.is_up { "Unfence it" } else { "Start and unfence it" };
        ("fenced", repair, NextStep::Unfence { node: node.node_id })
    } else {
        ("down or isolated", "Start it, or repair the network", NextStep::RunDiagnostics)
    };
    let what = format!("Node {} is {state}, and keeps {units} without a time limit.", node.name);
    let advice = format!(
        "{repair}. If its data directory will never run again, `leasehold node fence {} --gone` frees the units.",
        node.node_id
    );
    Concern::new("units_stranded", Grade::Warn, what, advice).with_steps([step])
}

pub(super) fn lease_concern(overview: &ClusterOverview, node: &v1::NodeStatus) -> Option<Concern> {
    let name = &node.name;
    let id = node.node_id;
    let silence = node
        .last_beat_ms_ago
        .map(|ms| format!(", and was last heard {} ago", format_rough_duration(ms)))
        .unwrap_or_default();
    let frozen_text = match node.units_frozen {
        0 => String::new(),
        units => {
            format!(" Frozen until its calls have moved or ended: {}.", format_count(units, "unit"))
        }
    };
    let (what, advice, action) = match node.lease() {
        LeaseState::Live | LeaseState::Removed | LeaseState::Unspecified => return None,
        LeaseState::Alone | LeaseState::Ended | LeaseState::Fenced if node.units_unlimited > 0 => {
            // The verdict describes the answering node's own isolation.
            let is_described =
                id == overview.status.answering_node && node.lease() == LeaseState::Alone;
            return (!is_described).then(|| stranded_concern(node));
        }
        LeaseState::Silent | LeaseState::Ended | LeaseState::None => {
            (format!("Node {name} is down{silence}.{frozen_text}"), SILENT_NODE_ADVICE, None)
        }
        // `Alone` means isolated. Such a node may keep granting for a configured time, the
        // *autonomy*. `units_lent` are the units that are allocated to it.
        LeaseState::Alone => (
            format!(
                "Node {name} is down or isolated, and holds {}.",
                format_count(node.units_lent, "unit")
            ),
            "Other nodes can't use these units until its autonomy ends. Repair the network. If you \
             know that the machine is off, fence the node.",
            Some(NextStep::FencePoweredOff { node: id }),
        ),
        LeaseState::Fenced => (
            format!(
                "Node {name} is fenced, and grants nothing.{}{frozen_text}",
                if node.is_up { " It runs." } else { "" }
            ),
            "Unfence it when it is repaired.",
            Some(NextStep::Unfence { node: id }),
        ),
    };
    let is_fenced = node.lease() == LeaseState::Fenced;
    let code = if is_fenced { "node_fenced" } else { "node_down" };
    Some(
        Concern::new(code, Grade::Warn, what, advice)
            .with_steps(action)
            .with_steps((!is_fenced).then_some(NextStep::RunDiagnostics)),
    )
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
