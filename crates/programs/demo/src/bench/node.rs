//! The node that `leasehold bench` measures. It is a complete node that runs inside this process,
//! with its files in a temporary directory. It forms a single-node cluster and installs an
//! entitlement (the signed list of licenses) from a test vendor.

use std::time::{Duration, Instant};

use leasehold_client::{Endpoint, Security, TlsFiles};
use leasehold_local_cluster::ca::{DevelopmentCertificates, ValidityPeriod, tls_files_of};
use leasehold_local_cluster::cluster::ClusterProcesses;
use leasehold_local_cluster::layout::{NodeLayout, NodePorts, PlainTextListeners};
use leasehold_local_cluster::operator::OperatorClient;
use leasehold_local_cluster::vendor;
use leasehold_server::config::NodeConfig;
use leasehold_server::{Certificates, Node, StartOptions, Telemetry};
use leasehold_transport::{ListenerKind, Role, Transport};
use leasehold_types::names::NodeId;
use leasehold_wire::v1;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::{FEATURE, load, open_connections};

/// A node that grants `FEATURE`.
pub(super) struct EmbeddedNode {
    config: NodeConfig,
    layout: NodeLayout,
    /// Keeps the temporary directory until `EmbeddedNode` is dropped. No process is started with
    /// it.
    _temp_dir: ClusterProcesses,
    stop: CancellationToken,
    task: JoinHandle<Result<(), leasehold_server::RunError>>,
}

/// How long to wait for the first grant. Before it can grant, the node needs a lease, which takes
/// an election, a commit and a heartbeat.
const READY_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const CERTIFICATE_DAYS: u32 = 2;

impl EmbeddedNode {
    /// Starts a node that can grant `units` licenses at once. The engines (license clients) from 0
    /// to `last_engine` get a certificate each. `checkout_ttl_ms` replaces the default lifetime of
    /// checkouts.
    pub(super) async fn start(
        tls: bool,
        last_engine: usize,
        units: u64,
        checkout_ttl_ms: Option<u64>,
    ) -> anyhow::Result<Self> {
        let certificates = DevelopmentCertificates {
            clients: (0..=last_engine)
                .map(|engine| (Role::Engine, format!("engine-{engine}")))
                .collect(),
            nodes: vec![(NodeId(1), "node".to_owned())],
            hosts: Vec::new(),
            validity: ValidityPeriod::days(CERTIFICATE_DAYS),
        };
        let temp_dir = ClusterProcesses::prepare("leasehold-bench-", &certificates)?;
        let layout = NodeLayout {
            id: 1,
            name: "node".to_owned(),
            site: "bench".to_owned(),
            directory: temp_dir.path().to_owned(),
            certificates_dir: temp_dir.certificates_dir(),
            ports: NodePorts::find_free()?,
            peer_address: None,
            timings: None,
            snapshot_every: None,
            keeps_log: true,
            cloud_section: String::new(),
            plain_text: if tls {
                PlainTextListeners::Http
            } else {
                PlainTextListeners::HttpAndEngines
            },
        };
        let config = NodeConfig::parse(&layout.config_text(), &layout.directory)?;
        // Metrics are recorded here, because a node in production also spends time on them.
        let telemetry = Telemetry::install()?;
        let node =
            Box::pin(Node::start(config.clone(), StartOptions::default(), telemetry)).await?;
        let stop = CancellationToken::new();
        let task = tokio::spawn(node.run(stop.clone().cancelled_owned()));
        let embedded = Self { config, layout, _temp_dir: temp_dir, stop, task };
        embedded.bootstrap_with_entitlement(units, checkout_ttl_ms).await?;
        embedded.wait_until_it_grants().await?;
        Ok(embedded)
    }

    /// Waits until the node has granted a unit.
    async fn wait_until_it_grants(&self) -> anyhow::Result<()> {
        let connection = open_connections(&self.endpoint(), &self.security(0), 1)?.remove(0);
        let started_at = Instant::now();
        loop {
            match load::check_out_and_in(&connection, FEATURE).await {
                Ok(_) => return Ok(()),
                Err(error) if started_at.elapsed() > READY_TIMEOUT => {
                    return Err(error.context("the node grants nothing"));
                }
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Bootstraps a cluster that trusts a new vendor key, and installs an entitlement for `units`
    /// that is signed with this key.
    async fn bootstrap_with_entitlement(
        &self,
        units: u64,
        checkout_ttl_ms: Option<u64>,
    ) -> anyhow::Result<()> {
        let files = tls_files_of(&self.layout.certificates_dir, "admin");
        let operator = OperatorClient::new(self.layout.ports.admin, files)?;
        let key = vendor::new_signing_key()?;
        let timings = checkout_ttl_ms
            .map(|checkout_ttl_ms| v1::Timings { checkout_ttl_ms, ..v1::Timings::default() });
        let cluster = operator.bootstrap(timings, key.verifying_key().to_bytes()).await?;
        let home_site = None;
        let set = vendor::production_set("production", home_site, [(FEATURE, units)])?;
        let serial = 1;
        let entitlement = vendor::entitlement(cluster, serial, vec![set])?;
        operator.install_entitlement(entitlement.sign(&key)).await
    }

    pub(super) fn endpoint(&self) -> Endpoint {
        Endpoint { address: self.config.engines.listen.to_string(), site: "bench".to_owned() }
    }

    /// Returns the security settings for an engine that connects to this node. They also fit a
    /// server that uses [`EmbeddedNode::engines_transport`], such as the echo.
    pub(super) fn security(&self, engine: usize) -> Security {
        match self.layout.plain_text {
            // Only the HTTP listener is in plain text, so the listener for engines uses TLS.
            PlainTextListeners::Http => {
                let files =
                    tls_files_of(&self.layout.certificates_dir, &format!("engine-{engine}"));
                let identity = Some((files.certificate, files.key));
                Security::Tls(TlsFiles { ca: files.ca, identity, server_name: None })
            }
            PlainTextListeners::HttpAndEngines | PlainTextListeners::All => Security::Plain,
        }
    }

    pub(super) fn engines_transport(&self) -> anyhow::Result<Transport> {
        let kind = ListenerKind::Engines;
        let mut certificates = Certificates::read_only(&self.config);
        Ok(self
            .config
            .engines
            .transport(kind, Default::default(), |tls| certificates.open(kind, tls))?)
    }

    pub(super) async fn stop(self) {
        self.stop.cancel();
        // An error does not matter here, because all measurements are done and the directory is
        // deleted.
        let _ = self.task.await;
    }
}
