//! The operator's side of a test [`Cluster`], as requests to the admin API: bootstrap the cluster,
//! add and remove members, install entitlements, and read or poll the status.
//!
//! An entitlement is the document, signed by the vendor, that lists a cluster's license sets. Tests
//! sign their own with [`vendor_key`]. A pool is one feature of one license set.

use std::time::Duration;

use leasehold_ledger::id::ClusterId;
use leasehold_types::entitlement::{Entitlement, LicenseSet, SigningKey};
use leasehold_types::limits::FEATURES_PER_SET_MAX;
use leasehold_wire::v1;
use leasehold_wire::v1::admin_client::AdminClient;
use tonic::transport::Channel;

use crate::cluster::{Cluster, DEFAULT_TIMEOUT};
use crate::http::http_get;
use crate::process::exit;
use crate::settings::NetworkMode;
use crate::wait::wait_until;

/// How long a removed node may take to learn of its removal, and to exit.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(20);

impl Cluster {
    /// The cluster's id.
    ///
    /// # Panics
    /// If the cluster is not bootstrapped.
    #[must_use]
    pub fn id(&self) -> ClusterId {
        self.id.expect("a bootstrapped cluster")
    }

    /// Bootstraps the cluster at node 1, with [`vendor_key`] as its only trusted key.
    ///
    /// # Panics
    /// If the node rejects the request.
    pub async fn bootstrap(&mut self) {
        self.bootstrap_trusting(&[vendor_key()]).await;
    }

    /// Like [`Cluster::bootstrap`], with these founding keys.
    ///
    /// # Panics
    /// If the node rejects the request.
    pub async fn bootstrap_trusting(&mut self, keys: &[SigningKey]) {
        let trusted_keys =
            keys.iter().map(|key| key.verifying_key().to_bytes().to_vec().into()).collect();
        let timings = Some(self.settings.proto_timings());
        let reason = "a test".to_owned();
        let contact_day_ms = self.settings.contact_day_ms;
        let request =
            v1::InitClusterRequest { timings, trusted_keys, reason, contact_day_ms, force: false };
        let response = self.admin_client(1).await.init_cluster(request).await;
        let id = response.expect("a cluster").into_inner().cluster_id;
        self.id = Some(ClusterId(id[..].try_into().expect("16 bytes")));
    }

    /// Makes node `id` join through node `via`.
    ///
    /// # Panics
    /// If the cluster rejects node `id`.
    pub async fn join(&mut self, id: u64, via: u64) {
        let joined = self.try_join(id, via).await;
        joined.unwrap_or_else(|status| panic!("node {id} may not join: {status}"));
    }

    /// Like [`Cluster::join`], but returns a rejection instead of panicking. Retries while one of
    /// the two nodes is unavailable.
    ///
    /// # Errors
    /// The status with which the request was rejected.
    pub async fn try_join(&mut self, id: u64, via: u64) -> Result<(), tonic::Status> {
        let via = self.layout(via).ports.peers.to_string();
        let mut admin = self.admin_client(id).await;
        wait_until("an answer to the attempt to join", DEFAULT_TIMEOUT, async || {
            let reason = "a test".to_owned();
            let request = v1::JoinClusterRequest { via: via.clone(), reason };
            match admin.join_cluster(request).await {
                Err(status) if status.code() == tonic::Code::Unavailable => None,
                other => Some(other.map(drop)),
            }
        })
        .await
    }

    /// Removes node `id` from the cluster, by a request to node `via`.
    ///
    /// # Panics
    /// If the request does not succeed soon.
    pub async fn remove(&mut self, id: u64, via: u64) {
        let mut admin = self.admin_client(via).await;
        wait_until(&format!("node {id} is removed"), DEFAULT_TIMEOUT, async || {
            admin
                .remove_node(v1::RemoveNodeRequest { node_id: id, reason: String::new() })
                .await
                .ok()
        })
        .await;
    }

