//! Network diagnostics (`leasehold doctor`): a node tests its connectivity to the other members and
//! to the vendor, layer by layer, and suggests a repair for each failure.
//!
//! A *path* leads from one node to one target, and is checked in *steps*. A *run* is the result for
//! all paths of one node, or of all members. Runs are stored, and compared with earlier ones.
//!
//! ```text
//!  operator ─▶ Doctor::run ─┬─▶ check_own_paths ─┬─▶ peer ───┐ name, connection, proxy, TLS,
//!                  │        │                    └─▶ vendor ─┘ answer, clock, large bodies
//!                  ▼        └═▶ check_own_paths at the other members, with `--all`
//!            store, changes
//! ```
//!
//! * The targets come from the membership, the ledger (the replicated state) and the configuration,
//!   and never from a request.
//! * Nothing needs a leader.
//! * Every check opens its own connections. So it sees what a restarted node would see, and a
//!   stalled check delays no other request between nodes.
//! * A node runs one check of its paths at a time. Concurrent requests share the result.

mod changes;
mod clocks;
mod partial_decode;
mod path_recorder;
mod peer;
pub mod service;
mod single_flight;
mod steps;
pub(crate) mod store;
mod vendor;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::{join, join_all};
use leasehold_host::run_on_new_thread;
use leasehold_ledger::id::{NodeId, ShortText, Url};
use leasehold_node::actors::node_context::NodeContext;
use leasehold_node::config::NodeConfig;
use leasehold_node::dependencies::Dependency;
use leasehold_node::peers::Dialer;
use leasehold_transport::Connector;
use leasehold_vendor_client::CloudSettings;
use leasehold_wire::internal::v1 as wire;
use leasehold_wire::internal::v1::doctor_client::DoctorClient;
use leasehold_wire::v1::{self, DiagnosticPath, DiagnosticResult, DiagnosticRun};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};
use tonic::Status;

use self::path_recorder::PathRecorder;
use self::single_flight::SingleFlight;
use self::store::DiagnosticRunStore;

/// The time in which a node checks all of its paths.
const ALL_PATHS_TIMEOUT: Duration = Duration::from_secs(12);
/// How long to wait for another member's results: its [`ALL_PATHS_TIMEOUT`], plus time to connect
/// and to respond.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(14);
/// The limit on concurrent path checks, and so on concurrent DNS lookups. It is enough for all
/// members of the largest cluster, so that no path waits behind one that is down.
const MAX_CONCURRENT_PATHS: usize = 128;
/// The largest padding in the "large bodies" step between two nodes. It fills several packets at
/// any MTU, and still crosses a link of 1 Mbit/s in time.
pub(crate) const MAX_FILLER_BYTES: u32 = 256 << 10;
/// The total padding that a node sends in one check, divided among the other nodes. It is limited
/// so that checking a large cluster does not delay heartbeats. With 100 nodes, each gets 41 KiB.
const FILLER_BYTES_PER_CHECK: u32 = 4 << 20;
/// The timeout for reading or writing stored runs. It is short enough that a run still ends before
/// the command line gives up.
const DISK_TIMEOUT: Duration = Duration::from_secs(4);

/// What diagnostics need of a node's configuration.
pub struct DoctorSettings {
    connector: Connector,
    cloud: CloudSettings,
    directory: PathBuf,
}

/// Runs diagnostics, and stores their results; cheap to clone.
#[derive(Clone)]
pub struct Doctor(Arc<DoctorInner>);

struct DoctorInner {
    context: NodeContext,
    connector: Connector,
    cloud: CloudSettings,
    store: Arc<Mutex<DiagnosticRunStore>>,
    /// The check of this node's paths. Requests from operators and from other members share it.
    own_paths: SingleFlight<Vec<DiagnosticPath>>,
    /// The run in flight for this node only.
    local_run: SingleFlight<v1::RunDiagnosticsResponse>,
    /// The run in flight for all members.
    cluster_run: SingleFlight<v1::RunDiagnosticsResponse>,
}

impl DoctorSettings {
    /// `connector` must be the one that connects to other nodes.
    pub fn from_config(config: &NodeConfig, connector: Connector) -> Self {
        let directory = config.node.data_dir.join("diagnostics");
        Self { connector, cloud: config.cloud.clone(), directory }
    }
}

impl Doctor {
    pub fn new(context: NodeContext, settings: DoctorSettings) -> Self {
        let DoctorSettings { connector, cloud, directory } = settings;
        let store = DiagnosticRunStore::new(directory);
        context.observations.dependencies.add(Dependency::Diagnostics, &store.health);
        Self(Arc::new(DoctorInner {
            store: Arc::new(Mutex::new(store)),
            context,
            connector,
            cloud,
            own_paths: SingleFlight::default(),
            local_run: SingleFlight::default(),
            cluster_run: SingleFlight::default(),
        }))
    }

    pub(crate) fn context(&self) -> &NodeContext {
        &self.0.context
    }

    /// Checks the paths of this node, or of all members, and stores the run. The run continues if
    /// the operator cancels the request.
    pub(crate) async fn run(
        &self,
        all_members: bool,
        requested_by: ShortText,
    ) -> v1::RunDiagnosticsResponse {
        let doctor = self.clone();
        let single_flight = if all_members { &self.0.cluster_run } else { &self.0.local_run };
        single_flight
            .join_or_start(async move {
                let run = doctor.collect_run(all_members, requested_by).await;
                // The store numbers the runs. If its disk hangs, the operator still gets the run,
                // but without a number.
                let unstored =
                    v1::RunDiagnosticsResponse { run: Some(run.clone()), ..Default::default() };
                doctor.with_store(|store| store.add(run)).await.unwrap_or(unstored)
            })
            .await
    }

