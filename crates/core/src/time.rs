//! Time as data: moments on one process's clock, durations, and the timings that make leases safe.
//!
//! A [`Moment`] has a meaning only on the clock of the process that read it, so only durations are
//! sent to others. Rounding errs on the safe side: time to use a lease is rounded down, and time to
//! wait for its end is rounded up.

use std::ops::{Add, Sub};

pub use leasehold_types::sdk_contract::ENGINE_DRIFT_PPM;
use leasehold_types::sdk_contract::RENEWALS_PER_TTL;
use serde::{Deserialize, Serialize};

/// Milliseconds on the local clock that counts suspends and is never slewed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Moment(pub u64);

impl Moment {
    /// Milliseconds from `earlier` to `self`; 0 when `earlier` is later.
    #[must_use]
    pub fn since(self, earlier: Moment) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

impl Add<u64> for Moment {
    type Output = Moment;

    fn add(self, ms: u64) -> Moment {
        Moment(self.0.saturating_add(ms))
    }
}

impl Sub<u64> for Moment {
    type Output = Moment;

    fn sub(self, ms: u64) -> Moment {
        Moment(self.0.saturating_sub(ms))
    }
}

/// One reading of both clocks, taken together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// The time for every decision about safety.
    pub steady: Moment,
    /// Unix time. It has two uses: to compare the time with calendar dates, and to notice that the
    /// steady clock stood still while this clock advanced.
    pub wall_ms: i64,
}

/// The durations that make leases safe. All nodes of a cluster use the same ones.
///
/// Leases are described by Gray and Cheriton, "Leases", 1989. To set units aside for each node is
/// called escrow, and is described by O'Neil, 1986.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Timings {
    /// T: how long a node may grant licenses after the heartbeat that renewed its lease.
    pub lease_ms: u64,
    /// H: how often a node sends a heartbeat.
    pub heartbeat_ms: u64,
    /// TTL: how long a checkout lives without a renewal.
    pub checkout_ttl_ms: u64,
    /// ρ: the largest error of any clock's rate, in parts per million.
    pub clock_drift_ppm: u64,
    /// m: what rounding, scheduling and reading a clock may cost.
    pub margin_ms: u64,
    /// Longest randomized part of a Raft election timeout.
    pub election_max_ms: u64,
}

impl Default for Timings {
    fn default() -> Self {
        Self {
            lease_ms: 10_000,
            heartbeat_ms: 1_000,
            checkout_ttl_ms: 30_000,
            clock_drift_ppm: 10_000,
            margin_ms: 250,
            election_max_ms: 1_000,
        }
    }
}

/// Why timings are rejected: an election could outlast a node's lease, or a call would end with its
/// node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidTimings {
    #[error(
        "lease_ms = {lease_ms} is too short for election_max_ms = {election_max_ms}: a lease \
         must last longer than an election. Use at least lease_ms = {min_ms}"
    )]
    LeaseTooShort { lease_ms: u64, election_max_ms: u64, min_ms: u64 },
    #[error(
        "checkout_ttl_ms = {checkout_ttl_ms} is too short for lease_ms = {lease_ms}: a running \
         call must last longer than the lease of its node. Use at least checkout_ttl_ms = {min_ms}"
    )]
    CheckoutTtlTooShort { checkout_ttl_ms: u64, lease_ms: u64, min_ms: u64 },
    #[error("{name} = {value} is out of range: expected {min} to {max}")]
    OutOfRange { name: &'static str, value: u64, min: u64, max: u64 },
}

const PPM: u64 = 1_000_000;
/// Time to gather, commit and acknowledge a heartbeat, on top of its interval.
const HEARTBEAT_OVERHEAD_MS: u64 = 300;
/// Time to detect, freeze and reclaim, once the lease of a dead node has ended.
const TAKEOVER_MS: u64 = 2_000;
/// Time to find another node and get units of a backup set there.
const CHECKOUT_MOVE_MS: u64 = 1_000;
/// The longest result of [`Timings::activation_delay_ms`]. Restarting a node takes less time than
/// this.
const MAX_ACTIVATION_DELAY_MS: u64 = 5_000;
/// One day: the longest duration allowed, so that no sum overflows.
const MAX_DURATION_MS: u64 = 86_400_000;
/// How long a restored node assumes that a lost checkout lasts, unless its operator says otherwise.
/// The timings may have been raised after the backup, and the manual advises 60 s for long links.
pub const LOST_CHECKOUT_TTL_MS: u64 = 60_000;

