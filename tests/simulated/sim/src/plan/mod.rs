//! The plan of a simulated run: the size of the cluster, its timings, its network and its schedule
//! of faults. `SimWorld::new` draws the plan from the seed before the run begins.
//!
//! T is the duration of a node's lease, TTL the lifetime of a checkout without a renewal, and ρ the
//! largest error of a clock's rate. An autonomy is how long an isolated site may keep granting.

use leasehold_ledger::Placement;
use leasehold_ledger::time::Timings;
use leasehold_machines::clock::{MS, SECOND, TrueTime};

use crate::event::MachineIndex;
use crate::fault::{self, SimFault};
use crate::rng::SeededRng;
use crate::tenants::FIRST_TENANT_SEED;
use crate::two_sites::{FIRST_TWO_SITE_SEED, MAX_WRITE_TIME};

mod dense;

pub use dense::FIRST_DENSE_SEED;

/// How severe the faults of a run are, and which guarantees therefore apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FaultProfile {
    /// One machine at a time fails or is cut off, and there is soon a leader again. Only an autonomy
    /// may cost a running call.
    SingleFault,
    /// Several faults may happen at once. No unit may ever be granted twice, and everything must
    /// recover in the end.
    Overlapping,
    /// Sites are partitioned together with their engines, for longer than a lease and a checkout
    /// last. There are few units, and responses are slow. This finds state machines that measure
    /// time wrongly.
    LongPartitions,
}

/// A rule that random partitions seldom put to the test. Some dense seeds have only faults that do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Aim {
    /// The allowances for drift and for a frozen clock.
    EndOfLease,
    /// Promises outlast a change to shorter timings.
    OldTimings,
}

#[derive(Clone, Debug)]
pub(crate) struct RunPlan {
    pub(crate) profile: FaultProfile,
    /// See [`FIRST_DENSE_SEED`].
    pub(crate) is_dense: bool,
    /// Whether only a core of the machines is healed in the end.
    pub(crate) has_lasting_faults: bool,
    /// Whether the only fault is that one of two equal sites is lost for good.
    pub(crate) loses_site: bool,
    /// How many of 1,000 requests go to a random node, as behind a load balancer.
    pub(crate) roaming_per_mille: u64,
    /// The longest time of a node's request to the leader, with its commit, while faults last.
    pub(crate) slowest_operation: TrueTime,
    /// The longest value of each timing in this run. Deadlines of the checks are computed from it.
    pub(crate) timings: Timings,
    /// The timings with which the cluster is bootstrapped. All clocks are within the drift that
    /// they allow.
    pub(crate) initial_timings: Timings,
    /// When an operator changes the timings, and to which values.
    pub(crate) timing_changes: Vec<(TrueTime, Timings)>,
    /// Whether each clock is as fast or as slow as the timings allow.
    pub(crate) has_extreme_clocks: bool,
    /// Whether a copy of each `Freeze` is committed later, when its node may be back.
    pub(crate) repeats_freezes: bool,
    /// Whether the long partitions all hit a node with an autonomy.
    pub(crate) targets_autonomy: bool,
    /// Whether that node then stays connected until the checkouts of the calls that left it expire.
    pub(crate) targets_returns: bool,
    pub(crate) aim: Option<Aim>,
    pub(crate) has_unlimited_sets: bool,
    /// Whether the set `floating`, which has no home, has the autonomy of `eastern`, too.
    pub(crate) has_floating_autonomy: bool,
    /// Whether the cluster begins at the lowest format level that serves.
    pub(crate) begins_at_floor: bool,
    pub(crate) machines: usize,
    /// The machine of a witness. It shares a site with a granting node.
    pub(crate) witness: Option<MachineIndex>,
    pub(crate) sites: usize,
    pub(crate) engines: usize,
    /// How many of the engines are phone lines of one program with the SDK.
    pub(crate) sdk_lines: usize,
    /// When all faults end and engines make no new checkouts.
    pub(crate) heal_at: TrueTime,
    pub(crate) network: NetworkPlan,
    pub(crate) faults: Vec<(TrueTime, SimFault)>,
    /// The highest number of units in a line of an entitlement. If there are few, engines compete
    /// for them.
    pub(crate) max_units: u64,
    /// The longest autonomy of the set `eastern`. `None`: it never has one.
    pub(crate) autonomy_s: Option<u64>,
    /// When the term of the set `second` ends. `None`: that does not happen in this run.
    pub(crate) last_day_ends_at: Option<TrueTime>,
    /// Whether another term follows it, so that it ends at midnight, and not at the next noon.
    pub(crate) has_next_term: bool,
}

