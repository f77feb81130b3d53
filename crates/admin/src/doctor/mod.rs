//! Network diagnostics: a node checks its paths to the other members and to the vendor, step by step.
//!
//! ```text
//!  operator ─▶ Doctor::run ─┬─▶ own_paths ─┬─▶ peer ───┐ name, connection, proxy, TLS,
//!                  │        │              └─▶ vendor ─┘ answer, clock, large bodies
//!                  ▼        └═▶ own_paths of the other members, with `all`
//!            kept, changes
//! ```
//!
//! * The targets come from the membership, the ledger and the configuration, and never from a request.
//! * Nothing needs a leader.
//! * Every check opens connections of its own. So it sees what a restarted node would see, and a
//!   stalled check delays no other request between nodes.
//! * A node checks its paths once at a time. Requests that arrive meanwhile share the result.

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
use leasehold_core::id::{NodeId, ShortText, Url};
use leasehold_host::run_on_new_thread;
use leasehold_node::actors::node_context::NodeContext;
use leasehold_node::config::NodeConfig;
use leasehold_node::dependencies::Dependency;
use leasehold_node::peers::Dialer;
use leasehold_proto::internal::v1 as wire;
use leasehold_proto::internal::v1::doctor_client::DoctorClient;
use leasehold_proto::v1::{self, DiagnosticPath, DiagnosticResult, DiagnosticRun};
use leasehold_transport::Connector;
use leasehold_vendor_client::CloudSettings;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};
use tonic::{Code, Status};

use self::path_recorder::PathRecorder;
use self::single_flight::SingleFlight;
use self::store::DiagnosticRunStore;

/// The time in which a node checks all of its paths.
const ALL_PATHS_TIMEOUT: Duration = Duration::from_secs(12);
/// How long to wait for the paths of another member: its check, a connection, and the answer.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(14);
/// How many nodes are checked at a time, and how many names are looked up. It is enough for all
/// members of the largest cluster, so that no path waits for one that is down.
const MAX_CONCURRENT_PATHS: usize = 128;
/// The largest filler between two nodes. It fills several packets of any size, and passes a line of
/// 1 Mbit/s in time.
pub(crate) const MAX_FILLER_BYTES: u32 = 256 << 10;
/// The filler that a node sends to all other nodes together, so that a check of a large cluster does
/// not delay its heartbeats. With 100 nodes, each one gets 41 KiB.
const FILLER_BYTES_PER_CHECK: u32 = 4 << 20;
/// Time to read or write the kept runs. With it, a run still ends before the command gives up.
const DISK_TIMEOUT: Duration = Duration::from_secs(4);

/// What diagnostics need of a node's configuration.
pub struct DoctorSettings {
    connector: Connector,
    cloud: CloudSettings,
    directory: PathBuf,
}

/// Runs diagnostics, and keeps their results; cheap to clone.
#[derive(Clone)]
pub struct Doctor(Arc<DoctorInner>);

struct DoctorInner {
    context: NodeContext,
    connector: Connector,
    cloud: CloudSettings,
    store: Arc<Mutex<DiagnosticRunStore>>,
    own_paths: SingleFlight<Vec<DiagnosticPath>>,
    local_run: SingleFlight<v1::RunDiagnosticsResponse>,
    cluster_run: SingleFlight<v1::RunDiagnosticsResponse>,
}

/// What a member answers when it is asked for its paths.
enum CheckPathsOutcome {
    Paths(Vec<DiagnosticPath>),
    OlderRelease,
    NoAnswer,
}

impl DoctorSettings {
    /// `connector` is the one to other nodes.
    pub fn from_config(config: &NodeConfig, connector: Connector) -> Self {
        let directory = config.node.data_dir.join("diagnostics");
        Self { connector, cloud: config.cloud.clone(), directory }
    }
}