impl Timings {
    /// How long after sending a heartbeat a node may grant licenses, if the heartbeat is
    /// acknowledged: T(1−ρ) − m.
    #[must_use]
    pub fn grant_window_ms(&self) -> u64 {
        self.isolated_grant_window_ms(self.lease_ms)
    }

    /// How long after sending a heartbeat a node may grant units that it was promised for
    /// `autonomy_ms`, if the heartbeat is acknowledged.
    #[must_use]
    pub fn isolated_grant_window_ms(&self, autonomy_ms: u64) -> u64 {
        self.shorten_for_drift(autonomy_ms).saturating_sub(self.margin_ms)
    }

    /// How long after applying a heartbeat a leader must wait before it ends the lease: T(1+ρ).
    #[must_use]
    pub fn end_lease_after_ms(&self) -> u64 {
        self.extend_for_drift(self.lease_ms)
    }

    /// How long the holder of a lease must be silent before it is probably gone: half a lease, or
    /// the longest delay of a heartbeat during an election, if that is longer.
    #[must_use]
    pub fn silence_timeout_ms(&self) -> u64 {
        let late_ms = self.heartbeat_ms + HEARTBEAT_OVERHEAD_MS + 4 * self.election_max_ms;
        (self.lease_ms / 2).max(late_ms)
    }

    /// How long after units are frozen every checkout that uses them has ended: TTL(1+ρ) + m.
    #[must_use]
    pub fn unfreeze_after_ms(&self) -> u64 {
        self.extend_for_drift(self.checkout_ttl_ms).saturating_add(self.margin_ms)
    }

    /// How long after a restore every lost checkout has ended, if these are the timings in the
    /// backup, and checkouts have lasted for up to `longest_ttl_ms` since.
    #[must_use]
    pub fn wait_after_restore_ms(&self, longest_ttl_ms: u64) -> u64 {
        let checkout_ttl_ms = self.checkout_ttl_ms.max(longest_ttl_ms);
        Timings { checkout_ttl_ms, ..*self }.unfreeze_after_ms()
    }

    /// How long a site must be down before backup sets are activated for it. That is some seconds,
    /// because a restart is not an outage, and less if running calls would not survive that long.
    #[must_use]
    pub fn activation_delay_ms(&self) -> u64 {
        self.failover_budget_ms().min(MAX_ACTIVATION_DELAY_MS)
    }

    /// How soon after the end of a site's leases a backup set must become active to save running
    /// calls. After that it serves new calls only.
    ///
    /// When a node dies, the checkout that was renewed the longest time ago has two thirds of its
    /// life left. Three times must fit into that: the node's lease, the time that this returns, and
    /// a claim at another node. Each is measured on a clock that may be off.
    #[must_use]
    pub fn failover_budget_ms(&self) -> u64 {
        let (left, parts) = (RENEWALS_PER_TTL - 1, RENEWALS_PER_TTL);
        // A wait is made safe by ρ, and is then measured on a clock that may be off by ρ in the
        // same direction. So ρ counts twice.
        let left_ms =
            self.shorten_for_drift(self.shorten_for_drift(self.checkout_ttl_ms)) * left / parts;
        let lease_ms = self.extend_for_drift(self.extend_for_drift(self.lease_ms));
        let spare_ms = left_ms.saturating_sub(lease_ms).saturating_sub(CHECKOUT_MOVE_MS);
        self.shorten_for_drift(spare_ms)
    }

    /// The longer value of each timing. A wait that is computed from the result is long enough for
    /// both.
    #[must_use]
    pub fn fieldwise_max(self, other: Timings) -> Timings {
        Timings {
            lease_ms: self.lease_ms.max(other.lease_ms),
            heartbeat_ms: self.heartbeat_ms.max(other.heartbeat_ms),
            checkout_ttl_ms: self.checkout_ttl_ms.max(other.checkout_ttl_ms),
            clock_drift_ppm: self.clock_drift_ppm.max(other.clock_drift_ppm),
            margin_ms: self.margin_ms.max(other.margin_ms),
            election_max_ms: self.election_max_ms.max(other.election_max_ms),
        }
    }

