//! Forms a cluster from a static list of members, without an operator. A node with a section
//! `[cluster]` runs this task from its start until it votes.
//!
//! ```text
//!  ask each listed address ─▶ planner ─▶ found   as `leasehold cluster init` does
//!          ▲                     ├─────▶ join    as `leasehold cluster join` does, and in place of
//!          └─────── wait ────────┘               the member that this node was before it lost its disk
//! ```
//!
//! The task keeps no state. It continues after a crash from what the data directory has recorded.

mod planner;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::future::join_all;
use leasehold_actor::{BoxError, CancellationToken};
use leasehold_ledger::Ledger;
use leasehold_ledger::command::OperatorOrder;
use leasehold_ledger::id::{Address, ClusterId, NodeId, ShortText};
use leasehold_storage::MembershipState;
use leasehold_transport::TlsFault;
use leasehold_wire::internal::v1 as wire;
use leasehold_wire::internal::v1::membership_client::MembershipClient;

use self::planner::{Answer, Description, FormationStep, Survey};
use crate::bootstrap::Bootstrapper;
use crate::membership::{Membership, MembershipError};
use crate::peers::DialError;

/// The pause between two attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The pause after a refusal, which lasts until an operator acts. Each attempt writes to the disk.
const REFUSAL_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// A cluster may have grown from a list of one, which names nobody to ask. So such a node founds only
/// after that cluster had the time to call it, which it does every 5 s.
const LONE_FOUNDER_DELAY: Duration = Duration::from_secs(7);
/// Enough for one round trip between any two sites.
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(2);

/// A node's list of members, and how far it has come with it. Clones share the progress.
#[derive(Clone, Debug)]
pub struct Formation {
    members: Arc<[Address]>,
    /// The vendor's keys, in case this node founds the cluster.
    trusted_keys: Arc<[[u8; 32]]>,
    progress: Arc<Mutex<Progress>>,
}

#[derive(Debug)]
struct Progress {
    waiting_for: Option<String>,
    first_listed_node: Option<NodeId>,
}

impl Formation {
    /// `members` has the node's own peer address, too.
    #[must_use]
    pub fn new(members: &[Address], trusted_keys: &[[u8; 32]]) -> Self {
        let waiting_for = Some("it asks the nodes in cluster.members for their cluster".to_owned());
        let progress = Arc::new(Mutex::new(Progress { waiting_for, first_listed_node: None }));
        Self { members: members.into(), trusted_keys: trusted_keys.into(), progress }
    }

    #[must_use]
    pub fn members(&self) -> &[Address] {
        &self.members
    }

    /// Whether this node has a vendor's key that the cluster was not founded with, and has not learned since.
    #[must_use]
    pub fn has_key_unknown_to(&self, ledger: &Ledger) -> bool {
        let Some(founding) = ledger.bootstrap_config() else { return false };
        let roots = ledger.root_keys();
        self.trusted_keys
            .iter()
            .any(|key| !founding.trusted_keys.contains(key) && !roots.contains(key))
    }

    /// Why the node has no vote yet. `None` once it has one.
    #[must_use]
    pub fn waiting_for(&self) -> Option<String> {
        self.progress().waiting_for.clone()
    }

    /// The node that last answered this one at the first address of the list.
    pub(crate) fn first_listed_node(&self) -> Option<NodeId> {
        self.progress().first_listed_node
    }

    /// Returns whether the reason is a new one.
    fn set_waiting_for(&self, reason: Option<&str>) -> bool {
        let former = std::mem::replace(&mut self.progress().waiting_for, reason.map(str::to_owned));
        former.as_deref() != reason
    }

    fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub struct FormationTask {
    pub(crate) formation: Formation,
    pub(crate) membership: Membership,
    pub(crate) bootstrapper: Bootstrapper,
}

/// Why an attempt has not given the node its vote.
enum Obstacle {
    Temporary(String),
    Refusal(String),
}

impl FormationTask {
    /// Works until the node votes, and then waits for `stop`.
    ///
    /// # Errors
    /// None.
    pub async fn run(self, stop: CancellationToken) -> Result<(), BoxError> {
        stop.run_until_cancelled(Box::pin(self.become_voter())).await;
        stop.cancelled().await;
        Ok(())
    }

    async fn become_voter(&self) {
        // The members are known only once the Raft core has answered.
        self.membership.consensus.ping_core().await;
        let is_fresh = self.membership.consensus.membership_state() == MembershipState::Fresh;
        if is_fresh && self.formation.members().len() == 1 {
            tokio::time::sleep(LONE_FOUNDER_DELAY).await;
        }
        while !self.is_voter() {
            let (reason, pause) = match self.advance().await {
                Ok(()) => continue,
                Err(Obstacle::Temporary(reason)) => (reason, RETRY_INTERVAL),
                Err(Obstacle::Refusal(reason)) => (reason, REFUSAL_RETRY_INTERVAL),
            };
            if self.formation.set_waiting_for(Some(&reason)) {
                tracing::info!("this node waits: {reason}");
            }
            tokio::time::sleep(pause).await;
        }
        self.formation.set_waiting_for(None);
    }

