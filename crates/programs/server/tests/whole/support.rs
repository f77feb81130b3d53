//! The test fixture: real nodes that run inside the test process, in plain text on loopback, and
//! helpers that call them as an engine (a program that checks out licenses) or as an operator.
//!
//! [`start`] runs one node, [`bootstrap`] makes it a cluster with licenses, and [`start_cluster`]
//! does both for N nodes. The `wait_for_` and `_once_ready` helpers poll, and panic at a deadline.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use leasehold_ledger::id::ClusterId;
use leasehold_local_cluster::layout::{NodeLayout, NodePorts, PlainTextListeners};
use leasehold_local_cluster::vendor;
use leasehold_server::config::NodeConfig;
use leasehold_server::{Node, StartOptions, Telemetry};
use leasehold_types::entitlement::SigningKey;
use leasehold_wire::v1;
use leasehold_wire::v1::admin_client::AdminClient;
use leasehold_wire::v1::licensing_client::LicensingClient;
use tempfile::TempDir;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tonic::transport::Channel;

/// The entitled units of each feature.
pub(crate) const UNITS: u64 = 10;

/// A running node, and the addresses of its listeners.
pub(crate) struct WholeTestNode {
    pub(crate) engines: SocketAddr,
    pub(crate) admin: SocketAddr,
    pub(crate) peers: SocketAddr,
    stop: oneshot::Sender<()>,
    node: JoinHandle<Result<(), String>>,
}

/// Starts node `id` in a site of its own, on free ports.
pub(crate) async fn start(id: u64, data_dir: &Path) -> WholeTestNode {
    static TELEMETRY: OnceLock<Telemetry> = OnceLock::new();
    let telemetry = TELEMETRY.get_or_init(|| Telemetry::install().unwrap()).clone();
    let layout = NodeLayout {
        id,
        name: format!("node-{id}"),
        site: format!("site-{id}"),
        directory: data_dir.to_owned(),
        certificates_dir: PathBuf::new(),
        ports: NodePorts::find_free().unwrap(),
        peer_address: None,
        timings: None,
        snapshot_every: None,
        keeps_log: true,
        cloud_section: String::new(),
        plain_text: PlainTextListeners::All,
    };
    let config = NodeConfig::parse(&layout.config_text(), &layout.directory).unwrap();
    let node = Node::start(config, StartOptions::default(), telemetry).await.unwrap();
    let (stop, stopped) = oneshot::channel();
    let node = tokio::spawn(async move {
        node.run(async {
            let _ = stopped.await;
        })
        .await
        .map_err(|error| error.to_string())
    });
    let NodePorts { engines, admin, peers, .. } = layout.ports;
    WholeTestNode { engines, admin, peers, stop, node }
}

impl WholeTestNode {
    pub(crate) async fn stop(self) {
        self.stop.send(()).unwrap();
        self.node.await.unwrap().unwrap();
    }

    /// Waits until the node has ended by itself.
    pub(crate) async fn wait_for_exit(self) -> Result<(), String> {
        let ended = tokio::time::timeout(Duration::from_secs(20), self.node).await;
        ended.expect("the node did not end within 20 s").unwrap()
    }

    pub(crate) async fn engine(&self) -> LicensingClient<Channel> {
        LicensingClient::connect(format!("http://{}", self.engines)).await.unwrap()
    }

    pub(crate) async fn admin(&self) -> AdminClient<Channel> {
        AdminClient::connect(format!("http://{}", self.admin)).await.unwrap()
    }
}

/// Bootstraps a cluster, and installs an entitlement with `UNITS` units of two features.
pub(crate) async fn bootstrap(node: &WholeTestNode) {
    let key = SigningKey::from_bytes(&[7; 32]);
    let mut admin = node.admin().await;
    let trusted_keys = vec![key.verifying_key().to_bytes().to_vec().into()];
    let request = v1::InitClusterRequest { trusted_keys, ..Default::default() };
    let bootstrapped = admin.init_cluster(request).await.unwrap().into_inner();
    let cluster = ClusterId(bootstrapped.cluster_id[..].try_into().unwrap());
    let features = [("asr.tier1", UNITS), ("tts.chris", UNITS)];
    let set = vendor::production_set("production", None, features).unwrap();
    let entitlement = vendor::entitlement(cluster, 1, vec![set]).unwrap();
    let request = v1::InstallEntitlementRequest {
        entitlement: entitlement.sign(&key).into(),
        ..Default::default()
    };
    assert_eq!(admin.install_entitlement(request).await.unwrap().into_inner().serial, 1);
}

/// A checkout of `units` of both features. Its request id is the byte `request`, repeated.
pub(crate) fn checkout_item(request: u8, units: u64) -> v1::CheckoutItem {
    let line = |feature: &str| v1::CheckoutLine { feature: feature.to_owned(), units };
    v1::CheckoutItem {
        request_id: vec![request; 16].into(),
        lines: vec![line("asr.tier1"), line("tts.chris")],
        wait_ms: 0,
        ..v1::CheckoutItem::default()
    }
}

