//! What callers were told in the last minutes: a sliding window of counts by reason, feature and
//! client. The leader's recorder keeps it, and every node gets a copy with the open minute. The
//! headline, `leasehold status` and the alerts all read it.

use std::cmp::Reverse;
use std::collections::VecDeque;

use leasehold_ledger::id::{FeatureId, ShortText};
use leasehold_ledger::is_default;
use leasehold_ledger::policy::PolicyRule;
use leasehold_messages::activity::{CallFailure, CallRecord, HEALTH_WINDOW_S, RETRY_WINDOW_MS};
use leasehold_messages::{Cause, DenialKind};
use serde::{Deserialize, Serialize};

use crate::PolicyDenials;
use crate::recorder::callers::Verdict;

/// Harm is *current* if a call has suffered it within this time.
const CURRENT_HARM_S: u64 = 60;
/// Above this number, a minute's further groups have no client and no feature.
const MAX_GROUPS_PER_MINUTE: usize = 32;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallerHealth {
    /// The Unix time up to which activity is recorded.
    pub as_of_s: u64,
    /// Since when no node can grant a license. `None`: some node can, or none ever could.
    pub without_service_from_s: Option<u64>,
    /// Since when no engine has held a license, after several have fallen silent with running calls.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub engines_silent_from_s: Option<u64>,
    /// Until these times, the numbers of callers who went without, and of lost calls, are not exact.
    denied_uncertain_until_s: u64,
    lost_uncertain_until_s: u64,
    minutes: VecDeque<MinuteOfCallers>,
    /// Counts since the history began, without clients, features, rules and causes.
    pub totals: Vec<HarmedCalls>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub policy_denials: PolicyDenials,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct MinuteOfCallers {
    number: u64,
    granted: u64,
    #[serde(default, skip_serializing_if = "is_default")]
    abandoned: u64,
    groups: Vec<HarmedCalls>,
}

/// Callers who went without a license, or calls that lost one, for the same cause.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HarmedCalls {
    pub failure: CallFailure,
    /// `None`: no request reached a node.
    pub reason: Option<DenialKind>,
    pub feature: Option<FeatureId>,
    /// Empty: unknown, or several.
    pub client: ShortText,
    pub count: u64,
    /// When the last one was counted.
    pub last_s: u64,
    #[serde(default, skip_serializing_if = "is_default")]
    pub rule: Option<PolicyRule>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub cause: Option<Cause>,
}

impl CallerHealth {
    /// The harmed calls of the window: current harm first, and then the largest groups.
    #[must_use]
    pub fn harmed_calls(&self) -> Vec<HarmedCalls> {
        let mut groups = Vec::new();
        for group in self.minutes.iter().flat_map(|minute| &minute.groups) {
            add_group(&mut groups, group.clone(), usize::MAX);
        }
        groups.sort_by_key(|group| (!self.is_current(group), Reverse(group.count), group.failure));
        groups
    }

    #[must_use]
    pub fn is_current(&self, group: &HarmedCalls) -> bool {
        self.as_of_s.saturating_sub(group.last_s) <= CURRENT_HARM_S
    }

    /// The checkouts that expired at a healthy node in the window.
    #[must_use]
    pub fn abandoned(&self) -> u64 {
        self.minutes.iter().map(|minute| minute.abandoned).fold(0, u64::saturating_add)
    }

    /// The checkouts that were granted in the window.
    #[must_use]
    pub fn granted(&self) -> u64 {
        self.minutes.iter().map(|minute| minute.granted).fold(0, u64::saturating_add)
    }

    /// Whether the window's number of this kind of failure is exact.
    #[must_use]
    pub fn is_exact(&self, failure: CallFailure) -> bool {
        self.uncertain_until_s(failure) <= self.window_start_s()
    }

    /// The Unix time from which this kind of failure has been counted exactly.
    #[must_use]
    pub fn uncertain_until_s(&self, failure: CallFailure) -> u64 {
        match failure {
            CallFailure::Denied => self.denied_uncertain_until_s,
            CallFailure::LostLicense => self.lost_uncertain_until_s,
        }
    }

    pub(crate) fn mark_uncertain(&mut self, failure: CallFailure, until_s: u64) {
        let uncertain_until_s = match failure {
            CallFailure::Denied => &mut self.denied_uncertain_until_s,
            CallFailure::LostLicense => &mut self.lost_uncertain_until_s,
        };
        *uncertain_until_s = until_s.max(*uncertain_until_s);
    }

    /// Marks both counts as uncertain, until the callers of this second would have been decided.
    pub(crate) fn mark_retries_uncertain(&mut self) {
        let until_s = self.as_of_s + RETRY_WINDOW_MS / 1_000 + 1;
        self.mark_uncertain(CallFailure::Denied, until_s);
        self.mark_uncertain(CallFailure::LostLicense, until_s);
    }

