//! Converts the types of `leasehold_leader::recovery` to the messages of `recovery.proto` and back,
//! for the service and for its client, `leasehold recover`.

use std::collections::BTreeSet;

use leasehold_leader::recovery::{
    RecoveryChoice, RecoveryId, RecoveryRequest, Seal, SurvivorState,
};
use leasehold_ledger::command::{AllocationLine, OperatorOrder};
use leasehold_ledger::id::{AllocationId, ClusterId, Digest, Epoch, LogPosition, NodeId};
use leasehold_ledger::units::Units;
use leasehold_ledger::{ClosedLease, RecoveryMode};
use leasehold_wire::v1;
use tonic::Status;

#[must_use]
pub fn wire_request(request: &RecoveryRequest) -> v1::InspectSurvivorRequest {
    let longest_checkout_ms = request.longest_checkout_ms;
    v1::InspectSurvivorRequest { lost: wire_ids(&request.lost), longest_checkout_ms }
}

pub(super) fn parse_request(request: v1::InspectSurvivorRequest) -> RecoveryRequest {
    let v1::InspectSurvivorRequest { lost, longest_checkout_ms } = request;
    RecoveryRequest { lost: parse_ids(lost), longest_checkout_ms, wants_rebuild: false }
}

pub(super) fn wire_state(node: NodeId, state: SurvivorState) -> v1::InspectSurvivorResponse {
    let LogPosition { term, leader, index } = state.last_entry;
    let voter_sets = state.voter_sets.iter().map(|set| v1::NodeIds { node_ids: wire_ids(set) });
    let members = state
        .members
        .iter()
        .map(|(id, address)| (id.0, address.as_ref().map(ToString::to_string).unwrap_or_default()));
    v1::InspectSurvivorResponse {
        node_id: node.0,
        cluster_id: state.cluster.0.to_vec().into(),
        generation_hash: state.generation_hash.0.to_vec().into(),
        has_leader: state.has_leader,
        lost_that_answer: wire_ids(&state.lost_that_answer),
        term: state.term,
        last_entry: Some(v1::LogPosition { term, leader, index }),
        voter_sets: voter_sets.collect(),
        raft_members: wire_ids(&state.raft_members),
        members: members.collect(),
        removed: wire_ids(&state.removed),
        state_unix_ms: state.state_unix_ms,
        takeover_wait_ms: state.takeover_wait_ms,
        rebuild_wait_ms: state.rebuild_wait_ms,
        has_unlimited_autonomy: state.has_unlimited_autonomy,
        unlimited_holders: wire_ids(&state.unlimited_holders),
        seal: state.seal.map(|seal| v1::Seal {
            recovery: Some(wire_recovery(&seal.recovery)),
            needs_rebuild: seal.needs_rebuild,
            closed_lease: seal.closed_lease.as_ref().map(wire_closed_lease),
            choice: seal.choice.as_ref().map(wire_choice),
        }),
    }
}

/// # Errors
/// A field is malformed.
pub fn parse_state(state: v1::InspectSurvivorResponse) -> Result<SurvivorState, Status> {
    let v1::LogPosition { term, leader, index } = state.last_entry.unwrap_or_default();
    let members = state.members.iter().map(|(id, address)| (NodeId(*id), address.parse().ok()));
    Ok(SurvivorState {
        cluster: ClusterId(parse_bytes("cluster_id", &state.cluster_id)?),
        generation_hash: Digest(parse_bytes("generation_hash", &state.generation_hash)?),
        has_leader: state.has_leader,
        lost_that_answer: parse_ids(state.lost_that_answer),
        term: state.term,
        last_entry: LogPosition { term, leader, index },
        voter_sets: state.voter_sets.into_iter().map(|set| parse_ids(set.node_ids)).collect(),
        raft_members: parse_ids(state.raft_members),
        members: members.collect(),
        removed: parse_ids(state.removed),
        state_unix_ms: state.state_unix_ms,
        takeover_wait_ms: state.takeover_wait_ms,
        rebuild_wait_ms: state.rebuild_wait_ms,
        has_unlimited_autonomy: state.has_unlimited_autonomy,
        unlimited_holders: parse_ids(state.unlimited_holders),
        seal: state.seal.map(parse_seal).transpose()?,
    })
}

