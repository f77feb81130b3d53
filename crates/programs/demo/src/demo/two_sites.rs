//! `leasehold demo --two-sites`: the production site's node dies, and the quorum with it. The backup site
//! activates its set by itself, and returns it to standby when the production site is back.

use std::time::{Duration, Instant};

use anyhow::ensure;
use leasehold_clock::Clock;
use leasehold_display::set_state_label;
use leasehold_local_cluster::engines::EngineGroup;
use leasehold_local_cluster::vendor::{backup_set, production_set};
use leasehold_wire::v1;
use serde::Serialize;

use super::licenses::{self, BACKUP_SET_NAME};
use super::{Cluster, Engines, Plan, Screen, bootstrap, keep_logs, prepare};

/// The result, from the engines' own records.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct TwoSitesReport {
    pub calls_granted: usize,
    pub calls_denied: u64,
    pub calls_lost: u64,
    /// From the kill until the backup site served a new caller.
    pub failover_ms: u64,
    pub is_good: bool,
}

/// Runs the demo with two sites. [`Plan::traffic`] and [`Plan::keep`] have no effect. Returns `None` if the
/// demo was interrupted.
///
/// # Errors
/// If a step of the demo was impossible.
pub async fn run_two_sites(
    plan: &Plan,
    screen: &mut Screen,
    interrupt: impl Future<Output = ()>,
) -> anyhow::Result<Option<TwoSitesReport>> {
    screen.note(
        "Leasehold demo: about 2 minutes. East has the production set, and west the backup set.\n",
    )?;
    let (mut cluster, _dashboard) = prepare(plan, &["east", "west"], screen).await?;
    let result = tokio::select! {
        biased;
        () = interrupt => Ok(None),
        report = Box::pin(fail_over_and_back(plan, &mut cluster, screen)) => report.map(Some),
    };
    match result {
        Ok(report) => {
            cluster.stop().await;
            Ok(report)
        }
        Err(error) => Err(keep_logs(cluster, error).await),
    }
}

impl TwoSitesReport {
    #[must_use]
    pub fn text(&self) -> String {
        let Self { calls_granted, calls_denied, calls_lost, .. } = self;
        let denied = if *calls_denied == 0 { "None".to_owned() } else { calls_denied.to_string() };
        format!(
            "\nVerdict: {}. West served new callers {} after the kill, without an operator.\n\
             {denied} of {} callers were turned away, and {calls_lost} running calls lost their license.\n",
            if self.is_good { "good" } else { "BAD" },
            super::summary::format_seconds(self.failover_ms),
            *calls_granted as u64 + calls_denied
        )
    }
}

const EAST: usize = 0;
const WEST: usize = 1;
/// Lets all engines begin their calls.
const WARM_UP: Duration = Duration::from_secs(10);
/// Longer than a checkout lives, so each call that survives has moved.
const DOWNTIME: Duration = Duration::from_secs(35);

async fn fail_over_and_back(
    plan: &Plan,
    cluster: &mut Cluster,
    screen: &mut Screen,
) -> anyhow::Result<TwoSitesReport> {
    // Spare units, because a shortage would hide what the failover does.
    let entitled = licenses::entitled(plan.engines);
    let units = || entitled.iter().map(|(feature, units)| (feature.as_str(), 2 * units + 10));
    let sets = [
        production_set("production", None, units())?,
        backup_set(BACKUP_SET_NAME, &["east"], units())?,
    ];
    let configs = bootstrap::bootstrap_with(&sets, cluster, screen).await?;
    let command = ["cluster", "two-sites", "--production", "east", "--disks-never-cloned"];
    cluster.command(EAST, &command).await?;
    screen.note(&format!("leasehold {}", command.join(" ")))?;
    let group = EngineGroup::trusting(cluster.vendor_keys()?);
    let mut engines = Engines::start(group, plan.engines, &[vec![configs[EAST].clone()]])?;
    let is_armed =
        |spare: &v1::PoolStatus| spare.state() == v1::SetState::Standby && spare.reserve == 0;

    screen.note("\nThe engines call east. West gets the backup units in advance.")?;
    watch(cluster, &engines, screen, WARM_UP, is_armed).await?;

    screen.note("\neast-1 is killed (SIGKILL). West has no quorum, and no operator helps.")?;
    cluster.kill(EAST)?;
    let killed_ms = Clock::Steady.now();
    let first_grant_ms = || {
        let granted = engines.group.counts().granted.into_iter();
        granted.filter(|call| call.asked_ms > killed_ms).map(|call| call.granted_ms).min()
    };
    watch(cluster, &engines, screen, DOWNTIME, |_| first_grant_ms().is_some()).await?;
    let failover_ms = first_grant_ms().map_or(0, |granted_ms| granted_ms - killed_ms);

    screen.note(
        "\neast-1 is started again. The calls move back, and the backup set returns to standby.",
    )?;
    cluster.start(EAST)?;
    watch(cluster, &engines, screen, Duration::ZERO, is_armed).await?;

    engines.group.hang_up();
    engines.group.stop().await;
    let counts = engines.group.counts();
    Ok(TwoSitesReport {
        calls_granted: counts.granted.len(),
        calls_denied: counts.all_denied(),
        calls_lost: counts.lost,
        failover_ms,
        is_good: counts.lost == 0,
    })
}

const LINE_INTERVAL: Duration = Duration::from_secs(5);
/// The return to standby takes longest: a wait after the crash, 30 s of health, and the longest call.
const STEP_TIMEOUT: Duration = Duration::from_mins(3);

/// Prints west's view for at least `min_duration`, and until all pools of the backup set are `is_done`.
async fn watch(
    cluster: &Cluster,
    engines: &Engines,
    screen: &mut Screen,
    min_duration: Duration,
    is_done: impl Fn(&v1::PoolStatus) -> bool,
) -> anyhow::Result<()> {
    let started_at = Instant::now();
    loop {
        tokio::time::sleep(LINE_INTERVAL).await;
        let mut status = cluster.status(WEST).await?;
        status.pools.retain(|pool| pool.set == BACKUP_SET_NAME);
        let counts = engines.group.counts();
        screen.note(&format!(
            "{:>4} s  {:>4} calls run, {} denied, {} lost; backup set {}, {} units in use{}",
            started_at.elapsed().as_secs(),
            engines.running(),
            counts.all_denied(),
            counts.lost,
            status.pools.first().map_or("unknown", |pool| set_state_label(pool.state())),
            status.pools.iter().map(|pool| pool.in_use).sum::<u64>(),
            if status.leader.is_some() { "" } else { "; no leader" }
        ))?;
        if started_at.elapsed() >= min_duration && status.pools.iter().all(&is_done) {
            return Ok(());
        }
        ensure!(started_at.elapsed() < STEP_TIMEOUT, "this step has not ended in time");
    }
}
