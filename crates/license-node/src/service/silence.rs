//! A watchdog in the vendor's server (the License Node) for *silent* clusters: those that have sent
//! no usage report for some time, by default a week. A cluster without contact to the vendor
//! eventually stops granting licenses, so the vendor wants to call the customer before that.
//!
//! The monitor polls the database once a minute. For each cluster that has become silent, it sends
//! a *notice*: it runs a shell command of the operator, and retries until the command succeeds.
//! Several servers may share the database, so they coordinate through [`crate::store::jobs`].
//!
//! Time in which no server was running doesn't count as silence, because no cluster could report.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::Command;
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use crate::store::clusters::{self, ClusterRecord};
use crate::store::jobs::{self, Downtime};
use crate::store::sales::{self, Installation};
use crate::store::{DAY_S, VendorDatabase, now_s};

/// How often to look for clusters that have become silent.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// How long the notice command may take. It may be slow, but must not hang.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(60);
/// A notice is retried after this time if its command failed, or if the server that ran it died.
/// It is longer than `NOTICE_TIMEOUT`, so that two commands never run at once for one notice.
const NOTICE_RETRY_INTERVAL_S: i64 = 90;

#[derive(Clone, Debug)]
pub(crate) struct SilenceMonitor {
    pub(crate) store: VendorDatabase,
    /// A cluster is silent if it has not reported for this time.
    pub(crate) silent_after_s: i64,
    /// A shell command that is run for each cluster that has become silent.
    pub(crate) notice_command: Option<String>,
}

/// A cluster without recent reports, and the customer's account for it (`installation`).
pub(crate) struct SilentCluster {
    pub(crate) cluster: ClusterRecord,
    pub(crate) installation: Installation,
    pub(crate) silent_days: i64,
    /// Days until the cluster's licenses become unavailable, at the earliest.
    pub(crate) remaining_days: i64,
}

impl SilenceMonitor {
    /// Polls for silent clusters until `stop` is canceled. A running notice command may finish.
    pub(crate) async fn run(self, stop: CancellationToken) {
        let mut interval = tokio::time::interval(CHECK_INTERVAL);
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                _ = interval.tick() => {}
            }
            if let Err(error) = self.check_clusters(&stop).await {
                tracing::error!(
                    error = format!("{error:#}"),
                    "the License Node can't look for silent clusters: it tries again in a minute"
                );
            }
        }
    }

    /// Logs all silent clusters once a day. A cluster that has just become silent is logged at
    /// once, and the notice command runs for it.
    async fn check_clusters(&self, stop: &CancellationToken) -> anyhow::Result<()> {
        let mut transaction = self.store.begin().await?;
        // The heartbeat shows that a server is running. Gaps between heartbeats are the downtime.
        jobs::record_heartbeat(&mut transaction).await?;
        // The daily log is the job `silent`. Only one server gets its lock each day.
        let is_daily_log_due = jobs::try_lock(&mut transaction, "silent", DAY_S).await?;
        transaction.commit().await?;
        let silent_clusters = find_silent_clusters(&self.store, self.silent_after_s).await?;
        metrics::gauge!("license_node_clusters_silent").set(silent_clusters.len() as f64);
        if is_daily_log_due {
            for silent in &silent_clusters {
                silent.log();
            }
        }
        for silent in silent_clusters.iter().filter(|silent| !silent.cluster.is_notice_sent) {
            if stop.is_cancelled() {
                return Ok(());
            }
            self.send_notice(silent, is_daily_log_due).await?;
        }
        Ok(())
    }

    /// Runs the notice command for a cluster, unless this or another server has started it within
    /// the retry interval. The notice is marked as sent only if the command succeeds.
    async fn send_notice(
        &self,
        silent: &SilentCluster,
        is_already_logged: bool,
    ) -> anyhow::Result<()> {
        let job = format!("notice {}", silent.cluster.id);
        let mut transaction = self.store.begin().await?;
        // A gap of over ten minutes between heartbeats is recorded as downtime. Each notice command
        // may take a minute, so one heartbeat per poll is not enough if many commands hang.
        jobs::record_heartbeat(&mut transaction).await?;
        let has_job_lock = jobs::try_lock(&mut transaction, &job, NOTICE_RETRY_INTERVAL_S).await?;
        transaction.commit().await?;
        if has_job_lock && !is_already_logged {
            silent.log();
        }
        if !has_job_lock || !self.run_notice_command(silent).await {
            return Ok(());
        }
        let mut transaction = self.store.begin().await?;
        clusters::mark_notice_sent(&mut transaction, silent.cluster.id).await?;
        jobs::finish(&mut transaction, &job).await?;
        Ok(transaction.commit().await?)
    }

    /// Runs the notice command, and returns whether it succeeded. Returns true if no command is
    /// configured.
    async fn run_notice_command(&self, silent: &SilentCluster) -> bool {
        let Some(notice) = &self.notice_command else { return true };
        let SilentCluster { cluster, installation, silent_days, .. } = silent;
        let mut command = Command::new("/bin/sh");
        command.args(["-c", notice]).stdin(Stdio::null());
        command.env("CLUSTER", cluster.id.to_string());
        command.env("CUSTOMER", &installation.customer);
        command.env("CONTACT", &installation.contact);
        command.env("SILENT_DAYS", silent_days.to_string());
        // This value is the same for each retry, so the command can use it to drop duplicates.
        command.env("NOTICE", format!("{}-{}", cluster.id, cluster.last_contact_at));
        let result = run_with_timeout(NOTICE_TIMEOUT, command).await;
        if let Err(error) = &result {
            tracing::error!(notice, cluster = %cluster.id, error = format!("{error:#}"), "the notice command failed, and will run again: check the command");
        }
        result.is_ok()
    }
}

