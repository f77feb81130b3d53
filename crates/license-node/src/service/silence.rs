//! Finds clusters that have not reported for some time, by default a week. The vendor can then call
//! the customer before the licenses become unavailable.
//!
//! Only time in which a License Node ran counts, because no cluster could report in the rest. A
//! notice is repeated until its command has succeeded.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::Command;
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use crate::store::clusters::{self, ClusterRecord};
use crate::store::sales::{self, Installation};
use crate::store::{VendorDatabase, jobs, now_s};

/// How often to look for clusters that have become silent.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
const DAY_S: i64 = 86_400;
/// How long the notice command may take. It may be slow, but must not hang.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(60);
/// After this time, a notice whose command has failed, or has ended with its License Node, is
/// repeated. It is longer than `NOTICE_TIMEOUT`, so that no two commands run for one notice.
const NOTICE_RETRY_INTERVAL_S: i64 = 90;

#[derive(Clone, Debug)]
pub(crate) struct SilenceMonitor {
    pub(crate) store: VendorDatabase,
    /// A cluster is silent if it has not reported for this time.
    pub(crate) silent_after_s: i64,
    /// A shell command that is run for each cluster that has become silent.
    pub(crate) notice_command: Option<String>,
}

/// A cluster without recent reports, and its customer.
pub(crate) struct SilentCluster {
    pub(crate) cluster: ClusterRecord,
    pub(crate) installation: Installation,
    pub(crate) silent_days: i64,
    /// Days until the cluster's licenses become unavailable, at the earliest.
    pub(crate) remaining_days: i64,
}

impl SilenceMonitor {
    /// Looks for silent clusters until `stop`. A notice command that runs then may finish.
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
        jobs::record_heartbeat(&mut transaction).await?;
        let is_log_due = jobs::try_claim(&mut transaction, "silent", DAY_S).await?;
        transaction.commit().await?;
        let silent = find_silent_clusters(&self.store, self.silent_after_s).await?;
        metrics::gauge!("license_node_clusters_silent").set(silent.len() as f64);
        for it in silent.iter().filter(|_| is_log_due) {
            it.log();
        }
        for it in silent.iter().filter(|it| !it.cluster.is_notice_sent) {
            if stop.is_cancelled() {
                return Ok(());
            }
            self.send_notice(it, is_log_due).await?;
        }
        Ok(())
    }

    /// Runs the notice command for a cluster, unless another License Node does. The notice is done
    /// when the command has succeeded.
    async fn send_notice(&self, silent: &SilentCluster, is_logged: bool) -> anyhow::Result<()> {
        let job = format!("notice {}", silent.cluster.id);
        let mut transaction = self.store.begin().await?;
        // Commands that hang can make one look last for longer than an absence.
        jobs::record_heartbeat(&mut transaction).await?;
        let is_ours = jobs::try_claim(&mut transaction, &job, NOTICE_RETRY_INTERVAL_S).await?;
        transaction.commit().await?;
        if is_ours && !is_logged {
            silent.log();
        }
        if !is_ours || !self.run_notice_command(silent).await {
            return Ok(());
        }
        let mut transaction = self.store.begin().await?;
        clusters::mark_notice_sent(&mut transaction, silent.cluster.id).await?;
        jobs::finish(&mut transaction, &job).await?;
        Ok(transaction.commit().await?)
    }

    /// Returns whether the notice command has succeeded. Without a command, there is nothing to do.
    async fn run_notice_command(&self, silent: &SilentCluster) -> bool {
        let Some(notice) = &self.notice_command else { return true };
        let SilentCluster { cluster, installation, silent_days, .. } = silent;
        let mut command = Command::new("/bin/sh");
        command.args(["-c", notice]).stdin(Stdio::null());
        command.env("CLUSTER", cluster.id.to_string());
        command.env("CUSTOMER", &installation.customer);
        command.env("CONTACT", &installation.contact);
        command.env("SILENT_DAYS", silent_days.to_string());
        command.env("NOTICE", format!("{}-{}", cluster.id, cluster.last_contact_at));
        let ended = run_with_timeout(NOTICE_TIMEOUT, command).await;
        if let Err(error) = &ended {
            tracing::error!(notice, cluster = %cluster.id, error = format!("{error:#}"), "the notice command failed, and will run again: check the command");
        }
        ended.is_ok()
    }
}

/// Runs a command. At the deadline, it is killed with all processes that it has started. Otherwise each
/// attempt would leave some behind, until the system runs out.
async fn run_with_timeout(deadline: Duration, mut command: Command) -> anyhow::Result<()> {
    let child = command.process_group(0).kill_on_drop(true).spawn();
    let mut child = child.context("it can't be started")?;
    let Ok(status) = tokio::time::timeout(deadline, child.wait()).await else {
        if let Some(group) = child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)) {
            // An error means that the processes have ended meanwhile.
            let _ = kill_process_group(group, Signal::KILL);
        }
        bail!("it has not ended within {deadline:?}, and was killed");
    };
    let status = status?;
    ensure!(status.success(), "it has ended with {status}");
    Ok(())
}

impl SilentCluster {
    fn log(&self) {
        let Self { cluster, installation, silent_days, remaining_days: left_days } = self;
        tracing::warn!(
            cluster = %cluster.id,
            customer = installation.customer,
            contact = installation.contact,
            silent_days,
            left_days,
            "the cluster sends no reports: call the customer"
        );
    }
}

