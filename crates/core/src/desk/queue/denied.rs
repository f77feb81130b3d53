//! The last denied checkouts, for operators, and which of their callers got a license soon after.
//!
//! Each request id counts as one caller. The caller got its license if the desk grants this id soon
//! after. Many engines ask again with a new id, so the caller also got it if its client held nothing
//! at the denial, and gets the feature with its next grant.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::desk::Desk;
use crate::desk::calls::book::Origin;
use crate::desk::message::{Denial, FeatureUnits};
use crate::id::{ClientId, FeatureId, RequestId};
use crate::limits::FEATURES_PER_CHECKOUT_MAX;
use crate::receipt::ReceiptLine;
use crate::time::Moment;

/// A caller that gets its license within this time after the last denial did not go without one.
const SOON_MS: u64 = 10_000;
/// How many denials are kept. They take a few hundred kilobytes.
const KEPT: usize = 1_000;

/// A checkout that was denied, once or several times.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeniedCheckout {
    pub client: ClientId,
    pub request: RequestId,
    pub lines: Vec<FeatureUnits>,
    /// The newest answer: the reason, with the figures of that moment.
    pub denial: Denial,
    pub first_at: Moment,
    pub last_at: Moment,
    pub times: u32,
    pub caller: Caller,
}

/// What is known of the caller whose checkout was denied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Caller {
    /// The caller may still get its license soon.
    Undecided,
    WentWithout,
    /// The caller got the feature at this node, so many milliseconds after the first denial.
    GotItAfter(u64),
    /// The reason concerns only this node, so the client asked another one.
    AskedElsewhere,
}

/// The last denials of a desk. They are numbered from 0.
#[derive(Debug, Default)]
pub(crate) struct DenialLog {
    kept: VecDeque<DeniedCheckout>,
    /// The number of the first denial that is kept.
    first: u64,
    /// How many of the kept denials each client has.
    clients: BTreeMap<ClientId, usize>,
    /// The denials with undecided callers, by request.
    undecided: BTreeMap<(ClientId, RequestId), u64>,
    /// The same denials, by the time of their last answer.
    by_time: BTreeSet<(Moment, u64)>,
    /// Those of them whose client has held nothing since.
    of_idle_clients: BTreeSet<(ClientId, u64)>,
    /// Callers that went without a license since the process started, by feature. Only features of
    /// the cluster have an entry, so that no client can create any.
    without: BTreeMap<FeatureId, u64>,
}

impl Desk {
    /// The last denied checkouts, the oldest first.
    #[must_use]
    pub fn denied_checkouts(&self) -> Vec<DeniedCheckout> {
        self.denials.kept.iter().cloned().collect()
    }

    /// Callers that went without a license since the process started, by feature.
    pub(crate) fn went_without(&self) -> BTreeMap<FeatureId, u64> {
        let without = self.denials.without.iter().filter(|(_, callers)| **callers > 0);
        without.map(|(feature, callers)| (feature.clone(), *callers)).collect()
    }

    pub(crate) fn note_denied(
        &mut self,
        now: Moment,
        (client, request): (ClientId, RequestId),
        mut lines: Vec<FeatureUnits>,
        denial: Denial,
    ) {
        // A request that is denied for its size may have any number of lines.
        lines.truncate(FEATURES_PER_CHECKOUT_MAX);
        lines.shrink_to_fit();
        let is_idle = self.book.units_of(client) == 0 && self.queue.units_of(client) == 0;
        let (first_at, last_at, times, caller) = (now, now, 1, Caller::Undecided);
        let denied =
            DeniedCheckout { client, request, lines, denial, first_at, last_at, times, caller };
        self.denials.add(denied, is_idle);
    }

