//! What makes a process a member of a cluster: its consensus, the actors around it, and the
//! services that it offers to other members. The listeners are a layer above this one, because a
//! simulation of several members in one process needs none.

use std::sync::Arc;

use leasehold_clock::Clock;
use leasehold_cloud::RefusedPassword;
use leasehold_consensus::{Certified, Consensus, Peer};
use leasehold_core::ledger::cloud::DAY_MS;
use leasehold_core::ledger::command::Announcement;
use leasehold_core::time::{Moment, Timings};
use leasehold_proto::internal::v1::desk_server::DeskServer;
use leasehold_proto::internal::v1::history_server::HistoryServer;
use leasehold_proto::internal::v1::membership_server::MembershipServer;
use leasehold_proto::internal::v1::steward_server::StewardServer;
use leasehold_proto::internal::v1::survey_server::SurveyServer;
use leasehold_storage::Stamped;
use tokio::sync::Mutex;
use tonic::service::Routes;

use crate::actors::audit::{AuditInbox, audit_mailbox};
use crate::actors::desk::handle::{DeskHandle, desk_mailbox};
use crate::actors::desk::{DeskIdentity, DeskTask};
use crate::actors::history::{HistoryInbox, history_mailbox};
use crate::actors::journal::{JournalInbox, journal_mailbox};
use crate::actors::proposals::{ProposalsTask, proposals};
use crate::actors::reach::Reach;
use crate::actors::steward::StewardTask;
use crate::actors::steward::handle::steward_mailbox;
use crate::announcer::Announcer;
use crate::calendar::Calendar;
use crate::expulsion::Expulsion;
use crate::founding::Founder;
use crate::membership::Membership;
use crate::observations::Observations;
use crate::peers::{Dialer, Peers};
use crate::services::members::MembershipService;
use crate::services::peers::PeerService;

/// What a member is made of.
pub struct Materials {
    pub peer: Peer,
    pub identity: DeskIdentity,
    /// Whether this node is a restored copy that never reports to the vendor.
    pub is_rehearsal: bool,
    pub clock: Clock,
    pub calendar: Calendar,
    pub consensus: Consensus,
    pub dialer: Dialer,
    /// Records on disk whether the node founds, joins or belongs to a cluster.
    pub directory: Arc<Mutex<dyn Stamped>>,
}

/// The handles of a member's parts; cheap to clone.
#[derive(Clone)]
pub struct Member {
    pub consensus: Consensus,
    pub desk: DeskHandle,
    pub membership: Membership,
    pub(crate) reach: Reach,
}

/// The actors behind the handles. The caller runs them.
pub struct Tasks {
    pub desk: DeskTask,
    pub steward: StewardTask,
    pub proposals: ProposalsTask,
    /// The mailbox of the journal actor. The node makes that actor, because it opens the
    /// journal's disk. Simulated members run without a journal actor.
    pub journal: JournalInbox,
    /// The same for the audit trail and the history of use.
    pub audit: AuditInbox,
    pub history: HistoryInbox,
}

impl Member {
    /// Makes all handles first, then the actors that use them.
    #[must_use]
    pub fn new(materials: Materials) -> (Self, Tasks) {
        let Materials {
            peer,
            identity,
            is_rehearsal,
            clock,
            calendar,
            consensus,
            dialer,
            directory,
        } = materials;
        let node = identity.desk.node;
        let restored = identity.lost_checkout_ttl_ms.map(|_| identity.process);
        let (proposals, proposals_task) = proposals(consensus.clone());
        let (steward, steward_inbox) = steward_mailbox();
        let (desk, desk_inbox) = desk_mailbox();
        let (journal, journal_inbox) = journal_mailbox();
        let (audit, audit_inbox) = audit_mailbox();
        let (history, history_inbox) = history_mailbox();
        let reach = Reach {
            node,
            clock: clock.clone(),
            is_rehearsal,
            refused_password: RefusedPassword::default(),
            consensus: consensus.clone(),
            proposals,
            steward,
            desk: desk.clone(),
            journal,
            audit,
            history,
            peers: Peers::new(consensus.clone(), dialer.clone()),
            expulsion: Expulsion::default(),
            observations: Observations::new(identity.desk.site.clone(), Moment(clock.now())),
            calendar,
        };
        let tasks = Tasks {
            desk: DeskTask::new(desk_inbox, identity, clock.clone(), reach.clone()),
            steward: StewardTask::new(steward_inbox, clock, reach.clone()),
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
            reach: reach.clone(),
            restored,
            changing: Arc::default(),
            is_stopping: Arc::default(),
        };
        (Self { consensus, desk, membership, reach }, tasks)
    }

    /// The services for other nodes. `certified` reads a sender's identity from its certificate.
    pub fn peer_services(&self, certified: Certified) -> Routes {
        let membership = self.membership.clone();
        let joiner = membership.clone();
        let record_admission = Arc::new(move |cluster, generation| {
            let joiner = joiner.clone();
            Box::pin(async move { joiner.admitted(cluster, generation).await }) as _
        });
        let peers = PeerService { reach: self.reach.clone() };
        let members = MembershipService { peers: peers.clone(), membership };
        Routes::new(self.consensus.peer_service(certified, record_admission))
            .add_service(StewardServer::new(peers.clone()))
            .add_service(DeskServer::new(peers.clone()))
            .add_service(SurveyServer::new(peers.clone()))
            .add_service(HistoryServer::new(peers))
            .add_service(MembershipServer::new(members))
    }

    /// Makes the actor that announces this start to the cluster.
    #[must_use]
    pub fn announcer(&self, announcement: Announcement) -> Announcer {
        Announcer { reach: self.reach.clone(), announcement }
    }

    /// Makes the founder of a cluster with this node as its first member. `timings` are used if
    /// the operator gives none.
    #[must_use]
    pub fn founder(&self, timings: Timings) -> Founder {
        Founder {
            node: self.reach.node,
            peer: self.membership.peer.clone(),
            timings,
            contact_day_ms: DAY_MS,
            consensus: self.consensus.clone(),
            proposals: self.reach.proposals.clone(),
            directory: Arc::clone(&self.membership.directory),
        }
    }

    /// Waits until the cluster removes this node, and returns the reason.
    pub async fn expelled(&self) -> String {
        self.reach.expulsion.reason().await
    }
}
