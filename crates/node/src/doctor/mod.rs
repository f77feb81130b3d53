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
pub(crate) mod kept;
mod outline;
mod peer;
mod shared_work;
mod steps;
mod trail;
mod vendor;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::{join, join_all};
use leasehold_cloud::CloudSettings;
use leasehold_core::id::{NodeId, Url, Words};
use leasehold_host::on_new_thread;
use leasehold_proto::internal::v1 as wire;
use leasehold_proto::internal::v1::doctor_client::DoctorClient;
use leasehold_proto::v1::{self, DiagnosticPath, DiagnosticResult, DiagnosticRun};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};
use tonic::{Code, Status};

use self::kept::KeptRuns;
use self::shared_work::SharedWork;
use self::trail::Trail;
use crate::actors::reach::Reach;
use crate::config::NodeConfig;
use crate::dependencies::Dependency;
use crate::peers::Dialer;
use crate::tls::Connector;

/// The time in which a node checks all of its paths.
const PATHS_DEADLINE: Duration = Duration::from_secs(12);
/// How long to wait for the paths of another member: its check, a connection, and the answer.
const MEMBER_DEADLINE: Duration = Duration::from_secs(14);
/// How many nodes are checked at a time, and how many names are looked up. It is enough for all
/// members of the largest cluster, so that no path waits for one that is down.
const PATHS_AT_ONCE: usize = 128;
/// The largest filler between two nodes. It fills several packets of any size, and passes a line of
/// 1 Mbit/s in time.
pub(crate) const FILLER_BYTES_MAX: u32 = 256 << 10;
/// The filler that a node sends to all other nodes together, so that a check of a large cluster does
/// not delay its heartbeats. With 100 nodes, each one gets 41 KiB.
const FILLER_BYTES_PER_CHECK: u32 = 4 << 20;
/// Time to read or write the kept runs. With it, a run still ends before the command gives up.
const DISK_DEADLINE: Duration = Duration::from_secs(4);

/// What diagnostics need of a node's configuration.
pub(crate) struct DoctorSettings {
    connector: Connector,
    cloud: CloudSettings,
    directory: PathBuf,
}

/// Runs diagnostics, and keeps their results; cheap to clone.
#[derive(Clone)]
pub(crate) struct Doctor(Arc<Parts>);

struct Parts {
    reach: Reach,
    connector: Connector,
    cloud: CloudSettings,
    kept: Arc<Mutex<KeptRuns>>,
    own_paths: SharedWork<Vec<DiagnosticPath>>,
    run_of_one: SharedWork<v1::RunDiagnosticsResponse>,
    run_of_all: SharedWork<v1::RunDiagnosticsResponse>,
}

/// What a member answers when it is asked for its paths.
enum Checked {
    Paths(Vec<DiagnosticPath>),
    OlderRelease,
    Silent,
}

impl DoctorSettings {
    /// `connector` is the one to other nodes.
    pub(crate) fn of(config: &NodeConfig, connector: Connector) -> Self {
        let directory = config.node.data_dir.join("diagnostics");
        Self { connector, cloud: config.cloud.clone(), directory }
    }
}

impl Doctor {
    pub(crate) fn new(reach: Reach, settings: DoctorSettings) -> Self {
        let DoctorSettings { connector, cloud, directory } = settings;
        let kept = KeptRuns::new(reach.node, directory);
        reach.observations.dependencies.add(Dependency::Diagnostics, &kept.health);
        Self(Arc::new(Parts {
            kept: Arc::new(Mutex::new(kept)),
            reach,
            connector,
            cloud,
            own_paths: SharedWork::default(),
            run_of_one: SharedWork::default(),
            run_of_all: SharedWork::default(),
        }))
    }

    pub(crate) fn reach(&self) -> &Reach {
        &self.0.reach
    }

    /// Checks the paths of this node, or of `all` members, and keeps the run. The run goes on if the
    /// operator stops waiting.
    pub(crate) async fn run(&self, all: bool, who: Words) -> v1::RunDiagnosticsResponse {
        let doctor = self.clone();
        let work = if all { &self.0.run_of_all } else { &self.0.run_of_one };
        work.join_or_start(async move {
            let run = doctor.gather(all, who).await;
            // If the disk hangs, the operator gets the run without a number.
            let unkept =
                v1::RunDiagnosticsResponse { run: Some(run.clone()), ..Default::default() };
            doctor.with_kept(|kept| kept.add(run)).await.unwrap_or(unkept)
        })
        .await
    }

    /// The kept runs without their paths, the newest first.
    pub(crate) async fn list(&self) -> Result<Vec<DiagnosticRun>, Status> {
        self.with_kept(KeptRuns::list).await
    }

