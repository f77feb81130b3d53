//! Online reconfiguration of the cluster's timings, such as the duration of node leases and the
//! TTL of checkouts. The ledger applies a change in two phases.
//!
//! What was granted before a change stays valid: an engine (a client program) uses its checkout for
//! the TTL that it was given. A node keeps the lease duration that was in force when it sent its
//! heartbeat. So after `SetTimings`, every wait for an expiry uses the *wait timings*: the maximum
//! of each timing that an engine or a node may still rely on. If the TTL drops from 60 s to 25 s,
//! new checkouts get 25 s, but waits still assume 60 s.
//!
//! The leader ends this phase with `FinishTimingsChange`. Once all nodes that grant licenses use
//! the new timings, it first waits for the longest TTL, plus clock drift and a margin.
//!
//! ```text
//!             SetTimings         all nodes use them       FinishTimingsChange
//!  grants ──── old ─────┬─ old, then new ─────┬─ new ──────────────┬─ new
//!  waits ───── old ─────┴─ the maximum ───────┴─ the maximum ──────┴─ new
//!                                             └─ the longest TTL ──┘
//! ```

use serde::{Deserialize, Serialize};

use crate::Ledger;
use crate::command::CommandRefusal;
use crate::event::EventKind;
use crate::time::Timings;

/// The newest change of a cluster's timings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimingsChange {
    /// The number of the change. Epochs (the numbers of node leases) come from the same counter, so
    /// a lease with a higher epoch was opened after this change.
    pub number: u64,
    pub timings: Timings,
    /// The maximum of each timing that a node or an engine may still rely on; `None` once the
    /// change is finished.
    #[serde(rename = "promised")]
    pub wait_timings: Option<Timings>,
}

impl Ledger {
    /// Starts a change of the timings. `expected_change` must be the number of the newest change
    /// (compare-and-set). Earlier grants stay valid: see [`Ledger::wait_timings`].
    pub(crate) fn set_timings(
        &mut self,
        expected_change: u64,
        timings: Timings,
    ) -> Result<(), CommandRefusal> {
        let old_timings = self.timings().ok_or(CommandRefusal::NotBootstrapped)?;
        // This comes before the check of the number, so that a retry succeeds.
        if timings == old_timings {
            return Ok(());
        }
        let number = self.timings_change_number();
        if number != expected_change {
            return Err(CommandRefusal::TimingsChanged { number });
        }
        timings
            .validate()
            .map_err(|invalid| CommandRefusal::InvalidTimings { reason: invalid.to_string() })?;
        let wait_timings = self.wait_timings().unwrap_or(old_timings).fieldwise_max(timings);
        debug_assert!(
            wait_timings.checkout_ttl_ms >= old_timings.checkout_ttl_ms,
            "the ledger would wait for a shorter time than was promised"
        );
        let number = self.next_number();
        self.last_timings_change =
            Some(TimingsChange { number, timings, wait_timings: Some(wait_timings) });
        self.catalog_version += 1;
        self.record_event(EventKind::TimingsChanged { timings });
        Ok(())
    }

    /// Finishes the change with this number, so that waits use the new timings. If it is not the
    /// newest change, nothing happens, because grants from before the newest may still be valid.
    pub(crate) fn finish_timings_change(&mut self, number: u64) {
        if let Some(change) = &mut self.last_timings_change
            && change.number == number
            && change.wait_timings.is_some()
        {
            change.wait_timings = None;
            self.catalog_version += 1;
        }
    }

    /// The timings in force, which apply to new grants.
    #[must_use]
    pub fn timings(&self) -> Option<Timings> {
        let config = self.bootstrap_config.as_ref()?;
        Some(self.last_timings_change.map_or(config.timings, |change| change.timings))
    }

    /// The timings to wait for: the maximum of each that a node or an engine may still rely on.
    #[must_use]
    pub fn wait_timings(&self) -> Option<Timings> {
        self.pending_timings_change().map(|(_, wait_timings)| wait_timings).or(self.timings())
    }

    /// The number of the newest change of the timings; 0 if there was none since the bootstrap.
    #[must_use]
    pub fn timings_change_number(&self) -> u64 {
        self.last_timings_change.map_or(0, |change| change.number)
    }

    /// The number of the newest change, and the timings to wait for. `None` once that change is
    /// finished.
    #[must_use]
    pub fn pending_timings_change(&self) -> Option<(u64, Timings)> {
        self.last_timings_change.and_then(|change| Some((change.number, change.wait_timings?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Command, CommandOutcome};
    use crate::testing::fixture::*;

    fn with_ttl(checkout_ttl_ms: u64) -> Timings {
        Timings { checkout_ttl_ms, ..Timings::default() }
    }

    /// Changes the lifetime of checkouts. Returns the number of the change.
    fn set_ttl(ledger: &mut Ledger, checkout_ttl_ms: u64) -> u64 {
        let after = ledger.timings_change_number();
        let timings = with_ttl(checkout_ttl_ms);
        apply_ok(ledger, &as_order(Command::SetTimings { after, timings }));
        ledger.timings_change_number()
    }

    #[test]
    fn waits_use_the_longest_timings_until_the_newest_change_is_finished() {
        let mut ledger = bootstrapped_ledger(&[(1, "east")], vec![]);
        let first = set_ttl(&mut ledger, 60_000);
        let newest = set_ttl(&mut ledger, 25_000);
        assert_eq!(ledger.timings(), Some(with_ttl(25_000)));
        assert_eq!(ledger.wait_timings(), Some(with_ttl(60_000)));
        apply_ok(&mut ledger, &Command::FinishTimingsChange { change: first });
        assert_eq!(ledger.wait_timings(), Some(with_ttl(60_000)), "a newer change is not finished");
        let catalog_version = ledger.catalog_version();
        apply_ok(&mut ledger, &Command::FinishTimingsChange { change: newest });
        assert_eq!(ledger.wait_timings(), Some(with_ttl(25_000)));
        assert!(ledger.catalog_version() > catalog_version, "grantors get a new catalog");
    }

    #[test]
    fn a_repeated_change_of_the_timings_is_applied_once() {
        let mut ledger = bootstrapped_ledger(&[(1, "east")], vec![]);
        let change = Command::SetTimings { after: 0, timings: with_ttl(60_000) };
        apply_ok(&mut ledger, &change);
        let after_one =
            (ledger.last_timings_change, ledger.events().count(), ledger.catalog_version());
        apply_ok(&mut ledger, &change);
        let after_two =
            (ledger.last_timings_change, ledger.events().count(), ledger.catalog_version());
        assert_eq!(after_one, after_two);
    }

    #[test]
    fn a_running_cluster_refuses_invalid_timings() {
        let mut ledger = bootstrapped_ledger(&[(1, "east")], vec![]);
        // A checkout of 10 s would end before another node can take the call over.
        let timings = with_ttl(10_000);
        let reason = timings.validate().unwrap_err().to_string();
        let outcome = ledger.apply(&Command::SetTimings { after: 0, timings });
        assert_eq!(outcome, CommandOutcome::Refused(CommandRefusal::InvalidTimings { reason }));
        assert_eq!(ledger.timings(), Some(Timings::default()));
    }
}
