//! A client-side history of license use: when each engine (client) could use which units
//! (licenses). Tests and the demo use it to check that no more units were in use than the customer
//! has bought, without relying on the nodes' own counts.
//!
//! The SDK reports each change to an observer, which writes it here. A *guard* is the SDK's handle
//! for the license of one phone call. A license *lapses* if its deadline passes without a renewal.
//!
//! A use begins when the grant *arrives* at the engine. While the request waited in the node's
//! queue, another engine may have used the same unit, which is no error. A use ends when its
//! deadline passes on the engine's clock, when the SDK reports a lapse, or when the guard ends,
//! whichever is first. The SDK reports the end of a guard before it sends the check-in. So a use is
//! always closed before the node can grant the same unit again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use leasehold_client::{CheckoutError, Observer, Use};

use super::use_summary::{UseInterval, UseSummary};

/// One log for many engines, which all use the same clock.
#[derive(Debug, Default)]
pub struct UseLog {
    state: Mutex<UseLogState>,
}

#[derive(Debug, Default)]
struct UseLogState {
    /// The uses that have not ended, by engine and guard. Their `until_ms` is the newest deadline.
    open: BTreeMap<(usize, u64), UseInterval>,
    closed: Vec<UseInterval>,
    /// Guards that lost their license, by engine and guard. If a guard gets another license, it is
    /// still for the same phone call.
    lapsed: BTreeSet<(usize, u64)>,
    calls_started: usize,
    /// Each with its engine.
    lost_calls: Vec<(usize, FailedCall)>,
    refused_callers: Vec<FailedCall>,
}

/// A caller who got no license, or a running call that lost its license.
#[derive(Clone, Debug)]
pub struct FailedCall {
    /// The feature that was denied, or else the first one of the checkout.
    pub feature: String,
    /// When the caller first asked, or when the license lapsed.
    pub from_ms: u64,
    /// When the caller gave up, or when the engine noticed the lapse.
    pub until_ms: u64,
}

impl FailedCall {
    /// A caller whose checkout ended with `error`.
    #[must_use]
    pub fn refused(
        error: &CheckoutError,
        first_feature: &str,
        from_ms: u64,
        until_ms: u64,
    ) -> Self {
        let feature = if let CheckoutError::Denied(denial) = error
            && let Some(feature) = &denial.feature
        {
            feature
        } else {
            first_feature
        };
        Self { feature: feature.to_owned(), from_ms, until_ms }
    }
}

/// Writes the uses of one engine to the log.
#[derive(Debug)]
pub struct UseObserver {
    log: Arc<UseLog>,
    engine: usize,
}

impl UseLog {
    /// Returns the observer for the SDK client of `engine`.
    #[must_use]
    pub fn observer(self: &Arc<Self>, engine: usize) -> Arc<UseObserver> {
        Arc::new(UseObserver { log: Arc::clone(self), engine })
    }

    /// Returns every use. A use that is still running ends at its deadline.
    #[must_use]
    pub fn intervals(&self) -> Vec<UseInterval> {
        let state = self.lock();
        state.closed.iter().chain(state.open.values()).cloned().collect()
    }

    /// Returns a snapshot of everything recorded so far.
    #[must_use]
    pub fn summary(&self) -> UseSummary {
        UseSummary {
            calls_started: self.calls_started(),
            calls_lost: self.calls_lost(),
            intervals: self.intervals(),
        }
    }

    /// Returns how many phone calls were licensed at their start.
    #[must_use]
    pub fn calls_started(&self) -> usize {
        self.lock().calls_started
    }

    /// Returns how often a phone call lost its license before it ended.
    #[must_use]
    pub fn calls_lost(&self) -> usize {
        self.lock().lost_calls.len()
    }

    /// Returns each loss that [`UseLog::calls_lost`] counts.
    #[must_use]
    pub fn lost_calls(&self) -> Vec<FailedCall> {
        self.lock().lost_calls.iter().map(|(_, call)| call.clone()).collect()
    }

    /// Like [`UseLog::lost_calls`], with the number of each call's engine.
    #[must_use]
    pub fn lost_calls_by_engine(&self) -> Vec<(usize, FailedCall)> {
        self.lock().lost_calls.clone()
    }

    /// Records a caller who got no license. The SDK does not tell its observer of those.
    pub fn add_refused_caller(&self, caller: FailedCall) {
        self.lock().refused_callers.push(caller);
    }

    #[must_use]
    pub fn refused_callers(&self) -> Vec<FailedCall> {
        self.lock().refused_callers.clone()
    }

    /// Returns the units that engines can use at `now_ms`, by feature.
    #[must_use]
    pub fn units_in_use(&self, now_ms: u64) -> BTreeMap<String, u64> {
        let mut in_use = BTreeMap::new();
        for interval in self.lock().open.values().filter(|open| open.until_ms > now_ms) {
            for (feature, units) in &interval.lines {
                *in_use.entry(feature.clone()).or_default() += units;
            }
        }
        in_use
    }

    /// Returns how many uses are running at `now_ms`.
    #[must_use]
    pub fn calls_running(&self, now_ms: u64) -> usize {
        self.calls_running_where(now_ms, |_| true)
    }