#[derive(Clone, Debug)]
pub(crate) struct NetworkPlan {
    pub(crate) peer_delay: DelayRange,
    pub(crate) engine_delay: DelayRange,
    pub(crate) loss_per_mille: u64,
    pub(crate) duplicate_per_mille: u64,
    /// How many of 1,000 messages are delayed by seconds.
    pub(crate) late_per_mille: u64,
    pub(crate) commit_delay: DelayRange,
}

/// The bounds of a random delay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DelayRange {
    pub(crate) min: TrueTime,
    pub(crate) max: TrueTime,
}

impl DelayRange {
    pub(crate) const fn new(min: TrueTime, max: TrueTime) -> Self {
        Self { min, max }
    }
}

/// Seeds that differ by this number have the same [`FaultProfile`].
pub(crate) const PROFILE_PERIOD: u64 = 4;

impl RunPlan {
    pub(crate) fn new(seed: u64, rng: &mut SeededRng) -> Self {
        let profile = match seed % PROFILE_PERIOD {
            0 => FaultProfile::SingleFault,
            1 | 2 => FaultProfile::Overlapping,
            _ => FaultProfile::LongPartitions,
        };
        // A `SingleFault` run may lose no call. So if its network loses messages, checkouts must
        // live long enough for some retries.
        let is_lossy = profile == FaultProfile::SingleFault && rng.chance_per_mille(500);
        let network = random_network(profile, is_lossy, rng);
        // The shortest TTL is also too short if commits are slow, after the 2 s that it takes to
        // recover from a dead node.
        let needs_retry_slack =
            is_lossy || (profile == FaultProfile::SingleFault && network.has_slow_commits());
        let has_retry_slack = needs_retry_slack || rng.chance_per_mille(300);
        let initial_timings = random_timings(profile, has_retry_slack, rng);
        let machines = random_machine_count(profile, rng);
        let lease = initial_timings.lease_ms * MS;
        let heal_at = lease * random_leases_with_faults(profile, rng);
        // Timing changes have an RNG of their own, so that they don't shift the draws of the rest
        // of the run.
        let mut timings_rng = SeededRng::new(seed ^ TIMING_CHANGES_SALT);
        let (initial_timings, timing_changes) = random_timing_changes(
            profile,
            initial_timings,
            has_retry_slack,
            heal_at,
            &mut timings_rng,
        );
        let mut plan = Self {
            profile,
            is_dense: false,
            has_lasting_faults: false,
            loses_site: false,
            roaming_per_mille: 0,
            slowest_operation: 0,
            timings: timing_changes
                .iter()
                .fold(initial_timings, |longest, (_, next)| longest.fieldwise_max(*next)),
            initial_timings,
            timing_changes,
            has_extreme_clocks: profile == FaultProfile::LongPartitions
                || rng.chance_per_mille(600),
            repeats_freezes: seed.is_multiple_of(11),
            targets_autonomy: seed % 32 == 15,
            targets_returns: false,
            aim: None,
            has_unlimited_sets: seed >= FIRST_TWO_SITE_SEED,
            has_floating_autonomy: false,
            begins_at_floor: false,
            machines,
            witness: None,
            sites: if rng.chance_per_mille(300) { 1 } else { 2 },
            engines: usize::try_from(rng.between(5, 14)).unwrap_or(5),
            sdk_lines: if seed.is_multiple_of(3) { 4 } else { 0 },
            heal_at,
            network,
            faults: Vec::new(),
            max_units: if profile == FaultProfile::LongPartitions { 4 } else { rng.between(3, 9) },
            autonomy_s: random_autonomy_s(seed, initial_timings.lease_ms),
            last_day_ends_at: None,
            has_next_term: false,
        };
        plan.complete(seed, rng);
        plan
    }

