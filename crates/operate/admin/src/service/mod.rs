//! The gRPC services of the operators' API, which the command line and the dashboard call.
//!
//! This file implements the `Admin` service: bootstrap, status, membership, timings, the event
//! stream, and entitlements (the vendor's signed list of the cluster's licenses). The public
//! submodules implement the other services.
//!
//! Reads come from the *ledger*, the Raft state machine, as this node has applied it, so they may
//! be stale. Writes are committed to the Raft log, most of them as an *order* with the operator's
//! name and reason. `was_so` in a response means that there was nothing to change. Roles are
//! checked before a request gets here, in [`access`](crate::access).

pub(crate) mod access_status;
pub mod audit;
pub(crate) mod callers;
pub mod certification;
mod changes;
pub(crate) mod client_certificates;
pub mod cloud;
pub mod dashboard;
pub mod engines;
mod entitlement_preview;
mod events;
pub mod failover;
pub mod history;
pub(crate) mod isolation;
mod leader;
mod level;
mod orders;
mod placement;
pub mod policy;
mod pool_status;
mod preview;
pub mod recovery;
pub(crate) mod sets;
pub(crate) mod status;
pub mod tenant_usage;
pub mod tenants;
mod timings;
mod two_sites;
pub mod usage;
mod vendor_file;
mod what_if;

use std::time::Duration;

use events::wire_event;
use leasehold_actor::CancellationToken;
use leasehold_clock::Clock;
use leasehold_consensus::Consensus;
use leasehold_ledger::Ledger;
use leasehold_ledger::cloud::DAY_MS;
use leasehold_ledger::command::Command;
use leasehold_ledger::id::NodeId;
use leasehold_ledger::time::Moment;
use leasehold_node::actors::node_context::NodeContext;
use leasehold_node::bootstrap::{BootstrapError, Bootstrapper};
use leasehold_node::certificates::Certificates;
use leasehold_node::formation::Formation;
use leasehold_node::membership::{Membership, MembershipChange};
use leasehold_node::retry::{JOIN_TIMEOUT, retry_during_election, was_not_executed};
use leasehold_storage::MembershipState;
use leasehold_types::entitlement::{Entitlement, EntitlementError, key_id};
use leasehold_types::limits::TRUSTED_KEYS_MAX;
use leasehold_wire::v1::admin_server::Admin;
use leasehold_wire::v1::preview_change_request::Change;
use leasehold_wire::{parse_field, v1};
use orders::{carry_out, commit_with_retry, parse_order, wait_until_applied};
use preview::Trial;
use status::StatusSources;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};
use vendor_file::parse_envelope;

use crate::problems::members::kept_units_notice;

/// How many events are buffered for one reader. A slow reader gets backpressure: the stream waits.
const EVENTS_BUFFER_CAPACITY: usize = 64;
/// The longest delay before a reader that follows the event stream gets a new event.
const FOLLOW_POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub struct AdminService {
    pub clock: Clock,
    pub context: NodeContext,
    pub bootstrapper: Bootstrapper,
    pub membership: Membership,
    pub certificates: Certificates,
    /// Ends the streams of readers that follow the events.
    pub stop: CancellationToken,
}

/// Why founding a cluster at this node is probably a mistake. `None` if nothing speaks against it.
fn objection_to_founding(context: &NodeContext) -> Option<String> {
    let consensus = &context.consensus;
    if consensus.membership_state() != MembershipState::Fresh {
        return None;
    }
    let called_by = |cluster| {
        format!(
            "cluster {cluster} has a member at this address, and has called it in the last minute: let this node join that cluster"
        )
    };
    let forms_itself = |formation: &Formation| {
        let reason = formation.waiting_for().unwrap_or_default();
        format!(
            "this node has a section [cluster], so it needs no `cluster init`. It waits: {reason}"
        )
    };
    (consensus.lost_membership().map(|lost| lost.to_string()))
        .or_else(|| context.formation.as_ref().map(forms_itself))
        .or_else(|| consensus.recent_caller().map(called_by))
}

