//! Timings that change while the cluster runs.
//!
//! Promises from before a change stay valid. An engine uses its units for as long as it was
//! promised, and a grantor grants for as long as the timings allowed when it sent its heartbeat. So
//! every wait for the end of a promise uses the longest timings that an engine or a grantor may still
//! rely on.
//!
//! `Command::FinishTimingsChange` reports that all promises from before the change have ended. The leader finds
//! that out: once all nodes that grant licenses follow the change, it waits for the longest life of
//! a checkout.
//!
//! ```text
//!             SetTimings         all nodes follow them          Settle
//!  promises ── earlier ─┬─ earlier, then new ─┬─ new ──────────────┬─ new
//!  waits ───── earlier ─┴─ for the longest ───┴─ for the longest ──┴─ new
//!                                             └── TTL(1+ρ) + m ────┘
//! ```

use serde::{Deserialize, Serialize};

use crate::ledger::Ledger;
use crate::ledger::command::CommandRefusal;
use crate::ledger::event::EventKind;
use crate::time::Timings;

/// The newest change of a cluster's timings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimingsChange {
    /// The number of the change. Epochs come from the same counter, so a lease with a higher epoch
    /// was opened after this change.
    pub number: u64,
    pub timings: Timings,
    /// The longest of each timing that a node or an engine may still rely on; `None` once the
    /// change is settled.
    #[serde(rename = "promised")]
    pub wait_timings: Option<Timings>,
}

impl Ledger {
    /// Changes the timings. Promises from before stay valid: see [`Ledger::wait_timings`].
    pub(crate) fn set_timings(
        &mut self,
        expected_change: u64,
        timings: Timings,
    ) -> Result<(), CommandRefusal> {
        let before = self.timings().ok_or(CommandRefusal::NotBootstrapped)?;
        if timings == before {
            return Ok(());
        }
        let number = self.timings_change_number();
        if number != expected_change {
            return Err(CommandRefusal::TimingsChanged { number });
        }
        timings
            .validate()
            .map_err(|invalid| CommandRefusal::InvalidTimings { reason: invalid.to_string() })?;
        let promised = self.wait_timings().unwrap_or(before).fieldwise_max(timings);
        debug_assert!(
            promised.checkout_ttl_ms >= before.checkout_ttl_ms,
            "the ledger would wait for a shorter time than was promised"
        );
        let promised = Some(promised);
        self.last_timings_change =
            Some(TimingsChange { number: self.next_number(), timings, wait_timings: promised });
        self.catalog_version += 1;
        self.record_event(EventKind::TimingsChanged { timings });
        Ok(())
    }

    /// Ends the waits for earlier promises. If `change` is not the newest change, nothing happens,
    /// because promises from before the newest one may still be valid.
    pub(crate) fn finish_timings_change(&mut self, change: u64) {
        let retiming = self.last_timings_change.as_mut().filter(|it| it.number == change);
        if retiming.and_then(|it| it.wait_timings.take()).is_some() {
            self.catalog_version += 1;
        }
    }

    /// The timings in force: what is promised from now on.
    #[must_use]
    pub fn timings(&self) -> Option<Timings> {
        let founding = self.bootstrap_config.as_ref()?;
        Some(self.last_timings_change.map_or(founding.timings, |it| it.timings))
    }

    /// The timings to wait for: the longest of each that a node or an engine may still rely on.
    #[must_use]
    pub fn wait_timings(&self) -> Option<Timings> {
        self.pending_timings_change().map(|(_, promised)| promised).or(self.timings())
    }

    /// The number of the newest change of the timings; 0 if they are the founder's.
    #[must_use]
    pub fn timings_change_number(&self) -> u64 {
        self.last_timings_change.map_or(0, |it| it.number)
    }

    /// The number of the newest change, and the timings to wait for. `None` once all promises from
    /// before that change have ended.
    #[must_use]
    pub fn pending_timings_change(&self) -> Option<(u64, Timings)> {
        self.last_timings_change.and_then(|it| Some((it.number, it.wait_timings?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ledger::command::{Command, CommandOutcome};
    use crate::ledger::tests::fixture::*;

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
    fn waits_use_the_longest_timings_until_the_newest_change_is_settled() {
        let mut ledger = bootstrapped_ledger(&[(1, "east")], vec![]);
        let first = set_ttl(&mut ledger, 60_000);
        let newest = set_ttl(&mut ledger, 25_000);
        assert_eq!(ledger.timings(), Some(with_ttl(25_000)));
        assert_eq!(ledger.wait_timings(), Some(with_ttl(60_000)));
        apply_ok(&mut ledger, &Command::FinishTimingsChange { change: first });
        assert_eq!(ledger.wait_timings(), Some(with_ttl(60_000)), "a newer change is not settled");
        let catalog = ledger.catalog_version();
        apply_ok(&mut ledger, &Command::FinishTimingsChange { change: newest });
        assert_eq!(ledger.wait_timings(), Some(with_ttl(25_000)));
        assert!(ledger.catalog_version() > catalog, "desks get a new catalog");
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
