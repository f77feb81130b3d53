//! Assembles a cluster member: its Raft consensus, the actors around it, and the gRPC services that
//! it offers to other members. The main actors are the grantor, which grants license units to
//! engines (the licensed programs), and the allocator, which divides the units among the nodes
//! while this node leads.
//!
//! `leasehold-server` runs the actors and adds the listeners. They are separate because a
//! simulation of several members in one process needs no listeners.

use std::sync::Arc;

use leasehold_actor::CancellationToken;
use leasehold_clock::Clock;
use leasehold_consensus::{Consensus, Peer, PeerCertificateExtractor};
use leasehold_history::calendar::Calendar;
use leasehold_ledger::cloud::DAY_MS;
use leasehold_ledger::command::Announcement;
use leasehold_ledger::time::{Moment, Timings};
use leasehold_storage::MembershipStore;
use leasehold_transport::{ClientRegistry, Pseudonyms};
use leasehold_vendor_client::RejectedProxyCredentials;
use leasehold_wire::internal::v1::desk_server::DeskServer;
use leasehold_wire::internal::v1::history_server::HistoryServer;
use leasehold_wire::internal::v1::membership_server::MembershipServer;
use leasehold_wire::internal::v1::steward_server::StewardServer;
use leasehold_wire::internal::v1::survey_server::SurveyServer;
use tokio::sync::Mutex;
use tonic::service::Routes;

use crate::actors::allocator::AllocatorTask;
use crate::actors::allocator::handle::allocator_mailbox;
use crate::actors::audit::{AuditInbox, audit_mailbox};
use crate::actors::grantor::handle::{GrantorHandle, grantor_mailbox};
use crate::actors::grantor::{GrantorIdentity, GrantorTask};
use crate::actors::history::{HistoryInbox, history_mailbox};
use crate::actors::journal::{JournalInbox, journal_mailbox};
use crate::actors::node_context::NodeContext;
use crate::actors::proposals::{ProposalsTask, proposals_actor};
use crate::announcer::Announcer;
use crate::bootstrap::Bootstrapper;
use crate::formation::{Formation, FormationTask};
use crate::membership::Membership;
use crate::observations::Observations;
use crate::peers::{Dialer, Peers};
use crate::purpose::Purpose;
use crate::removal_signal::{Removal, RemovalSignal};
use crate::salvage::JOURNAL_BYTES_MAX;
use crate::services::members::MembershipService;
use crate::services::peers::PeerService;

/// The inputs of [`Member::new`].
pub struct MemberParts {
    pub peer: Peer,
    pub identity: GrantorIdentity,
    pub purpose: Purpose,
    pub clock: Clock,
    pub calendar: Calendar,
    pub consensus: Consensus,
    pub dialer: Dialer,
    /// Records on disk whether the node bootstraps, joins or belongs to a cluster.
    pub directory: Arc<Mutex<dyn MembershipStore>>,
    /// `None`: operators found and join the cluster.
    pub formation: Option<Formation>,
    /// How the listeners hide the names and addresses of engines. `None`: they don't.
    pub pseudonyms: Option<Pseudonyms>,
    pub clients: ClientRegistry,
}

/// The handles of a member's parts; cheap to clone.
#[derive(Clone)]
pub struct Member {
    pub consensus: Consensus,
    pub grantor: GrantorHandle,
    pub membership: Membership,
    pub context: NodeContext,
}

/// The actors behind the handles. The caller runs them.
pub struct MemberTasks {
    pub grantor: GrantorTask,
    pub allocator: AllocatorTask,
    pub proposals: ProposalsTask,
    /// The mailbox of the journal actor, which saves billable usage. The server creates that actor,
    /// because the server opens the journal's files. Simulated members run without a journal actor.
    pub journal: JournalInbox,
    /// The same for the audit trail and the history of use.
    pub audit: AuditInbox,
    pub history: HistoryInbox,
}