    /// How much of `duration_ms` the holder of a lease may use on its own clock, which may be slow.
    /// Rounded down.
    #[must_use]
    pub fn shorten_for_drift(&self, duration_ms: u64) -> u64 {
        shorten_for_drift(duration_ms, self.clock_drift_ppm)
    }

    /// How long to wait on this clock, which may be fast, until `duration_ms` have certainly
    /// passed. Rounded up.
    #[must_use]
    pub fn extend_for_drift(&self, duration_ms: u64) -> u64 {
        let rate = u128::from(PPM) + u128::from(self.clock_drift_ppm);
        let stretched = u128::from(duration_ms).saturating_mul(rate);
        u64::try_from(stretched.div_ceil(u128::from(PPM))).unwrap_or(u64::MAX)
    }

    /// The lifetime to tell an engine, if its units are safe for `duration_ms`. Rounded down. The
    /// engine itself takes off [`ENGINE_DRIFT_PPM`] for the error of its clock. So only the part of
    /// ρ above this is taken off here.
    #[must_use]
    pub fn ttl_for_engine(&self, duration_ms: u64) -> u64 {
        let kept = PPM.saturating_sub(self.clock_drift_ppm.max(ENGINE_DRIFT_PPM));
        let promised = u128::from(duration_ms) * u128::from(kept);
        u64::try_from(promised / u128::from(PPM - ENGINE_DRIFT_PPM)).unwrap_or(u64::MAX)
    }

    /// Checks the range of each value. Also checks that a node's lease outlasts an election, and
    /// that a running call outlasts the loss of its node.
    ///
    /// # Errors
    /// Names the setting, its value and the least value that would do.
    pub fn validate(&self) -> Result<(), InvalidTimings> {
        check_range("lease_ms", self.lease_ms, 100, MAX_DURATION_MS)?;
        check_range("heartbeat_ms", self.heartbeat_ms, 10, self.lease_ms)?;
        check_range("checkout_ttl_ms", self.checkout_ttl_ms, 100, MAX_DURATION_MS)?;
        check_range("clock_drift_ppm", self.clock_drift_ppm, 1, 100_000)?;
        check_range("margin_ms", self.margin_ms, 1, self.lease_ms)?;
        check_range("election_max_ms", self.election_max_ms, 1, MAX_DURATION_MS)?;
        self.check_lease_outlasts_election()?;
        self.check_checkout_outlasts_lease()
    }

    fn check_lease_outlasts_election(&self) -> Result<(), InvalidTimings> {
        // An election takes up to 2 × `election_max_ms`: openraft waits for the end of the old
        // leader's lease, and then for a random time. Each of these takes up to `election_max_ms`.
        // The election may have to be repeated once, which gives 4 ×.
        let needed =
            self.margin_ms + self.heartbeat_ms + HEARTBEAT_OVERHEAD_MS + 4 * self.election_max_ms;
        if self.shorten_for_drift(self.lease_ms) >= needed {
            return Ok(());
        }
        Err(InvalidTimings::LeaseTooShort {
            lease_ms: self.lease_ms,
            election_max_ms: self.election_max_ms,
            // The last summand is a reserve for rounding.
            min_ms: (needed * PPM).div_ceil(PPM - self.clock_drift_ppm) + 1,
        })
    }

    fn check_checkout_outlasts_lease(&self) -> Result<(), InvalidTimings> {
        // An engine renews after one part of the TTL. So when the node dies, this part may have
        // passed.
        let (left, parts) = (RENEWALS_PER_TTL - 1, RENEWALS_PER_TTL);
        let needed = self.extend_for_drift(self.lease_ms) + TAKEOVER_MS;
        let taken_off_ppm = self.clock_drift_ppm.max(ENGINE_DRIFT_PPM);
        if shorten_for_drift(self.checkout_ttl_ms, taken_off_ppm) * left / parts >= needed {
            return Ok(());
        }
        Err(InvalidTimings::CheckoutTtlTooShort {
            checkout_ttl_ms: self.checkout_ttl_ms,
            lease_ms: self.lease_ms,
            // The last summand is a reserve for rounding.
            min_ms: (needed * parts * PPM).div_ceil(left * (PPM - taken_off_ppm)) + 2,
        })
    }
}

