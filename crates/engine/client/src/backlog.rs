//! Sends the reports that the state machine doesn't: those that it has handed over, because they were to be saved or
//! are for another cluster than the one in use, and those that earlier processes have left in the `state_dir`.
//!
//! A *pass* offers each of them to one node after the other. It bypasses the router, so a failure delays no call.
//! Files are touched only on threads that may block, so a disk that hangs delays no renewal.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use leasehold_types::names::ClusterId;
use leasehold_wire::v1;
use tokio::task::{JoinSet, spawn_blocking};

use crate::connection::Connection;
use crate::saved_report::{self, ReportFile, SavedReport, UnconfirmedWork};
use crate::state_machine::{HandedOverReport, ReportAnswer};

/// The pause after a pass that has left some of this client's work.
const RETRY_PAUSE_MS: u64 = 1_000;
/// Otherwise, how often the client looks for the files of other processes.
const SEARCH_PAUSE_MS: u64 = 10_000;
/// So many reports are in flight, because a node may take 200 ms to confirm one.
const REPORTS_AT_ONCE: usize = 16;

#[derive(Debug, Default)]
pub(crate) struct Backlog {
    pub(crate) state_dir: Option<PathBuf>,
    /// This client's reports that no node has answered, whether they are saved or not.
    own: Vec<Arc<SavedReport>>,
    /// At most one. It returns the numbers of the own reports that nodes have answered.
    pass: JoinSet<Vec<u64>>,
    next_pass_ms: u64,
    /// The files that the log has named.
    named_files: NamedFiles,
}

/// Lets the log name each file only once.
#[derive(Clone, Debug, Default)]
struct NamedFiles(Arc<Mutex<BTreeSet<PathBuf>>>);

impl NamedFiles {
    fn warn(&self, file: &Path, problem: impl Display) {
        if self.0.lock().unwrap_or_else(PoisonError::into_inner).insert(file.to_owned()) {
            tracing::warn!("{} has work for the vendor's bill, but {problem}", file.display());
        }
    }
}

/// Writes a client's unconfirmed work into its `state_dir`.
#[derive(Debug)]
pub(crate) enum SaveJob {
    Write(PathBuf, Vec<Arc<SavedReport>>),
    Nothing,
    Impossible(&'static str),
}

/// A report, and where it comes from.
enum Source {
    Own(Arc<SavedReport>),
    File(ReportFile),
}

impl Backlog {
    /// `clusters` has the ids for the reports' indexes.
    pub(crate) fn add(
        &mut self,
        now_ms: u64,
        reports: Vec<HandedOverReport>,
        clusters: &[ClusterId],
        engine_instance: &[u8],
    ) {
        for report in reports {
            let Some(&cluster) = clusters.get(report.cluster) else { continue };
            let request = v1::ReportRequest {
                engine_instance: engine_instance.to_vec().into(),
                number: report.number,
                items: report.items,
                age_ms: 0,
                first_attempt_clock_ms: Some(report.first_attempt_clock_ms),
            };
            let age = Duration::from_millis(now_ms.saturating_sub(report.oldest_usage_ms));
            let oldest_work = SystemTime::now().checked_sub(age).unwrap_or(SystemTime::UNIX_EPOCH);
            self.own.push(Arc::new(SavedReport { cluster, oldest_work, request }));
            self.next_pass_ms = now_ms;
        }
    }

    pub(crate) fn has_work_for(&self, cluster: ClusterId) -> bool {
        self.own.iter().any(|report| report.cluster == cluster)
    }

    pub(crate) fn is_sending(&self) -> bool {
        !self.pass.is_empty()
    }

    pub(crate) fn is_pass_due(&self, now_ms: u64) -> bool {
        (self.state_dir.is_some() || !self.own.is_empty())
            && self.next_pass_ms <= now_ms
            && !self.is_sending()
    }

    pub(crate) fn start_pass(&mut self, nodes: Vec<Connection>, clusters: Vec<ClusterId>) {
        let (own, log) = (self.own.clone(), self.named_files.clone());
        self.pass.spawn(send_all(nodes.into(), own, self.state_dir.clone(), clusters, log));
    }

    /// `None` if no pass runs.
    pub(crate) async fn next_pass_end(&mut self) -> Option<Vec<u64>> {
        Some(self.pass.join_next().await?.unwrap_or_default())
    }

    pub(crate) fn on_pass_ended(&mut self, now_ms: u64, answered: &[u64]) {
        self.own.retain(|report| !answered.contains(&report.request.number));
        self.next_pass_ms =
            now_ms + if self.own.is_empty() { SEARCH_PAUSE_MS } else { RETRY_PAUSE_MS };
    }

