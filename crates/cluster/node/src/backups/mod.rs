//! Each node, except a witness, saves a backup every hour, and after each revocation, so that a restore does not revive
//! a certificate. The names repeat, so a cluster has at most 31 files in the folder: `hour-00` to
//! `hour-23`, and `day-1` (Monday) to `day-7`, by UTC.

mod file;

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use jiff::Timestamp;
use leasehold_actor::{BoxError, CancellationToken};
use leasehold_consensus::Backup;
use leasehold_host::{DependencyHealth, run_on_new_thread};
use leasehold_ledger::command::Command;
use leasehold_types::certificate::RotationState;
use leasehold_types::client_certificate::AccessReport;
use tokio::time::{Instant, sleep};

pub use self::file::{
    BackupFileError, MAX_BACKUP_BYTES, find_later_backup, read_backup, write_backup,
};
use crate::actors::node_context::NodeContext;
use crate::config::NodeConfig;
use crate::dependencies::Dependency;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The wait after a start, in which the node catches up, and after a failure.
const PAUSE: Duration = Duration::from_mins(1);
const HOUR_MS: i64 = 3_600_000;

pub struct BackupTask {
    context: NodeContext,
    folder: PathBuf,
    /// A backup in the data directory is lost with it, so it does not count as the cluster's last one.
    is_in_data_dir: bool,
    health: DependencyHealth,
}

impl BackupTask {
    #[must_use]
    pub fn new(context: NodeContext, config: &NodeConfig) -> Self {
        let health = context.observations.dependencies.track(Dependency::Backups);
        let data_dir = &config.node.data_dir;
        let folder = config.backup_dir.clone().unwrap_or_else(|| data_dir.join("backups"));
        // The folder may not exist yet.
        let real = folder.ancestors().find_map(|folder| folder.canonicalize().ok());
        let is_in_data_dir = real
            .zip(data_dir.canonicalize().ok())
            .is_some_and(|(real, data)| real.starts_with(data));
        Self { context, folder, is_in_data_dir, health }
    }

    /// # Errors
    /// None. A failure becomes a warning, and this runs until `stop`.
    pub async fn run(self, stop: CancellationToken) -> Result<(), BoxError> {
        if self.context.purpose.require_production().is_err() {
            stop.cancelled().await;
        }
        stop.run_until_cancelled(self.save_when_due()).await;
        Ok(())
    }

    async fn save_when_due(&self) {
        let mut saved_hour = None;
        let mut tried_revocations = self.revocation_count();
        let mut tried_authorities = None;
        let mut not_before = Instant::now() + PAUSE;
        loop {
            sleep(POLL_INTERVAL).await;
            let hour = Some(self.context.clock.wall_ms() / HOUR_MS);
            let revocations = self.revocation_count();
            let in_use = authorities(self.context.observations.access());
            let has_rotated = tried_authorities.is_some() && tried_authorities != in_use;
            tried_authorities = in_use;
            if revocations == tried_revocations
                && !has_rotated
                && (hour == saved_hour || Instant::now() < not_before)
            {
                continue;
            }
            tried_revocations = revocations;
            let result = self.save().await;
            self.health.record(&result);
            saved_hour = hour.filter(|_| matches!(result, Ok(true)));
            not_before = Instant::now() + PAUSE;
        }
    }

    fn revocation_count(&self) -> usize {
        self.context.consensus.read(|replica| replica.ledger.revoked_certificates().len())
    }

    /// Returns `false` if this node has no state that is worth saving.
    async fn save(&self) -> Result<bool, BoxError> {
        let context = self.context.clone();
        if context.consensus.read(|replica| replica.divergence_detector.is_diverged(context.node)) {
            return Ok(false);
        }
        let has_leader = self.context.leader_with_quorum().await.is_some();
        let folder = self.folder.clone();
        let is_saved = run_on_new_thread("backup", move || {
            capture(&context).map_or(Ok(false), |backup| write_files(&folder, &backup))
        });
        let is_saved = is_saved.await??;
        if is_saved && has_leader && !self.is_in_data_dir {
            // If this is lost, the next backup of any node is recorded.
            let _ = self.context.propose(vec![Command::RecordBackup]).await;
        }
        Ok(is_saved)
    }
}

/// `None` if the node has no ledger yet.
#[must_use]
pub fn capture(context: &NodeContext) -> Option<Backup> {
    let backup = context.consensus.capture_backup(context.clock.wall_ms())?;
    Some(Backup { authorities: authorities(context.observations.access()), ..backup })
}

/// Whether a node with this report would undo a step of a rotation if it were restored from `backup`.
#[must_use]
pub fn is_behind(report: AccessReport, backup: &Backup) -> bool {
    let Some((own, saved)) = authorities(report).zip(backup.authorities.as_ref()) else {
        return false;
    };
    own.iter()
        .zip(saved)
        .any(|(own, saved)| (own.begins_s, own.step) < (saved.begins_s, saved.step))
}

fn authorities(report: AccessReport) -> Option<[RotationState; 2]> {
    Some([report.node_authority?, report.client_authority?])
}

fn write_files(folder: &Path, backup: &Backup) -> Result<bool, BoxError> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(folder);
    created.map_err(|cause| BackupFileError::Unwritable { file: folder.to_owned(), cause })?;
    let bytes = backup.to_bytes()?;
    let time = Timestamp::from_millisecond(backup.header.saved_unix_ms)?;
    for name in ["hour-%H.backup", "day-%u.backup"] {
        match write_backup(&folder.join(time.strftime(name).to_string()), backup, &bytes) {
            Ok(_) => {}
            Err(BackupFileError::LaterState { .. }) => return Ok(false),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(true)
}