/// Returns the clusters that are silent, the longest first.
pub(crate) async fn find_silent_clusters(
    store: &VendorDatabase,
    after_s: i64,
) -> anyhow::Result<Vec<SilentCluster>> {
    let mut transaction = store.begin().await?;
    let (now, absences) = (now_s(), jobs::downtimes(&mut transaction).await?);
    let mut silent = Vec::new();
    for cluster in clusters::silent_since(&mut transaction, now - after_s).await? {
        if now - cluster.last_contact_at - server_downtime_s(&cluster, &absences) < after_s {
            continue;
        }
        let installation = sales::installation(&mut transaction, cluster.installation).await?;
        let silent_days = (now - cluster.last_contact_at) / DAY_S;
        let left_days = i64::from(installation.contact_days) - silent_days;
        silent.push(SilentCluster {
            cluster,
            installation,
            silent_days,
            remaining_days: left_days,
        });
    }
    Ok(silent)
}

/// Returns for how long the cluster could not report, because no License Node ran. People who bring
/// reports as files need none.
fn server_downtime_s(cluster: &ClusterRecord, absences: &[(i64, i64)]) -> i64 {
    if cluster.last_via == "file" {
        return 0;
    }
    let since = cluster.last_contact_at;
    absences.iter().map(|(began, ended)| (ended - since.max(*began)).max(0)).sum()
}

#[cfg(test)]
mod tests {
    use leasehold_types::exchange::PublicKey;
    use leasehold_types::names::Series;

    use super::*;

    const DAYS_8: i64 = 8 * DAY_S;

    /// Makes a database with one cluster, which has not reported for eight days.
    async fn database_with_silent_cluster(path: &std::path::Path) -> VendorDatabase {
        let store = VendorDatabase::create(path).await.expect("a new database");
        let mut transaction = store.begin().await.expect("a transaction");
        sales::upsert_customer(&mut transaction, "Bank", "Ada").await.expect("a customer");
        let today = crate::draft::today().expect("a date");
        sales::add_installation(&mut transaction, "Bank", "main", today)
            .await
            .expect("an installation");
        let added = sqlx::query(
            "INSERT INTO clusters VALUES ($1, 1, 0, $2, $2, $3, $4, 'http', 1, '0.1.0', 0)",
        );
        let added = added.bind("11".repeat(16)).bind(PublicKey([1; 32]).to_string());
        let added = added.bind(Series(1).to_string()).bind(now_s() - DAYS_8);
        added.execute(&mut *transaction).await.expect("a cluster");
        transaction.commit().await.expect("the rows are stored");
        store
    }

    async fn execute_sql(store: &VendorDatabase, sql: &'static str, value: i64) {
        let mut transaction = store.begin().await.unwrap();
        sqlx::query(sql).bind(value).execute(&mut *transaction).await.unwrap();
        transaction.commit().await.unwrap();
    }

    #[tokio::test]
    async fn a_notice_is_repeated_until_its_command_succeeds_and_then_never() {
        let home = tempfile::tempdir().unwrap();
        let store = database_with_silent_cluster(&home.path().join("test.db")).await;
        let folder = home.path().display();
        let notice = format!("cd {folder} && test -e ready && echo \"$CUSTOMER $NOTICE\" >>told");
        let watch = SilenceMonitor {
            store: store.clone(),
            silent_after_s: 7 * DAY_S,
            notice_command: Some(notice),
        };
        let told = || std::fs::read_to_string(home.path().join("told")).unwrap_or_default();
        let stop = CancellationToken::new();
        watch.check_clusters(&stop).await.unwrap();
        std::fs::write(home.path().join("ready"), "").unwrap();
        watch.check_clusters(&stop).await.unwrap();
        assert_eq!(told(), "", "another License Node may still run the command");
        execute_sql(&store, "UPDATE jobs SET last_run = $1 WHERE name LIKE 'notice%'", 0).await;
        for _ in 0..2 {
            watch.check_clusters(&stop).await.unwrap();
            assert!(told().starts_with("Bank 1111") && told().lines().count() == 1, "{}", told());
        }
    }

    #[tokio::test]
    async fn a_command_that_hangs_is_killed_with_the_processes_that_it_has_started() {
        use std::io::Read as _;
        let (mut output, writer) = std::io::pipe().unwrap();
        let mut command = Command::new("/bin/sh");
        command.args(["-c", "(echo a; sleep 30; echo survived) & wait"]).stdout(writer);
        let running = tokio::spawn(run_with_timeout(NOTICE_TIMEOUT, command));
        let started = move || output.read_exact(&mut [0; 2]).map(|()| output);
        let output = tokio::task::spawn_blocking(started).await.unwrap().unwrap();
        tokio::time::pause();
        assert!(running.await.unwrap().unwrap_err().to_string().contains("was killed"));
        // The pipe ends with the last process that has it.
        assert_eq!(std::io::read_to_string(output).unwrap(), "");
    }

    #[tokio::test]
    async fn time_in_which_no_license_node_ran_makes_no_cluster_silent() {
        let home = tempfile::tempdir().unwrap();
        let store = database_with_silent_cluster(&home.path().join("test.db")).await;
        let watch = SilenceMonitor {
            store: store.clone(),
            silent_after_s: 7 * DAY_S,
            notice_command: None,
        };
        let silent =
            async || find_silent_clusters(&store, watch.silent_after_s).await.unwrap().len();
        assert_eq!(silent().await, 1);
        // The last License Node ended a day after the cluster's last report.
        execute_sql(&store, "INSERT INTO jobs VALUES ('present', $1)", now_s() - 7 * DAY_S).await;
        assert_eq!(silent().await, 0);
        watch.check_clusters(&CancellationToken::new()).await.unwrap();
        assert_eq!(silent().await, 0, "the absence is forgotten");
        execute_sql(&store, "UPDATE clusters SET last_via = 'file', is_retired = $1", 0).await;
        assert_eq!(silent().await, 1, "a report in a file needs no server");
    }
}