/// Runs a command. On timeout, its whole process group is killed. Otherwise each attempt would leak
/// the command's child processes, until the system runs out.
async fn run_with_timeout(timeout: Duration, mut command: Command) -> anyhow::Result<()> {
    let child = command.process_group(0).kill_on_drop(true).spawn();
    let mut child = child.context("it can't be started")?;
    let Ok(status) = tokio::time::timeout(timeout, child.wait()).await else {
        if let Some(group) = child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)) {
            // An error means that the processes have ended meanwhile.
            let _ = kill_process_group(group, Signal::KILL);
        }
        bail!("it has not ended within {timeout:?}, and was killed");
    };
    let status = status?;
    ensure!(status.success(), "it has ended with {status}");
    Ok(())
}

impl SilentCluster {
    fn log(&self) {
        let Self { cluster, installation, silent_days, remaining_days } = self;
        tracing::warn!(
            cluster = %cluster.id,
            customer = installation.customer,
            contact = installation.contact,
            silent_days,
            left_days = remaining_days,
            "the cluster sends no reports: call the customer"
        );
    }
}

/// Returns the silent clusters, the oldest contact first.
///
/// For example, with a threshold of 7 days, a cluster that last reported 8 days ago is not silent
/// if the server was down for 2 of these days.
pub(crate) async fn find_silent_clusters(
    store: &VendorDatabase,
    silent_after_s: i64,
) -> anyhow::Result<Vec<SilentCluster>> {
    let mut transaction = store.begin().await?;
    let now = now_s();
    let downtimes = jobs::downtimes(&mut transaction).await?;
    let mut silent_clusters = Vec::new();
    for cluster in clusters::silent_since(&mut transaction, now - silent_after_s).await? {
        let since_contact_s = now - cluster.last_contact_at;
        if since_contact_s - server_downtime_s(&cluster, &downtimes) < silent_after_s {
            continue;
        }
        let installation = sales::installation(&mut transaction, cluster.installation).await?;
        let silent_days = since_contact_s / DAY_S;
        // `contact_days` is how long the cluster keeps granting without contact to the vendor.
        let remaining_days = i64::from(installation.contact_days) - silent_days;
        silent_clusters.push(SilentCluster { cluster, installation, silent_days, remaining_days });
    }
    Ok(silent_clusters)
}

/// Returns for how many seconds since its last contact the cluster could not report, because no
/// server was running.
fn server_downtime_s(cluster: &ClusterRecord, downtimes: &[Downtime]) -> i64 {
    // Reports that are delivered as files need no running server.
    if cluster.last_via == "file" {
        return 0;
    }
    let seconds_after_contact = |downtime: &Downtime| {
        let start = downtime.began_at.max(cluster.last_contact_at);
        (downtime.ended_at - start).max(0)
    };
    downtimes.iter().map(seconds_after_contact).sum()
}

#[cfg(test)]
mod tests {
    use leasehold_types::exchange::PublicKey;
    use leasehold_types::names::Series;

    use super::*;

    const EIGHT_DAYS_S: i64 = 8 * DAY_S;