    pub(crate) async fn show(
        &self,
        request: v1::ShowDiagnosticsRequest,
    ) -> Result<v1::ShowDiagnosticsResponse, Status> {
        self.with_kept(move |kept| kept.show(request)).await?
    }

    /// Checks the paths from this node.
    pub(crate) async fn own_paths(&self) -> Vec<DiagnosticPath> {
        let parts = Arc::clone(&self.0);
        self.0.own_paths.join_or_start(async move { parts.check_paths().await }).await
    }

    async fn gather(&self, all: bool, who: Words) -> DiagnosticRun {
        let Reach { node, clock, .. } = self.reach();
        let (node_id, unix_ms, who) = (node.0, clock.wall_ms(), who.into());
        let mut run = DiagnosticRun { node_id, unix_ms, who, all, ..DiagnosticRun::default() };
        let others = if all { self.0.other_members() } else { Vec::new() };
        let asked = join_all(others.iter().map(|(node, address)| self.0.ask(*node, address)));
        let (own, answers) = join(self.own_paths(), asked).await;
        run.paths = own;
        for ((NodeId(node), _), answer) in others.iter().zip(answers) {
            match answer {
                Checked::Paths(paths) => {
                    run.paths.extend(paths.into_iter().filter(|path| path.from_node == *node));
                }
                Checked::OlderRelease => run.older_nodes.push(*node),
                Checked::Silent => run.silent_nodes.push(*node),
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
    async fn with_kept<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut KeptRuns) -> T + Send + 'static,
    ) -> Result<T, Status> {
        let done = async {
            let mut kept = Arc::clone(&self.0.kept).lock_owned().await;
            on_new_thread("doctor", move || {
                let _operation = kept.health.begin();
                work(&mut kept)
            })
            .await
        };
        let done = timeout(DISK_DEADLINE, done).await;
        let done = done.unwrap_or_else(|_| Err(io::Error::other("their disk does not answer")));
        done.map_err(|error| Status::unavailable(format!("the kept runs can't be used: {error}")))
    }
}

impl Parts {
    async fn check_paths(&self) -> Vec<DiagnosticPath> {
        let ends = Instant::now() + PATHS_DEADLINE;
        let members = self.other_members();
        let count = u32::try_from(members.len()).unwrap_or(u32::MAX).max(1);
        let filler_bytes = (FILLER_BYTES_PER_CHECK / count).min(FILLER_BYTES_MAX);
        let to_members = futures::stream::iter(members)
            .map(|(node, address)| peer::check(self, node, address, filler_bytes, ends))
            .buffer_unordered(PATHS_AT_ONCE)
            .collect::<Vec<Trail>>();
        let urls = self.vendor_urls();
        let (mut trails, to_members) = join(vendor::check_all(self, &urls, ends), to_members).await;
        trails.extend(to_members);
        clocks::judge(&mut trails);
        trails.into_iter().map(Trail::into_path).collect()
    }

    /// The other members, each with its peer address.
    fn other_members(&self) -> Vec<(NodeId, String)> {
        let others = self.reach.members().into_iter().filter(|node| *node != self.reach.node);
        others.filter_map(|node| Some((node, self.reach.consensus.address(node)?))).collect()
    }

    /// The rehearsal of a restore has none, because it never contacts the vendor.
    fn vendor_urls(&self) -> Vec<Url> {
        self.reach.consensus.read(|replica| {
            let enrolment = replica.ledger.cloud().enrolment().filter(|_| !self.reach.is_rehearsal);
            enrolment.map(|enrolment| enrolment.urls().to_vec()).unwrap_or_default()
        })
    }

    /// Has another member check its paths.
    async fn ask(&self, node: NodeId, address: &str) -> Checked {
        let consensus = &self.reach.consensus;
        let asked = async {
            let dialer = Dialer::Network(self.connector.clone());
            let connected =
                dialer.connect(address, consensus.expected(Some(node)), MEMBER_DEADLINE);
            let wire = connected.await.map_err(|error| Status::unavailable(error.to_string()))?;
            let request = wire::CheckPathsRequest { header: consensus.header(node) };
            DoctorClient::new(wire).check_paths(request).await
        };
        match timeout(MEMBER_DEADLINE, asked).await {
            Ok(Ok(answer)) => Checked::Paths(answer.into_inner().paths),
            Ok(Err(status)) if status.code() == Code::Unimplemented => Checked::OlderRelease,
            // The path from this node to that member says why.
            Ok(Err(_)) | Err(_) => Checked::Silent,
        }
    }
}