    /// The stored runs without their paths, newest first.
    pub(crate) async fn list(&self) -> Result<Vec<DiagnosticRun>, Status> {
        self.with_store(DiagnosticRunStore::list).await
    }

    pub(crate) async fn show(
        &self,
        request: v1::ShowDiagnosticsRequest,
    ) -> Result<v1::ShowDiagnosticsResponse, Status> {
        let name = self.context().consensus.node_name(self.context().node);
        self.with_store(move |store| store.show(request, &name)).await?
    }

    /// Checks the paths from this node.
    pub(crate) async fn check_own_paths(&self) -> Vec<DiagnosticPath> {
        let inner = Arc::clone(&self.0);
        self.0.own_paths.join_or_start(async move { inner.check_paths().await }).await
    }

    /// Checks this node's paths, and with `all` those of the other members. `who` is the operator.
    async fn collect_run(&self, all: bool, who: ShortText) -> DiagnosticRun {
        let NodeContext { node, clock, .. } = self.context();
        let node_id = node.0;
        let unix_ms = clock.wall_ms();
        let who = who.into();
        let mut run = DiagnosticRun { node_id, unix_ms, who, all, ..DiagnosticRun::default() };
        let others = if all { self.0.other_members() } else { Vec::new() };
        let remote_checks =
            join_all(others.iter().map(|(node, address)| self.0.request_paths(*node, address)));
        let (own_paths, outcomes) = join(self.check_own_paths(), remote_checks).await;
        run.paths = own_paths;
        for ((NodeId(node), _), outcome) in others.iter().zip(outcomes) {
            match outcome {
                Some(paths) => {
                    run.paths.extend(paths.into_iter().filter(|path| path.from_node == *node));
                }
                None => run.silent_nodes.push(*node),
            }
        }
        run.paths.sort_by_key(|path| (path.from_node, path.to_node));
        let count = |result| {
            let count = run.paths.iter().filter(|path| path.result() == result).count();
            u32::try_from(count).unwrap_or(u32::MAX)
        };
        let results =
            [DiagnosticResult::Passed, DiagnosticResult::Warned, DiagnosticResult::Failed];
        [run.passed, run.warned, run.failed] = results.map(count);
        run
    }

    /// Runs `work` on the store, on a new thread because it blocks on disk I/O.
    async fn with_store<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut DiagnosticRunStore) -> T + Send + 'static,
    ) -> Result<T, Status> {
        let disk_work = async {
            let mut store = Arc::clone(&self.0.store).lock_owned().await;
            run_on_new_thread("doctor", move || {
                let _operation = store.health.start_operation();
                work(&mut store)
            })
            .await
        };
        let result = timeout(DISK_TIMEOUT, disk_work).await;
        let result = result.unwrap_or_else(|_| Err(io::Error::other("their disk does not answer")));
        result.map_err(|error| Status::unavailable(format!("the kept runs can't be used: {error}")))
    }
}

impl DoctorInner {
    /// Checks the paths to all other members and to the vendor concurrently.
    async fn check_paths(&self) -> Vec<DiagnosticPath> {
        let deadline = Instant::now() + ALL_PATHS_TIMEOUT;
        let members = self.other_members();
        let member_count = u32::try_from(members.len()).unwrap_or(u32::MAX).max(1);
        let filler_bytes = (FILLER_BYTES_PER_CHECK / member_count).min(MAX_FILLER_BYTES);
        let to_members = futures::stream::iter(members)
            .map(|(node, address)| peer::check_path(self, node, address, filler_bytes, deadline))
            .buffer_unordered(MAX_CONCURRENT_PATHS)
            .collect::<Vec<PathRecorder>>();
        let urls = self.vendor_urls();
        let (mut recorders, to_members) =
            join(vendor::check_all(self, &urls, deadline), to_members).await;
        recorders.extend(to_members);
        clocks::check_skew(&mut recorders);
        recorders.into_iter().map(PathRecorder::into_path).collect()
    }

    /// The other members, each with its peer address.
    fn other_members(&self) -> Vec<(NodeId, String)> {
        let others = self.context.members().into_iter().filter(|node| *node != self.context.node);
        others.filter_map(|node| Some((node, self.context.consensus.address(node)?))).collect()
    }

    /// The vendor's URLs. Empty unless this node is for production.
    fn vendor_urls(&self) -> Vec<Url> {
        self.context.consensus.read(|replica| {
            if self.context.purpose.require_production().is_err() {
                return Vec::new();
            }
            let enrollment = replica.ledger.cloud().enrollment();
            enrollment.map(|enrollment| enrollment.urls().to_vec()).unwrap_or_default()
        })
    }

    /// Asks another member to check its own paths.
    async fn request_paths(&self, node: NodeId, address: &str) -> Option<Vec<DiagnosticPath>> {
        let consensus = &self.context.consensus;
        let call = async {
            let dialer = Dialer::Network(self.connector.clone());
            let connecting =
                dialer.connect(address, consensus.expected_peer(Some(node)), MEMBER_TIMEOUT);
            let channel =
                connecting.await.map_err(|error| Status::unavailable(error.to_string()))?;
            let request = wire::CheckPathsRequest { header: consensus.header_for(node) };
            DoctorClient::new(channel).check_paths(request).await
        };
        // An error is dropped, because the check of the path to that member shows the cause.
        Some(timeout(MEMBER_TIMEOUT, call).await.ok()?.ok()?.into_inner().paths)
    }
}
