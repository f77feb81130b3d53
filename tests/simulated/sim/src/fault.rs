//! The kinds of faults that the simulator injects, and their random schedule. [`schedule`] draws
//! the faults of a run before it begins, according to the run's [`FaultProfile`]. `fault_injection`
//! carries each of them out at its time.

use leasehold_ledger::Placement;
use leasehold_ledger::command::Command;
use leasehold_ledger::time::Timings;
use leasehold_machines::clock::{MS, SECOND, TrueTime};

use crate::event::{EngineIndex, MachineIndex};
use crate::plan::{Aim, FaultProfile, RunPlan};
use crate::rng::SeededRng;
use crate::tenants::TenantFault;

/// The machine that a fault hits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FaultTarget {
    Machine(MachineIndex),
    /// The machine that leads when the fault happens.
    Leader,
}

/// A fault, or an operator's action that disturbs the cluster. `lasts` is its duration.
#[derive(Clone, Debug)]
pub(crate) enum SimFault {
    /// The process dies, and another one starts `downtime` later. If `is_proven`, the new process
    /// knows that its predecessor has ended.
    Crash {
        victim: FaultTarget,
        downtime: TrueTime,
        is_proven: bool,
    },
    /// The process is drained, and then stopped.
    Drain {
        victim: FaultTarget,
        downtime: TrueTime,
    },
    /// Commands reach the log long after they were proposed. `kind` is the name for `coverage`.
    LateEntry {
        kind: &'static str,
        commands: Vec<Command>,
    },
    /// The process is paused for a while, and its messages wait. The clocks continue.
    Pause {
        victim: FaultTarget,
        lasts: TrueTime,
    },
    /// Like a pause, but the steady clock stands still. Afterwards, only the wall clock shows the
    /// pause.
    Suspend {
        victim: FaultTarget,
        lasts: TrueTime,
    },
    /// The wall clock jumps forward or back.
    WallStep {
        victim: FaultTarget,
        by_ms: i64,
    },
    /// The machine is cut off from all other machines.
    Isolate {
        victim: FaultTarget,
        lasts: TrueTime,
        with_engines: bool,
        is_one_way: bool,
    },
    /// The machine and some engines are cut off from everything else. They can reach each other.
    PartitionSite {
        victim: FaultTarget,
        lasts: TrueTime,
    },
    /// No engine reaches the machine.
    PartitionEngines {
        victim: FaultTarget,
        lasts: TrueTime,
    },
    /// One engine and one machine are cut off from each other, or only the machine's answers are
    /// lost.
    PartitionEngine {
        engine: EngineIndex,
        machine: MachineIndex,
        lasts: TrueTime,
        is_one_way: bool,
    },
    /// Leadership moves to another node, although nothing has failed.
    LeaderChange,
    /// No node can be elected for a while.
    NoLeader {
        lasts: TrueTime,
    },
    /// A second process starts with the id of a node that still runs, and takes some of its
    /// engines. The first process stops later.
    DuplicateProcess {
        machine: MachineIndex,
        lasts: TrueTime,
        is_cut_off: bool,
    },
    /// The machines form two groups that can't reach each other. `group_mask` has a bit for each
    /// machine of the first group.
    Split {
        group_mask: u64,
        lasts: TrueTime,
    },
    /// The machine is suspended `times` times, each time for less than the timings' safety margin.
    Stutter {
        victim: FaultTarget,
        times: u64,
    },
    Members(MembershipFault),
    /// An engine restarts, whatever it is doing.
    EngineCrash {
        engine: EngineIndex,
    },
    /// The leader can reach a majority, but nothing is committed for a while.
    SlowCommits {
        lasts: TrueTime,
    },
    /// The machine gets log entries, but applies them only later.
    SlowApply {
        victim: FaultTarget,
        lasts: TrueTime,
    },
    /// A new entitlement with more units, fewer units, or without a set.
    NewEntitlement,
    /// An operator sets other timings.
    ChangeTimings(Timings),
    Order(FailoverOrder),
    Tenants(TenantFault),
    /// An operator gives a set an autonomy, or takes it back.
    Place {
        set: &'static str,
        placement: Placement,
    },
}

impl SimFault {
    /// Whether an operator retries it until there is a leader.
    pub(crate) fn waits_for_leader(&self) -> bool {
        matches!(
            self,
            Self::Members(_)
                | Self::NewEntitlement
                | Self::ChangeTimings(_)
                | Self::Tenants(_)
                | Self::Order(_)
        )
    }
}