    /// Like [`UseLog::calls_running`], but only for the engines that `includes_engine` selects.
    #[must_use]
    pub fn calls_running_where(
        &self,
        now_ms: u64,
        includes_engine: impl Fn(usize) -> bool,
    ) -> usize {
        let state = self.lock();
        let open = state.open.iter().filter(|(_, open)| open.until_ms > now_ms);
        open.filter(|((engine, _), _)| includes_engine(*engine)).count()
    }

    fn record(&self, engine: usize, event: &Use) {
        let state = &mut *self.lock();
        match event {
            Use::Began { guard, lines, at_ms, valid_until_ms, .. } => {
                let key = (engine, *guard);
                state.close(key, *at_ms);
                // A new license after a lapse continues the same phone call.
                let had_lapsed = state.lapsed.remove(&key);
                if !had_lapsed {
                    state.calls_started += 1;
                }
                let interval = UseInterval {
                    lines: lines.clone(),
                    from_ms: *at_ms,
                    until_ms: *valid_until_ms,
                };
                state.open.insert(key, interval);
            }
            Use::Extended { guard, valid_until_ms, .. } => {
                if let Some(open) = state.open.get_mut(&(engine, *guard)) {
                    open.until_ms = open.until_ms.max(*valid_until_ms);
                }
            }
            Use::Lapsed { guard, at_ms } => {
                state.add_loss((engine, *guard), *at_ms);
                state.lapsed.insert((engine, *guard));
                state.close((engine, *guard), *at_ms);
            }
            Use::Ended { guard, at_ms } => {
                let key = (engine, *guard);
                state.lapsed.remove(&key);
                // The phone call continued after its deadline, so it had lost its license.
                let ended_after_deadline =
                    state.open.get(&key).is_some_and(|open| open.until_ms < *at_ms);
                if ended_after_deadline {
                    state.add_loss(key, *at_ms);
                }
                state.close(key, *at_ms);
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, UseLogState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl UseLogState {
    fn add_loss(&mut self, key: (usize, u64), at_ms: u64) {
        let open = self.open.get(&key);
        let first_line = open.and_then(|open| open.lines.first());
        let feature = first_line.map(|(feature, _)| feature.clone()).unwrap_or_default();
        let from_ms = open.map_or(at_ms, |open| open.until_ms.min(at_ms));
        self.lost_calls.push((key.0, FailedCall { feature, from_ms, until_ms: at_ms }));
    }

    /// Ends an open use at `at_ms`, or at its deadline if that is earlier.
    fn close(&mut self, key: (usize, u64), at_ms: u64) {
        if let Some(mut interval) = self.open.remove(&key) {
            interval.until_ms = interval.until_ms.min(at_ms);
            self.closed.push(interval);
        }
    }
}

impl Observer for UseObserver {
    fn on_use(&self, event: &Use) {
        self.log.record(self.engine, event);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn began_event(guard: u64, at_ms: u64, valid_until_ms: u64) -> Use {
        let lines = vec![("cpa".to_owned(), 2)];
        Use::Began { guard, lines, sent_ms: at_ms - 1, at_ms, valid_until_ms }
    }

    fn spans(log: &UseLog) -> Vec<(u64, u64)> {
        log.intervals().iter().map(|interval| (interval.from_ms, interval.until_ms)).collect()
    }

    #[test]
    fn a_use_lasts_from_the_grant_to_the_end_of_the_guard() {
        let log = Arc::new(UseLog::default());
        let observer = log.observer(0);
        observer.on_use(&began_event(1, 100, 400));
        observer.on_use(&Use::Extended { guard: 1, at_ms: 200, valid_until_ms: 500 });
        assert_eq!(log.units_in_use(450), BTreeMap::from([("cpa".to_owned(), 2)]));
        assert_eq!((log.calls_running(450), log.calls_running(500)), (1, 0));
        assert_eq!(log.calls_running_where(450, |engine| engine == 1), 0);
        observer.on_use(&Use::Ended { guard: 1, at_ms: 420 });
        assert_eq!(spans(&log), [(100, 420)]);
        assert!(log.units_in_use(410).is_empty());
    }

    #[test]
    fn a_lapse_ends_a_use_and_a_new_grant_begins_another() {
        let log = Arc::new(UseLog::default());
        let observer = log.observer(0);
        observer.on_use(&began_event(1, 100, 400));
        observer.on_use(&Use::Lapsed { guard: 1, at_ms: 400 });
        observer.on_use(&began_event(1, 600, 900));
        assert_eq!(
            (log.calls_started(), log.calls_lost()),
            (1, 1),
            "one call lost its license once"
        );
        observer.on_use(&Use::Ended { guard: 1, at_ms: 950 });
        assert_eq!(spans(&log), [(100, 400), (600, 900)], "no use outlasts its deadline");
        assert_eq!(log.calls_lost(), 2, "the call continued after its deadline");
    }

    #[test]
    fn guards_of_different_engines_may_have_the_same_number() {
        let log = Arc::new(UseLog::default());
        log.observer(0).on_use(&began_event(1, 100, 400));
        log.observer(1).on_use(&began_event(1, 100, 300));
        log.observer(0).on_use(&Use::Ended { guard: 1, at_ms: 200 });
        assert_eq!(spans(&log), [(100, 200), (100, 300)]);
    }
}
