//! Runs one *history*: the deterministic simulation of a cluster for one seed, on a single-threaded
//! runtime with paused time.
//!
//! The cluster is bootstrapped and grows to three voters. Then random faults and membership changes
//! happen, with safety checks after each step. In the end all faults stop, and the cluster must
//! recover.

use std::time::Duration;

use anyhow::Context;

use crate::bug::InjectedBug;
use crate::recovery::{RecoveryBug, wrong_commands};
use crate::rng::SeededRng;
use crate::trace::HistoryTrace;
use crate::world::{FaultCounts, MembersWorld};
use crate::{cuts, disks, formation, recovery};

/// The result of a history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HistoryReport {
    /// Everything that happened, in order, with the times.
    pub trace: Vec<String>,
    /// The number of distinct log entries that nodes were seen to apply.
    pub committed: usize,
    /// The number of test writes that were acknowledged.
    pub acknowledged: usize,
    /// The number of checkouts that engines got.
    pub granted: u64,
    pub faults: FaultCounts,
}

/// The number of steps in a history. It is enough for several changes of leaders and members.
const STEPS: u64 = 60;
const INITIAL_MEMBERS: usize = 3;
/// The pause between two steps while the cluster grows.
const GROWTH_PAUSE: Duration = Duration::from_millis(400);
const MAX_GROWTH_ATTEMPTS: u32 = 200;
/// The pauses between two steps: how often each occurs, in percent, and its longest time. The last
/// one is so long that leases and checkouts end.
const STEP_PAUSES: [(u64, Duration); 3] =
    [(40, Duration::from_millis(5)), (52, Duration::from_millis(400)), (8, Duration::from_secs(5))];

/// Runs the history of `seed`.
///
/// # Errors
/// The first invariant that was violated.
pub fn run(seed: u64, bug: Option<InjectedBug>, is_printed: bool) -> anyhow::Result<HistoryReport> {
    match bug {
        Some(InjectedBug::Recovery(
            RecoveryBug::AsksOnlySurvivors | RecoveryBug::RestoreAsksNoNode,
        )) => run_wrong_commands(seed, bug, is_printed),
        Some(InjectedBug::Recovery(_)) => run_recovery(seed, bug, is_printed),
        Some(InjectedBug::Formation(_)) => run_formation(seed, bug, is_printed),
        Some(InjectedBug::Disk(_)) => run_disks(seed, bug, is_printed),
        Some(InjectedBug::Cut(_)) => run_cuts(seed, bug, is_printed),
        Some(_) | None => simulate(seed, bug, is_printed, run_history),
    }
}

/// Runs the history of `seed` in which the cluster loses its quorum, and is recovered.
///
/// # Errors
/// The first invariant that was violated.
pub fn run_recovery(
    seed: u64,
    bug: Option<InjectedBug>,
    is_printed: bool,
) -> anyhow::Result<HistoryReport> {
    simulate(seed, bug, is_printed, async |world| {
        Box::pin(recovery::run_history(world, seed)).await
    })
}

/// Runs the history of `seed` in which an operator gives commands that don't fit the situation.
///
/// # Errors
/// The first invariant that was violated.
pub fn run_wrong_commands(
    seed: u64,
    bug: Option<InjectedBug>,
    is_printed: bool,
) -> anyhow::Result<HistoryReport> {
    simulate(seed, bug, is_printed, async |world| {
        Box::pin(wrong_commands::run_history(world, seed)).await
    })
}

/// Runs the history of `seed` in which the nodes form their cluster from a list of members.
///
/// # Errors
/// The first invariant that was violated.
pub fn run_formation(
    seed: u64,
    bug: Option<InjectedBug>,
    is_printed: bool,
) -> anyhow::Result<HistoryReport> {
    simulate(seed, bug, is_printed, async |world| {
        Box::pin(formation::run_history(world, seed)).await
    })
}

/// Runs the history of `seed` in which disks are slow, hang or fail.
///
/// # Errors
/// The first invariant that was violated.
pub fn run_disks(
    seed: u64,
    bug: Option<InjectedBug>,
    is_printed: bool,
) -> anyhow::Result<HistoryReport> {
    simulate(seed, bug, is_printed, async |world| Box::pin(disks::run_history(world, seed)).await)
}

/// Runs the history of `seed` in which the line between two sites is cut.
///
/// # Errors
/// The first invariant that was violated.
pub fn run_cuts(
    seed: u64,
    bug: Option<InjectedBug>,
    is_printed: bool,
) -> anyhow::Result<HistoryReport> {
    simulate(seed, bug, is_printed, async |world| Box::pin(cuts::run_history(world, seed)).await)
}

/// Runs the history of `seed` in which one of two voters leads in the middle of its own removal.
///
/// # Errors
/// The other voter is not the one that remains.
pub fn run_removed_leader(seed: u64) -> anyhow::Result<HistoryReport> {
    simulate(seed, None, false, async |world| Box::pin(world.lead_while_removed()).await)
}

fn simulate(
    seed: u64,
    bug: Option<InjectedBug>,
    is_printed: bool,
    history: impl AsyncFnOnce(&mut MembersWorld) -> anyhow::Result<()>,
) -> anyhow::Result<HistoryReport> {
    leasehold_consensus::testing::seed_thread(seed);
    leasehold_node::testing::seed_thread(seed);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .context("making the runtime")?;
    runtime.block_on(async {
        let trace = HistoryTrace::new(is_printed);
        let mut world = MembersWorld::new(seed, bug, trace.clone());
        let result = history(&mut world).await;
        trace.record(format_args!("end: {result:?}"));
        result?;
        Ok(world.into_report(trace.take_lines()))
    })
}

async fn run_history(world: &mut MembersWorld) -> anyhow::Result<()> {
    world.bootstrap().await?;
    for _ in 0..MAX_GROWTH_ATTEMPTS {
        if world.voter_count() >= INITIAL_MEMBERS {
            return run_steps(world).await;
        }
        world.reap_ended_processes();
        world.start_all().await?;
        world.grow().await?;
        tokio::time::sleep(GROWTH_PAUSE).await;
    }
    anyhow::bail!("a cluster of {INITIAL_MEMBERS} does not form")
}

async fn run_steps(world: &mut MembersWorld) -> anyhow::Result<()> {
    for _ in 0..STEPS {
        world.step().await?;
        let pause = random_pause(&mut world.rng);
        tokio::time::sleep(pause).await;
        world.check_levels()?;
        world.reap_ended_processes();
        world.check_safety()?;
    }
    world.heal_and_check_recovery().await
}

fn random_pause(rng: &mut SeededRng) -> Duration {
    let mut roll = rng.below(100);
    for (percent, max_pause) in STEP_PAUSES {
        if roll < percent {
            let max_us = u64::try_from(max_pause.as_micros()).unwrap_or(u64::MAX);
            return Duration::from_micros(rng.below(max_us));
        }
        roll -= percent;
    }
    Duration::ZERO
}