/// An operator's order for sites and backup sets. Site 0 is the one that the backup set covers.
#[derive(Clone, Copy, Debug)]
pub(crate) enum FailoverOrder {
    Activate { for_ms: Option<u64> },
    StandDown,
    Drain { site: usize, for_ms: Option<u64> },
    Resume { site: usize },
}

/// A change of the members. It needs a leader.
#[derive(Clone, Copy, Debug)]
pub(crate) enum MembershipFault {
    Remove {
        machine: MachineIndex,
    },
    /// The node dies and loses its disk. The machine comes back as a new node.
    Wipe {
        victim: FaultTarget,
        downtime: TrueTime,
    },
    /// An operator fences the node, and unfences it later.
    Fence {
        machine: MachineIndex,
        lasts: TrueTime,
    },
    Unfence {
        machine: MachineIndex,
    },
}

/// Draws all faults of a run, each with its time. They are not sorted.
pub(crate) fn schedule(plan: &RunPlan, rng: &mut SeededRng) -> Vec<(TrueTime, SimFault)> {
    let mut faults = match plan.profile {
        FaultProfile::SingleFault if plan.loses_site => return Vec::new(),
        FaultProfile::SingleFault => sequential_faults(plan, rng),
        FaultProfile::Overlapping => overlapping_faults(plan, rng),
        FaultProfile::LongPartitions if plan.targets_returns => return brief_isolations(plan, rng),
        FaultProfile::LongPartitions if plan.aim == Some(Aim::EndOfLease) => {
            stutters_in_partitions(plan, rng)
        }
        FaultProfile::LongPartitions if plan.aim == Some(Aim::OldTimings) => {
            partitions_before_shorter_timings(plan, rng)
        }
        FaultProfile::LongPartitions if plan.targets_autonomy && plan.autonomy_s.is_some() => {
            isolations_within_autonomy(plan, rng)
        }
        FaultProfile::LongPartitions => {
            let mut faults = site_partitions(plan, rng);
            for (changed_at, _) in &plan.timing_changes {
                faults.extend(partition_at_timings_change(*changed_at, plan, rng));
            }
            faults.extend(partition_at_autonomy_change(plan, rng));
            faults
        }
    };
    for _ in 0..rng.below(4) {
        faults.push((rng.between(SECOND, plan.heal_at - SECOND), SimFault::NewEntitlement));
    }
    faults
}

/// Partitions a site with its engines, or a single engine, shortly before the timings change at
/// `at`. So it does not learn of the change, and still relies on the old timings.
fn partition_at_timings_change(
    at: TrueTime,
    plan: &RunPlan,
    rng: &mut SeededRng,
) -> Vec<(TrueTime, SimFault)> {
    let lease = plan.timings.lease_ms * MS;
    let at = at.saturating_sub(rng.below(lease));
    let lasts = lease + plan.timings.unfreeze_after_ms() * MS;
    if rng.chance_per_mille(500) {
        let victim = FaultTarget::Machine(rng.index(plan.machines));
        return vec![(at, SimFault::PartitionSite { victim, lasts })];
    }
    let engine = rng.index(plan.engines);
    let is_one_way = rng.chance_per_mille(500);
    let partition_from =
        |machine| (at, SimFault::PartitionEngine { engine, machine, lasts, is_one_way });
    (0..plan.machines).map(partition_from).collect()
}

/// A site, or every third engine, misses the change for as long as the old timings matter.
fn partitions_before_shorter_timings(
    plan: &RunPlan,
    rng: &mut SeededRng,
) -> Vec<(TrueTime, SimFault)> {
    let at = plan.timing_changes[0].0 - rng.between(MS, 300 * MS);
    let lasts = plan.heal_at - at;
    if rng.chance_per_mille(600) {
        let victim = FaultTarget::Machine(rng.index(plan.machines));
        return vec![(at, SimFault::PartitionSite { victim, lasts })];
    }
    let partitions_of = |engine| {
        let partition =
            move |machine| SimFault::PartitionEngine { engine, machine, lasts, is_one_way: false };
        (0..plan.machines).map(move |machine| (at, partition(machine)))
    };
    (0..plan.engines).step_by(3).flat_map(partitions_of).collect()
}