impl Doctor {
    pub fn new(reach: NodeContext, settings: DoctorSettings) -> Self {
        let DoctorSettings { connector, cloud, directory } = settings;
        let kept = DiagnosticRunStore::new(reach.node, directory);
        reach.observations.dependencies.add(Dependency::Diagnostics, &kept.health);
        Self(Arc::new(DoctorInner {
            store: Arc::new(Mutex::new(kept)),
            context: reach,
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

    /// Checks the paths of this node, or of `all` members, and keeps the run. The run goes on if the
    /// operator stops waiting.
    pub(crate) async fn run(&self, all: bool, who: ShortText) -> v1::RunDiagnosticsResponse {
        let doctor = self.clone();
        let work = if all { &self.0.cluster_run } else { &self.0.local_run };
        work.join_or_start(async move {
            let run = doctor.collect_run(all, who).await;
            // If the disk hangs, the operator gets the run without a number.
            let unkept =
                v1::RunDiagnosticsResponse { run: Some(run.clone()), ..Default::default() };
            doctor.with_store(|kept| kept.add(run)).await.unwrap_or(unkept)
        })
        .await
    }

    /// The kept runs without their paths, the newest first.
    pub(crate) async fn list(&self) -> Result<Vec<DiagnosticRun>, Status> {
        self.with_store(DiagnosticRunStore::list).await
    }

    pub(crate) async fn show(
        &self,
        request: v1::ShowDiagnosticsRequest,
    ) -> Result<v1::ShowDiagnosticsResponse, Status> {
        self.with_store(move |kept| kept.show(request)).await?
    }

    /// Checks the paths from this node.
    pub(crate) async fn check_own_paths(&self) -> Vec<DiagnosticPath> {
        let parts = Arc::clone(&self.0);
        self.0.own_paths.join_or_start(async move { parts.check_paths().await }).await
    }

    async fn collect_run(&self, all: bool, who: ShortText) -> DiagnosticRun {
        let NodeContext { node, clock, .. } = self.context();
        let (node_id, unix_ms, who) = (node.0, clock.wall_ms(), who.into());
        let mut run = DiagnosticRun { node_id, unix_ms, who, all, ..DiagnosticRun::default() };
        let others = if all { self.0.other_members() } else { Vec::new() };
        let asked =
            join_all(others.iter().map(|(node, address)| self.0.request_paths(*node, address)));
        let (own, answers) = join(self.check_own_paths(), asked).await;
        run.paths = own;
        for ((NodeId(node), _), answer) in others.iter().zip(answers) {
            match answer {
                CheckPathsOutcome::Paths(paths) => {
                    run.paths.extend(paths.into_iter().filter(|path| path.from_node == *node));
                }
                CheckPathsOutcome::OlderRelease => run.older_nodes.push(*node),
                CheckPathsOutcome::NoAnswer => run.silent_nodes.push(*node),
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

    /// Uses the kept runs on a thread that may wait for the disk.
    async fn with_store<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut DiagnosticRunStore) -> T + Send + 'static,
    ) -> Result<T, Status> {
        let done = async {
            let mut kept = Arc::clone(&self.0.store).lock_owned().await;
            run_on_new_thread("doctor", move || {
                let _operation = kept.health.start_operation();
                work(&mut kept)
            })
            .await
        };
        let done = timeout(DISK_TIMEOUT, done).await;
        let done = done.unwrap_or_else(|_| Err(io::Error::other("their disk does not answer")));
        done.map_err(|error| Status::unavailable(format!("the kept runs can't be used: {error}")))
    }
}

impl DoctorInner {
    async fn check_paths(&self) -> Vec<DiagnosticPath> {
        let ends = Instant::now() + ALL_PATHS_TIMEOUT;
        let members = self.other_members();
        let count = u32::try_from(members.len()).unwrap_or(u32::MAX).max(1);
        let filler_bytes = (FILLER_BYTES_PER_CHECK / count).min(MAX_FILLER_BYTES);
        let to_members = futures::stream::iter(members)
            .map(|(node, address)| peer::check_path(self, node, address, filler_bytes, ends))
            .buffer_unordered(MAX_CONCURRENT_PATHS)
            .collect::<Vec<PathRecorder>>();
        let urls = self.vendor_urls();
        let (mut trails, to_members) = join(vendor::check_all(self, &urls, ends), to_members).await;
        trails.extend(to_members);
        clocks::check_skew(&mut trails);
        trails.into_iter().map(PathRecorder::into_path).collect()
    }

    /// The other members, each with its peer address.
    fn other_members(&self) -> Vec<(NodeId, String)> {
        let others = self.context.members().into_iter().filter(|node| *node != self.context.node);
        others.filter_map(|node| Some((node, self.context.consensus.address(node)?))).collect()
    }

    /// The rehearsal of a restore has none, because it never contacts the vendor.
    fn vendor_urls(&self) -> Vec<Url> {
        self.context.consensus.read(|replica| {
            let enrolment =
                replica.ledger.cloud().enrollment().filter(|_| !self.context.is_rehearsal);
            enrolment.map(|enrolment| enrolment.urls().to_vec()).unwrap_or_default()
        })
    }

    /// Has another member check its paths.
    async fn request_paths(&self, node: NodeId, address: &str) -> CheckPathsOutcome {
        let consensus = &self.context.consensus;
        let asked = async {
            let dialer = Dialer::Network(self.connector.clone());
            let connected =
                dialer.connect(address, consensus.expected_peer(Some(node)), MEMBER_TIMEOUT);
            let wire = connected.await.map_err(|error| Status::unavailable(error.to_string()))?;
            let request = wire::CheckPathsRequest { header: consensus.header_for(node) };
            DoctorClient::new(wire).check_paths(request).await
        };
        match timeout(MEMBER_TIMEOUT, asked).await {
            Ok(Ok(answer)) => CheckPathsOutcome::Paths(answer.into_inner().paths),
            Ok(Err(status)) if status.code() == Code::Unimplemented => {
                CheckPathsOutcome::OlderRelease
            }
            // The path from this node to that member says why.
            Ok(Err(_)) | Err(_) => CheckPathsOutcome::NoAnswer,
        }
    }
}
