//! The server side of the membership RPCs between nodes: the join protocol (`Invite`, `Describe`,
//! `Join`, `CallBack`), and the membership changes and ledger commands that followers forward to
//! the leader. The handlers authenticate the sender and parse the request. [`Membership`] does the
//! work.

use leasehold_consensus::{Peer, node_removed_status};
use leasehold_ledger::command::{Command, OperatorOrder, Proposer};
use leasehold_ledger::id::{Address, ClusterId, Incarnation, NodeId, ShortText};
use leasehold_wire::internal::v1 as wire;
use leasehold_wire::internal::v1::membership_server::Membership as MembershipRpc;
use leasehold_wire::parse_field;
use tonic::{Extensions, Request, Response, Status};

use crate::actors::node_context::propose_error_to_status;
use crate::membership::Membership;
use crate::peers::{MembershipChange, decode, encode};
use crate::services::peers::{PeerService, peer_certificate};

#[derive(Clone)]
pub struct MembershipService {
    pub peers: PeerService,
    pub membership: Membership,
}

impl MembershipService {
    /// Authenticates the sender of a request that has no header, and rejects a removed node.
    /// `stated_id` is the node id that the sender gives in the request.
    fn require_sender(
        &self,
        stated_id: Option<NodeId>,
        extensions: &Extensions,
    ) -> Result<(), Status> {
        let consensus = &self.peers.context.consensus;
        match consensus.check_caller(peer_certificate(extensions).as_ref(), stated_id)? {
            Some(caller) if consensus.has_left(caller) => Err(node_removed_status(caller)),
            Some(_) | None => Ok(()),
        }
    }
}

#[tonic::async_trait]
impl MembershipRpc for MembershipService {
    async fn invite(
        &self,
        request: Request<wire::InviteRequest>,
    ) -> Result<Response<wire::InviteResponse>, Status> {
        self.require_sender(None, request.extensions())?;
        let wire::InviteRequest { via, by, reason } = request.into_inner();
        let cluster = self.membership.join(&via, &order_from_wire(&by, &reason)).await?;
        tracing::info!(%cluster, via, "this node has joined the cluster, because a member asked it to");
        Ok(Response::new(wire::InviteResponse { node_id: self.membership.node.0 }))
    }

    async fn describe(
        &self,
        request: Request<wire::DescribeRequest>,
    ) -> Result<Response<wire::DescribeResponse>, Status> {
        let stated_id = Some(request.get_ref().node_id).filter(|node| *node != 0).map(NodeId);
        let certificate = peer_certificate(request.extensions());
        let caller = self.peers.context.consensus.check_caller(certificate.as_ref(), stated_id)?;
        if let Ok(cluster) = request.get_ref().expected_cluster_id[..].try_into() {
            self.peers.context.consensus.note_caller(ClusterId(cluster));
        }
        Ok(Response::new(self.membership.describe_cluster(caller).await))
    }

    async fn join(
        &self,
        request: Request<wire::JoinRequest>,
    ) -> Result<Response<wire::JoinResponse>, Status> {
        let node = NodeId(request.get_ref().node_id);
        if node.0 == 0 {
            return Err(Status::invalid_argument("node_id must be given"));
        }
        self.require_sender(Some(node), request.extensions())?;
        let join = request.into_inner();
        if join.cluster_id != self.membership.describe_cluster(None).await.cluster_id {
            return Err(Status::failed_precondition("this node belongs to another cluster"));
        }
        let address: Address = parse_field("peer_address", &join.peer_address)?;
        let incarnation = <[u8; 16]>::try_from(&join.incarnation[..]).map(Incarnation);
        let incarnation = incarnation.map_err(|_| {
            Status::invalid_argument("incarnation: expected the 16 bytes of a data directory's id")
        })?;
        let peer = Peer {
            address: address.to_string(),
            site: parse_field("site", &join.site)?,
            name: parse_field("name", &join.name)?,
            incarnation,
        };
        let order = order_from_wire(&join.by, &join.reason);
        let generation = self.membership.admit(node, peer, order, &join.listed_members).await?;
        tracing::info!(%node, "a node has joined the cluster");
        Ok(Response::new(wire::JoinResponse { generation: generation.0.to_vec().into() }))
    }

    /// Answers the leader, which checks that this node is the one that has asked to join.
    async fn call_back(
        &self,
        request: Request<wire::CallBackRequest>,
    ) -> Result<Response<wire::CallBackResponse>, Status> {
        self.require_sender(None, request.extensions())?;
        Ok(Response::new(self.membership.answer_call_back(request.get_ref())))
    }

    async fn probe_back(
        &self,
        request: Request<wire::ProbeBackRequest>,
    ) -> Result<Response<wire::ProbeBackResponse>, Status> {
        let from =
            self.peers.verify_sender(request.get_ref().header.as_ref(), request.extensions())?;
        let probe = self.peers.context.peers.probe(from).await;
        probe.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(Response::new(wire::ProbeBackResponse {}))
    }