#[tonic::async_trait]
impl Admin for AdminService {
    async fn init_cluster(
        &self,
        request: Request<v1::InitClusterRequest>,
    ) -> Result<Response<v1::InitClusterResponse>, Status> {
        let v1::InitClusterRequest { timings, trusted_keys: keys, reason, contact_day_ms, force } =
            request.get_ref();
        if let Some(objection) = objection_to_founding(&self.context).filter(|_| !force) {
            return Err(Status::failed_precondition(format!(
                "{objection}. To found a second, separate cluster at this address, add --force"
            )));
        }
        let timings =
            timings.map(|wire| timings::timings_from_wire(wire, self.bootstrapper.default_timings));
        let order = parse_order(&request, reason)?;
        // The length of a day in the limit on days without contact with the vendor. Only test
        // clusters shorten it.
        let contact_day_ms = if *contact_day_ms == 0 { DAY_MS } else { *contact_day_ms };
        let bootstrapper = Bootstrapper { contact_day_ms, ..self.bootstrapper.clone() };
        let bootstrapped = bootstrapper.bootstrap(timings, parse_trusted_keys(keys)?, &order).await;
        let cluster = bootstrapped.map_err(|error| bootstrap_error_to_status(&error))?;
        tracing::info!(%cluster, "this node has founded the cluster");
        Ok(Response::new(v1::InitClusterResponse { cluster_id: cluster.0.to_vec().into() }))
    }

    async fn status(
        &self,
        request: Request<v1::StatusRequest>,
    ) -> Result<Response<v1::StatusResponse>, Status> {
        let sources = StatusSources::gather(&self.context, &self.clock).await;
        let status =
            status::build_status(&self.context, &sources, &self.certificates, *request.get_ref());
        Ok(Response::new(status))
    }

    async fn show_leader(
        &self,
        request: Request<v1::ShowLeaderRequest>,
    ) -> Result<Response<v1::ShowLeaderResponse>, Status> {
        Ok(Response::new(
            leader::build_response(&self.context, &self.clock, *request.get_ref()).await,
        ))
    }

    async fn list_members(
        &self,
        _request: Request<v1::ListMembersRequest>,
    ) -> Result<Response<v1::ListMembersResponse>, Status> {
        let members = self.context.consensus.read(|replica| leader::members(&replica.ledger));
        Ok(Response::new(v1::ListMembersResponse { members }))
    }

    async fn list_sets(
        &self,
        _request: Request<v1::ListSetsRequest>,
    ) -> Result<Response<v1::ListSetsResponse>, Status> {
        let today = self.context.calendar.today();
        let mut list =
            self.context.consensus.read_copy(|replica| sets::list_sets(&replica.ledger, today));
        isolation::mark_activated(
            &mut list.sets,
            &self.context.grantor.subscribe_status().borrow(),
        );
        Ok(Response::new(list))
    }

    async fn install_entitlement(
        &self,
        request: Request<v1::InstallEntitlementRequest>,
    ) -> Result<Response<v1::InstallEntitlementResponse>, Status> {
        let v1::InstallEntitlementRequest { entitlement, reason, force } = request.get_ref();
        let envelope = parse_envelope(entitlement)?;
        let order = parse_order(&request, reason)?;
        // The ledger validates the entitlement, too. Checking it here first keeps an invalid one
        // out of the log.
        let serial = self.check_entitlement(&envelope, *force)?;
        // The version of the parsing rules that all members support.
        let parser = self.context.consensus.read(|replica| replica.ledger.entitlement_parser());
        let install = Command::InstallEntitlement { envelope, parser };
        let was_so = carry_out(&self.context, order, install).await?;
        if !was_so {
            tracing::info!(serial, "an operator has installed an entitlement");
        }
        Ok(Response::new(v1::InstallEntitlementResponse { serial, was_so }))
    }

