//! `leasehold node`: Raft membership changes (add, promote, remove, step down) and fencing.
//!
//! A node grants licenses only while it has a lease. *Fencing* ends that lease and keeps the node
//! from getting another one. Before a fence or a removal, the command warns if the remaining nodes
//! would lack a quorum or enough license units.

use std::str::FromStr;
use std::time::Duration;

use clap::{Args, Subcommand};
use leasehold_types::names::{NodeId, NodeName};
use leasehold_wire::v1;
use leasehold_wire::v1::preview_change_request::Change;
use serde::Serialize;

use super::admin::{AdminOptions, BOOTSTRAP_TIMEOUT};
use super::members::node_name;
use super::print::{Code, Effect, print_notice, print_risks};
use super::strangers::{self, OtherMachines};
use super::{AdminTarget, Failure, Output, last_node, preview, status};

/// A removal waits up to 30 s for a copy of the history of use, and then takes as long as any change.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(45);

#[derive(Debug, Subcommand)]
pub(super) enum NodeCommand {
    /// Shows which nodes are up, with their roles and versions.
    List(AdminOptions),
    /// Gives a learner, a member without a vote, its vote now. The learner must have the whole log.
    /// The leader does the same by itself within seconds.
    Promote(NodeActionOptions),
    /// Removes a node for good. Its id is never used again. If no other node has the history of use
    /// yet, this waits up to 30 s for the copy. The last node stays, and sends the vendor the last report.
    Remove(RemoveOptions),
    /// Ends a node's lease now. Once the node has learned of that, it grants nothing until `node unfence`.
    Fence(FenceOptions),
    /// Lets a fenced node grant licenses again.
    Unfence(NodeActionOptions),
    /// Makes the leader hand its leadership over to another voter. It keeps granting licenses.
    StepDown(NodeActionOptions),
    /// Corrects the address at which the other nodes reach a member. The member must answer there
    /// already.
    SetAddress(AddressOptions),
    /// Without `leasehold setup`: makes a new node join this cluster. The node must run, and have no data yet.
    Add(AddOptions),
}

#[derive(Debug, Args)]
pub(super) struct AddOptions {
    /// Where the other nodes reach the new one: its `peer_address`, or its `[peers]` listener.
    #[arg(value_name = "HOST:PORT")]
    address: String,
    /// Why, for the event log: at most 200 bytes.
    #[arg(long, value_name = "TEXT", default_value = "")]
    reason: String,
    #[command(flatten)]
    connection: AdminOptions,
}

#[derive(Debug, Args)]
pub(super) struct MemberOptions {
    /// The node's id or name.
    #[arg(value_name = "NODE")]
    node: NodeArgument,
    #[command(flatten)]
    connection: AdminOptions,
}

#[derive(Debug, Args)]
pub(super) struct RemoveOptions {
    /// Changes nothing, and shows what the sites could grant afterwards.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    order: NodeActionOptions,
}

#[derive(Debug, Args)]
pub(super) struct FenceOptions {
    /// Confirms that the machine is off and stays off. Its running calls then move to other nodes
    /// at once. This is refused if the node answers. If it runs unseen, units may be used twice.
    /// It frees no units with an unlimited autonomy: see `--gone`.
    #[arg(long)]
    powered_off: bool,
    /// Like `--powered-off`, and confirms that the node's data directory will never run again. This
    /// frees its units with an unlimited autonomy, even after a removal. If the directory does run
    /// again, they may be used twice.
    #[arg(long)]
    gone: bool,
    /// Changes nothing, and shows what the sites could grant afterwards.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    other_machines: OtherMachines,
    // `order` holds the options that most node commands share: the node, and the operator's reason.
    #[command(flatten)]
    order: NodeActionOptions,
}

#[derive(Debug, Args)]
pub(super) struct NodeActionOptions {
    #[command(flatten)]
    member: MemberOptions,
    /// Why, for the event log: at most 200 bytes.
    #[arg(long, value_name = "TEXT", default_value = "")]
    reason: String,
}