impl Member {
    /// Creates all handles first, then the actors that use them.
    #[must_use]
    pub fn new(parts: MemberParts) -> (Self, MemberTasks) {
        let MemberParts {
            peer,
            identity,
            purpose,
            clock,
            calendar,
            consensus,
            dialer,
            directory,
            formation,
            pseudonyms,
            clients,
        } = parts;
        let node = identity.config.node;
        // `lost_checkout_ttl_ms` is set only if this node was restored from a backup.
        let restored_process = identity.lost_checkout_ttl_ms.map(|_| identity.process);
        let processes =
            identity.former_processes.iter().copied().chain([identity.process]).collect();
        let (proposals, proposals_task) = proposals_actor(consensus.clone());
        let (allocator, allocator_inbox) = allocator_mailbox(consensus.clone());
        let (grantor, grantor_inbox) = grantor_mailbox();
        let (journal, journal_inbox) = journal_mailbox();
        let (audit, audit_inbox) = audit_mailbox();
        let (history, history_inbox) = history_mailbox();
        let context = NodeContext {
            node,
            clock: clock.clone(),
            purpose,
            rejected_proxy_credentials: RejectedProxyCredentials::default(),
            consensus: consensus.clone(),
            proposals,
            allocator,
            grantor: grantor.clone(),
            journal,
            audit,
            history,
            peers: Peers::new(consensus.clone(), dialer.clone()),
            removal_signal: RemovalSignal::default(),
            first_survey: CancellationToken::new(),
            pseudonyms,
            clients,
            observations: Observations::new(identity.config.site.clone(), Moment(clock.now())),
            calendar,
            formation,
        };
        let tasks = MemberTasks {
            grantor: GrantorTask::new(grantor_inbox, identity, clock.clone(), context.clone()),
            allocator: AllocatorTask::new(allocator_inbox, clock, context.clone()),
            proposals: proposals_task,
            journal: journal_inbox,
            audit: audit_inbox,
            history: history_inbox,
        };
        let membership = Membership {
            node,
            peer,
            consensus: consensus.clone(),
            dialer,
            directory,
            context: context.clone(),
            restored_process,
            processes,
            change_lock: Arc::default(),
            is_stopping: Arc::default(),
            skipped_successors: Arc::default(),
            restart: CancellationToken::new(),
        };
        (Self { consensus, grantor, membership, context }, tasks)
    }

    /// The services for other nodes. `certificate_extractor` reads a sender's identity from its
    /// certificate.
    pub fn peer_services(&self, certificate_extractor: PeerCertificateExtractor) -> Routes {
        let membership = self.membership.clone();
        let joiner = membership.clone();
        let record_admission = Arc::new(move |cluster, generation| {
            let joiner = joiner.clone();
            Box::pin(async move { joiner.record_admission(cluster, generation).await }) as _
        });
        let peers = PeerService { context: self.context.clone() };
        let members = MembershipService { peers: peers.clone(), membership };
        // On the wire, `Steward` is the allocator, `Desk` the grantor, and `Survey` the fan-out
        // queries.
        Routes::new(self.consensus.peer_service(certificate_extractor, record_admission))
            .add_service(StewardServer::new(peers.clone()))
            .add_service(DeskServer::new(peers.clone()))
            .add_service(SurveyServer::new(peers.clone()))
            .add_service(HistoryServer::new(peers))
            .add_service(
                MembershipServer::new(members).max_decoding_message_size(JOURNAL_BYTES_MAX),
            )
    }

    /// Creates the actor that announces this start to the cluster.
    #[must_use]
    pub fn announcer(&self, announcement: Announcement) -> Announcer {
        Announcer { context: self.context.clone(), announcement }
    }

    /// Creates the bootstrapper of a cluster with this node as its first member. `timings` are used
    /// if the operator gives none.
    #[must_use]
    pub fn bootstrapper(&self, timings: Timings) -> Bootstrapper {
        Bootstrapper {
            node: self.context.node,
            peer: self.membership.peer.clone(),
            default_timings: timings,
            contact_day_ms: DAY_MS,
            consensus: self.consensus.clone(),
            proposals: self.context.proposals.clone(),
            directory: Arc::clone(&self.membership.directory),
        }
    }

    /// Creates the actor that founds or joins a cluster. `None` if the node has no list of members.
    #[must_use]
    pub fn formation_task(&self, timings: Timings) -> Option<FormationTask> {
        Some(FormationTask {
            formation: self.context.formation.clone()?,
            membership: self.membership.clone(),
            bootstrapper: self.bootstrapper(timings),
        })
    }

    /// Waits until a recovery needs this node to start anew.
    pub async fn wait_until_restart(&self) {
        self.membership.restart.cancelled().await;
    }

    /// Waits until the cluster removes this node, and returns the reason.
    pub async fn wait_until_removed(&self) -> Removal {
        self.context.removal_signal.wait().await
    }
}
