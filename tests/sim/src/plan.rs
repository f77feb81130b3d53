//! What follows from a seed: the size of the cluster, its clocks, its network and its faults.

use leasehold_core::time::Timings;

use crate::clock::{MS, SECOND, TrueTime};
use crate::fault::{self, SimFault};
use crate::rng::SeededRng;

/// How hard the faults of a run are, and which rules therefore apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FaultProfile {
    /// One machine at a time fails or is cut off, and there is soon a leader again. No running call
    /// may be lost.
    SingleFault,
    /// Several faults may happen at once. No unit may ever be granted twice, and everything must
    /// recover in the end.
    Overlapping,
    /// Sites are cut off together with their engines, for longer than a lease and a checkout last.
    /// There are few units, and answers are slow. This finds machines that count time wrongly.
    LongPartitions,
}

#[derive(Clone, Debug)]
pub(crate) struct RunPlan {
    pub(crate) profile: FaultProfile,
    /// The longest value of each timing in this run. Deadlines of the checks are computed from it.
    pub(crate) timings: Timings,
    /// The timings with which the cluster is founded. All clocks are within the drift that they
    /// allow.
    pub(crate) initial_timings: Timings,
    /// When an operator changes the timings, and to which values.
    pub(crate) timing_changes: Vec<(TrueTime, Timings)>,
    /// Whether each clock is as fast or as slow as the timings allow.
    pub(crate) has_extreme_clocks: bool,
    pub(crate) machines: usize,
    pub(crate) sites: usize,
    pub(crate) engines: usize,
    /// When all faults end and engines make no new checkouts.
    pub(crate) heal_at: TrueTime,
    pub(crate) network: NetworkPlan,
    pub(crate) faults: Vec<(TrueTime, SimFault)>,
    /// The highest number of units in a line of an entitlement. If there are few, engines compete
    /// for them.
    pub(crate) max_units: u64,
    /// The longest autonomy of the set `eastern`. `None`: it never has one.
    pub(crate) autonomy_s: Option<u64>,
    /// When a new calendar day begins and a contract ends. `None`: that does not happen in this
    /// run.
    pub(crate) midnight_at: Option<TrueTime>,
}

#[derive(Clone, Debug)]
pub(crate) struct NetworkPlan {
    pub(crate) peer_delay: (TrueTime, TrueTime),
    pub(crate) engine_delay: (TrueTime, TrueTime),
    pub(crate) loss_per_mille: u64,
    pub(crate) duplicate_per_mille: u64,
    /// How many messages take some seconds.
    pub(crate) late_per_mille: u64,
    pub(crate) commit_delay: (TrueTime, TrueTime),
}

impl RunPlan {
    pub(crate) fn new(seed: u64, rng: &mut SeededRng) -> Self {
        let class = match seed % 4 {
            0 => FaultProfile::SingleFault,
            1 | 2 => FaultProfile::Overlapping,
            _ => FaultProfile::LongPartitions,
        };
        // If messages are lost in a run of the class `Single`, checkouts must live long enough for
        // some repeated requests.
        let is_lossy = class == FaultProfile::SingleFault && rng.chance(500);
        let network = random_network(class, is_lossy, rng);
        // The shortest lifetime is also too short for slow commits after the 2 s that a dead node
        // costs.
        let is_patient =
            is_lossy || class == FaultProfile::SingleFault && network.has_slow_commits();
        let is_patient = is_patient || rng.chance(300);
        let founded = random_timings(class, is_patient, rng);
        let machines = match (class, rng.below(10)) {
            (FaultProfile::SingleFault | FaultProfile::LongPartitions, _) => 3,
            (FaultProfile::Overlapping, 0) => 1,
            (FaultProfile::Overlapping, 1) => 2,
            (FaultProfile::Overlapping, 2 | 3) => 4,
            (FaultProfile::Overlapping, _) => 3,
        };
        let scale = founded.lease_ms * MS;
        let lasts = match class {
            FaultProfile::LongPartitions => 10,
            // The run is long enough for units of moved calls to be merged, and for their new node
            // to die after that.
            FaultProfile::Overlapping if rng.chance(250) => 20,
            FaultProfile::Overlapping | FaultProfile::SingleFault => 5,
        };
        let heal_at = scale * rng.between(lasts, 2 * lasts);
        // The changes of the timings have random numbers of their own. So a run without such
        // changes gets the same numbers for everything else.
        let mut own_rng = SeededRng::new(seed ^ TIMING_CHANGES_SALT);
        let (founded, retimings) =
            random_timing_changes(class, founded, is_patient, heal_at, &mut own_rng);
        let mut plan = Self {
            profile: class,
            timings: retimings.iter().fold(founded, |sum, (_, other)| sum.fieldwise_max(*other)),
            initial_timings: founded,
            timing_changes: retimings,
            has_extreme_clocks: class == FaultProfile::LongPartitions || rng.chance(600),
            machines,
            sites: if rng.chance(300) { 1 } else { 2 },
            engines: usize::try_from(rng.between(5, 14)).unwrap_or(5),
            heal_at,
            network,
            faults: Vec::new(),
            max_units: if class == FaultProfile::LongPartitions { 4 } else { rng.between(3, 9) },
            autonomy_s: random_autonomy_s(seed, founded.lease_ms),
            midnight_at: None,
        };
        if class == FaultProfile::Overlapping && rng.chance(300) {
            plan.midnight_at = Some(rng.below(heal_at));
        }
        plan.faults = fault::schedule(&plan, rng);
        let retimings =
            plan.timing_changes.iter().map(|(at, it)| (*at, SimFault::ChangeTimings(*it)));
        plan.faults.extend(retimings);
        plan
    }