    /// A new leader does not know which lost calls were counted, and more news of them may come.
    pub(crate) fn on_new_leader(&mut self) {
        const LATE_NEWS_S: u64 = 60;
        let mut groups = self.minutes.iter().flat_map(|minute| &minute.groups);
        let is_recent_loss = |group: &HarmedCalls| {
            group.failure == CallFailure::LostLicense
                && self.as_of_s.saturating_sub(group.last_s) <= LATE_NEWS_S
        };
        if groups.any(is_recent_loss) {
            self.mark_uncertain(CallFailure::LostLicense, self.as_of_s + LATE_NEWS_S);
        }
    }

    /// Empties the window, because the time of day has jumped.
    pub(crate) fn restart_at(&mut self, second: u64) {
        let is_first_start = self.as_of_s == 0;
        *self = Self {
            as_of_s: second,
            totals: std::mem::take(&mut self.totals),
            policy_denials: std::mem::take(&mut self.policy_denials),
            ..Self::default()
        };
        if !is_first_start {
            self.mark_retries_uncertain();
        }
    }

    /// Moves the window to the second that is being recorded.
    pub(crate) fn advance(&mut self, second: u64) {
        self.as_of_s = second + 1;
        let minutes = self.window_start_s() / 60..=second / 60;
        self.minutes.retain(|minute| minutes.contains(&minute.number));
        if self.minutes.back().is_none_or(|minute| minute.number != second / 60) {
            self.minutes.push_back(MinuteOfCallers { number: second / 60, ..Default::default() });
        }
    }

    pub(crate) fn count_granted(&mut self, count: u64) {
        self.engines_silent_from_s.take_if(|_| count > 0);
        if let Some(minute) = self.minutes.back_mut() {
            minute.granted = minute.granted.saturating_add(count);
        }
    }

    /// Counts a call of the second that is being recorded. Returns whether it counts as harmed.
    pub(crate) fn count_verdict(&mut self, verdict: &Verdict) -> bool {
        let Verdict { ref call, is_counted, is_certain } = *verdict;
        // An earlier leader may have counted an eviction of which this one sees only late news.
        let is_new = is_counted && (is_certain || call.failure == CallFailure::Denied);
        // A cap or a reservation is not to blame for the units that a failed node holds.
        let is_by_failure = call.is_below_limit && call.cause == Some(Cause::Frozen);
        if let Some(rule) = call.rule.filter(|_| is_new && !is_by_failure) {
            self.policy_denials.count(self.as_of_s, call.tenant, rule);
        }
        if let Some(minute) = self.minutes.back_mut() {
            minute.abandoned += u64::from(call.is_abandoned);
        }
        if !is_certain && !call.is_intended() {
            self.mark_uncertain(call.failure, self.as_of_s);
        }
        if call.is_harmless() {
            return false;
        }
        if is_counted {
            self.count_harmed(call);
        }
        is_counted
    }

    fn count_harmed(&mut self, call: &CallRecord) {
        let group = HarmedCalls {
            failure: call.failure,
            reason: call.reason,
            feature: call.counted_feature().cloned(),
            client: call.client.clone(),
            count: 1,
            last_s: self.as_of_s,
            rule: call.rule,
            cause: call.cause,
        };
        add_group(
            &mut self.totals,
            HarmedCalls { rule: None, cause: None, ..group.clone().anonymous() },
            usize::MAX,
        );
        if let Some(minute) = self.minutes.back_mut() {
            add_group(&mut minute.groups, group, MAX_GROUPS_PER_MINUTE);
        }
    }

    pub(crate) fn forget_clients(&mut self) {
        for group in self.minutes.iter_mut().flat_map(|minute| &mut minute.groups) {
            group.client = ShortText::default();
        }
    }

    fn window_start_s(&self) -> u64 {
        self.as_of_s.saturating_sub(HEALTH_WINDOW_S) / 60 * 60
    }
}

impl HarmedCalls {
    fn anonymous(self) -> Self {
        Self { feature: None, client: ShortText::default(), ..self }
    }

    fn has_same_cause(&self, other: &Self) -> bool {
        (self.failure, self.reason, self.rule, self.cause, &self.feature, &self.client)
            == (other.failure, other.reason, other.rule, other.cause, &other.feature, &other.client)
    }
}

fn add_group(groups: &mut Vec<HarmedCalls>, added: HarmedCalls, max_groups: usize) {
    if let Some(group) = groups.iter_mut().find(|group| group.has_same_cause(&added)) {
        group.count = group.count.saturating_add(added.count);
        group.last_s = group.last_s.max(added.last_s);
    } else if groups.len() < max_groups {
        groups.push(added);
    } else {
        add_group(groups, added.anonymous(), usize::MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::recorder::shortage::tests::denied;

    #[test]
    fn frozen_permits_harm_a_caller_and_do_not_count_as_a_full_cap() {
        for (cause, is_harmed, full_caps) in [(Cause::Cap, false, 1), (Cause::Frozen, true, 0)] {
            let call = CallRecord {
                rule: Some(PolicyRule::CapReached),
                cause: Some(cause),
                is_below_limit: cause == Cause::Frozen,
                ..denied(1)
            };
            let mut health = CallerHealth::default();
            let verdict = Verdict { call, is_counted: true, is_certain: true };
            assert_eq!(health.count_verdict(&verdict), is_harmed);
            assert_eq!(health.policy_denials.iter().count(), full_caps);
        }
    }
}
