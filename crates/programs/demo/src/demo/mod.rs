//! `leasehold demo`: a failover test that a user can watch. It starts three sites as real
//! processes, and simulated speech engines check out licenses for their phone calls. Two nodes are
//! killed along the way. The verdict comes from the engines' own records: no running call may lose
//! its license, and no more licenses (*units*) may be in use than the customer has bought.
//!
//! ```text
//!  Cluster ── starts, kills ──▶ 3 × `leasehold serve` ◀──SDK, TLS── Engines ──observer──▶ UseLog
//!     ▲                               │ status, events, /metrics                            │
//!     ├── DemoTimeline ◀── ClusterObserver                                                  │
//!     │     └─▶ Screen, twice a second                      Summary ◀── verdict ◀───────────┘
//!     └── LicenseNode (the vendor's server): orders, reports
//! ```

mod backup_activity;
mod billing_check;
mod bootstrap;
mod cluster;
mod console;
mod dashboard_proxy;
mod denials;
mod draws;
mod engines;
mod guide;
mod licenses;
mod observer;
mod screen;
mod setup;
mod summary;
mod timeline;
mod two_sites;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use leasehold_local_cluster::engines::EngineGroup;

pub use backup_activity::Relief;
pub use billing_check::Metered;
pub use cluster::Cluster;
use dashboard_proxy::DashboardProxy;
pub use denials::NeedlessDenials;
pub use draws::Draw;
use draws::DrawProbes;
use engines::Engines;
pub use licenses::{entitled, sets};
pub use observer::MovedCalls;
pub use screen::{Frame, Role, Screen, SiteRow};
use summary::DemoObservations;
pub use summary::{OutageSummary, Summary};
pub use timeline::NodeOutage;
use timeline::{DemoTimeline, TimelineResults};
pub use two_sites::{TwoSitesReport, run_two_sites};

/// The settings of a demo.
#[derive(Clone, Debug)]
pub struct Plan {
    pub program: PathBuf,
    /// For how long engines make phone calls. The start and the final check take additional time.
    pub traffic: Duration,
    pub engines: usize,
    /// The time for a request and its answer between two sites. `None` if there is no delay.
    pub round_trip: Option<Duration>,
    /// Whether nodes and engines keep running after the summary, until the user interrupts the demo.
    pub keep: bool,
}

/// Each site has one node.
const SITES: [&str; 3] = ["east", "west", "central"];

/// Runs the demo. On `interrupt` it stops the nodes and deletes the files that it wrote. Returns
/// `None` if the demo was interrupted before its verdict.
///
/// # Errors
/// If a step of the demo was impossible. Then there is no verdict.
pub async fn run(
    plan: &Plan,
    screen: &mut Screen,
    interrupt: impl Future<Output = ()>,
) -> anyhow::Result<Option<Summary>> {
    screen.note(&guide::announcement(plan))?;
    let (mut cluster, dashboard) = prepare(plan, &SITES, screen).await?;
    let mut interrupt = std::pin::pin!(interrupt);
    let report = tokio::select! {
        biased;
        () = &mut interrupt => {
            screen.note("Interrupted: the nodes are stopped, and their files deleted.")?;
            cluster.stop().await;
            return Ok(None);
        }
        report = Box::pin(run_scenario(plan, &mut cluster, screen)) => report,
    };
    match report {
        Ok(report) => {
            screen.note(&if screen.shows_details() { report.text() } else { report.story() })?;
            if plan.keep {
                tokio::select! {
                    biased;
                    () = interrupt => screen.note(STOPPED_TEXT)?,
                    Err(error) = Box::pin(hand_over(plan, &mut cluster, &dashboard, screen)) => {
                        return Err(keep_logs(cluster, error).await);
                    }
                }
            }
            if report.is_good || plan.keep {
                cluster.stop().await;
            } else {
                let path = cluster.stop_and_keep().await;
                screen.note(&format!("Logs and data are in {}", path.display()))?;
            }
            Ok(Some(report))
        }
        Err(error) => Err(keep_logs(cluster, error).await),
    }
}

/// Forms the cluster, and lets the user kill its sites until `interrupt`. There is no verdict, so
/// [`Plan::traffic`] and [`Plan::keep`] have no effect.
///
/// # Errors
/// If a step of the demo was impossible.
pub async fn run_manually(
    plan: &Plan,
    screen: &mut Screen,
    interrupt: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    let (mut cluster, dashboard) = prepare(plan, &SITES, screen).await?;
    let session = async {
        bootstrap::bootstrap_cluster(plan, &mut cluster, screen).await?;
        hand_over(plan, &mut cluster, &dashboard, screen).await
    };
    tokio::select! {
        biased;
        () = interrupt => cluster.stop().await,
        Err(error) = Box::pin(session) => return Err(keep_logs(cluster, error).await),
    }
    Ok(screen.note(STOPPED_TEXT)?)
}