    /// A joint consensus still needs a quorum of the old voters, so it does not count.
    fn is_voter(&self) -> bool {
        let consensus = &self.membership.consensus;
        let status = consensus.committed_status();
        matches!(consensus.membership_state(), MembershipState::Member { .. })
            && status.voters.contains_key(&self.membership.node)
            && !status.is_joint
    }

    /// Takes one step. `Ok` means that the next one can follow at once.
    async fn advance(&self) -> Result<(), Obstacle> {
        let awaits_vote =
            || Obstacle::Temporary("it copies the log, and has no vote yet".to_owned());
        let Membership { node, consensus, .. } = &self.membership;
        let step = match consensus.membership_state() {
            MembershipState::Bootstrapping { .. } => FormationStep::Found,
            MembershipState::Fresh => self.plan(None).await?,
            MembershipState::Joining { cluster } => self.plan(Some(cluster)).await?,
            MembershipState::Member { .. }
                if consensus.committed_status().member(*node).is_some() =>
            {
                return Err(awaits_vote());
            }
            // The entry that admitted this node may have been lost with its leader. It asks again.
            MembershipState::Member { .. } => self.plan(None).await?,
        };
        match step {
            FormationStep::Found => self.found().await,
            FormationStep::Join { via } => {
                let members = self.formation.members();
                self.membership.join_by_list(via.as_str(), &self.order(), members).await?;
                Err(awaits_vote())
            }
            FormationStep::AbandonJoin => Ok(self.membership.abandon_join().await?),
            FormationStep::Wait { reason } => Err(Obstacle::Temporary(reason)),
        }
    }

    async fn found(&self) -> Result<(), Obstacle> {
        let trusted_keys = self.formation.trusted_keys.to_vec();
        let founded = self.bootstrapper.bootstrap(None, trusted_keys, &self.order()).await;
        let cluster = founded.map_err(|error| Obstacle::Refusal(error.to_string()))?;
        tracing::info!(%cluster, "this node has founded the cluster");
        Ok(())
    }

    async fn plan(&self, pending_join: Option<ClusterId>) -> Result<FormationStep, Obstacle> {
        let members = self.formation.members();
        let own_address =
            members.iter().find(|address| address.as_str() == self.membership.peer.address);
        let own_address = own_address
            .ok_or_else(|| Obstacle::Refusal("its address is not in cluster.members".to_owned()))?;
        let answers = join_all(members.iter().map(|address| self.ask(address))).await;
        let first = answers.first().and_then(|answer| answer.as_ref().ok());
        self.formation.progress().first_listed_node = first.map(|first| first.node);
        let answers = members.iter().zip(answers).collect();
        Ok(Survey { node: self.membership.node, own_address, pending_join, answers }.next_step())
    }

    async fn ask(&self, address: &Address) -> Answer {
        let Membership { node, consensus, dialer, .. } = &self.membership;
        let channel =
            dialer.connect(address.as_str(), consensus.expected_peer(None), DESCRIBE_TIMEOUT);
        let mut client = MembershipClient::new(channel.await.map_err(|error| explain(&error))?);
        let request = wire::DescribeRequest { node_id: node.0, ..wire::DescribeRequest::default() };
        match tokio::time::timeout(DESCRIBE_TIMEOUT, client.describe(request)).await {
            Ok(Ok(response)) => Ok(response.into_inner().into()),
            // A status has a `source` only if the connection failed, not if the other node sent it.
            Ok(Err(status)) if std::error::Error::source(&status).is_some() => Err(
                "closes the connection: it is not the port for other nodes, or it rejects this \
                 node's certificate"
                    .to_owned(),
            ),
            Ok(Err(status)) => Err(format!("refuses this node: {}", status.message())),
            Err(_) => Err("does not answer in time".to_owned()),
        }
    }

    fn order(&self) -> OperatorOrder {
        OperatorOrder {
            by: ShortText::from_text_lossy(self.membership.peer.name.as_str()),
            reason: ShortText::from_text_lossy("it is in cluster.members"),
        }
    }
}

/// Completes a sentence that begins with the address.
fn explain(error: &DialError) -> String {
    if error.tls_fault() == Some(TlsFault::UnknownCa) {
        return "has another secret than this node, or a certificate of another authority"
            .to_owned();
    }
    format!("does not answer ({})", error.cause())
}

impl From<wire::DescribeResponse> for Description {
    fn from(response: wire::DescribeResponse) -> Self {
        Self {
            node: NodeId(response.node_id),
            cluster: response.cluster_id[..].try_into().ok().map(ClusterId),
            has_leader: response.leader != 0,
            is_fresh: response.is_fresh,
            has_removed_caller: response.is_removed,
            listed_members: response.listed_members,
            first_listed_node: NodeId(response.first_listed_node),
        }
    }
}

impl From<MembershipError> for Obstacle {
    fn from(error: MembershipError) -> Self {
        match error {
            MembershipError::Refused { reason } | MembershipError::Mismatch { reason } => {
                Self::Refusal(reason)
            }
            MembershipError::Unavailable { reason } | MembershipError::NotExecuted { reason } => {
                Self::Temporary(reason.trim_end_matches("; ask again").to_owned())
            }
        }
    }
}