    async fn reach(
        &self,
        request: Request<wire::ReachRequest>,
    ) -> Result<Response<wire::ReachResponse>, Status> {
        self.peers.verify_sender(request.get_ref().header.as_ref(), request.extensions())?;
        let reached = self.membership.reached_members().await;
        Ok(Response::new(wire::ReachResponse { node_ids: reached.iter().map(|id| id.0).collect() }))
    }

    async fn change(
        &self,
        request: Request<wire::ChangeRequest>,
    ) -> Result<Response<wire::ChangeResponse>, Status> {
        let from =
            self.peers.verify_sender(request.get_ref().header.as_ref(), request.extensions())?;
        let wire::ChangeRequest { node_id, change, by, reason, audit_entry, .. } =
            request.into_inner();
        let change = MembershipChange::from_wire(change)?;
        let order = order_from_wire(&by, &reason);
        let result = self.membership.change_as_leader(NodeId(node_id), change, order).await;
        // Even after an error, the ledger may have removed the sender.
        if let Some(entry) = audit_entry {
            self.membership.audit_own_removal(from, entry);
        }
        // `was_so` means that the member was already in the requested state.
        Ok(Response::new(wire::ChangeResponse { was_so: !result? }))
    }

    async fn relocate(
        &self,
        request: Request<wire::RelocateRequest>,
    ) -> Result<Response<wire::RelocateResponse>, Status> {
        let from =
            self.peers.verify_sender(request.get_ref().header.as_ref(), request.extensions())?;
        let address = parse_field("peer_address", &request.get_ref().peer_address)?;
        self.membership.follow_relocation(from, &address).await?;
        Ok(Response::new(wire::RelocateResponse {}))
    }

    async fn leave(
        &self,
        request: Request<wire::LeaveRequest>,
    ) -> Result<Response<wire::LeaveResponse>, Status> {
        let node = NodeId(request.get_ref().node_id);
        let consensus = &self.peers.context.consensus;
        consensus.check_caller(peer_certificate(request.extensions()).as_ref(), Some(node))?;
        let own_cluster = consensus.membership_state().cluster();
        if own_cluster.is_none_or(|cluster| request.get_ref().cluster_id != cluster.0[..]) {
            return Err(Status::failed_precondition("this node belongs to another cluster"));
        }
        self.membership.accept_leave(node, request.into_inner()).await.map(Response::new)
    }

    /// Commits commands for another node, if that node is allowed to propose them.
    async fn propose(
        &self,
        request: Request<wire::ProposeRequest>,
    ) -> Result<Response<wire::ProposeResponse>, Status> {
        let from =
            self.peers.verify_sender(request.get_ref().header.as_ref(), request.extensions())?;
        let commands: Vec<Command> = decode(&request.get_ref().payload)?;
        // Normally a node may propose only its own license usage. But the usage of a node that is
        // down can be salvaged from that node's disk, and any node may propose it.
        let consensus = &self.peers.context.consensus;
        let is_down = |node| !consensus.read(|replica| replica.ledger.is_live_and_connected(node));
        let is_salvaged = |command: &Command| {
            matches!(command, Command::AggregateUsage { node, .. } | Command::CountReports { node, .. }
                if is_down(*node))
        };
        let mut forbidden =
            commands.iter().filter(|command| !may_propose(from, command) && !is_salvaged(command));
        if let Some(command) = forbidden.next() {
            return Err(Status::permission_denied(format!(
                "node {from} may not propose this for others: {}",
                command_name(command)
            )));
        }
        // `RaiseLevel` switches the cluster to a newer log format. This node, the leader, may just
        // have been downgraded, while the ledger still lists its newer version. So check the format
        // against the version that really runs here.
        let max_level = consensus.read(|replica| replica.supported_levels.highest);
        let is_too_high = |command: &Command| matches!(command, Command::RaiseLevel { to, .. } if *to > max_level);
        if commands.iter().any(is_too_high) {
            let name = consensus.node_name(self.peers.context.node);
            return Err(Status::failed_precondition(format!(
                "node {name} leads, and supports format level {max_level} at most: upgrade it first"
            )));
        }
        let outcomes = self.peers.context.proposals.propose(commands).await;
        let outcomes = outcomes.map_err(|error| propose_error_to_status(&error))?;
        Ok(Response::new(wire::ProposeResponse { payload: encode(&outcomes)? }))
    }
}

/// Whether a node may propose a command. A member may propose commands about itself, and forward
/// the commands of its operators. All other commands come only from the leader, because they depend
/// on what the leader has observed.
fn may_propose(from: NodeId, command: &Command) -> bool {
    match command.rules().proposer {
        Proposer::Leader => false,
        Proposer::Node(node) => node == from,
        Proposer::AnyNode => true,
    }
}

/// The name under which a command is stored, without its contents, which may be secret.
fn command_name(command: &Command) -> String {
    let json = serde_json::to_string(command).unwrap_or_default();
    // The name is the first string in the JSON.
    json.split('"').nth(1).unwrap_or_default().to_owned()
}

/// The operator (`by`) and the reason for a change, which go into the event log.
fn order_from_wire(by: &str, reason: &str) -> OperatorOrder {
    OperatorOrder { by: ShortText::from_text_lossy(by), reason: ShortText::from_text_lossy(reason) }
}