    /// Notes that a request was granted, perhaps soon after a denial.
    pub(crate) fn note_served(&mut self, now: Moment, origin: &Origin, lines: &[ReceiptLine]) {
        let log = &mut self.denials;
        // This is nearly always so, and every checkout comes here.
        if log.undecided.is_empty() {
            return;
        }
        let of_client = (origin.client, 0)..=(origin.client, u64::MAX);
        let idle = log.of_idle_clients.extract_if(of_client, |_| true).map(|(_, number)| number);
        let same_request = log.undecided.get(&(origin.client, origin.request)).copied();
        let pools = self.catalog.pools();
        let granted = || lines.iter().filter_map(|line| Some(&pools.get(&line.pool)?.feature));
        for number in idle.chain(same_request).collect::<Vec<_>>() {
            let lacked = log.get(number).and_then(|denied| denied.feature());
            if lacked.is_some_and(|lacked| granted().any(|feature| feature == lacked)) {
                log.decide(number, Some(now));
            }
        }
    }

    /// Decides about callers that did not come back in time.
    pub(crate) fn decide_callers(&mut self, now: Moment) {
        while let Some((at, number)) = self.denials.by_time.first().copied()
            && now.since(at) >= SOON_MS
        {
            self.denials.by_time.pop_first();
            self.denials.decide(number, None);
        }
    }
}

impl DenialLog {
    pub(crate) fn count_for(&mut self, feature: &FeatureId) {
        self.without.entry(feature.clone()).or_default();
    }

    /// Whether one of the kept denials is for this client.
    pub(crate) fn has(&self, client: ClientId) -> bool {
        self.clients.contains_key(&client)
    }

    fn index_of(&self, number: u64) -> Option<usize> {
        usize::try_from(number.checked_sub(self.first)?).ok()
    }

    fn get(&self, number: u64) -> Option<&DeniedCheckout> {
        self.kept.get(self.index_of(number)?)
    }

    fn add(&mut self, denied: DeniedCheckout, is_idle: bool) {
        let request = (denied.client, denied.request);
        if let Some(number) = self.undecided.get(&request).copied()
            && let Some(before) = self.index_of(number).and_then(|it| self.kept.get_mut(it))
        {
            self.by_time.remove(&(before.last_at, number));
            self.by_time.insert((denied.last_at, number));
            let (first_at, times) = (before.first_at, before.times.saturating_add(1));
            *before = DeniedCheckout { first_at, times, ..denied };
            return;
        }
        if self.kept.len() >= KEPT {
            self.forget_oldest();
        }
        let number = self.first + self.kept.len() as u64;
        *self.clients.entry(denied.client).or_default() += 1;
        self.undecided.insert(request, number);
        self.by_time.insert((denied.last_at, number));
        self.of_idle_clients.extend(is_idle.then_some((denied.client, number)));
        self.kept.push_back(denied);
    }

    fn forget_oldest(&mut self) {
        self.decide(self.first, None);
        let Some(oldest) = self.kept.pop_front() else { return };
        self.first += 1;
        if let Entry::Occupied(mut denials) = self.clients.entry(oldest.client) {
            *denials.get_mut() -= 1;
            if *denials.get() == 0 {
                denials.remove();
            }
        }
    }

    /// Decides what became of an undecided caller. `got_it_at`: when the caller got its license.
    /// `None`: it did not come back.
    fn decide(&mut self, number: u64, got_it_at: Option<Moment>) {
        let denied = self.index_of(number).and_then(|index| self.kept.get_mut(index));
        let Some(denied) = denied.filter(|it| it.caller == Caller::Undecided) else { return };
        self.undecided.remove(&(denied.client, denied.request));
        self.by_time.remove(&(denied.last_at, number));
        self.of_idle_clients.remove(&(denied.client, number));
        denied.caller = match got_it_at {
            Some(at) => Caller::GotItAfter(at.since(denied.first_at)),
            None if denied.denial.reason.concerns_one_node() => Caller::AskedElsewhere,
            None => Caller::WentWithout,
        };
        if denied.caller == Caller::WentWithout
            && let Some(callers) = denied.feature().and_then(|it| self.without.get_mut(it))
        {
            *callers += 1;
        }
    }
}

impl DeniedCheckout {
    /// The feature that the caller lacked.
    fn feature(&self) -> Option<&FeatureId> {
        self.denial.feature.as_ref().or(self.lines.first().map(|line| &line.feature))
    }
}