    async fn preview_entitlement(
        &self,
        request: Request<v1::PreviewEntitlementRequest>,
    ) -> Result<Response<v1::PreviewEntitlementResponse>, Status> {
        let envelope = parse_envelope(&request.get_ref().entitlement)?;
        // A preview changes nothing, so it needs no confirmation by `--force`.
        let force = true;
        self.check_entitlement(&envelope, force)?;
        let parser = self.context.consensus.read(|replica| replica.ledger.entitlement_parser());
        let trial =
            Trial::run(&self.context, &[Command::InstallEntitlement { envelope, parser }]).await?;
        let mut response = entitlement_preview::build_preview(&trial.before, &trial.after);
        response.preview = Some(trial.preview(response.warnings.clone()));
        Ok(Response::new(response))
    }

    async fn show_entitlement(
        &self,
        _request: Request<v1::ShowEntitlementRequest>,
    ) -> Result<Response<v1::ShowEntitlementResponse>, Status> {
        let response = self.context.consensus.read_copy(|replica| {
            let ledger = &replica.ledger;
            let installed = ledger.installed_entitlement()?;
            let entitlement = &installed.entitlement;
            Some(v1::ShowEntitlementResponse {
                serial: entitlement.serial,
                cluster_id: entitlement.cluster.0.to_vec().into(),
                entitlement: installed.envelope.clone().into(),
                signed_by: self.find_signer(&installed.envelope, replica),
                issued: entitlement.issued.to_string(),
                customer: entitlement.customer.clone(),
                contact_days: entitlement.contact_days,
                sets: sets::wire_sets(ledger),
            })
        });
        response.map(Response::new).ok_or_else(|| {
            Status::not_found("no entitlement is installed: run `leasehold entitlement install`")
        })
    }

    async fn join_cluster(
        &self,
        request: Request<v1::JoinClusterRequest>,
    ) -> Result<Response<v1::JoinClusterResponse>, Status> {
        let v1::JoinClusterRequest { via, reason } = request.get_ref();
        let order = parse_order(&request, reason)?;
        let was_so = self.context.members().contains(&self.context.node);
        let attempt = async || Ok(self.membership.join(via, &order).await?);
        let cluster = retry_during_election(JOIN_TIMEOUT, was_not_executed, attempt).await?;
        tracing::info!(%cluster, "this node has joined the cluster");
        let warnings = self.new_node_warnings(self.context.node).await;
        Ok(Response::new(v1::JoinClusterResponse {
            cluster_id: cluster.0.to_vec().into(),
            warnings,
            was_so,
        }))
    }

    async fn add_node(
        &self,
        request: Request<v1::AddNodeRequest>,
    ) -> Result<Response<v1::AddNodeResponse>, Status> {
        let v1::AddNodeRequest { peer_address, reason } = request.get_ref();
        let order = parse_order(&request, reason)?;
        let members = self.context.members();
        let attempt = async || Ok(self.membership.invite(peer_address, &order).await?);
        let node = retry_during_election(JOIN_TIMEOUT, was_not_executed, attempt).await?;
        let warnings = self.new_node_warnings(node).await;
        Ok(Response::new(v1::AddNodeResponse {
            node_id: node.0,
            warnings,
            was_so: members.contains(&node),
        }))
    }

    async fn promote_node(
        &self,
        request: Request<v1::PromoteNodeRequest>,
    ) -> Result<Response<v1::PromoteNodeResponse>, Status> {
        let v1::PromoteNodeRequest { node_id, reason } = request.get_ref();
        let order = parse_order(&request, reason)?;
        let is_new =
            self.membership.change(NodeId(*node_id), MembershipChange::Promote, order).await?;
        Ok(Response::new(v1::PromoteNodeResponse { was_so: !is_new }))
    }

    async fn remove_node(
        &self,
        request: Request<v1::RemoveNodeRequest>,
    ) -> Result<Response<v1::RemoveNodeResponse>, Status> {
        let v1::RemoveNodeRequest { node_id, reason } = request.get_ref();
        let order = parse_order(&request, reason)?;
        let audit_entry = request.extensions().get::<v1::AuditEntry>().cloned();
        let removal = self.membership.hand_over_and_remove(NodeId(*node_id), order, audit_entry);
        let (was_member, mut warnings) = removal.await?;
        let kept = |ledger: &Ledger| kept_units_notice(ledger, NodeId(*node_id));
        warnings.extend(self.context.consensus.read(|replica| kept(&replica.ledger)));
        Ok(Response::new(v1::RemoveNodeResponse { warnings, was_so: !was_member }))
    }