/// One machine after the other is partitioned for just over a lease, and briefly suspended meanwhile.
fn stutters_in_partitions(plan: &RunPlan, rng: &mut SeededRng) -> Vec<(TrueTime, SimFault)> {
    let lease = plan.timings.lease_ms * MS;
    let starts = (1..).map(|round| round * lease * 2).take_while(|at| *at < plan.heal_at);
    let partition = |at| {
        let victim = FaultTarget::Machine(rng.index(plan.machines));
        [
            (at, SimFault::PartitionSite { victim, lasts: lease * 3 / 2 }),
            (at + lease / 2, SimFault::Stutter { victim, times: 1 }),
        ]
    };
    starts.flat_map(partition).collect()
}

/// Installs entitlements, which change the autonomy (how long an isolated site may keep granting),
/// and partitions a machine just after each. So the ledger knows of the change, but the machine may
/// not.
fn partition_at_autonomy_change(plan: &RunPlan, rng: &mut SeededRng) -> Vec<(TrueTime, SimFault)> {
    let Some(autonomy_s) = plan.autonomy_s else { return Vec::new() };
    let lasts = autonomy_s * SECOND + plan.timings.unfreeze_after_ms() * MS;
    let mut faults = Vec::new();
    for _ in 0..rng.below(4) {
        let at = rng.between(SECOND, plan.heal_at - SECOND);
        let victim = FaultTarget::Machine(rng.index(plan.machines));
        faults.push((at, SimFault::NewEntitlement));
        let partition_at = at + rng.below(2 * plan.initial_timings.heartbeat_ms * MS);
        faults.push((partition_at, SimFault::PartitionSite { victim, lasts }));
    }
    faults
}

/// A one-way partition may hide from a node that its autonomy gets shorter, or only that the ledger has
/// its confirmation. Then the node is isolated again and again for just over a lease, so that it
/// returns with only some of its units frozen.
fn isolations_within_autonomy(plan: &RunPlan, rng: &mut SeededRng) -> Vec<(TrueTime, SimFault)> {
    let lease = plan.timings.lease_ms * MS;
    let isolate = |lasts, is_one_way| SimFault::Isolate {
        victim: FaultTarget::Machine(0),
        lasts,
        with_engines: false,
        is_one_way,
    };
    let mut faults = Vec::new();
    let mut at = lease;
    if rng.chance_per_mille(500) || plan.is_dense {
        let lasts = plan.autonomy_s.unwrap_or(0) * SECOND;
        let is_change_known = plan.is_dense && rng.chance_per_mille(700);
        let delay = if is_change_known { rng.below(plan.timings.heartbeat_ms * MS) } else { 0 };
        faults.extend([(at + delay, isolate(lasts, true)), (at + MS, SimFault::NewEntitlement)]);
        at += lasts + lease;
    }
    while at < plan.heal_at {
        let lasts = lease + rng.between(lease / 4, lease / 2);
        faults.push((at, isolate(lasts, false)));
        at += lasts + rng.between(lease / 2, lease);
    }
    faults
}

/// A node of the east is isolated for just over a lease, once in each lifetime of a checkout.
fn brief_isolations(plan: &RunPlan, rng: &mut SeededRng) -> Vec<(TrueTime, SimFault)> {
    let lease = plan.timings.lease_ms * MS;
    let period = lease + plan.timings.unfreeze_after_ms() * MS;
    let starts = (0..).map(|round| 2 * lease + round * period).take_while(|at| *at < plan.heal_at);
    let isolate = |at| {
        let victim = FaultTarget::Machine(2 * rng.index(plan.machines.div_ceil(2)));
        let lasts = lease * 5 / 4 + rng.below(lease / 4);
        (at, SimFault::Isolate { victim, lasts, with_engines: true, is_one_way: false })
    };
    starts.map(isolate).collect()
}

/// One fault at a time, with enough time in between for the cluster to recover.
fn sequential_faults(plan: &RunPlan, rng: &mut SeededRng) -> Vec<(TrueTime, SimFault)> {
    let lease = plan.timings.lease_ms * MS;
    let mut faults = Vec::new();
    let mut at = lease + rng.below(2 * SECOND);
    while at < plan.heal_at {
        let (fault, lasts) = random_single_fault(plan, rng);
        let recovery = lease + plan.timings.checkout_ttl_ms * MS;
        // The fault that stays comes at the end, and is the only one at its time, too.
        if plan.has_lasting_faults && at + lasts + recovery > plan.heal_at {
            break;
        }
        faults.push((at, fault));
        // The next machine fails only when the calls of this one have moved and have been renewed
        // once at their new node.
        at += lasts + recovery + rng.below(2 * lease);
    }
    faults
}