    /// Waits until node `id`, which was removed, has exited by itself.
    ///
    /// # Panics
    /// If the node does not exit, or its exit code is not that of a removed node.
    pub async fn wait_for_removal_exit(&mut self, id: u64) {
        let status = self.process(id).wait_for_exit(REMOVAL_TIMEOUT).await;
        let code = status.and_then(|status| status.code());
        assert_eq!(code, Some(exit::REMOVED), "node {id} was removed: {status:?}");
        self.discard(id);
    }

    /// Installs an entitlement with these features and units.
    ///
    /// # Panics
    /// If the entitlement is rejected.
    pub async fn install_features(&mut self, features: &[(&str, u64)]) {
        self.install_sets(production_sets(features)).await;
    }

    /// Installs an entitlement with these sets.
    ///
    /// # Panics
    /// If the entitlement is rejected.
    pub async fn install_sets(&mut self, sets: Vec<LicenseSet>) {
        self.entitlement_serial += 1;
        let entitlement = self.entitlement_with_sets(sets).sign(&vendor_key());
        let request =
            v1::InstallEntitlementRequest { entitlement: entitlement.into(), ..Default::default() };
        let via = *self.started_nodes().first().expect("a running node");
        self.admin_client(via)
            .await
            .install_entitlement(request)
            .await
            .expect("a good entitlement");
    }

    /// The entitlement that [`Cluster::install_features`] signs.
    ///
    /// # Panics
    /// If the cluster is not bootstrapped, or a feature's name is invalid.
    #[must_use]
    pub fn entitlement(&self, features: &[(&str, u64)]) -> Entitlement {
        self.entitlement_with_sets(production_sets(features))
    }

    fn entitlement_with_sets(&self, sets: Vec<LicenseSet>) -> Entitlement {
        let cluster = self.id.expect("a bootstrapped cluster");
        leasehold_local_cluster::vendor::entitlement(cluster, self.entitlement_serial, sets)
            .expect("a good entitlement")
    }

    /// Waits until the cluster has `count` voters.
    ///
    /// # Panics
    /// If it does not have as many soon.
    pub async fn wait_for_voters(&mut self, count: usize) {
        let via = *self.started_nodes().first().expect("a running node");
        self.wait_for_voters_at(via, count).await;
    }

    /// Like [`Cluster::wait_for_voters`], as node `via` knows the cluster.
    ///
    /// # Panics
    /// If node `via` does not know as many voters soon.
    pub async fn wait_for_voters_at(&mut self, via: u64, count: usize) {
        let mut admin = self.admin_client(via).await;
        wait_until(&format!("{count} nodes vote"), DEFAULT_TIMEOUT, async || {
            let status = admin.status(v1::StatusRequest::default()).await.ok()?.into_inner();
            let is_voter = |node: &&v1::NodeStatus| {
                matches!(node.role(), v1::NodeRole::Leader | v1::NodeRole::Voter)
            };
            (status.nodes.iter().filter(is_voter).count() == count).then_some(())
        })
        .await;
    }

    /// Waits until node `id` is ready.
    ///
    /// # Panics
    /// If the node is not ready soon.
    pub async fn wait_until_ready(&mut self, id: u64) {
        // The node serves `/readyz` inside its own network namespace, where this process can't
        // connect to it.
        if self.settings.network_mode == NetworkMode::Namespaces {
            return self.wait_until_live(id).await;
        }
        let http = self.layout(id).ports.http;
        wait_until(&format!("node {id} is ready"), DEFAULT_TIMEOUT, async || {
            http_get(http, "/readyz").await.filter(|(status, _)| *status == 200)
        })
        .await;
    }