fn parse_seal(seal: v1::Seal) -> Result<Seal, Status> {
    Ok(Seal {
        recovery: parse_recovery(seal.recovery)?,
        needs_rebuild: seal.needs_rebuild,
        closed_lease: seal.closed_lease.map(parse_closed_lease).transpose()?,
        choice: seal.choice.map(parse_choice).transpose()?,
        // The coordinator does not need these.
        order: OperatorOrder::default(),
        served_unix_ms: None,
        resumed_unix_ms: None,
    })
}

#[must_use]
pub fn wire_recovery(recovery: &RecoveryId) -> v1::RecoveryId {
    let generation_hash = recovery.generation_hash.0.to_vec().into();
    v1::RecoveryId { generation_hash, survivors: wire_ids(&recovery.survivors) }
}

pub(super) fn parse_recovery(recovery: Option<v1::RecoveryId>) -> Result<RecoveryId, Status> {
    let v1::RecoveryId { generation_hash, survivors } = recovery.unwrap_or_default();
    let generation_hash = Digest(parse_bytes("generation_hash", &generation_hash)?);
    Ok(RecoveryId { generation_hash, survivors: parse_ids(survivors) })
}

#[must_use]
pub fn wire_choice(choice: &RecoveryChoice) -> v1::RecoveryChoice {
    v1::RecoveryChoice {
        chosen: choice.chosen.0,
        term: choice.term,
        rebuild_longest_checkout_ms: match choice.mode {
            RecoveryMode::Takeover => None,
            RecoveryMode::Rebuild { longest_checkout_ms } => Some(longest_checkout_ms),
        },
        closed_leases: choice.closed_leases.iter().map(wire_closed_lease).collect(),
    }
}

pub(super) fn parse_choice(choice: v1::RecoveryChoice) -> Result<RecoveryChoice, Status> {
    let closed_leases = choice.closed_leases.into_iter().map(parse_closed_lease);
    Ok(RecoveryChoice {
        chosen: NodeId(choice.chosen),
        term: choice.term,
        mode: match choice.rebuild_longest_checkout_ms {
            None => RecoveryMode::Takeover,
            Some(longest_checkout_ms) => RecoveryMode::Rebuild { longest_checkout_ms },
        },
        closed_leases: closed_leases.collect::<Result<_, _>>()?,
    })
}

fn wire_closed_lease(lease: &ClosedLease) -> v1::ClosedLease {
    let mut wire =
        v1::ClosedLease { node_id: lease.node.0, epoch: lease.epoch.0, ..Default::default() };
    // Several lines may name one allocation.
    for line in &lease.used {
        *wire.used.entry(line.allocation.0).or_default() += line.units.get();
    }
    wire
}

fn parse_closed_lease(lease: v1::ClosedLease) -> Result<ClosedLease, Status> {
    let lines = lease.used.into_iter().map(|(allocation, units)| {
        let units = Units::new(units)
            .map_err(|error| Status::invalid_argument(format!("used: {error}")))?;
        Ok(AllocationLine { allocation: AllocationId(allocation), units })
    });
    let used = lines.collect::<Result<_, Status>>()?;
    Ok(ClosedLease { node: NodeId(lease.node_id), epoch: Epoch(lease.epoch), used })
}

fn wire_ids(nodes: &BTreeSet<NodeId>) -> Vec<u64> {
    nodes.iter().map(|node| node.0).collect()
}

fn parse_ids(nodes: Vec<u64>) -> BTreeSet<NodeId> {
    nodes.into_iter().map(NodeId).collect()
}

fn parse_bytes(field: &str, bytes: &[u8]) -> Result<[u8; 16], Status> {
    bytes.try_into().map_err(|_| Status::invalid_argument(format!("{field}: expected 16 bytes")))
}