/// A fault that the cluster must survive without losing a call, and its duration.
fn random_single_fault(plan: &RunPlan, rng: &mut SeededRng) -> (SimFault, TrueTime) {
    let lease = plan.timings.lease_ms * MS;
    let victim = random_victim(plan, rng);
    // A fault that outlasts a license shows whether a call only waits for its end.
    let longest = if plan.is_dense { plan.timings.checkout_ttl_ms * MS * 3 / 2 } else { 2 * lease };
    let lasts = rng.between(lease / 10, longest);
    let with_engines = rng.chance_per_mille(500);
    // On slow disks, the calls of a healthy node have the longest way.
    if plan.network.sync_time().is_some() && rng.chance_per_mille(400) {
        return (SimFault::PartitionEngines { victim, lasts: longest }, longest);
    }
    match rng.below(8) {
        0 | 1 => (SimFault::Crash { victim, downtime: lasts, is_proven: true }, lasts),
        2 => (SimFault::Crash { victim, downtime: lasts, is_proven: false }, lasts),
        3 => (SimFault::Pause { victim, lasts }, lasts),
        4 => (SimFault::Isolate { victim, lasts, with_engines, is_one_way: false }, lasts),
        5 => (SimFault::PartitionEngines { victim, lasts }, lasts),
        6 => (SimFault::Drain { victim, downtime: lasts }, lasts),
        _ => (SimFault::LeaderChange, 0),
    }
}

/// Faults of any kind, at intervals so short that they overlap.
fn overlapping_faults(plan: &RunPlan, rng: &mut SeededRng) -> Vec<(TrueTime, SimFault)> {
    let mut faults = Vec::new();
    let is_frequent = rng.chance_per_mille(400);
    let gap = plan.timings.lease_ms * MS / if is_frequent { 2 } else { 1 };
    let mut at = rng.below(2 * gap);
    while at < plan.heal_at {
        faults.push((at, random_fault(plan, rng)));
        at += rng.between(gap / 10, 2 * gap);
    }
    if plan.machines > 3 && rng.chance_per_mille(300) {
        let machine = rng.index(plan.machines);
        let removal = SimFault::Members(MembershipFault::Remove { machine });
        faults.push((rng.between(SECOND, plan.heal_at), removal));
    }
    faults
}

/// Partitions that last longer than a lease and all of its checkouts. Some begin shortly after an
/// earlier one has ended.
fn site_partitions(plan: &RunPlan, rng: &mut SeededRng) -> Vec<(TrueTime, SimFault)> {
    let lease = plan.timings.lease_ms * MS;
    let unfreeze_delay = plan.timings.unfreeze_after_ms() * MS;
    let mut faults = Vec::new();
    let mut at = lease + rng.below(lease);
    while at < plan.heal_at {
        let machine = rng.index(plan.machines);
        let victim = FaultTarget::Machine(machine);
        let lasts = lease + unfreeze_delay + rng.below(2 * lease);
        match rng.below(6) {
            0 => faults.push((at, SimFault::DuplicateProcess { machine, lasts, is_cut_off: true })),
            1 | 2 => {
                // The machine's heartbeats arrive again just when the leader is about to end its
                // lease.
                let lease_ends_after = plan.timings.end_lease_after_ms() * MS;
                let first_duration =
                    lease_ends_after - rng.below((plan.timings.heartbeat_ms + 400) * MS);
                faults.push((at, SimFault::PartitionSite { victim, lasts: first_duration }));
                at += first_duration + rng.between(20, 400) * MS;
                faults.push((at, SimFault::PartitionSite { victim, lasts }));
            }
            3 => {
                // One engine gets no responses from any machine until its checkout has expired.
                let engine = rng.index(plan.engines);
                let is_one_way = rng.chance_per_mille(700);
                let lasts = unfreeze_delay;
                for machine in 0..plan.machines {
                    let fault = SimFault::PartitionEngine { engine, machine, lasts, is_one_way };
                    faults.push((at, fault));
                }
                at += lease / 2;
                continue;
            }
            4 => {
                // The machine is partitioned, and then suspended shortly before its lease ends.
                let suspend_at = at + lease * 3 / 4;
                let times = if rng.chance_per_mille(600) { 1 } else { rng.between(2, 40) };
                if rng.chance_per_mille(300) {
                    // Just before, the wall clock is set back by exactly as much as one suspension
                    // lasts, which could hide the suspension.
                    let by_ms = i64::try_from(stutter_ms(&plan.initial_timings)).unwrap_or(0);
                    let fault = SimFault::WallStep { victim, by_ms: -by_ms };
                    faults.push((suspend_at.saturating_sub(SECOND), fault));
                }
                faults.push((suspend_at, SimFault::Stutter { victim, times }));
                faults.push((at, SimFault::PartitionSite { victim, lasts }));
            }
            _ => faults.push((at, SimFault::PartitionSite { victim, lasts })),
        }
        at += lasts + rng.below(lease);
    }
    faults
}