    /// The shortest lease of this run.
    pub(crate) fn min_lease_ms(&self) -> u64 {
        let later = self.timing_changes.iter().map(|(_, timings)| timings.lease_ms);
        later.fold(self.initial_timings.lease_ms, u64::min)
    }

    /// How long after the last fault every unit that no engine uses can be drawn again. That is T +
    /// TTL + 2 s, on clocks that are off by ρ in either direction, and two more delays. An election
    /// may be necessary: it is noticed after up to three timeouts, and takes up to a second. And a
    /// request from before the end of the faults may have to reach its deadline first.
    pub(crate) fn recovery_time(&self) -> TrueTime {
        let Timings { lease_ms, checkout_ttl_ms, margin_ms, .. } = self.timings;
        let promise_ms = lease_ms.max(self.autonomy_s.unwrap_or(0) * 1_000);
        let waits_ms = self.timings.extend_for_drift(promise_ms + checkout_ttl_ms) + margin_ms;
        let on_slow_clock_ms = self.timings.extend_for_drift(waits_ms) + waits_ms / 50;
        let election_ms = 3 * self.timings.election_max_ms + 1_000;
        (on_slow_clock_ms + 2_000 + election_ms) * MS + REQUEST_TIMEOUT
    }
}

/// How long a caller waits for an answer, engine or peer.
pub(crate) const REQUEST_TIMEOUT: TrueTime = 2 * SECOND;

/// Draws the timings. Most leases last some seconds, so that many of them end in a run of a minute.
/// ρ can be up to its limit.
fn random_timings(class: FaultProfile, is_patient: bool, rng: &mut SeededRng) -> Timings {
    let hostile = class == FaultProfile::LongPartitions;
    if !hostile && rng.chance(100) {
        return Timings::default();
    }
    let clock_drift_ppm = [10_000, if hostile { 100_000 } else { 30_000 }, 60_000][rng.index(3)];
    // With a longer lease, a wrong clock has more effect on its length in true time.
    let lease_ms = if hostile { rng.between(3_000, 8_000) } else { rng.between(2_000, 3_000) };
    let timings = Timings {
        lease_ms,
        heartbeat_ms: rng.between(150, 300),
        checkout_ttl_ms: 0,
        clock_drift_ppm,
        margin_ms: rng.between(20, if hostile { 600 } else { 100 }),
        election_max_ms: rng.between(100, 200),
    };
    with_safe_ttl(timings, is_patient, rng.between(100, 1_000))
}

/// Sets a lifetime of checkouts with which a call survives the loss of its node. It is a little
/// more than the shortest one that `Timings::validate` accepts.
fn with_safe_ttl(timings: Timings, is_patient: bool, more_ms: u64) -> Timings {
    let needed_ms = (timings.extend_for_drift(timings.lease_ms) + 2_000) * 3 / 2;
    let patience_ms = if is_patient { RETRY_SLACK_MS } else { 0 };
    let checkout_ttl_ms =
        timings.extend_for_drift(needed_ms + needed_ms / 100) + more_ms + patience_ms;
    Timings { checkout_ttl_ms, ..timings }
}

/// These constants make the random numbers of retimings and autonomies different from all others.
const TIMING_CHANGES_SALT: u64 = 0x7e71_3e00_0000_0000;
const AUTONOMY_SALT: u64 = 0xa070_0000_0000_0000;
/// How much longer than necessary the lifetime of checkouts may be.
const MAX_EXTRA_TTL_MS: u64 = 15_000;