    /// Adapts the plan to the seed's mode, and draws its faults.
    fn complete(&mut self, seed: u64, rng: &mut SeededRng) {
        if self.profile == FaultProfile::Overlapping && rng.chance_per_mille(300) {
            self.last_day_ends_at = Some(rng.below(self.heal_at));
            self.has_next_term = seed % PROFILE_PERIOD == 1;
        }
        if self.has_unlimited_sets {
            self.sites = 2;
            self.machines =
                if self.profile == FaultProfile::SingleFault { 3 } else { 2 + rng.index(3) };
        }
        if seed % FIRST_TENANT_SEED >= FIRST_DENSE_SEED {
            self.make_dense(seed, rng);
        }
        let writes = if self.has_unlimited_sets { 2 * MAX_WRITE_TIME } else { 0 };
        self.slowest_operation = self.network.round_trip_time() + writes;
        self.faults = fault::schedule(self, rng);
        for (at, timings) in &self.timing_changes {
            self.faults.push((*at, SimFault::ChangeTimings(*timings)));
        }
        self.vary_layout(&mut SeededRng::new(seed ^ LAYOUT_SALT));
    }

    /// Of 16 plans, one gets a witness, one an autonomy without a home, and one both, if they have room for it.
    fn vary_layout(&mut self, rng: &mut SeededRng) {
        let choice = rng.below(16);
        if matches!(choice, 0 | 1) && self.machines > 2 && !self.loses_site {
            self.witness = Some(2 + rng.index(self.machines - 2));
        }
        self.has_floating_autonomy =
            matches!(choice, 1 | 2) && self.autonomy_s.is_some() && !self.has_unlimited_sets;
        if self.has_floating_autonomy && self.profile != FaultProfile::SingleFault {
            // An operator takes the autonomy back, and gives it again.
            let at = rng.below(self.heal_at);
            for (at, placement) in
                [(at, Placement::default()), (rng.between(at, self.heal_at), self.timed_autonomy())]
            {
                self.faults.push((at, SimFault::Place { set: "floating", placement }));
            }
        }
    }

    /// The placement of a set without a home.
    pub(crate) fn timed_autonomy(&self) -> Placement {
        Placement {
            autonomy_ms: self.autonomy_s.map(|seconds| seconds * 1_000),
            ..Placement::default()
        }
    }

    /// Whether a quorum remains, and a fault begins only when the cluster has recovered from the last.
    pub(crate) fn has_one_fault_at_a_time(&self) -> bool {
        self.profile == FaultProfile::SingleFault && !self.loses_site
    }

    /// The shortest lease of this run.
    pub(crate) fn min_lease_ms(&self) -> u64 {
        let later_leases_ms = self.timing_changes.iter().map(|(_, timings)| timings.lease_ms);
        later_leases_ms.fold(self.initial_timings.lease_ms, u64::min)
    }

    /// How long after the last fault every unit that no engine uses can be allocated again. It is
    /// the sum of:
    ///
    /// * T (or the autonomy, if that is longer) and TTL, on clocks that are off by ρ in either
    ///   direction, and 2 s;
    /// * an election: nodes notice the need after up to three timeouts, and it takes up to a
    ///   second;
    /// * the timeout of a request that was sent before the faults ended.
    pub(crate) fn recovery_time(&self) -> TrueTime {
        let Timings { lease_ms, checkout_ttl_ms, margin_ms, .. } = self.timings;
        let max_grant_ms = lease_ms.max(self.autonomy_s.unwrap_or(0) * 1_000);
        let waits_ms = self.timings.extend_for_drift(max_grant_ms + checkout_ttl_ms) + margin_ms;
        let on_slow_clock_ms = self.timings.extend_for_drift(waits_ms) + waits_ms / 50;
        let election_ms = 3 * self.timings.election_max_ms + 1_000;
        (on_slow_clock_ms + 2_000 + election_ms) * MS + REQUEST_TIMEOUT
    }
}

/// How long an engine waits for a response.
pub(crate) const REQUEST_TIMEOUT: TrueTime = 2 * SECOND;

/// For how many lease durations faults happen.
fn random_leases_with_faults(profile: FaultProfile, rng: &mut SeededRng) -> u64 {
    let min_leases = match profile {
        FaultProfile::LongPartitions => 10,
        // The run is long enough for units of moved calls to be merged, and for their new node
        // to die after that.
        FaultProfile::Overlapping if rng.chance_per_mille(250) => 20,
        FaultProfile::Overlapping | FaultProfile::SingleFault => 5,
    };
    rng.between(min_leases, 2 * min_leases)
}

fn random_machine_count(profile: FaultProfile, rng: &mut SeededRng) -> usize {
    match (profile, rng.below(10)) {
        (FaultProfile::SingleFault | FaultProfile::LongPartitions, _) => 3,
        (FaultProfile::Overlapping, 0) => 1,
        (FaultProfile::Overlapping, 1) => 2,
        (FaultProfile::Overlapping, 2 | 3) => 4,
        (FaultProfile::Overlapping, _) => 3,
    }
}