/// How long the steady clock stops each time in a stutter: 90 % of the safety margin.
pub(crate) fn stutter_ms(timings: &Timings) -> u64 {
    (timings.margin_ms * 9 / 10).max(1)
}

/// Any fault. A kind with several numbers in the `match` is that much more likely.
fn random_fault(plan: &RunPlan, rng: &mut SeededRng) -> SimFault {
    let lease = plan.timings.lease_ms * MS;
    let victim = random_victim(plan, rng);
    let machine = rng.index(plan.machines);
    let engine = rng.index(plan.engines);
    let lasts = rng.between(lease / 20, 3 * lease);
    let is_one_way = rng.chance_per_mille(400);
    let by_ms = i64::try_from(rng.between(0, 20_000)).unwrap_or(0) - 10_000;
    let for_ms = rng.chance_per_mille(500).then_some(lasts / MS);
    let site = rng.index(plan.sites);
    match rng.below(31) {
        0..=2 => SimFault::Crash { victim, downtime: lasts, is_proven: true },
        3 => SimFault::Crash { victim, downtime: lasts / 10, is_proven: true },
        4 => SimFault::Crash { victim, downtime: lasts, is_proven: false },
        5 | 6 => SimFault::Pause { victim, lasts },
        7 => SimFault::Suspend { victim, lasts },
        8 => SimFault::WallStep { victim, by_ms },
        9 | 10 => {
            SimFault::Isolate { victim, lasts, with_engines: rng.chance_per_mille(300), is_one_way }
        }
        11 => SimFault::PartitionEngines { victim, lasts },
        12 => SimFault::PartitionEngine { engine, machine, lasts, is_one_way },
        13 => SimFault::LeaderChange,
        15 => SimFault::NoLeader { lasts: lasts / 2 },
        16 => SimFault::DuplicateProcess { machine, lasts, is_cut_off: rng.chance_per_mille(300) },
        17 => SimFault::Members(MembershipFault::Wipe { victim, downtime: lasts }),
        18 => SimFault::Split { group_mask: rng.between(1, 6), lasts },
        19 => SimFault::Stutter { victim, times: rng.between(5, 40) },
        20 => SimFault::Members(MembershipFault::Fence { machine, lasts }),
        // This lasts longer than the lease of a node that receives nothing.
        21 => SimFault::Isolate {
            victim: FaultTarget::Machine(machine),
            lasts: 3 * lease + 8 * SECOND,
            with_engines: false,
            is_one_way: true,
        },
        22 | 23 => SimFault::EngineCrash { engine },
        24 => SimFault::SlowCommits { lasts },
        25 => SimFault::SlowApply { victim, lasts },
        26 => SimFault::Order(FailoverOrder::Activate { for_ms }),
        27 => SimFault::Order(FailoverOrder::StandDown),
        28 => SimFault::Order(FailoverOrder::Drain { site, for_ms }),
        29 => SimFault::Order(FailoverOrder::Resume { site }),
        _ => SimFault::Drain { victim, downtime: lasts },
    }
}

fn random_victim(plan: &RunPlan, rng: &mut SeededRng) -> FaultTarget {
    if rng.chance_per_mille(350) {
        FaultTarget::Leader
    } else {
        FaultTarget::Machine(rng.index(plan.machines))
    }
}