/// How much of `duration_ms` the holder of a lease may use on a clock whose rate is off by up to
/// `drift_ppm`.
#[must_use]
pub fn shorten_for_drift(duration_ms: u64, drift_ppm: u64) -> u64 {
    let shrunk = u128::from(duration_ms) * u128::from(PPM.saturating_sub(drift_ppm));
    u64::try_from(shrunk / u128::from(PPM)).unwrap_or(u64::MAX)
}

fn check_range(
    name: &'static str,
    value: u64,
    least: u64,
    most: u64,
) -> Result<(), InvalidTimings> {
    if (least..=most).contains(&value) {
        return Ok(());
    }
    Err(InvalidTimings::OutOfRange { name, value, min: least, max: most })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_defaults_are_valid() {
        let timings = Timings::default();
        timings.validate().unwrap();
        assert_eq!(timings.grant_window_ms(), 9_650);
        assert_eq!(timings.end_lease_after_ms(), 10_100);
        assert_eq!(timings.unfreeze_after_ms(), 30_550);
    }

    #[test]
    fn rejected_timings_come_with_a_value_that_is_valid() {
        let timings = Timings { lease_ms: 4_000, ..Timings::default() };
        let Err(InvalidTimings::LeaseTooShort { min_ms: least_ms, .. }) = timings.validate() else {
            panic!("a lease of 4 s was accepted");
        };
        Timings { lease_ms: least_ms, ..timings }.validate().unwrap();

        let timings = Timings { checkout_ttl_ms: 15_000, ..Timings::default() };
        let Err(InvalidTimings::CheckoutTtlTooShort { min_ms: least_ms, .. }) = timings.validate()
        else {
            panic!("a checkout of 15 s was accepted");
        };
        Timings { checkout_ttl_ms: least_ms, ..timings }.validate().unwrap();

        for zero in [
            Timings { lease_ms: 0, ..Timings::default() },
            Timings { clock_drift_ppm: 0, ..Timings::default() },
            Timings { margin_ms: 0, ..Timings::default() },
            Timings { lease_ms: u64::MAX, ..Timings::default() },
        ] {
            assert!(matches!(zero.validate(), Err(InvalidTimings::OutOfRange { .. })), "{zero:?}");
        }
    }

    /// Regression: at a drift of 6 %, an engine used a unit for 31.6 s that its grantor had granted
    /// again after 30.0 s.
    #[test]
    fn an_engine_that_takes_off_its_one_per_cent_ends_within_the_ttl_at_any_drift() {
        for clock_drift_ppm in [1, 5_000, 10_000, 10_001, 30_000, 60_000, 100_000] {
            let timings = Timings { clock_drift_ppm, ..Timings::default() };
            for left_ms in [0, 1, 99, 30_000, MAX_DURATION_MS] {
                let promised_ms = timings.ttl_for_engine(left_ms);
                assert!(
                    promised_ms <= left_ms,
                    "{clock_drift_ppm} ppm: promised {promised_ms} ms, {left_ms} ms are left"
                );
                // The engine's clock is as slow as it may be, so that its seconds are longer.
                let counted_ms = u128::from(shorten_for_drift(promised_ms, ENGINE_DRIFT_PPM));
                let lasts = counted_ms * u128::from(PPM);
                let most = u128::from(left_ms) * u128::from(PPM - clock_drift_ppm);
                assert!(lasts <= most, "{clock_drift_ppm} ppm: uses more than {left_ms} ms");
            }
        }
        assert_eq!(
            Timings::default().ttl_for_engine(30_000),
            30_000,
            "at 1 % nothing is taken off"
        );
    }

    #[test]
    fn rounding_errs_to_the_safe_side() {
        let timings = Timings::default();
        assert_eq!(timings.shorten_for_drift(101), 99);
        assert_eq!(timings.extend_for_drift(101), 103);
        assert_eq!(timings.extend_for_drift(u64::MAX), u64::MAX);
    }
}
