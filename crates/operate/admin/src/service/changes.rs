//! The commands that operators' requests stand for. A request's handler commits them, and its
//! [preview](super::preview) applies the same ones to a copy of the ledger.

use std::time::Duration;

use leasehold_analysis::loss::FailureDomain;
use leasehold_ledger::cloud::command::CloudCommand;
use leasehold_ledger::command::{Command, CommandRefusal};
use leasehold_ledger::id::{NodeId, SiteName};
use leasehold_ledger::{HolderStep, Ledger, Replica};
use leasehold_node::actors::node_context::NodeContext;
use leasehold_wire::v1::preview_change_request::Change;
use leasehold_wire::{parse_field, v1};
use tonic::{Request, Status};

use super::orders::{carry_out, parse_order, refusal_status, require_cluster};
use super::{cloud, level, timings};

/// A drill rarely needs even a day. An order that should last for more than a year needs no limit.
const MAX_ORDER_DURATION: Duration = Duration::from_hours(365 * 24);

/// Carries out the change of `request`. Returns whether it was in force already.
pub(super) async fn make<T>(
    context: &NodeContext,
    request: &Request<T>,
    reason: &str,
    change: Change,
) -> Result<bool, Status> {
    let order = parse_order(request, reason)?;
    let mut was_so = true;
    for command in context.consensus.read(|replica| commands(replica, &change))? {
        was_so &= carry_out(context, order.clone(), command).await?;
    }
    Ok(was_so)
}

/// The leader makes the commands about nodes itself, because they go with a change of Raft's members.
pub(super) fn commands(replica: &Replica, change: &Change) -> Result<Vec<Command>, Status> {
    let ledger = &replica.ledger;
    let command = match change {
        Change::FenceNode(request) => return Ok(fence_commands(ledger, request)),
        Change::UnfenceNode(request) => Command::Unfence { node: NodeId(request.node_id) },
        Change::RemoveNode(request) => Command::Remove { node: NodeId(request.node_id) },
        Change::DrainSite(request) => Command::DrainSite {
            site: parse_field("site", &request.site)?,
            for_ms: parse_time_limit(request.for_ms)?,
        },
        Change::ResumeSite(request) => {
            let site: SiteName = parse_field("site", &request.site)?;
            require_known(ledger, &FailureDomain::Site(site.clone()))?;
            // With this number, a delayed command can't end a newer drain.
            let mut drains = ledger.sites().filter(|(name, _)| **name == site);
            let drain =
                drains.find_map(|(_, site)| Some(site.drain.as_ref()?.operator_override.number));
            Command::ResumeSite { site, drain: drain.unwrap_or(0) }
        }
        Change::ActivateSet(request) => Command::Activate {
            set: parse_field("set", &request.set)?,
            for_ms: parse_time_limit(request.for_ms)?,
            is_drill: request.drill,
        },
        Change::StandDownSet(request) => {
            Command::StandDown { set: parse_field("set", &request.set)? }
        }
        Change::SetTimings(request) => Command::SetTimings {
            after: request.after,
            timings: timings::parse_requested(ledger, request.timings, request.after)?,
        },
        Change::RaiseLevel(_) => {
            require_cluster(ledger)?;
            return Ok(Vec::from_iter(level::raise_command(replica)));
        }
        Change::SetCloudUrls(request) => {
            Command::Cloud(CloudCommand::SetUrls { urls: cloud::parse_urls(&request.urls)? })
        }
    };
    Ok(vec![command])
}

fn fence_commands(ledger: &Ledger, request: &v1::FenceNodeRequest) -> Vec<Command> {
    let node = NodeId(request.node_id);
    let powered_off = request.powered_off || request.gone;
    let mut commands =
        vec![Command::Fence { node, epoch: ledger.view(node).newest_epoch, powered_off }];
    if request.gone && ledger.holds_unlimited(node) {
        commands.push(Command::Holder { node, step: HolderStep::DeclareGone });
    }
    commands
}

/// 0 becomes `None`: until an operator ends the order.
fn parse_time_limit(for_ms: u64) -> Result<Option<u64>, Status> {
    if u128::from(for_ms) > MAX_ORDER_DURATION.as_millis() {
        return Err(Status::invalid_argument("for_ms: expected at most a year, or 0 for no end"));
    }
    Ok((for_ms > 0).then_some(for_ms))
}

/// Rejects a site or node that is not part of the cluster.
pub(super) fn require_known(ledger: &Ledger, part: &FailureDomain) -> Result<(), Status> {
    let refusal = match part {
        FailureDomain::Site(site) if !ledger.sites().any(|(name, _)| name == site) => {
            CommandRefusal::UnknownSite { site: site.clone() }
        }
        FailureDomain::Node(node) if ledger.node(*node).is_none_or(|record| record.removed) => {
            CommandRefusal::UnknownNode { node: *node }
        }
        FailureDomain::Site(_) | FailureDomain::Node(_) => return Ok(()),
    };
    Err(refusal_status(&refusal, ledger))
}
