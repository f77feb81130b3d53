//! The periodic work of the vendor's server. Once a minute, it records the [`notices`] that have
//! become due, and runs `--notice-command` for each cluster that has become silent, until the
//! command succeeds. Several servers may share the database, so they coordinate through
//! [`leasehold_office::store::jobs`].

use std::time::Duration;

use leasehold_office::calendar::DAY_S;
use leasehold_office::notices::silence::{Silence, silent_clusters};
use leasehold_office::notices::{self, shell};
use leasehold_office::store::{SERVER_ACTOR, VendorDatabase, clusters, events, flags, jobs};
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

const CHECK_INTERVAL: Duration = Duration::from_mins(1);
/// A check starts no notice command after [`CHECK_INTERVAL`], and a command ends within a minute. So
/// only a database that went dark makes it take this long.
const CHECK_TIMEOUT: Duration = Duration::from_mins(3);

pub(crate) struct Monitor {
    pub(crate) store: VendorDatabase,
    /// A cluster is silent if it has not reported for this time.
    pub(crate) silent_after_s: i64,
    /// A shell command that is run for each cluster that has become silent.
    pub(crate) notice_command: Option<String>,
}

impl Monitor {
    /// Polls until `stop` is canceled. A running notice command may finish.
    pub(crate) async fn run(self, stop: CancellationToken) {
        let mut interval = tokio::time::interval(CHECK_INTERVAL);
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                _ = interval.tick() => {}
            }
            let checked = tokio::time::timeout(CHECK_TIMEOUT, self.check_clusters(&stop)).await;
            if let Err(error) = checked.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                tracing::error!(
                    error = format!("{error:#}"),
                    "the License Node can't look for silent clusters: it tries again in a minute"
                );
            }
        }
    }

    /// Records the due notices, and logs all silent clusters once a day. A cluster that has just
    /// become silent is logged at once, and the notice command runs for it.
    async fn check_clusters(&self, stop: &CancellationToken) -> anyhow::Result<()> {
        let mut transaction = self.store.write(SERVER_ACTOR).await?;
        // The heartbeat shows that a server is running. Gaps between heartbeats are the downtime.
        jobs::record_heartbeat(&mut transaction).await?;
        jobs::expect_backups(&mut transaction).await?;
        // The daily log is the job `silent`. Only one server gets its lock each day.
        let is_daily_log_due = jobs::try_lock(&mut transaction, "silent", DAY_S).await?;
        transaction.commit().await?;
        notices::record_due(&self.store).await?;
        let mut snapshot = self.store.read().await?;
        let silent_clusters = silent_clusters(&mut snapshot, self.silent_after_s).await?;
        let undelivered = events::count_undelivered(&mut snapshot).await?;
        let flagged = flags::count_clusters(&mut snapshot).await?;
        let backup = jobs::backup_age(&mut snapshot).await?;
        drop(snapshot);
        metrics::gauge!("license_node_backup_age_seconds").set(backup.age_s as f64);
        metrics::gauge!("license_node_clusters_flagged").set(flagged as f64);
        metrics::gauge!("license_node_events_undelivered").set(undelivered as f64);
        metrics::gauge!("license_node_clusters_silent").set(silent_clusters.len() as f64);
        if is_daily_log_due {
            for silent in &silent_clusters {
                log_silence(silent);
            }
        }
        let began = Instant::now();
        for silent in silent_clusters.iter().filter(|silent| !silent.cluster.is_notice_sent) {
            if stop.is_cancelled() || began.elapsed() > CHECK_INTERVAL {
                return Ok(());
            }
            self.send_notice(silent, is_daily_log_due).await?;
        }
        Ok(())
    }

    /// Runs the notice command for a cluster, unless this or another server has started it within
    /// the retry interval. The notice is marked as sent only if the command succeeds.
    async fn send_notice(&self, silent: &Silence, is_already_logged: bool) -> anyhow::Result<()> {
        let job = format!("notice {}", silent.cluster.id);
        let mut transaction = self.store.write(SERVER_ACTOR).await?;
        // Since the search, the cluster may have reported, or another server may have sent this.
        let cluster = clusters::get(&mut transaction, silent.cluster.id).await?;
        let is_due =
            !cluster.is_notice_sent && cluster.last_contact_at == silent.cluster.last_contact_at;
        let has_job_lock = is_due && jobs::try_lock(&mut transaction, &job, shell::CLAIM_S).await?;
        transaction.commit().await?;
        if has_job_lock && !is_already_logged {
            log_silence(silent);
        }
        if !has_job_lock || !self.run_notice_command(silent).await {
            return Ok(());
        }
        let mut transaction = self.store.write(SERVER_ACTOR).await?;
        clusters::mark_notice_sent(&mut transaction, &silent.cluster).await?;
        jobs::finish(&mut transaction, &job).await?;
        transaction.commit().await
    }

    /// Runs the notice command, and returns whether it succeeded. Returns true if no command is
    /// configured.
    async fn run_notice_command(&self, silent: &Silence) -> bool {
        let Some(notice) = &self.notice_command else { return true };
        let Silence { cluster, installation, silent_days, .. } = silent;
        let mut command = shell::command(notice);
        command.env("CLUSTER", cluster.id.to_string());
        command.env("CUSTOMER", &installation.customer);
        command.env("CONTACT", &installation.contact);
        command.env("SILENT_DAYS", silent_days.to_string());
        // This value is the same for each retry, so the command can use it to drop duplicates.
        command.env("NOTICE", format!("{}-{}", cluster.id, cluster.last_contact_at));
        let result = shell::run(command, b"").await;
        if let Err(error) = &result {
            tracing::error!(cluster = %cluster.id, error = format!("{error:#}"), "the notice command failed, and will run again: check the command");
        }
        result.is_ok()
    }
}