#[derive(Debug, Args)]
pub(super) struct AddressOptions {
    #[command(flatten)]
    order: NodeActionOptions,
    /// The node's new `peer_address`.
    #[arg(value_name = "HOST:PORT")]
    address: String,
}

/// A node on the command line. An argument that has only digits is an id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum NodeArgument {
    Id(u64),
    Name(String),
}

#[derive(Debug, Serialize)]
struct NodeChangeOutput {
    node: u64,
    change: &'static str,
}

pub(super) async fn run(command: NodeCommand, output: Output) -> Result<(), Failure> {
    match command {
        NodeCommand::List(connection) => {
            status::show_nodes(&connection.target().await?, output).await
        }
        NodeCommand::Add(AddOptions { address, reason, connection }) => {
            let target = connection.target().await?;
            let request = v1::AddNodeRequest { peer_address: address, reason };
            let added = target
                .call_with_timeout(BOOTSTRAP_TIMEOUT, target.client().add_node(request))
                .await?;
            print_risks(&added.warnings);
            print_change(output, added.node_id, added.was_so, ["joined"; 2])
        }
        NodeCommand::Promote(NodeActionOptions { member, reason }) => {
            let (node, target) = member.resolve().await?;
            let request = v1::PromoteNodeRequest { node_id: node, reason };
            let was_so = target.call(target.client().promote_node(request)).await?.was_so;
            print_change(output, node, was_so, ["promoted", "unchanged: it votes already"])
        }
        NodeCommand::Remove(options) => remove(options, output).await,
        NodeCommand::Fence(options) => fence(options, output).await,
        NodeCommand::Unfence(NodeActionOptions { member, reason }) => {
            let (node, target) = member.resolve().await?;
            let request = v1::UnfenceNodeRequest { node_id: node, reason };
            let was_so = target.call(target.client().unfence_node(request)).await?.was_so;
            print_change(output, node, was_so, ["let in again", "unchanged: it was not fenced"])
        }
        NodeCommand::StepDown(NodeActionOptions { member, reason }) => {
            let (node, target) = member.resolve().await?;
            let request = v1::StepDownRequest { node_id: node, reason };
            let was_so = target.call(target.client().step_down(request)).await?.was_so;
            print_change(output, node, was_so, ["stepped down", "unchanged: it does not lead"])
        }
        NodeCommand::SetAddress(AddressOptions { order, address }) => {
            let NodeActionOptions { member, reason } = order;
            let (node, target) = member.resolve().await?;
            let request =
                v1::SetNodeAddressRequest { node_id: node, peer_address: address, reason };
            let was_so = target.call(target.client().set_node_address(request)).await?.was_so;
            print_change(output, node, was_so, ["reached at its new address"; 2])
        }
    }
}

async fn remove(options: RemoveOptions, output: Output) -> Result<(), Failure> {
    let RemoveOptions { dry_run, order: NodeActionOptions { member, reason } } = options;
    let target = member.connection.target().await?;
    let node = member.node.resolve(&target, find_former_node_id).await?;
    let mut members = status::fetch(&target).await?.nodes;
    members.retain(|member| member.lease() != v1::LeaseState::Removed);
    if members.iter().map(|member| member.node_id).eq([node]) {
        last_node::send_last_report(&target, reason, dry_run).await?;
        let result = NodeChangeOutput { node, change: "is the last" };
        return output
            .print_change(Effect::new(true, dry_run), &result, |_| last_node::text(node, dry_run));
    }
    let change = Change::RemoveNode(v1::RemoveNodeRequest { node_id: node, reason: String::new() });
    if dry_run {
        return preview::dry_run(&target, change, output).await;
    }
    preview::warn(&target, change).await;
    let was_so = remove_member(&target, node, reason).await?;
    if members.iter().any(|member| member.node_id == node && !member.is_up) {
        let message = "this node is down, so its last usage is only on its disk. If that is readable, run \
                       `leasehold usage salvage DIRECTORY` before you erase it";
        print_notice(Code::Risk, message);
    }
    print_change(output, node, was_so, ["removed"; 2])
}