/// Draws the timings. Most leases last some seconds, so that many of them end in a run of a minute.
/// ρ can be up to its limit.
fn random_timings(profile: FaultProfile, has_retry_slack: bool, rng: &mut SeededRng) -> Timings {
    let has_long_partitions = profile == FaultProfile::LongPartitions;
    if !has_long_partitions && rng.chance_per_mille(100) {
        return Timings::default();
    }
    let clock_drift_ppm =
        [10_000, if has_long_partitions { 100_000 } else { 30_000 }, 60_000][rng.index(3)];
    // With a longer lease, a wrong clock has more effect on its length in true time.
    let lease_ms =
        if has_long_partitions { rng.between(3_000, 8_000) } else { rng.between(2_000, 3_000) };
    let timings = Timings {
        lease_ms,
        heartbeat_ms: rng.between(150, 300),
        checkout_ttl_ms: 0,
        clock_drift_ppm,
        margin_ms: rng.between(20, if has_long_partitions { 600 } else { 100 }),
        election_max_ms: rng.between(100, 200),
    };
    with_safe_ttl(timings, has_retry_slack, rng.between(100, 1_000))
}

/// Sets a checkout TTL with which a call survives the loss of its node. It is a little more than
/// the shortest one that `Timings::validate` accepts.
fn with_safe_ttl(timings: Timings, has_retry_slack: bool, extra_ms: u64) -> Timings {
    // An engine renews after a third of the TTL. The other two thirds must outlast the dead node's
    // lease and the 2 s that the takeover needs.
    let min_ttl_ms = (timings.extend_for_drift(timings.lease_ms) + 2_000) * 3 / 2;
    let slack_ms = if has_retry_slack { RETRY_SLACK_MS } else { 0 };
    let checkout_ttl_ms =
        timings.extend_for_drift(min_ttl_ms + min_ttl_ms / 100) + extra_ms + slack_ms;
    Timings { checkout_ttl_ms, ..timings }
}

/// Mixed into the seed, so that timing changes, autonomies and layouts have random streams of their own.
const TIMING_CHANGES_SALT: u64 = 0x7e71_3e00_0000_0000;
const LAYOUT_SALT: u64 = 0x0323_7c00_0000_0000;
const AUTONOMY_SALT: u64 = 0xa070_0000_0000_0000;
/// How much longer than necessary the lifetime of checkouts may be.
const MAX_EXTRA_TTL_MS: u64 = 15_000;

/// Draws the autonomy: in most runs, some seconds more than a lease.
fn random_autonomy_s(seed: u64, lease_ms: u64) -> Option<u64> {
    let mut rng = SeededRng::new(seed ^ AUTONOMY_SALT);
    rng.chance_per_mille(600).then(|| lease_ms.div_ceil(1_000) + rng.between(1, 25))
}

/// Draws an operator's changes of the timings. Returns the initial timings and the changes. If the
/// run draws changes, the initial TTL is raised, so that a change can shorten it. Clocks and
/// elections stay the same.
fn random_timing_changes(
    profile: FaultProfile,
    initial_timings: Timings,
    has_retry_slack: bool,
    heal_at: TrueTime,
    rng: &mut SeededRng,
) -> (Timings, Vec<(TrueTime, Timings)>) {
    let mut timing_changes = Vec::new();
    if !rng.chance_per_mille(400) {
        return (initial_timings, timing_changes);
    }
    let checkout_ttl_ms = initial_timings.checkout_ttl_ms + rng.below(MAX_EXTRA_TTL_MS);
    let initial_timings = Timings { checkout_ttl_ms, ..initial_timings };
    let mut longest = initial_timings;
    let mut min_ttl_ms = checkout_ttl_ms;
    for _ in 0..rng.between(1, 3) {
        let drift_ppm = [10_000, 30_000, 60_000][rng.index(3)];
        let timings = Timings {
            lease_ms: initial_timings.lease_ms * rng.between(70, 250) / 100,
            heartbeat_ms: rng.between(150, 300),
            clock_drift_ppm: initial_timings.clock_drift_ppm.max(drift_ppm),
            margin_ms: initial_timings.margin_ms + rng.below(200),
            ..initial_timings
        };
        let timings = with_safe_ttl(timings, has_retry_slack, rng.between(100, MAX_EXTRA_TTL_MS));
        let at = rng.between(SECOND, heal_at - SECOND);
        // For a while after a change, a call may have the TTL of one setting while the leader waits
        // for its node by the lease of another. A `SingleFault` run may lose no call, so its
        // shortest TTL must be long enough for its longest lease.
        let worst_mix = Timings {
            checkout_ttl_ms: min_ttl_ms.min(timings.checkout_ttl_ms),
            ..longest.fieldwise_max(timings)
        };
        let is_safe_mix = profile != FaultProfile::SingleFault || worst_mix.validate().is_ok();
        if timings.validate().is_ok() && is_safe_mix {
            longest = longest.fieldwise_max(timings);
            min_ttl_ms = worst_mix.checkout_ttl_ms;
            timing_changes.push((at, timings));
        }
    }
    (initial_timings, timing_changes)
}