const STOPPED_TEXT: &str = "The nodes are stopped, and their files deleted.";

async fn prepare(
    plan: &Plan,
    sites: &[&str],
    screen: &mut Screen,
) -> anyhow::Result<(Cluster, DashboardProxy)> {
    let cluster = Cluster::prepare(plan.program.clone(), sites, plan.round_trip).await?;
    let dashboard = DashboardProxy::start(cluster.dashboards()).await?;
    screen.note(&format!("Watch it in your browser: {}\n", dashboard.url))?;
    Ok((cluster, dashboard))
}

/// Stops the nodes, and adds to the error where their logs are.
async fn keep_logs(cluster: Cluster, error: anyhow::Error) -> anyhow::Error {
    let path = cluster.stop_and_keep().await;
    error.context(format!("the demo failed; logs and data are in {}", path.display()))
}

/// Starts engines that keep calling, and executes the user's commands.
async fn hand_over(
    plan: &Plan,
    cluster: &mut Cluster,
    dashboard: &DashboardProxy,
    screen: &mut Screen,
) -> anyhow::Result<!> {
    // Full pools would keep a warning on the dashboard, and hide what a failover does.
    for (number, units) in (1..).zip(licenses::spare_order_arguments(plan.engines)) {
        cluster.vendor.order_units(&format!("spare units {number}"), &units)?;
    }
    cluster.command(0, &["cloud", "sync"]).await?;
    let group = EngineGroup::trusting(cluster.vendor_keys()?).keeping_only_counts();
    let engines = Engines::start(group, plan.engines, &bootstrap::named_engine_configs(cluster))?;
    screen.note(&guide::suggested_commands(plan, cluster, &dashboard.url))?;
    console::run(cluster, &engines, screen).await.map_err(Into::into)
}

/// Forms the cluster, runs the phone calls and the kills, and ends with the final checks.
async fn run_scenario(
    plan: &Plan,
    cluster: &mut Cluster,
    screen: &mut Screen,
) -> anyhow::Result<Summary> {
    let started_at = Instant::now();
    let configs = bootstrap::bootstrap_cluster(plan, cluster, screen).await?;
    let group = EngineGroup::trusting(cluster.vendor_keys()?);
    let mut engines =
        Engines::start(group, plan.engines, &bootstrap::named_engine_configs(cluster))?;
    // These probes time *draws*: checkouts for which a node must first get units from the leader.
    let mut draws = DrawProbes::new(&engines, &configs)?;
    let entitled = licenses::entitled_after_all_orders(plan.engines);
    let mut timeline = DemoTimeline::new(cluster, &engines, &mut draws, screen, entitled.clone());
    timeline.begin().await;
    timeline.run_timeline(plan.traffic).await?;
    timeline.continue_while_frozen().await?;
    engines.group.hang_up();
    timeline.wait_until_settled().await?;
    let TimelineResults {
        outages,
        moved,
        backup_activity,
        most_backup_units_in_use,
        later_order_at_ms,
    } = timeline.into_results();
    draws.finish().await;
    engines.group.stop().await;
    // This copy is taken before the final check, which uses all units at the same time.
    let call_intervals = engines.group.use_log().intervals();
    let recorded_recognitions = engines.group.counts().ended;
    let not_free_again = draws::check_out_all_units(&engines, &configs, &entitled).await?;
    let billing_check = Metered::report_and_collect(recorded_recognitions, cluster).await?;
    let denied_needlessly = NeedlessDenials::count(
        &engines.group.use_log().refused_callers(),
        &call_intervals,
        &licenses::floating_set_units(plan.engines),
        &outages,
    );
    Ok(Summary::from_observations(DemoObservations {
        took: started_at.elapsed(),
        engines: plan.engines,
        round_trip: plan.round_trip,
        sites: SITES.len(),
        counts: &engines.group.counts(),
        call_intervals: &call_intervals,
        all_intervals: &engines.group.use_log().intervals(),
        entitled: &licenses::entitled_with_backup(plan.engines),
        production_units: [&licenses::entitled(plan.engines), &entitled],
        later_order_at_ms,
        outages,
        backup_activity,
        billing_check,
        moved,
        draws: &draws.recorded(),
        not_free_again,
        denied_needlessly,
        most_backup_units_in_use,
    }))
}