/// Returns whether the node was removed already.
pub(super) async fn remove_member(
    target: &AdminTarget,
    node: u64,
    reason: String,
) -> Result<bool, Failure> {
    let request = v1::RemoveNodeRequest { node_id: node, reason };
    let removed =
        target.call_with_timeout(REMOVAL_TIMEOUT, target.client().remove_node(request)).await?;
    print_risks(&removed.warnings);
    Ok(removed.was_so)
}

async fn fence(options: FenceOptions, output: Output) -> Result<(), Failure> {
    let FenceOptions {
        powered_off,
        gone,
        dry_run,
        other_machines,
        order: NodeActionOptions { member, reason },
    } = options;
    let (node, target) = member.resolve().await?;
    let powered_off = powered_off || gone;
    if powered_off {
        require_no_answer(
            &target,
            node,
            if gone { "--gone" } else { "--powered-off" },
            &other_machines,
        )
        .await?;
    }
    let request = v1::FenceNodeRequest { node_id: node, powered_off, reason, gone };
    if dry_run {
        return preview::dry_run(&target, Change::FenceNode(request), output).await;
    }
    preview::warn(&target, Change::FenceNode(request.clone())).await;
    let fenced = target.call(target.client().fence_node(request)).await?;
    print_risks(&fenced.warnings);
    print_change(
        output,
        node,
        fenced.was_so,
        [if gone { "fenced and declared gone" } else { "fenced" }; 2],
    )
}

/// Refuses `option` for a node that answers the operator. The leader does the same, but can't
/// ask a node that is cut off.
pub(super) async fn require_no_answer(
    target: &AdminTarget,
    node: u64,
    option: &str,
    other_machines: &OtherMachines,
) -> Result<(), Failure> {
    let status = status::fetch(target).await?;
    let Some(member) = status.nodes.iter().find(|member| member.node_id == node) else {
        return Ok(());
    };
    let ask = |other: AdminTarget| async move { status::fetch(&other).await.ok() };
    let addresses = vec![member.admin_address.clone()];
    let (answers, strangers) = tokio::join!(
        target.ask_others(addresses.clone(), ask),
        target.find_strangers(addresses, other_machines)
    );
    let is_node = |answer: &v1::StatusResponse| {
        answer.answering_node == node && answer.cluster_id == status.cluster_id
    };
    if !is_node(&status) && !answers.values().any(is_node) {
        return strangers::refuse(&strangers);
    }
    let is_predecessor = |other: &&v1::NodeStatus| {
        other.name == member.name
            && other.node_id != node
            && other.lease() == v1::LeaseState::Removed
    };
    let remedy = match status.nodes.iter().filter(is_predecessor).max_by_key(|other| other.epoch) {
        Some(former) => format!(
            "If you mean the node that it has replaced, run `leasehold node fence {} {option}`",
            former.node_id
        ),
        None => format!("Turn it off first, or leave out {option}"),
    };
    Err(Failure::failed(format!(
        "node {} is not powered off: it answers. {remedy}",
        node_name(node)
    )))
}

impl MemberOptions {
    /// Returns the id of the node to change, and the connection to the node that gets the command.
    async fn resolve(&self) -> Result<(u64, AdminTarget), Failure> {
        let target = self.connection.target().await?;
        Ok((self.node.resolve_id(&target).await?, target))
    }
}

impl FromStr for NodeArgument {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.bytes().all(|byte| byte.is_ascii_digit()) {
            return text.parse().map(Self::Id).map_err(|_| "expected a node's id".to_owned());
        }
        let name: NodeName = text.parse().map_err(|error| format!("{error}"))?;
        Ok(Self::Name(name.to_string()))
    }
}

impl NodeArgument {
    pub(super) fn id(&self) -> Option<NodeId> {
        match self {
            Self::Id(id) => Some(NodeId(*id)),
            Self::Name(_) => None,
        }
    }

