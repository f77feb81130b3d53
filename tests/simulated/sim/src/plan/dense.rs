//! Dense seeds have many more calls for their heartbeats, and put everything at its limit.

use leasehold_ledger::time::Timings;
use leasehold_machines::clock::MS;

use super::{
    Aim, FaultProfile, MAX_EXTRA_TTL_MS, PROFILE_PERIOD, RETRY_SLACK_MS, RunPlan, SLOW_COMMITS,
    SLOW_SYNCS, TOLERATED_SYNCS, random_autonomy_s, with_safe_ttl,
};
use crate::rng::SeededRng;

/// The first dense seed of each mode, counted from the mode's first seed. Lower seeds are small runs,
/// which are quick and easy to read.
pub const FIRST_DENSE_SEED: u64 = 10_000_000;

impl RunPlan {
    pub(super) fn make_dense(&mut self, seed: u64, rng: &mut SeededRng) {
        self.is_dense = true;
        self.has_extreme_clocks = true;
        self.engines = 16 + rng.index(17);
        self.sdk_lines *= 2;
        self.max_units = rng.between(4, self.engines as u64);
        self.roaming_per_mille = [0, 50, 300][rng.index(3)];
        self.repeats_freezes = rng.chance_per_mille(500);
        self.has_lasting_faults = rng.chance_per_mille(400);
        match self.profile {
            FaultProfile::SingleFault => self.vary_single_faults(seed, rng),
            FaultProfile::Overlapping => self.heal_at = self.heal_at.max(10 * self.lease()),
            FaultProfile::LongPartitions => {
                self.targets_autonomy = rng.chance_per_mille(400);
                self.narrow_margin(rng);
                if self.targets_autonomy && rng.chance_per_mille(600) {
                    self.target_returns();
                }
                match seed / PROFILE_PERIOD % 4 {
                    0 if !self.targets_autonomy => self.aim_at_end_of_lease(),
                    1 if !self.targets_autonomy => self.aim_at_old_timings(),
                    _ => {}
                }
            }
        }
    }

    fn vary_single_faults(&mut self, seed: u64, rng: &mut SeededRng) {
        if self.has_unlimited_sets && rng.chance_per_mille(500) {
            self.loses_site = true;
            self.has_lasting_faults = true;
            self.machines = [2, 4][rng.index(2)];
            self.network.loss_per_mille = 0;
            self.network.late_per_mille = 0;
            let checkout_ttl_ms = self.initial_timings.checkout_ttl_ms + RETRY_SLACK_MS;
            self.keep_timings(Timings { checkout_ttl_ms, ..self.initial_timings });
        } else if !self.has_unlimited_sets && rng.chance_per_mille(300) {
            // The guarantees state their limit for slow disks at the default timings.
            let is_tolerated = (seed / PROFILE_PERIOD).is_multiple_of(3);
            self.network.commit_delay = if is_tolerated { TOLERATED_SYNCS } else { SLOW_SYNCS };
            self.network.loss_per_mille = 0;
            self.network.late_per_mille = 0;
            self.keep_timings(Timings::default());
            self.autonomy_s = random_autonomy_s(seed, self.timings.lease_ms);
            self.heal_at = 12 * self.lease();
            return;
        }
        self.heal_at = self.heal_at.max(3 * self.timings.checkout_ttl_ms * MS);
    }

    /// Lets many calls leave a node with an autonomy, and gives their return the time of a slow commit.
    fn target_returns(&mut self) {
        self.targets_returns = true;
        self.sites = 2;
        self.max_units = 2 * self.engines as u64;
        self.roaming_per_mille = 0;
        self.autonomy_s = Some(self.timings.checkout_ttl_ms.div_ceil(1_000));
        self.network.speed_up();
        self.network.commit_delay = SLOW_COMMITS;
        self.keep_timings(self.initial_timings);
    }

    /// A slow network would end leases late, and hide a node that grants for too long.
    fn aim_at_end_of_lease(&mut self) {
        self.aim = Some(Aim::EndOfLease);
        self.network.speed_up();
        self.keep_timings(self.initial_timings);
    }

    /// The run begins with a longer lease and TTL, and changes to the drawn ones.
    fn aim_at_old_timings(&mut self) {
        self.aim = Some(Aim::OldTimings);
        self.network.speed_up();
        self.autonomy_s = None;
        let short = with_safe_ttl(self.initial_timings, false, 100);
        let long = Timings { lease_ms: 2 * short.lease_ms, ..short };
        self.keep_timings(with_safe_ttl(long, false, MAX_EXTRA_TTL_MS));
        self.timing_changes.push((self.lease(), short));
        self.heal_at = 3 * self.lease() + self.timings.unfreeze_after_ms() * MS;
    }

    /// A wide margin hides a wrong allowance for the drift of clocks.
    fn narrow_margin(&mut self, rng: &mut SeededRng) {
        if self.timing_changes.is_empty() && rng.chance_per_mille(500) {
            self.keep_timings(Timings { margin_ms: 20, ..self.initial_timings });
        }
    }

    fn keep_timings(&mut self, timings: Timings) {
        (self.timings, self.initial_timings) = (timings, timings);
        self.timing_changes.clear();
    }

    fn lease(&self) -> u64 {
        self.timings.lease_ms * MS
    }
}
