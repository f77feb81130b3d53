//! Decides which lines a node logs about callers who went without a license, and calls that lost one.
//!
//! It takes the leader's verdicts, which all nodes get, and this node's own denials, in case no verdict
//! comes. Equal calls of a minute share a line. A minute's lines are due `SETTLE_MS` after its end, and
//! a call that is decided later joins the next lines, with its own time.
//!
//! Clients have the names that their records have, so pseudonyms stay pseudonyms.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeInclusive;
use std::sync::Arc;

use leasehold_ledger::id::{FeatureId, ShortText, SiteName, TenantId};
use leasehold_ledger::policy::PolicyRule;
use leasehold_messages::activity::{
    CallFailure, CallKey, CallOutcome, CallRecord, MAX_UNDECIDED_MS, RETRY_WINDOW_MS,
};
use leasehold_messages::{Cause, DenialKind};

const MINUTE_MS: u64 = 60_000;
/// Most verdicts arrive within this time: the wait for a retry, and a few polls.
const SETTLE_MS: u64 = 2 * RETRY_WINDOW_MS;
/// One more line counts the rest, so that no engine can flood the log.
const MAX_LINES_PER_MINUTE: usize = 32;
/// Above this number, a denial is logged without a wait for its verdict. They take 8 MB.
const MAX_WAITING: usize = 20_000;
/// The leader may repeat a verdict, so this many are remembered. They take 3 MB.
const MAX_DECIDED: usize = 50_000;

type CallId = (CallFailure, CallKey);

#[derive(Debug, Default)]
pub struct DenialLog {
    minutes: BTreeMap<u64, MinuteLines>,
    /// The calls that this node has seen and that have no verdict, and since when.
    waiting: BTreeMap<CallId, (u64, Arc<CallRecord>)>,
    /// The calls of the last [`DenialLog::add_seen`].
    seen: BTreeSet<CallId>,
    /// Whether each call with a verdict is logged.
    decided: BTreeMap<CallId, bool>,
    decided_order: VecDeque<CallId>,
}

/// The lines that are written together.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct MinuteLines {
    pub counts: BTreeMap<EqualCalls, u64>,
    /// The number of calls that got no line, and their first and last minute.
    pub rest: Option<(u64, RangeInclusive<u64>)>,
}

/// What the calls of one line have in common.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct EqualCalls {
    /// When they failed, in minutes since the Unix epoch.
    pub minute: u64,
    pub outcome: LoggedOutcome,
    pub client: ShortText,
    pub tenant: TenantId,
    pub feature: Option<FeatureId>,
    /// The units of `feature` that each call wanted or held.
    pub units: u64,
    pub site: SiteName,
    pub reason: Option<DenialKind>,
    pub rule: Option<PolicyRule>,
    pub cause: Option<Cause>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LoggedOutcome {
    WentWithout,
    LostLicense,
    Undecided,
}

impl DenialLog {
    /// In all methods, `now_ms` is the Unix time on this node's clock.
    pub fn add_verdict(&mut self, now_ms: u64, call: &CallRecord) {
        self.waiting.remove(&(call.failure, call.key));
        // A lost call's new checkout may be denied, but stands for no further caller.
        let outcome = match call.failure {
            CallFailure::LostLicense => (!call.is_abandoned).then_some(LoggedOutcome::LostLicense),
            CallFailure::Denied if call.is_optional => None,
            CallFailure::Denied => {
                (call.outcome == CallOutcome::WentWithout).then_some(LoggedOutcome::WentWithout)
            }
        };
        let id = (call.failure, call.key);
        let is_logged = self.decided.entry(id).or_insert_with(|| {
            self.decided_order.push_back(id);
            false
        });
        if let Some(outcome) = outcome
            && !std::mem::replace(is_logged, true)
        {
            self.count(now_ms, call, outcome);
        }
        if let Some(oldest) = self.decided_order.pop_front_if(|_| self.decided.len() > MAX_DECIDED)
        {
            self.decided.remove(&oldest);
        }
    }