    pub(crate) fn save_job(&self) -> SaveJob {
        match &self.state_dir {
            _ if self.own.is_empty() => SaveJob::Nothing,
            Some(folder) => SaveJob::Write(folder.clone(), self.own.clone()),
            None => SaveJob::Impossible("the client has no `state_dir`"),
        }
    }
}

impl SaveJob {
    /// This blocks.
    pub(crate) fn run(self) -> UnconfirmedWork {
        match self {
            Self::Nothing => UnconfirmedWork::None,
            Self::Impossible(reason) => UnconfirmedWork::NotSaved(reason.to_owned()),
            Self::Write(folder, reports) => {
                match saved_report::save(&folder, reports.iter().map(Arc::as_ref)) {
                    Ok(()) => UnconfirmedWork::Saved(folder),
                    Err(error) => {
                        UnconfirmedWork::NotSaved(format!("{}: {error}", folder.display()))
                    }
                }
            }
        }
    }
}

/// Runs one pass. After a report for which no node has answered, it leaves out the others for that cluster.
async fn send_all(
    nodes: Arc<[Connection]>,
    own: Vec<Arc<SavedReport>>,
    state_dir: Option<PathBuf>,
    clusters: Vec<ClusterId>,
    log: NamedFiles,
) -> Vec<u64> {
    let mut files = Vec::new();
    if let Some(folder) = state_dir.clone() {
        let own_paths = Vec::from_iter(own.iter().map(|report| report.path_in(&folder)));
        let used = clusters.clone();
        files = spawn_blocking(move || ReportFile::list(&folder, &used)).await.unwrap_or_default();
        for file in files.extract_if(.., |file| !clusters.contains(&file.cluster)) {
            log.warn(&file.path, "is for another cluster, and is deleted after 35 days");
        }
        files.retain(|file| !own_paths.contains(&file.path));
    }
    let mut sources = own.into_iter().map(Source::Own).chain(files.into_iter().map(Source::File));
    let (mut answered, mut silent_clusters) = (Vec::new(), Vec::new());
    let mut attempts = JoinSet::new();
    loop {
        while attempts.len() < REPORTS_AT_ONCE
            && let Some(source) = sources.find(|it| !silent_clusters.contains(&it.cluster()))
        {
            let (nodes, state_dir, log) = (Arc::clone(&nodes), state_dir.clone(), log.clone());
            attempts.spawn(async move {
                (source.cluster(), source.send(&nodes, state_dir, &log).await)
            });
        }
        match attempts.join_next().await {
            Some(Ok((_, Ok(number)))) => answered.extend(number),
            Some(Ok((cluster, Err(NoAnswer)))) => silent_clusters.push(cluster),
            Some(Err(_)) => {}
            None => return answered,
        }
    }
}

struct NoAnswer;

impl Source {
    fn cluster(&self) -> ClusterId {
        match self {
            Self::Own(report) => report.cluster,
            Self::File(file) => file.cluster,
        }
    }

    /// Sends the report, and deletes its file. Returns its number, if it is the client's own.
    async fn send(
        self,
        nodes: &[Connection],
        state_dir: Option<PathBuf>,
        log: &NamedFiles,
    ) -> Result<Option<u64>, NoAnswer> {
        let (path, number, lock) = match self {
            Self::Own(report) => {
                send(&report, nodes).await?;
                (state_dir.map(|folder| report.path_in(&folder)), Some(report.request.number), None)
            }
            Self::File(file) => {
                let path = file.path.clone();
                let read = spawn_blocking(move || file.lock_and_read()).await;
                let read = read.unwrap_or_else(|error| Err(io::Error::other(error)));
                let warn =
                    |error: &io::Error| log.warn(&path, format_args!("can't be read: {error}"));
                let Ok(Some((report, lock))) = read.inspect_err(warn) else { return Ok(None) };
                send(&report, nodes).await?;
                tracing::info!("a node has answered the saved work in {}", path.display());
                (Some(path), None, Some(lock))
            }
        };
        let _ = spawn_blocking(move || drop((path.map(std::fs::remove_file), lock))).await;
        Ok(number)
    }
}

async fn send(report: &SavedReport, nodes: &[Connection]) -> Result<(), NoAnswer> {
    for node in nodes {
        let problem = match node.report(report.to_request(), Some(report.cluster)).await {
            Ok(ReportAnswer::Counted(mut response)) => response.uncounted.pop().map(|it| it.reason),
            Ok(ReportAnswer::Refused { detail }) => Some(detail),
            Err(_) => continue,
        };
        if let Some(reason) = problem {
            tracing::error!(
                reason,
                "a node did not count some earlier work, so the vendor's bill lacks it"
            );
        }
        return Ok(());
    }
    Err(NoAnswer)
}