    /// Returns the node's id. If a name is given, asks the cluster for the id.
    pub(super) async fn resolve_id(&self, target: &AdminTarget) -> Result<u64, Failure> {
        self.resolve(target, find_node_id).await
    }

    async fn resolve(
        &self,
        target: &AdminTarget,
        find: fn(&str, &[v1::NodeStatus]) -> Result<u64, String>,
    ) -> Result<u64, Failure> {
        let name = match self {
            Self::Id(id) => return Ok(*id),
            Self::Name(name) => name,
        };
        let status = target.call(target.client().status(v1::StatusRequest::default())).await?;
        find(name, &status.nodes)
            .map_err(|message| Failure::failed(message).with_code(Code::NotFound))
    }
}

/// Finds a member by its name.
pub(super) fn find_node_id(name: &str, nodes: &[v1::NodeStatus]) -> Result<u64, String> {
    let members = nodes.iter().filter(|node| node.lease() != v1::LeaseState::Removed);
    let list = |nodes: &[&v1::NodeStatus]| {
        let labels = nodes.iter().map(|node| format!("{} ({})", node.node_id, node.name));
        labels.collect::<Vec<_>>().join(", ")
    };
    let members: Vec<_> = members.collect();
    let matching: Vec<_> = members.iter().copied().filter(|node| node.name == name).collect();
    match matching.as_slice() {
        [node] => Ok(node.node_id),
        [] => {
            let names =
                std::collections::BTreeSet::from_iter(members.iter().map(|node| &node.name));
            Err(format!(
                "no node is named `{name}`. The nodes are: {}",
                leasehold_display::format_list(names)
            ))
        }
        several => Err(format!("several nodes are named `{name}`: {}. Give the id", list(several))),
    }
}

/// Like [`find_node_id`]. If no member has the name, a removed node will do.
fn find_former_node_id(name: &str, nodes: &[v1::NodeStatus]) -> Result<u64, String> {
    let named = Vec::from_iter(nodes.iter().filter(|node| node.name == name));
    match named.first() {
        Some(former) if named.iter().all(|node| node.lease() == v1::LeaseState::Removed) => {
            Ok(former.node_id)
        }
        Some(_) | None => find_node_id(name, nodes),
    }
}

/// `changes`: the value of the field `change` after a change, and without one. Scripts match on both.
fn print_change(
    output: Output,
    node: u64,
    was_so: bool,
    changes: [&'static str; 2],
) -> Result<(), Failure> {
    let change = changes[usize::from(was_so)];
    let unchanged = if was_so && changes[0] == change { " already: unchanged" } else { "" };
    output.print_change(Effect::of(!was_so), &NodeChangeOutput { node, change }, |_| {
        format!("node {} {change}{unchanged}\n", node_name(node))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_found_by_its_name_unless_that_is_unknown_or_ambiguous() {
        let node = |node_id, name: &str, lease: v1::LeaseState| v1::NodeStatus {
            node_id,
            name: name.to_owned(),
            lease: lease.into(),
            ..v1::NodeStatus::default()
        };
        let nodes = [
            node(1, "east-1", v1::LeaseState::Removed),
            node(2, "west", v1::LeaseState::Live),
            node(3, "west", v1::LeaseState::Live),
            node(4, "east-1", v1::LeaseState::Live),
        ];
        assert_eq!(find_node_id("east-1", &nodes), Ok(4));
        let error = find_node_id("west", &nodes).unwrap_err();
        assert!(error.contains("2 (west), 3 (west). Give the id"), "{error}");
        let error = find_node_id("north", &nodes).unwrap_err();
        assert!(
            error.contains("no node is named `north`") && error.ends_with("east-1, west"),
            "{error}"
        );
        assert_eq!("17".parse(), Ok(NodeArgument::Id(17)));
        assert!("a b".parse::<NodeArgument>().is_err());
    }
}
