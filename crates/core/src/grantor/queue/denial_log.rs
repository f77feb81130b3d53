//! A bounded in-memory log of the checkout requests that this node has denied, for operators. It
//! also tracks whether each denied *caller* (the person on the phone) got a license on a retry or
//! went unserved.
//!
//! Each request id counts as one caller. The caller was served if this node grants the same id
//! within 10 s of its last denial. Many engines retry with a new id, so there is a second rule.
//! Suppose the client was *idle* at the denial: it held no units and waited for none. If its next
//! grant has the missing feature, that grant is taken to be the retry, and the caller was served.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::grantor::Grantor;
use crate::grantor::calls::checkout_table::CheckoutOrigin;
use crate::grantor::message::{Denial, FeatureUnits};
use crate::id::{ClientId, FeatureId, RequestId};
use crate::limits::FEATURES_PER_CHECKOUT_MAX;
use crate::receipt::ReceiptLine;
use crate::time::Moment;

/// A caller that gets its license within this time after the last denial did not go without one.
const RETRY_WINDOW_MS: u64 = 10_000;
/// How many denials are stored. They take a few hundred kilobytes.
const MAX_STORED_DENIALS: usize = 1_000;

/// A checkout that was denied, once or several times.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeniedCheckout {
    pub client: ClientId,
    pub request: RequestId,
    /// The requested units, with one entry for each feature.
    pub lines: Vec<FeatureUnits>,
    /// The latest denial: the reason, with the figures of that moment.
    pub denial: Denial,
    pub first_at: Moment,
    pub last_at: Moment,
    pub denial_count: u32,
    pub outcome: CallerOutcome,
}

/// What is known of the caller whose checkout was denied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallerOutcome {
    /// The caller may still get its license soon.
    Undecided,
    /// The caller did not get its license in time.
    Unserved,
    /// The caller got the feature at this node, this many milliseconds after the first denial.
    GrantedAfterMs(u64),
    /// The reason concerns only this node, so the client has failed over to another one.
    RetriedElsewhere,
}

/// A FIFO of the latest denials, with indexes. Entries are numbered from 0 in the order of
/// insertion, and the indexes refer to them by that number.
#[derive(Debug, Default)]
pub(crate) struct DenialLog {
    entries: VecDeque<DeniedCheckout>,
    /// The number of the oldest stored denial.
    first_number: u64,
    /// How many of the stored denials each client has.
    count_by_client: BTreeMap<ClientId, usize>,
    /// The denials with undecided callers, by request.
    undecided: BTreeMap<(ClientId, RequestId), u64>,
    /// The same denials, ordered by [`DeniedCheckout::last_at`].
    undecided_by_time: BTreeSet<(Moment, u64)>,
    /// The subset of `undecided` where the client was idle at the denial and has had no grant
    /// since.
    undecided_of_idle_clients: BTreeSet<(ClientId, u64)>,
    /// Callers that went without a license since the process started, by feature. Only features of
    /// the cluster have an entry, so clients can't grow the map by inventing feature names.
    unserved_by_feature: BTreeMap<FeatureId, u64>,
}

impl Grantor {
    /// The last denied checkouts, the oldest first.
    #[must_use]
    pub fn denied_checkouts(&self) -> Vec<DeniedCheckout> {
        self.denials.entries.iter().cloned().collect()
    }

    /// Callers that went without a license since the process started, by feature.
    pub(crate) fn unserved_callers(&self) -> BTreeMap<FeatureId, u64> {
        let unserved = self.denials.unserved_by_feature.iter().filter(|(_, callers)| **callers > 0);
        unserved.map(|(feature, callers)| (feature.clone(), *callers)).collect()
    }

    pub(crate) fn record_denial(
        &mut self,
        now: Moment,
        (client, request): (ClientId, RequestId),
        mut lines: Vec<FeatureUnits>,
        denial: Denial,
    ) {
        // A request that is denied for its size may name any number of features.
        lines.truncate(FEATURES_PER_CHECKOUT_MAX);
        lines.shrink_to_fit();
        let is_idle =
            self.checkouts.units_held_by(client) == 0 && self.queue.units_awaited_by(client) == 0;
        let denied = DeniedCheckout {
            client,
            request,
            lines,
            denial,
            first_at: now,
            last_at: now,
            denial_count: 1,
            outcome: CallerOutcome::Undecided,
        };
        self.denials.add(denied, is_idle);
    }