pub(crate) async fn checkout(
    engine: &mut LicensingClient<Channel>,
    item: v1::CheckoutItem,
) -> Result<v1::Granted, v1::Denied> {
    let request = v1::CheckoutRequest { items: vec![item], ..v1::CheckoutRequest::default() };
    let answers = engine.checkout(request).await.unwrap().into_inner().answers;
    match answers.into_iter().next().unwrap().answer.unwrap() {
        v1::checkout_answer::Answer::Granted(granted) => Ok(granted),
        v1::checkout_answer::Answer::Denied(denied) => Err(denied),
    }
}

/// Retries a checkout until the node grants it. After a restart, the node first needs a lease, and
/// the units of its former process are frozen.
pub(crate) async fn checkout_once_ready(
    engine: &mut LicensingClient<Channel>,
    units: u64,
) -> v1::Granted {
    let began = Instant::now();
    for request in 1.. {
        match checkout(engine, checkout_item(request, units)).await {
            Ok(granted) => return granted,
            Err(denied) => assert!(
                began.elapsed() < Duration::from_secs(20),
                "no checkout was granted within 20 s: {denied:?}"
            ),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    unreachable!("a request id for each attempt")
}

/// Retries a renewal until the node accepts it.
pub(crate) async fn renew_once_ready(
    engine: &mut LicensingClient<Channel>,
    receipt: &bytes::Bytes,
) -> v1::Renewed {
    let began = Instant::now();
    loop {
        let item =
            v1::RenewItem { receipt: receipt.clone(), age_ms: 1_000, ..v1::RenewItem::default() };
        let request = v1::RenewRequest { items: vec![item], ..v1::RenewRequest::default() };
        let answers = engine.renew(request).await.unwrap().into_inner().answers;
        match answers.into_iter().next().unwrap().answer.unwrap() {
            v1::renew_answer::Answer::Renewed(renewed) => return renewed,
            v1::renew_answer::Answer::Denied(denied) => assert!(
                began.elapsed() < Duration::from_secs(20),
                "the checkout was not renewed within 20 s: {denied:?}"
            ),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

pub(crate) fn join_request(via: String) -> v1::JoinClusterRequest {
    v1::JoinClusterRequest { via, reason: String::new() }
}

pub(crate) fn remove_request(node_id: u64) -> v1::RemoveNodeRequest {
    v1::RemoveNodeRequest { node_id, reason: String::new() }
}

/// A bootstrapped cluster of nodes 1 to N, and their data directories, which are deleted when
/// dropped.
pub(crate) async fn start_cluster<const N: usize>() -> ([TempDir; N], [WholeTestNode; N]) {
    let data_dirs = std::array::from_fn(|_| tempfile::tempdir().unwrap());
    let mut nodes = Vec::new();
    for (id, data_dir) in (1..).zip(&data_dirs) {
        nodes.push(start(id, data_dir.path()).await);
    }
    bootstrap(&nodes[0]).await;
    join_all(&nodes[0], &nodes[1..]).await;
    (data_dirs, nodes.try_into().ok().unwrap())
}

async fn join_all(first: &WholeTestNode, others: &[WholeTestNode]) {
    for node in others {
        let via = first.peers.to_string();
        node.admin().await.join_cluster(join_request(via)).await.unwrap();
    }
    wait_for_voters(first, others.len() + 1).await;
}

/// Waits until a node other than node 1 leads.
pub(crate) async fn wait_for_leader(node: &WholeTestNode) -> u64 {
    let began = Instant::now();
    loop {
        let status =
            node.admin().await.status(v1::StatusRequest::default()).await.unwrap().into_inner();
        if let Some(leader) = status.leader.filter(|leader| *leader != 1) {
            return leader;
        }
        assert!(began.elapsed() < Duration::from_secs(10), "no new leader: {status:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

pub(crate) async fn wait_for_voters(node: &WholeTestNode, count: usize) {
    let began = Instant::now();
    loop {
        let status =
            node.admin().await.status(v1::StatusRequest::default()).await.unwrap().into_inner();
        let is_voter = |node: &&v1::NodeStatus| {
            matches!(node.role(), v1::NodeRole::Leader | v1::NodeRole::Voter)
        };
        if status.nodes.iter().filter(is_voter).count() == count {
            return;
        }
        assert!(began.elapsed() < Duration::from_secs(20), "no {count} voters: {status:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

pub(crate) async fn event_kinds(node: &WholeTestNode) -> Vec<String> {
    let request = v1::EventsRequest { since: 0, follow: false };
    let mut events = node.admin().await.events(request).await.unwrap().into_inner();
    let mut kinds = Vec::new();
    while let Some(response) = events.message().await.unwrap() {
        kinds.extend(response.event.map(|event| event.kind));
    }
    kinds
}