    /// Takes all calls that the node lists now. Those without a verdict begin to wait for one.
    pub fn add_seen(&mut self, now_ms: u64, calls: Vec<Arc<CallRecord>>) {
        let ids = calls.iter().map(|call| (call.failure, call.key)).collect();
        let seen_before = std::mem::replace(&mut self.seen, ids);
        for call in calls {
            let id = (call.failure, call.key);
            if let Some((_, waiting)) = self.waiting.get_mut(&id) {
                *waiting = call;
            } else if !seen_before.contains(&id) && !self.decided.contains_key(&id) {
                if self.waiting.len() < MAX_WAITING {
                    self.waiting.insert(id, (now_ms, call));
                } else {
                    self.count_without_verdict(now_ms, &call);
                }
            }
        }
    }

    /// The lines to write now. If the node `is_stopping`, these are all.
    pub fn take_due(&mut self, now_ms: u64, is_stopping: bool) -> Vec<MinuteLines> {
        let overdue = self.waiting.extract_if(.., |_, (since_ms, _)| {
            is_stopping || now_ms.abs_diff(*since_ms) >= MAX_UNDECIDED_MS
        });
        for (_, (_, call)) in overdue.collect::<Vec<_>>() {
            self.count_without_verdict(now_ms, &call);
        }
        let open = open_minutes(now_ms);
        let due = self.minutes.extract_if(.., |minute, _| is_stopping || !open.contains(minute));
        due.map(|(_, lines)| lines).collect()
    }

    fn count_without_verdict(&mut self, now_ms: u64, call: &CallRecord) {
        match call.failure {
            CallFailure::Denied if call.is_optional => {}
            CallFailure::Denied => self.count(now_ms, call, LoggedOutcome::Undecided),
            // No other node can undo that.
            CallFailure::LostLicense => self.add_verdict(now_ms, call),
        }
    }

    fn count(&mut self, now_ms: u64, call: &CallRecord, outcome: LoggedOutcome) {
        let minute = call.unix_ms.max(0).cast_unsigned() / MINUTE_MS;
        let feature = call.counted_feature();
        let line = call.lines.iter().find(|line| Some(&line.feature) == feature);
        let calls = EqualCalls {
            minute,
            outcome,
            client: call.client.clone(),
            tenant: call.tenant,
            feature: feature.cloned(),
            units: line.map_or(0, |line| line.units),
            site: call.site.clone(),
            reason: call.reason,
            rule: call.rule,
            cause: call.cause,
        };
        let open = open_minutes(now_ms);
        let lines = self.minutes.entry(minute.clamp(*open.start(), *open.end())).or_default();
        if lines.counts.len() < MAX_LINES_PER_MINUTE || lines.counts.contains_key(&calls) {
            *lines.counts.entry(calls).or_default() += 1;
        } else {
            let (count, minutes) = lines.rest.get_or_insert((0, minute..=minute));
            *count += 1;
            *minutes = minute.min(*minutes.start())..=minute.max(*minutes.end());
        }
    }
}

/// The minutes whose lines are not due yet.
fn open_minutes(now_ms: u64) -> RangeInclusive<u64> {
    now_ms.saturating_sub(SETTLE_MS) / MINUTE_MS..=now_ms / MINUTE_MS
}

#[cfg(test)]
mod tests {
    use super::LoggedOutcome::{LostLicense, Undecided, WentWithout};
    use super::*;
    use crate::recorder::shortage::tests::denied;

    /// A caller who is denied at the start of minute 0.
    fn caller(key: u64, outcome: CallOutcome) -> CallRecord {
        CallRecord { key: CallKey(key), outcome, ..denied(1) }
    }