    /// Makes a database with one cluster, which has not reported for eight days.
    async fn database_with_silent_cluster(path: &std::path::Path) -> VendorDatabase {
        let store = VendorDatabase::create(path).await.expect("a new database");
        let mut transaction = store.begin().await.expect("a transaction");
        sales::upsert_customer(&mut transaction, "Bank", "Ada").await.expect("a customer");
        let today = crate::draft::today().expect("a date");
        sales::add_installation(&mut transaction, "Bank", "main", today)
            .await
            .expect("an installation");
        let insert = sqlx::query(
            "INSERT INTO clusters VALUES ($1, 1, 0, $2, $2, $3, $4, 'http', 1, '0.1.0', 0)",
        );
        let insert = insert.bind("11".repeat(16)).bind(PublicKey([1; 32]).to_string());
        let insert = insert.bind(Series(1).to_string()).bind(now_s() - EIGHT_DAYS_S);
        insert.execute(&mut *transaction).await.expect("a cluster");
        transaction.commit().await.expect("the rows are stored");
        store
    }

    async fn execute_sql(store: &VendorDatabase, sql: &'static str, value: i64) {
        let mut transaction = store.begin().await.unwrap();
        sqlx::query(sql).bind(value).execute(&mut *transaction).await.unwrap();
        transaction.commit().await.unwrap();
    }

    #[tokio::test]
    async fn a_notice_is_retried_until_its_command_succeeds_and_is_not_sent_again() {
        let temp_dir = tempfile::tempdir().unwrap();
        let store = database_with_silent_cluster(&temp_dir.path().join("test.db")).await;
        let folder = temp_dir.path().display();
        let notice = format!("cd {folder} && test -e ready && echo \"$CUSTOMER $NOTICE\" >>told");
        let monitor = SilenceMonitor {
            store: store.clone(),
            silent_after_s: 7 * DAY_S,
            notice_command: Some(notice),
        };
        let notices = || std::fs::read_to_string(temp_dir.path().join("told")).unwrap_or_default();
        let stop = CancellationToken::new();
        monitor.check_clusters(&stop).await.unwrap();
        std::fs::write(temp_dir.path().join("ready"), "").unwrap();
        monitor.check_clusters(&stop).await.unwrap();
        assert_eq!(notices(), "", "another License Node may still run the command");
        // Simulates that the retry interval has passed.
        execute_sql(&store, "UPDATE jobs SET last_run = $1 WHERE name LIKE 'notice%'", 0).await;
        for _ in 0..2 {
            monitor.check_clusters(&stop).await.unwrap();
            assert!(
                notices().starts_with("Bank 1111") && notices().lines().count() == 1,
                "{}",
                notices()
            );
        }
    }

    #[tokio::test]
    async fn a_command_that_hangs_is_killed_with_the_processes_that_it_has_started() {
        use std::io::Read as _;
        let (mut output, writer) = std::io::pipe().unwrap();
        let mut command = Command::new("/bin/sh");
        command.args(["-c", "(echo a; sleep 30; echo survived) & wait"]).stdout(writer);
        let running = tokio::spawn(run_with_timeout(NOTICE_TIMEOUT, command));
        let wait_for_start = move || output.read_exact(&mut [0; 2]).map(|()| output);
        let output = tokio::task::spawn_blocking(wait_for_start).await.unwrap().unwrap();
        tokio::time::pause();
        assert!(running.await.unwrap().unwrap_err().to_string().contains("was killed"));
        // The pipe reaches EOF only when the last process that holds it has exited.
        assert_eq!(std::io::read_to_string(output).unwrap(), "");
    }

    #[tokio::test]
    async fn server_downtime_does_not_count_as_silence() {
        let temp_dir = tempfile::tempdir().unwrap();
        let store = database_with_silent_cluster(&temp_dir.path().join("test.db")).await;
        let monitor = SilenceMonitor {
            store: store.clone(),
            silent_after_s: 7 * DAY_S,
            notice_command: None,
        };
        let silent_count =
            async || find_silent_clusters(&store, monitor.silent_after_s).await.unwrap().len();
        assert_eq!(silent_count().await, 1);
        // The last server stopped a day after the cluster's last report.
        execute_sql(&store, "INSERT INTO jobs VALUES ('present', $1)", now_s() - 7 * DAY_S).await;
        assert_eq!(silent_count().await, 0);
        monitor.check_clusters(&CancellationToken::new()).await.unwrap();
        assert_eq!(silent_count().await, 0, "the absence is forgotten");
        execute_sql(&store, "UPDATE clusters SET last_via = 'file', is_retired = $1", 0).await;
        assert_eq!(silent_count().await, 1, "a report in a file needs no server");
    }
}
