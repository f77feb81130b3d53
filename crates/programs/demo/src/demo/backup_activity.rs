//! Tracks the backup license set during the demo, and checks that it failed over and back.
//!
//! A backup set is on standby until a site that it covers is down. Then it is active, and nodes may
//! grant its units (licenses). After the outage it drains, and returns to standby. The demo's main
//! loop passes each poll of the cluster to [`Relief::record`], and the final summary uses the
//! result for its verdict.

use leasehold_wire::v1;
use serde::Serialize;

use super::licenses::BACKUP_SET_NAME;
use super::observer::ClusterObservation;
use super::summary::format_seconds;
use super::timeline::NodeOutage;

/// The activity of the backup set, which "relieves" a site that is down. Each time is the moment at
/// which the demo observed the change, on the monotonic clock that the demo's clients share.
///
/// The field names are part of the demo's JSON output. In them, "lends" means active, "stands by"
/// means on standby, and "lent" means allocated to nodes.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Relief {
    /// When the set first became active. `null` if it never was.
    pub lends_from_ms: Option<u64>,
    /// When the set returned to standby. `null` until then.
    pub stands_by_from_ms: Option<u64>,
    /// The peak number of the set's units that were allocated to nodes.
    pub most_lent: u64,
}

/// The set must be active this long after the demo kills a node: a suspicion, an election, and the demo's polls.
const MAX_ACTIVATION_DELAY_MS: u64 = 7_000;

impl Relief {
    /// Updates the times and the peak from one poll of the cluster.
    pub(super) fn record(&mut self, observation: &ClusterObservation, now_ms: u64) {
        let Some(status) = observation.newest_status() else { return };
        let mut allocated = 0;
        for pool in status.pools.iter().filter(|pool| pool.set == BACKUP_SET_NAME) {
            allocated += pool.lent;
            match pool.state() {
                v1::SetState::Active => {
                    self.lends_from_ms.get_or_insert(now_ms);
                    self.stands_by_from_ms = None;
                }
                v1::SetState::Standby if self.was_activated() => {
                    self.stands_by_from_ms.get_or_insert(now_ms);
                }
                v1::SetState::Standby | v1::SetState::Draining | v1::SetState::Unspecified => {}
            }
        }
        self.most_lent = self.most_lent.max(allocated);
    }

    /// Returns the result as text for people. `killed_ms` is when the first node was killed.
    pub(super) fn text(&self, killed_ms: Option<u64>) -> String {
        let Some(from_ms) = self.lends_from_ms else { return "was not needed".to_owned() };
        let active_duration = self.stands_by_from_ms.map(|at_ms| format_seconds(at_ms - from_ms));
        format!(
            "active {} after the first kill, with up to {} units; on standby again after {}",
            format_seconds(from_ms.saturating_sub(killed_ms.unwrap_or(from_ms))),
            self.most_lent,
            active_duration.unwrap_or_else(|| "NEVER".to_owned())
        )
    }

    /// Whether the set is active, or not yet back on standby.
    pub(super) fn is_in_use(&self) -> bool {
        self.was_activated() && self.stands_by_from_ms.is_none()
    }

    fn was_activated(&self) -> bool {
        self.lends_from_ms.is_some()
    }

    /// Whether the set behaved correctly: it became active if an outage was long enough to need it,
    /// and is on standby again.
    pub(super) fn is_good<'a>(&self, mut outages: impl Iterator<Item = &'a NodeOutage>) -> bool {
        let is_needed = outages.any(|outage| outage.downtime_ms() > MAX_ACTIVATION_DELAY_MS);
        !self.is_in_use() && (self.was_activated() || !is_needed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn observation(state: v1::SetState, allocated: u64) -> ClusterObservation {
        let pool = v1::PoolStatus {
            set: BACKUP_SET_NAME.to_owned(),
            state: state.into(),
            lent: allocated,
            ..v1::PoolStatus::default()
        };
        let status = v1::StatusResponse { pools: vec![pool], ..v1::StatusResponse::default() };
        ClusterObservation { statuses: vec![Some(status)], events: Vec::new() }
    }

    fn outage_lasting(ms: u64) -> NodeOutage {
        NodeOutage {
            node: "east-1".to_owned(),
            site: 0,
            was_leader: false,
            killed_ms: 0,
            started_ms: ms,
            calls_running: 0,
            calls_at_its_site: 0,
            units_in_use: 0,
            units_in_use_elsewhere: 0,
            most_in_use_elsewhere: 0,
        }
    }

    #[test]
    fn a_backup_set_must_be_active_in_a_long_outage_and_on_standby_after_it() {
        let mut activity = Relief::default();
        activity.record(&observation(v1::SetState::Standby, 0), 1_000);
        assert!(
            activity.is_good([outage_lasting(4_000)].iter()),
            "a short outage needs no backup set"
        );
        assert!(!activity.is_good([outage_lasting(4_000), outage_lasting(20_000)].iter()));
        activity.record(&observation(v1::SetState::Active, 7), 15_000);
        activity.record(&observation(v1::SetState::Draining, 3), 60_000);
        assert!(!activity.is_good([outage_lasting(20_000)].iter()), "the set is still draining");
        activity.record(&observation(v1::SetState::Standby, 0), 70_000);
        assert!(activity.is_good([outage_lasting(20_000)].iter()));
        assert_eq!((activity.lends_from_ms, activity.most_lent), (Some(15_000), 7));
    }
}