    /// The minute, outcome and count of each line.
    fn lines(due: &[MinuteLines]) -> Vec<(u64, LoggedOutcome, u64)> {
        let counts = due.iter().flat_map(|lines| &lines.counts);
        counts.map(|(calls, count)| (calls.minute, calls.outcome, *count)).collect()
    }

    #[test]
    fn equal_callers_of_a_minute_share_a_line_although_their_verdicts_straddle_its_end() {
        let mut log = DenialLog::default();
        log.add_verdict(12_000, &caller(1, CallOutcome::WentWithout));
        assert!(log.take_due(65_000, false).is_empty());
        for (key, unix_ms) in [(1, 0), (2, 59_000), (3, 60_000)] {
            log.add_verdict(
                72_000,
                &CallRecord { unix_ms, ..caller(key, CallOutcome::WentWithout) },
            );
        }
        assert_eq!(lines(&log.take_due(80_000, false)), [(0, WentWithout, 2)]);
        assert_eq!(lines(&log.take_due(81_000, true)), [(1, WentWithout, 1)]);
    }

    #[test]
    fn the_33rd_line_counts_the_rest() {
        let mut log = DenialLog::default();
        for (key, units) in (1..=40).chain([1]).enumerate() {
            log.add_verdict(0, &CallRecord { key: CallKey(key as u64), ..denied(units) });
        }
        let due = log.take_due(80_000, false);
        assert_eq!((lines(&due).len(), lines(&due)[0]), (32, (0, WentWithout, 2)));
        assert_eq!(due[0].rest, Some((8, 0..=0)));
    }

    #[test]
    fn callers_who_were_served_and_abandoned_checkouts_get_no_line() {
        let lost = |key, is_abandoned| CallRecord {
            failure: CallFailure::LostLicense,
            is_abandoned,
            ..caller(key, CallOutcome::LostLicense)
        };
        let mut log = DenialLog::default();
        log.add_verdict(0, &caller(1, CallOutcome::GrantedAfterMs(5)));
        // The engine of the second abandoned checkout misses its license later.
        for call in
            [caller(2, CallOutcome::LostLicense), lost(3, true), lost(4, true), lost(4, false)]
        {
            log.add_verdict(0, &call);
        }
        assert_eq!(lines(&log.take_due(0, true)), [(0, LostLicense, 1)]);
    }

    #[test]
    fn a_denial_without_a_verdict_is_logged_as_undecided_after_two_minutes_or_at_a_stop() {
        let seen = |keys: &[u64]| {
            Vec::from_iter(keys.iter().map(|key| Arc::new(caller(*key, CallOutcome::Undecided))))
        };
        let mut log = DenialLog::default();
        log.add_verdict(0, &caller(1, CallOutcome::GrantedAfterMs(5)));
        log.add_seen(0, seen(&[1, 2, 3, 4]));
        log.add_verdict(12_000, &caller(2, CallOutcome::GrantedAfterMs(5)));
        // Newer denials push caller 3 off the node's list.
        log.add_seen(119_000, seen(&[4, 5]));
        assert!(log.take_due(119_999, false).is_empty() && log.minutes.is_empty());
        assert!(log.take_due(120_000, false).is_empty());
        assert_eq!(lines(&log.take_due(140_000, false)), [(0, Undecided, 2)]);
        log.add_seen(141_000, seen(&[4, 5]));
        assert_eq!(lines(&log.take_due(142_000, true)), [(0, Undecided, 1)]);
    }

    #[test]
    fn a_line_has_nothing_of_an_engine_but_the_name_in_its_record() {
        let pseudonym = "engine-5f0c9a7e21d4b386";
        let call = CallRecord {
            client: ShortText::from_text_lossy(pseudonym),
            address: "10.1.4.17".parse().ok(),
            ..denied(1)
        };
        let mut log = DenialLog::default();
        log.add_verdict(0, &call);
        let text = format!("{:?}", log.take_due(0, true));
        assert!(text.contains(pseudonym) && !text.contains("10.1.4.17"), "{text}");
    }
}