    /// Waits until the status of node `id` shows that it has a live lease. That is weaker than
    /// readiness: in a drained site, a node has a lease but is not ready.
    ///
    /// # Panics
    /// If that takes too long.
    pub async fn wait_until_live(&mut self, id: u64) {
        let mut admin = self.admin_client(id).await;
        wait_until(&format!("node {id} has a lease"), DEFAULT_TIMEOUT, async || {
            is_live(&mut admin, id).await.then_some(())
        })
        .await;
    }

    /// Waits until node `id` knows a leader that is among [`Cluster::started_nodes`], and returns
    /// it. So it never returns a leader that the test has just killed.
    ///
    /// # Panics
    /// If the node does not know one soon.
    pub async fn leader(&mut self, id: u64) -> u64 {
        let mut admin = self.admin_client(id).await;
        let started_nodes = self.started_nodes();
        wait_until("a leader is known", DEFAULT_TIMEOUT, async || {
            let status = admin.status(v1::StatusRequest::default()).await.ok()?.into_inner();
            status.leader.filter(|leader| started_nodes.contains(leader))
        })
        .await
    }

    /// Waits until node `id` knows no leader.
    ///
    /// # Panics
    /// If the node still knows one after some time.
    pub async fn wait_until_leaderless(&mut self, id: u64) {
        wait_until(&format!("node {id} knows no leader"), DEFAULT_TIMEOUT, async || {
            self.status(id).await.leader.is_none().then_some(())
        })
        .await;
    }

    /// The status of the cluster, as node `id` knows it.
    ///
    /// # Panics
    /// If the node does not answer.
    pub async fn status(&mut self, id: u64) -> v1::StatusResponse {
        let status = self.admin_client(id).await.status(v1::StatusRequest::default()).await;
        status.expect("an answer").into_inner()
    }

    /// The pool of `feature`, as node `id` knows it.
    ///
    /// # Panics
    /// If the node does not answer, or does not know the feature.
    pub async fn pool(&mut self, id: u64, feature: &str) -> v1::PoolStatus {
        let pools = self.status(id).await.pools;
        pools.into_iter().find(|pool| pool.feature == feature).expect("the feature's pool")
    }

    /// The units that the ledger has allocated to node `allocated_to`, according to node `id`.
    ///
    /// # Panics
    /// If node `id` does not answer, or does not know the other node.
    pub async fn units_allocated(&mut self, id: u64, allocated_to: u64) -> u64 {
        let nodes = self.status(id).await.nodes;
        let node = nodes.into_iter().find(|node| node.node_id == allocated_to);
        node.expect("a member").units_lent
    }
}

/// Whether the status of node `id` shows a leader and a live lease. The leader is checked because a
/// node whose disk has failed, and that is about to exit, knows none.
pub(crate) async fn is_live(admin: &mut AdminClient<Channel>, id: u64) -> bool {
    let Ok(status) = admin.status(v1::StatusRequest::default()).await else { return false };
    let status = status.into_inner();
    let own_status = status.nodes.iter().find(|node| node.node_id == id);
    status.leader.is_some()
        && own_status.is_some_and(|own_status| own_status.lease() == v1::LeaseState::Live)
}

/// The vendor's signing key. The clusters of tests trust only this one.
#[must_use]
pub fn vendor_key() -> SigningKey {
    SigningKey::from_bytes(&[7; 32])
}

/// Production license sets with these features and units. There are several sets if the features
/// don't fit into one.
pub(crate) fn production_sets(features: &[(&str, u64)]) -> Vec<LicenseSet> {
    let chunks = features.chunks(FEATURES_PER_SET_MAX).enumerate();
    chunks.map(|(number, chunk)| numbered_production_set(number, chunk)).collect()
}

/// The first set is called `production`. The others also have a number in their name.
fn numbered_production_set(number: usize, features: &[(&str, u64)]) -> LicenseSet {
    let name = if number == 0 { "production".to_owned() } else { format!("production-{number}") };
    leasehold_local_cluster::vendor::production_set(&name, None, features.iter().copied())
        .expect("names of features")
}