    async fn fence_node(
        &self,
        request: Request<v1::FenceNodeRequest>,
    ) -> Result<Response<v1::FenceNodeResponse>, Status> {
        let v1::FenceNodeRequest { node_id, powered_off, reason, gone } = request.get_ref();
        let order = parse_order(&request, reason)?;
        let node = NodeId(*node_id);
        let consensus = &self.context.consensus;
        if *gone {
            let was_so =
                !self.membership.change(node, MembershipChange::DeclareGone, order).await?;
            wait_until_applied(consensus, |ledger| !ledger.holds_unlimited(node)).await;
            return Ok(Response::new(v1::FenceNodeResponse { warnings: Vec::new(), was_so }));
        }
        let change = MembershipChange::Fence { powered_off: *powered_off };
        let was_so = !self.membership.change(node, change, order).await?;
        let kept = consensus.read(|replica| kept_units_notice(&replica.ledger, node));
        Ok(Response::new(v1::FenceNodeResponse { warnings: Vec::from_iter(kept), was_so }))
    }

    async fn unfence_node(
        &self,
        request: Request<v1::UnfenceNodeRequest>,
    ) -> Result<Response<v1::UnfenceNodeResponse>, Status> {
        let v1::UnfenceNodeRequest { node_id, reason } = request.get_ref();
        let order = parse_order(&request, reason)?;
        let is_new =
            self.membership.change(NodeId(*node_id), MembershipChange::Unfence, order).await?;
        Ok(Response::new(v1::UnfenceNodeResponse { was_so: !is_new }))
    }

    async fn step_down(
        &self,
        request: Request<v1::StepDownRequest>,
    ) -> Result<Response<v1::StepDownResponse>, Status> {
        let v1::StepDownRequest { node_id, reason } = request.get_ref();
        let order = parse_order(&request, reason)?;
        let is_new =
            self.membership.change(NodeId(*node_id), MembershipChange::StepDown, order).await?;
        Ok(Response::new(v1::StepDownResponse { was_so: !is_new }))
    }

    async fn set_node_address(
        &self,
        request: Request<v1::SetNodeAddressRequest>,
    ) -> Result<Response<v1::SetNodeAddressResponse>, Status> {
        let v1::SetNodeAddressRequest { node_id, peer_address, reason } = request.get_ref();
        let change = MembershipChange::SetAddress {
            peer_address: parse_field("peer_address", peer_address)?,
        };
        let is_new = self
            .membership
            .change(NodeId(*node_id), change, parse_order(&request, reason)?)
            .await?;
        Ok(Response::new(v1::SetNodeAddressResponse { was_so: !is_new }))
    }

    async fn show_timings(
        &self,
        _request: Request<v1::ShowTimingsRequest>,
    ) -> Result<Response<v1::ShowTimingsResponse>, Status> {
        let response =
            self.context.consensus.read(|replica| timings::build_response(&replica.ledger));
        response.map(Response::new).ok_or_else(not_bootstrapped)
    }

    async fn set_timings(
        &self,
        request: Request<v1::SetTimingsRequest>,
    ) -> Result<Response<v1::SetTimingsResponse>, Status> {
        let change = Change::SetTimings(request.get_ref().clone());
        let was_so =
            changes::make(&self.context, &request, &request.get_ref().reason, change).await?;
        let timings = self.context.consensus.read(|replica| replica.ledger.timings());
        let warnings = timings.and_then(timings::restore_warning).into_iter().collect();
        Ok(Response::new(v1::SetTimingsResponse { warnings, was_so }))
    }

