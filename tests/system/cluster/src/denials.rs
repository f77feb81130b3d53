//! The checker of service: callers may be denied while a unit is free only for as long as safety
//! requires after a fault. [`leasehold_local_cluster::denials`] defines such a *needless denial*.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use leasehold_clock::Clock;
use leasehold_ledger::time::Timings;
use leasehold_local_cluster::denials::{needless_denials, unexcused_denials};
use leasehold_local_cluster::use_log::UseLog;

use crate::wait::sleep_for;

/// How long nodes that can reach each other again may take to elect a leader and renew their leases.
pub const RESUMPTION_MS: u64 = 3_000;

/// For how long a kind of fault may cause needless denials.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DenialBound {
    /// The cluster always knows which units are in use, as in a planned stop.
    Never,
    /// The cluster can't commit, but forgets nothing: until [`RESUMPTION_MS`] after the fault.
    WhileItLasts,
    /// A node may have granted units that the others, or its engines, don't know of: for a
    /// checkout's lifetime more.
    UntilCheckoutsExpire,
}

/// Collects the faults of a run, and checks the denials in its use log against their bounds.
#[derive(Debug)]
pub struct DenialChecker {
    timings: Timings,
    usable: BTreeMap<String, u64>,
    excused_ms: Vec<Range<u64>>,
}

impl DenialChecker {
    /// `usable` has the units that every caller may use at any time.
    #[must_use]
    pub fn new(timings: Timings, usable: &[(&str, u64)]) -> Self {
        let usable = usable.iter().map(|(name, units)| ((*name).to_owned(), *units)).collect();
        Self { timings, usable, excused_ms: Vec::new() }
    }

    /// Notes a fault that has just been repaired.
    pub fn note_fault_since(&mut self, from_ms: u64, bound: DenialBound) {
        let frozen_ms = match bound {
            DenialBound::Never => return,
            DenialBound::WhileItLasts => 0,
            DenialBound::UntilCheckoutsExpire => self.timings.unfreeze_after_ms(),
        };
        self.excused_ms.push(from_ms..Clock::Steady.now() + frozen_ms + RESUMPTION_MS);
    }

    /// Waits until no earlier fault excuses a denial.
    pub async fn wait_out_excuses(&self) {
        let end_ms = self.excused_ms.iter().map(|span| span.end).max().unwrap_or(0);
        sleep_for(Duration::from_millis(end_ms.saturating_sub(Clock::Steady.now()))).await;
    }

    /// The number of needless denials, with or without an excuse.
    #[must_use]
    pub fn count(&self, use_log: &UseLog) -> usize {
        needless_denials(&use_log.refused_callers(), &use_log.intervals(), &self.usable).len()
    }

    /// Checks all denials so far. `when` names the point of the run in the panic message.
    ///
    /// # Panics
    /// If a needless denial has no excuse.
    pub fn check(&self, use_log: &UseLog, when: &str) {
        let now_ms = Clock::Steady.now();
        let refused = use_log.refused_callers();
        let unexcused =
            unexcused_denials(&refused, &use_log.intervals(), &self.usable, &self.excused_ms);
        assert!(
            unexcused.is_empty(),
            "{} callers were denied while a unit was free, found {when}: from {:?} to {:?}; \
             the last excuse was {:?}, and the engines' clock says {now_ms}",
            unexcused.len(),
            unexcused.first(),
            unexcused.last(),
            self.excused_ms.last(),
        );
    }
}