    /// Marks earlier denied callers as served, if this grant gives them the feature that they
    /// lacked.
    pub(crate) fn resolve_denials_on_grant(
        &mut self,
        now: Moment,
        origin: &CheckoutOrigin,
        lines: &[ReceiptLine],
    ) {
        let log = &mut self.denials;
        // Fast path: every grant runs this function, and there is rarely an undecided denial.
        if log.undecided.is_empty() {
            return;
        }
        // The client is no longer idle, so remove all its entries from that index.
        let client_range = (origin.client, 0)..=(origin.client, u64::MAX);
        let while_idle = log
            .undecided_of_idle_clients
            .extract_if(client_range, |_| true)
            .map(|(_, number)| number);
        let same_request = log.undecided.get(&(origin.client, origin.request)).copied();
        let pools = self.catalog.pools();
        let granted_features =
            || lines.iter().filter_map(|line| Some(&pools.get(&line.pool)?.feature));
        for number in while_idle.chain(same_request).collect::<Vec<_>>() {
            let missing = log.get(number).and_then(|denied| denied.missing_feature());
            if missing.is_some_and(|missing| granted_features().any(|feature| feature == missing)) {
                log.resolve_caller(number, Some(now));
            }
        }
    }

    /// Resolves the callers that were not served within the retry window.
    pub(crate) fn resolve_timed_out_callers(&mut self, now: Moment) {
        while let Some((at, number)) = self.denials.undecided_by_time.first().copied()
            && now.since(at) >= RETRY_WINDOW_MS
        {
            self.denials.undecided_by_time.pop_first();
            self.denials.resolve_caller(number, None);
        }
    }
}

impl DenialLog {
    pub(crate) fn register_feature(&mut self, feature: &FeatureId) {
        self.unserved_by_feature.entry(feature.clone()).or_default();
    }

    /// Whether one of the stored denials is for this client.
    pub(crate) fn has_client(&self, client: ClientId) -> bool {
        self.count_by_client.contains_key(&client)
    }

    fn index_of(&self, number: u64) -> Option<usize> {
        usize::try_from(number.checked_sub(self.first_number)?).ok()
    }

    fn get(&self, number: u64) -> Option<&DeniedCheckout> {
        self.entries.get(self.index_of(number)?)
    }

    fn add(&mut self, denied: DeniedCheckout, is_idle: bool) {
        let request = (denied.client, denied.request);
        // A retry of an undecided request updates its entry.
        if let Some(number) = self.undecided.get(&request).copied()
            && let Some(existing) =
                self.index_of(number).and_then(|index| self.entries.get_mut(index))
        {
            self.undecided_by_time.remove(&(existing.last_at, number));
            self.undecided_by_time.insert((denied.last_at, number));
            let denial_count = existing.denial_count.saturating_add(1);
            *existing = DeniedCheckout { first_at: existing.first_at, denial_count, ..denied };
            return;
        }
        if self.entries.len() >= MAX_STORED_DENIALS {
            self.evict_oldest();
        }
        let number = self.first_number + self.entries.len() as u64;
        *self.count_by_client.entry(denied.client).or_default() += 1;
        self.undecided.insert(request, number);
        self.undecided_by_time.insert((denied.last_at, number));
        if is_idle {
            self.undecided_of_idle_clients.insert((denied.client, number));
        }
        self.entries.push_back(denied);
    }

    fn evict_oldest(&mut self) {
        self.resolve_caller(self.first_number, None);
        let Some(oldest) = self.entries.pop_front() else { return };
        self.first_number += 1;
        if let Entry::Occupied(mut count) = self.count_by_client.entry(oldest.client) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }

    /// Sets the outcome of an undecided caller. `granted_at`: when the caller got its license.
    /// `None`: it got none.
    fn resolve_caller(&mut self, number: u64, granted_at: Option<Moment>) {
        let denied = self.index_of(number).and_then(|index| self.entries.get_mut(index));
        let Some(denied) = denied.filter(|denied| denied.outcome == CallerOutcome::Undecided)
        else {
            return;
        };
        self.undecided.remove(&(denied.client, denied.request));
        self.undecided_by_time.remove(&(denied.last_at, number));
        self.undecided_of_idle_clients.remove(&(denied.client, number));
        denied.outcome = match granted_at {
            Some(at) => CallerOutcome::GrantedAfterMs(at.since(denied.first_at)),
            None if denied.denial.reason.is_node_specific() => CallerOutcome::RetriedElsewhere,
            None => CallerOutcome::Unserved,
        };
        if denied.outcome == CallerOutcome::Unserved
            && let Some(callers) = denied
                .missing_feature()
                .and_then(|feature| self.unserved_by_feature.get_mut(feature))
        {
            *callers += 1;
        }
    }
}

impl DeniedCheckout {
    /// The feature that the caller lacked.
    fn missing_feature(&self) -> Option<&FeatureId> {
        self.denial.feature.as_ref().or(self.lines.first().map(|line| &line.feature))
    }
}