    async fn list_outages(
        &self,
        _request: Request<v1::ListOutagesRequest>,
    ) -> Result<Response<v1::ListOutagesResponse>, Status> {
        let list = self.context.consensus.read(|replica| callers::list_outages(&replica.ledger));
        list.map(Response::new).ok_or_else(not_bootstrapped)
    }

    async fn acknowledge_outages(
        &self,
        request: Request<v1::AcknowledgeOutagesRequest>,
    ) -> Result<Response<v1::AcknowledgeOutagesResponse>, Status> {
        callers::acknowledge_outages(&self.context, &request).await.map(Response::new)
    }

    async fn show_level(
        &self,
        _request: Request<v1::ShowLevelRequest>,
    ) -> Result<Response<v1::ShowLevelResponse>, Status> {
        let is_leader = self.context.leader_id().await == Some(self.context.node);
        let now = Moment(self.clock.now());
        let response =
            self.context.consensus.read(|replica| level::build_response(replica, now, is_leader));
        response.map(Response::new).ok_or_else(not_bootstrapped)
    }

    async fn raise_level(
        &self,
        _request: Request<v1::RaiseLevelRequest>,
    ) -> Result<Response<v1::RaiseLevelResponse>, Status> {
        let consensus = &self.context.consensus;
        if consensus.read(|replica| replica.ledger.bootstrap_config().is_none()) {
            return Err(not_bootstrapped());
        }
        let raise = consensus.read(level::raise_command);
        let is_unchanged = raise.is_none();
        if let Some(raise) = raise {
            let previous_level = consensus.read(|replica| replica.ledger.level());
            commit_with_retry(&self.context, raise)
                .await?
                .map_err(|refusal| self.context.refusal_status(&refusal))?;
            wait_until_applied(consensus, |ledger| ledger.level() > previous_level).await;
        }
        Ok(Response::new(v1::RaiseLevelResponse { was_so: is_unchanged }))
    }

    type EventsStream = ReceiverStream<Result<v1::EventsResponse, Status>>;

    async fn events(
        &self,
        request: Request<v1::EventsRequest>,
    ) -> Result<Response<Self::EventsStream>, Status> {
        let v1::EventsRequest { since, follow } = request.into_inner();
        let (sender, events) = mpsc::channel(EVENTS_BUFFER_CAPACITY);
        let consensus = self.context.consensus.clone();
        let stop = self.stop.clone();
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = stop.cancelled() => {}
                () = send_events(&consensus, &sender, since, follow) => {}
            }
        });
        Ok(Response::new(ReceiverStream::new(events)))
    }
}

/// Sends all events after number `since`. With `follow`, this then sends new events until the
/// reader disconnects.
async fn send_events(
    consensus: &Consensus,
    sender: &mpsc::Sender<Result<v1::EventsResponse, Status>>,
    since: u64,
    follow: bool,
) {
    let mut last_sent = since;
    let mut applied = consensus.subscribe_applied();
    loop {
        let new_events: Vec<v1::Event> = consensus.read(|replica| {
            let events = replica.ledger.events().filter(|event| event.number > last_sent);
            events.map(|event| wire_event(&replica.ledger, event)).collect()
        });
        for event in new_events {
            last_sent = event.number;
            if sender.send(Ok(v1::EventsResponse { event: Some(event) })).await.is_err() {
                return;
            }
        }
        if !follow {
            return;
        }
        tokio::select! {
            () = sender.closed() => return,
            changed = tokio::time::timeout(FOLLOW_POLL_INTERVAL, applied.changed()) => {
                // The channel is closed, so the consensus has stopped.
                if matches!(changed, Ok(Err(_))) {
                    return;
                }
            }
        }
    }
}

impl AdminService {
    /// Warnings about the cluster's fault tolerance after `node` has joined.
    async fn new_node_warnings(&self, node: NodeId) -> Vec<String> {
        let consensus = &self.context.consensus;
        // Wait until the new node has received the ledger and announced its addresses, which takes
        // only moments. After that, clients can discover the node.
        let has_announced =
            |ledger: &Ledger| ledger.node(node).is_some_and(|record| record.announced.is_some());
        wait_until_applied(consensus, has_announced).await;
        let warning =
            consensus.read(|replica| what_if::half_of_votes_warning(&replica.ledger, node));
        warning.into_iter().collect()
    }