/// Draws the autonomy: in most runs, some seconds more than a lease.
fn random_autonomy_s(seed: u64, lease_ms: u64) -> Option<u64> {
    let mut rng = SeededRng::new(seed ^ AUTONOMY_SALT);
    rng.chance(600).then(|| lease_ms.div_ceil(1_000) + rng.between(1, 25))
}

/// Draws changes of the timings, and the timings before the first change, whose lifetime of
/// checkouts is longer so that it can become shorter. Clocks and elections stay the same. In the
/// class `Single`, where no call may be lost, the shortest lifetime must be long enough for the
/// longest lease. For a while, calls may live by one of them while the leader waits for their node
/// by the other.
fn random_timing_changes(
    class: FaultProfile,
    founded: Timings,
    is_patient: bool,
    heal_at: TrueTime,
    rng: &mut SeededRng,
) -> (Timings, Vec<(TrueTime, Timings)>) {
    let mut retimings = Vec::new();
    if !rng.chance(400) {
        return (founded, retimings);
    }
    let checkout_ttl_ms = founded.checkout_ttl_ms + rng.below(MAX_EXTRA_TTL_MS);
    let founded = Timings { checkout_ttl_ms, ..founded };
    let (mut longest, mut least_ttl_ms) = (founded, checkout_ttl_ms);
    for _ in 0..rng.between(1, 3) {
        let drift_ppm = [10_000, 30_000, 60_000][rng.index(3)];
        let timings = Timings {
            lease_ms: founded.lease_ms * rng.between(70, 250) / 100,
            heartbeat_ms: rng.between(150, 300),
            clock_drift_ppm: founded.clock_drift_ppm.max(drift_ppm),
            margin_ms: founded.margin_ms + rng.below(200),
            ..founded
        };
        let timings = with_safe_ttl(timings, is_patient, rng.between(100, MAX_EXTRA_TTL_MS));
        let at = rng.between(SECOND, heal_at - SECOND);
        let mixed = Timings {
            checkout_ttl_ms: least_ttl_ms.min(timings.checkout_ttl_ms),
            ..longest.fieldwise_max(timings)
        };
        let is_smooth = class != FaultProfile::SingleFault || mixed.validate().is_ok();
        if timings.validate().is_ok() && is_smooth {
            (longest, least_ttl_ms) = (longest.fieldwise_max(timings), mixed.checkout_ttl_ms);
            retimings.push((at, timings));
        }
    }
    (founded, retimings)
}

/// How much longer checkouts live in a patient run, so that some attempts to renew may run into
/// their deadline.
const RETRY_SLACK_MS: u64 = 15_000;

/// The delay of commits that wait for a distant site or a busy disk.
const SLOW_COMMITS: (TrueTime, TrueTime) = (5 * MS, 200 * MS);

impl NetworkPlan {
    fn has_slow_commits(&self) -> bool {
        self.commit_delay == SLOW_COMMITS
    }
}

fn random_network(class: FaultProfile, is_lossy: bool, rng: &mut SeededRng) -> NetworkPlan {
    let most = |wild: u64, lossy: u64| match class {
        FaultProfile::Overlapping => wild,
        FaultProfile::SingleFault if is_lossy => lossy,
        FaultProfile::SingleFault | FaultProfile::LongPartitions => 0,
    };
    let slow = class == FaultProfile::LongPartitions && rng.chance(500);
    let is_wide = rng.chance(200);
    NetworkPlan {
        peer_delay: match (slow, is_wide) {
            (true, _) => (MS, 700 * MS),
            (false, true) => (10 * MS, 40 * MS),
            (false, false) => (MS / 2, 8 * MS),
        },
        engine_delay: (MS / 2, if slow { 800 * MS } else { 10 * MS }),
        loss_per_mille: rng.below(most(80, 15) + 1),
        duplicate_per_mille: rng.below(most(60, 30) + 1),
        late_per_mille: rng.below(most(30, 5) + 1),
        commit_delay: if rng.chance(300) { SLOW_COMMITS } else { (2 * MS, 25 * MS) },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_plan_has_timings_that_a_cluster_accepts() {
        for seed in 0..500 {
            let plan = RunPlan::new(seed, &mut SeededRng::new(seed));
            assert_eq!(plan.initial_timings.validate(), Ok(()), "seed {seed}");
        }
    }
}