/// The extra TTL in a run with retry slack, so that a call survives some renewals that time out.
const RETRY_SLACK_MS: u64 = 15_000;

/// The delay of commits that wait for a distant site or a busy disk.
const SLOW_COMMITS: DelayRange = DelayRange::new(5 * MS, 200 * MS);

/// The delay of commits if each sync takes a second.
pub(crate) const SLOW_SYNCS: DelayRange = DelayRange::new(SECOND, 2 * SECOND);
/// The same for the slowest syncs with which no single fault may cost a call.
const TOLERATED_SYNCS: DelayRange = DelayRange::new(SECOND / 4, SECOND / 2);

impl NetworkPlan {
    /// The longest time for a request to the leader, its commit and the answer.
    pub(crate) fn round_trip_time(&self) -> TrueTime {
        2 * self.peer_delay.max + self.commit_delay.max + 10 * MS
    }

    /// Ends the delays that are faults. Returns whether there were any.
    pub(crate) fn speed_up(&mut self) -> bool {
        let before = self.round_trip_time();
        self.peer_delay = DelayRange::new(MS / 2, self.peer_delay.max.min(40 * MS));
        self.engine_delay = DelayRange::new(MS / 2, self.engine_delay.max.min(20 * MS));
        if self.sync_time().is_some() {
            self.commit_delay = SLOW_COMMITS;
        }
        self.round_trip_time() < before
    }

    /// How long each sync takes, if the disks are slow.
    pub(crate) fn sync_time(&self) -> Option<TrueTime> {
        [SLOW_SYNCS, TOLERATED_SYNCS].contains(&self.commit_delay).then_some(self.commit_delay.min)
    }

    fn has_slow_commits(&self) -> bool {
        self.commit_delay == SLOW_COMMITS
    }
}

fn random_network(profile: FaultProfile, is_lossy: bool, rng: &mut SeededRng) -> NetworkPlan {
    // The highest rate of a message fault, given its limits for the two kinds of runs that have
    // any.
    let max_per_mille = |if_overlapping: u64, if_lossy: u64| match profile {
        FaultProfile::Overlapping => if_overlapping,
        FaultProfile::SingleFault if is_lossy => if_lossy,
        FaultProfile::SingleFault | FaultProfile::LongPartitions => 0,
    };
    let is_slow = profile == FaultProfile::LongPartitions && rng.chance_per_mille(500);
    let is_wide_area = rng.chance_per_mille(200);
    NetworkPlan {
        peer_delay: match (is_slow, is_wide_area) {
            (true, _) => DelayRange::new(MS, 700 * MS),
            (false, true) => DelayRange::new(10 * MS, 40 * MS),
            (false, false) => DelayRange::new(MS / 2, 8 * MS),
        },
        engine_delay: DelayRange::new(MS / 2, if is_slow { 800 * MS } else { 10 * MS }),
        loss_per_mille: rng.below(max_per_mille(80, 15) + 1),
        duplicate_per_mille: rng.below(max_per_mille(60, 30) + 1),
        late_per_mille: rng.below(max_per_mille(30, 5) + 1),
        commit_delay: if rng.chance_per_mille(300) {
            SLOW_COMMITS
        } else {
            DelayRange::new(2 * MS, 25 * MS)
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_plan_has_timings_that_a_cluster_accepts() {
        for seed in (0..500).chain(FIRST_DENSE_SEED..FIRST_DENSE_SEED + 500) {
            let plan = RunPlan::new(seed, &mut SeededRng::new(seed));
            assert_eq!(plan.initial_timings.validate(), Ok(()), "seed {seed}");
        }
    }
}