    /// Validates the entitlement in the signed `envelope`. Returns its serial.
    ///
    /// An entitlement limits how many days the cluster may go without contact with the vendor. If
    /// the cluster has already exceeded the new limit, installing would stop all new grants. So the
    /// entitlement is then rejected, unless `force` is set.
    fn check_entitlement(&self, envelope: &[u8], force: bool) -> Result<u64, Status> {
        self.context.consensus.read(|replica| {
            let ledger = &replica.ledger;
            let bootstrap_config = ledger.bootstrap_config().ok_or_else(not_bootstrapped)?;
            let installed = ledger.installed_entitlement();
            if let Some(installed) = installed.filter(|installed| installed.envelope == envelope) {
                return Ok(installed.entitlement.serial);
            }
            let newer_than = ledger.entitlement_serial();
            let signers = ledger.entitlement_signers();
            let parser = ledger.entitlement_parser();
            let cluster = bootstrap_config.cluster;
            let opened =
                Entitlement::open_with_parser(parser, envelope, &signers, cluster, newer_than);
            if opened.is_err() && Entitlement::open(envelope, &signers, cluster, newer_than).is_ok() {
                return Err(Status::failed_precondition(
                    "this entitlement needs a higher format level: finish the upgrade of all nodes first",
                ));
            }
            let entitlement = opened
                .map_err(|error: EntitlementError| Status::invalid_argument(error.to_string()))?;
            let days = entitlement.contact_days;
            if !force && ledger.would_contact_lapse_with(days) {
                return Err(Status::failed_precondition(format!(
                    "there was no reply from the vendor for longer than the {days} days that this entitlement allows: nodes \
                     would grant no new licenses from now on. If you want that, add --force"
                )));
            }
            Ok(entitlement.serial)
        })
    }

    /// Returns the trusted key that `envelope` names as its signer, without verifying the
    /// signature. Empty if the envelope names no trusted key.
    fn find_signer(&self, envelope: &[u8], replica: &leasehold_ledger::Replica) -> bytes::Bytes {
        let Ok(unverified) = Entitlement::decode_unverified(envelope) else {
            return bytes::Bytes::new();
        };
        // The vendor's root keys sign entitlements until its first set of signing keys is
        // installed. The installed entitlement may be from that time, so search both.
        let mut keys = replica.ledger.entitlement_signers();
        keys.extend(replica.ledger.root_keys());
        let signer = keys.iter().find(|key| unverified.key_ids.contains(&key_id(key)));
        signer.map(|key| bytes::Bytes::copy_from_slice(key)).unwrap_or_default()
    }
}

fn parse_trusted_keys(keys: &[bytes::Bytes]) -> Result<Vec<[u8; 32]>, Status> {
    if keys.is_empty() || keys.len() > TRUSTED_KEYS_MAX {
        return Err(Status::invalid_argument(format!(
            "trusted_keys: {} keys, expected 1 to {TRUSTED_KEYS_MAX} of the vendor's public keys",
            keys.len()
        )));
    }
    let parsed = keys.iter().map(|key| {
        <[u8; 32]>::try_from(&key[..]).map_err(|_| {
            let length = key.len();
            Status::invalid_argument(format!("trusted_keys: a key of {length} bytes, expected 32"))
        })
    });
    parsed.collect()
}

pub(crate) fn not_bootstrapped() -> Status {
    Status::failed_precondition(
        "this node belongs to no cluster yet: `leasehold status` says whether to run `leasehold cluster init`",
    )
}

fn bootstrap_error_to_status(error: &BootstrapError) -> Status {
    match error {
        BootstrapError::AlreadyBootstrapped { .. } => Status::already_exists(error.to_string()),
        BootstrapError::Refused { .. } => Status::invalid_argument(error.to_string()),
        BootstrapError::Failed { .. } => Status::unavailable(error.to_string()),
    }
}