fn log_silence(silence: &Silence) {
    let Silence { cluster, installation, silent_days, left_days, .. } = silence;
    tracing::warn!(
        cluster = %cluster.id,
        customer = installation.customer,
        contact = installation.contact,
        silent_days,
        left_days,
        "the cluster sends no reports: call the customer"
    );
}

#[cfg(test)]
mod tests {
    use leasehold_types::exchange::PublicKey;
    use leasehold_types::names::Series;

    use super::*;
    use leasehold_office::calendar::{now_s, today};
    use leasehold_office::store::sales;

    const EIGHT_DAYS_S: i64 = 8 * DAY_S;

    /// Makes a database with one cluster, which has not reported for eight days.
    async fn database_with_silent_cluster(path: &std::path::Path) -> VendorDatabase {
        let store = VendorDatabase::for_test(path).await;
        let mut transaction = store.write(SERVER_ACTOR).await.expect("a transaction");
        sales::upsert_customer(&mut transaction, "Bank", "Ada").await.expect("a customer");
        let today = today().expect("a date");
        sales::add_installation(&mut transaction, "Bank", "main", None, today)
            .await
            .expect("an installation");
        let insert = sqlx::query(
            "INSERT INTO clusters VALUES ($1, 1, 0, $2, $2, $3, $4, 'http', 1, '0.1.0', 0, 1)",
        );
        let insert = insert.bind("11".repeat(16)).bind(PublicKey([1; 32]).to_string());
        let insert = insert.bind(Series(1).to_string()).bind(now_s() - EIGHT_DAYS_S);
        insert.execute(&mut *transaction).await.expect("a cluster");
        transaction.commit().await.expect("the rows are stored");
        store
    }

    async fn execute_sql(store: &VendorDatabase, sql: &'static str, value: i64) {
        let mut transaction = store.write(SERVER_ACTOR).await.unwrap();
        sqlx::query(sql).bind(value).execute(&mut *transaction).await.unwrap();
        transaction.commit().await.unwrap();
    }

    #[tokio::test]
    async fn a_notice_is_retried_until_its_command_succeeds_and_is_not_sent_again() {
        let temp_dir = tempfile::tempdir().unwrap();
        let store = database_with_silent_cluster(temp_dir.path()).await;
        let folder = temp_dir.path().display();
        let notice = format!("cd {folder} && test -e ready && echo \"$CUSTOMER $NOTICE\" >>told");
        let monitor = Monitor {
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

    async fn silences(store: &VendorDatabase) -> Vec<Silence> {
        silent_clusters(&mut store.read().await.unwrap(), 7 * DAY_S).await.unwrap()
    }

    #[tokio::test]
    async fn two_servers_that_have_found_the_same_silence_send_one_notice() {
        let temp_dir = tempfile::tempdir().unwrap();
        let store = database_with_silent_cluster(temp_dir.path()).await;
        let told = temp_dir.path().join("told");
        let notice_command = Some(format!("echo $CUSTOMER >>{}", told.display()));
        let found = [silences(&store).await, silences(&store).await];
        let monitor = Monitor { store, silent_after_s: 7 * DAY_S, notice_command };
        for silence in found.iter().flatten() {
            monitor.send_notice(silence, false).await.unwrap();
        }
        assert_eq!(std::fs::read_to_string(told).unwrap(), "Bank\n");
    }

    #[tokio::test]
    async fn neither_downtime_nor_an_order_that_cannot_arrive_delays_the_last_notice() {
        let temp_dir = tempfile::tempdir().unwrap();
        let store = database_with_silent_cluster(temp_dir.path()).await;
        let last_contact_at = now_s() - 50 * DAY_S;
        execute_sql(&store, "UPDATE clusters SET last_contact_at = $1", last_contact_at).await;
        execute_sql(&store, "INSERT INTO jobs VALUES ('present', $1)", last_contact_at).await;
        execute_sql(&store, "UPDATE installations SET contact_days = $1", 365).await;
        notices::record_due(&store).await.unwrap();
        let filter = events::EventFilter { only_notices: true, ..Default::default() };
        let notices = events::list(&mut store.read().await.unwrap(), filter, 9).await.unwrap();
        let [notice] = &notices[..] else { panic!("{notices:?}") };
        assert!(notice.summary.contains("may stop granting within 10 days"), "{notice:?}");
    }

    #[tokio::test]
    async fn server_downtime_does_not_count_as_silence() {
        let temp_dir = tempfile::tempdir().unwrap();
        let store = database_with_silent_cluster(temp_dir.path()).await;
        let monitor =
            Monitor { store: store.clone(), silent_after_s: 7 * DAY_S, notice_command: None };
        let silent_count = async || silences(&store).await.len();
        assert_eq!(silent_count().await, 1);
        // The last server stopped a day after the cluster's last report.
        execute_sql(&store, "INSERT INTO jobs VALUES ('present', $1)", now_s() - 7 * DAY_S).await;
        assert_eq!(silent_count().await, 0);
        monitor.check_clusters(&CancellationToken::new()).await.unwrap();
        assert_eq!(silent_count().await, 0, "the absence is forgotten");
        execute_sql(&store, "UPDATE clusters SET last_via = 'file', is_retired = $1", 0).await;
        assert_eq!(silent_count().await, 0, "weeks between two files are normal");
        execute_sql(&store, "UPDATE clusters SET last_contact_at = $1", now_s() - 50 * DAY_S).await;
        assert_eq!(silent_count().await, 1);
    }
}
