//! The backup set of a chaos run. It becomes active whenever a fault takes a site down.
//!
//! Engines always want more of its feature than production and backup set have together. They may
//! never use more than both, and while the set is on standby no more than the production units. The
//! other scarce feature has no backup units, so one unit too many of it shows at any time.

use std::time::Duration;

use leasehold_clock::Clock;
use leasehold_core::entitlement::LicenseSet;
use leasehold_local_cluster::vendor::backup_set;
use leasehold_proto::v1;

use super::checker::time_above_units;
use super::{ChaosRun, ENTITLED};
use crate::wait::{sleep_for, wait_until};

pub(super) const FEATURE: &str = "asr.tier2";
/// The fifteen engines that use the feature in a usual run want more than both together.
const PRODUCTION_UNITS: (&str, u64) = (FEATURE, 5);
const BACKUP_UNITS: u64 = 5;
const BACKUP_SET_NAME: &str = "spare";
/// An outage ends when its site has been healthy for a checkout's lifetime. Then calls must return
/// their units, and frozen units must be free. The rest is for a busy machine.
const STANDBY_TIMEOUT: Duration = Duration::from_secs(60);
/// In this time, each engine that waits for the feature asks several times.
const STANDBY_CHECK_DURATION: Duration = Duration::from_secs(3);

/// The license sets of a run.
pub(super) fn license_sets(has_backup_set: bool) -> Vec<LicenseSet> {
    if !has_backup_set {
        return crate::operator::production_sets(&ENTITLED);
    }
    let mut sets = crate::operator::production_sets(&[&ENTITLED[..], &[PRODUCTION_UNITS]].concat());
    sets.push(
        backup_set(BACKUP_SET_NAME, &["any"], [(FEATURE, BACKUP_UNITS)]).expect("valid names"),
    );
    sets
}

/// The units of all sets together.
pub(super) fn entitled_units(has_backup_set: bool) -> Vec<(&'static str, u64)> {
    let both = has_backup_set.then_some((FEATURE, PRODUCTION_UNITS.1 + BACKUP_UNITS));
    ENTITLED.into_iter().chain(both).collect()
}

impl ChaosRun {
    /// Lets time pass without a fault. If the backup set is on standby before and after, engines
    /// must not have used it. An activation lasts longer than this time, so none is missed.
    pub(super) async fn idle_and_check_standby(&mut self, time: Duration) {
        let was_on_standby = self.is_on_standby().await;
        let from_ms = Clock::Steady.now();
        sleep_for(time).await;
        let span_ms = from_ms..Clock::Steady.now();
        if was_on_standby && self.is_on_standby().await {
            let above = time_above_units(self.load.use_log(), PRODUCTION_UNITS, span_ms);
            assert!(above.is_zero(), "over-issued: a backup set on standby was used for {above:?}");
        }
    }

    /// After the last fault, the backup set must return to standby, although engines want its units.
    pub(super) async fn assert_returns_to_standby(&mut self) {
        if !self.plan.has_backup_set {
            return;
        }
        wait_until("the backup set is on standby", STANDBY_TIMEOUT, async || {
            self.is_on_standby().await.then_some(())
        })
        .await;
        self.idle_and_check_standby(STANDBY_CHECK_DURATION).await;
        self.outcome.backup_use_time =
            time_above_units(self.load.use_log(), PRODUCTION_UNITS, 0..u64::MAX);
    }

    /// `false` if the run has no backup set.
    async fn is_on_standby(&mut self) -> bool {
        if !self.plan.has_backup_set {
            return false;
        }
        let leader = self.leader().await;
        let pools = self.cluster.status(leader).await.pools;
        pools
            .iter()
            .any(|pool| pool.set == BACKUP_SET_NAME && pool.state() == v1::SetState::Standby)
    }
}
