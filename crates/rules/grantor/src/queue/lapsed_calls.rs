//! After an outage, calls whose license has lapsed go before new callers.
//!
//! An engine does not queue for such a call: it asks for a replacement again and again. So when a
//! node has denied one, it sends new callers of that feature away with "not ready" until the retry
//! is due. They retry, too, and get the units that are left. Replacements take only free units.

use std::collections::{BTreeMap, BTreeSet};

use leasehold_ledger::id::{FeatureId, RequestId};
use leasehold_ledger::time::Moment;
use leasehold_messages::{Denial, DenialKind, FeatureUnits};
use leasehold_types::limits::WAITERS_MAX;

use crate::message::CheckoutItem;

/// How long after an outage lapsed calls go first. This covers the time in which a new leader
/// listens before it releases the units of dead nodes, and is shorter than a caller keeps trying.
const PRECEDENCE_MS: u64 = 4_500;

/// The time that an engine needs for a retry, on top of the delay that the denial asks for.
const RETRY_MARGIN_MS: u64 = 250;

#[derive(Debug, Default)]
pub(crate) struct LapsedCalls {
    precedence_ends_at: Moment,
    replacements: BTreeSet<RequestId>,
    /// For each feature: by when the denied replacements will have been retried.
    retried_by: BTreeMap<FeatureId, Moment>,
}

impl LapsedCalls {
    /// Runs with each tick.
    pub(crate) fn observe(&mut self, now: Moment, may_grant: bool) {
        if !may_grant {
            self.precedence_ends_at = now + PRECEDENCE_MS;
        } else if self.precedence_ends_at <= now {
            *self = Self::default();
        }
    }

    /// Records that this request is for a call whose license has lapsed.
    pub(crate) fn add_replacement(&mut self, now: Moment, request: RequestId) {
        if now < self.precedence_ends_at {
            if self.replacements.len() >= WAITERS_MAX {
                // Each retry adds its request again.
                self.replacements.pop_first();
            }
            self.replacements.insert(request);
        }
    }

    /// `lines` must name only features of the catalog, so that engines can't grow the map.
    pub(crate) fn on_denied<'a>(
        &mut self,
        now: Moment,
        request: RequestId,
        lines: impl Iterator<Item = &'a FeatureUnits>,
        denial: &Denial,
    ) {
        let needs_units = denial.rule.is_none()
            && (denial.reason == DenialKind::Exhausted || denial.reason.is_node_specific());
        if needs_units && self.replacements.contains(&request) {
            let retried_by = now + denial.retry_after_ms + RETRY_MARGIN_MS;
            self.retried_by.extend(lines.map(|line| (line.feature.clone(), retried_by)));
        }
    }

    /// Whether this request has to leave the free units to lapsed calls.
    pub(crate) fn go_before(&self, now: Moment, item: &CheckoutItem) -> bool {
        let is_awaited =
            |line: &FeatureUnits| self.retried_by.get(&line.feature).is_some_and(|by| now < *by);
        now < self.precedence_ends_at
            && !self.replacements.contains(&item.request)
            && item.lines.iter().any(is_awaited)
    }
}
