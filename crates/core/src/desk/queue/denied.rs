//! The last denied checkouts, for operators, and which of their callers got a license soon after.
//!
//! A request does not say which caller it is for. So a client that holds and awaits nothing else
//! counts as one caller: if it asks again, that is the same caller. For other clients, each denied
//! request counts as a caller of its own.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::desk::Desk;
use crate::desk::message::{Denial, FeatureUnits};
use crate::id::{ClientId, FeatureId};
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

/// The last denials of a desk.
#[derive(Debug, Default)]
pub(crate) struct DenialLog {
    kept: VecDeque<DeniedCheckout>,
    /// How many older ones were forgotten. The denial with the number `forgotten` is the first one
    /// that is kept.
    forgotten: u64,
    /// The number of each client's newest denial.
    newest: BTreeMap<ClientId, u64>,
    /// Clients whose newest denial has an undecided caller.
    undecided: BTreeSet<ClientId>,
    /// Callers that went without a license since the process started, by feature. Only features of
    /// the cluster have an entry, so that no client can create any.
    without: BTreeMap<FeatureId, u64>,
}

impl DeniedCheckout {
    /// The feature that the caller lacked.
    fn feature(&self) -> Option<&FeatureId> {
        self.denial.feature.as_ref().or(self.lines.first().map(|line| &line.feature))
    }

    fn is_repeated_by(&self, next: &Self) -> bool {
        self.caller == Caller::Undecided
            && next.caller == Caller::Undecided
            && self.lines == next.lines
            && next.first_at.since(self.last_at) < SOON_MS
    }

    /// The verdict if the caller did not come back.
    fn verdict(&self) -> Caller {
        if self.denial.reason.concerns_one_node() {
            Caller::AskedElsewhere
        } else {
            Caller::WentWithout
        }
    }
}

impl DenialLog {
    pub(crate) fn count_for(&mut self, feature: &FeatureId) {
        self.without.entry(feature.clone()).or_default();
    }

    /// Whether one of the kept denials is for this client.
    pub(crate) fn has(&self, client: ClientId) -> bool {
        self.newest.contains_key(&client)
    }

    fn newest_of(&mut self, client: ClientId) -> Option<&mut DeniedCheckout> {
        let index = self.newest.get(&client)?.checked_sub(self.forgotten)?;
        self.kept.get_mut(usize::try_from(index).ok()?)
    }

    fn add(&mut self, denied: DeniedCheckout) {
        let client = denied.client;
        if let Some(before) = self.newest_of(client)
            && before.is_repeated_by(&denied)
        {
            before.times = before.times.saturating_add(1);
            (before.last_at, before.denial) = (denied.last_at, denied.denial);
            return;
        }
        self.decide(client, None);
        if self.kept.len() >= KEPT {
            self.forget_oldest();
        }
        self.newest.insert(client, self.forgotten + self.kept.len() as u64);
        match denied.caller {
            Caller::Undecided => _ = self.undecided.insert(client),
            Caller::WentWithout => self.count(&denied),
            Caller::GotItAfter(_) | Caller::AskedElsewhere => {}
        }
        self.kept.push_back(denied);
    }

    fn forget_oldest(&mut self) {
        let Some(client) = self.kept.front().map(|oldest| oldest.client) else { return };
        if self.newest.get(&client) == Some(&self.forgotten) {
            self.decide(client, None);
            self.newest.remove(&client);
        }
        self.kept.pop_front();
        self.forgotten += 1;
    }

    /// Decides what became of a client's undecided caller. `got_it_at`: when the caller got its
    /// license. `None`: it did not come back.
    fn decide(&mut self, client: ClientId, got_it_at: Option<Moment>) {
        if !self.undecided.remove(&client) {
            return;
        }
        let Some(denied) = self.newest_of(client) else { return };
        denied.caller = match got_it_at {
            Some(at) => Caller::GotItAfter(at.since(denied.first_at)),
            None => denied.verdict(),
        };
        if denied.caller == Caller::WentWithout {
            let denied = denied.clone();
            self.count(&denied);
        }
    }

    fn count(&mut self, denied: &DeniedCheckout) {
        let count = denied.feature().and_then(|feature| self.without.get_mut(feature));
        count.into_iter().for_each(|count| *count += 1);
    }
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
        client: ClientId,
        lines: Vec<FeatureUnits>,
        denial: Denial,
    ) {
        let is_one_caller = self.book.units_of(client) == 0 && self.queue.units_of(client) == 0;
        let (first_at, last_at, times, caller) = (now, now, 1, Caller::Undecided);
        let mut denied = DeniedCheckout { client, lines, denial, first_at, last_at, times, caller };
        if !is_one_caller {
            denied.caller = denied.verdict();
        }
        self.denials.add(denied);
    }

    /// Notes that a client has got units, perhaps soon after a denial.
    pub(crate) fn note_served(&mut self, now: Moment, client: ClientId, lines: &[ReceiptLine]) {
        // This is nearly always so, and every checkout comes here.
        if !self.denials.undecided.contains(&client) {
            return;
        }
        let Some(lacked) = self.denials.newest_of(client).and_then(|it| it.feature().cloned())
        else {
            return;
        };
        let pools = self.catalog.pools();
        let has = |line: &ReceiptLine| pools.get(&line.pool).is_some_and(|it| it.feature == lacked);
        if lines.iter().any(has) {
            self.denials.decide(client, Some(now));
        }
    }

    /// Decides about callers that did not come back in time.
    pub(crate) fn decide_callers(&mut self, now: Moment) {
        let log = &mut self.denials;
        for client in log.undecided.iter().copied().collect::<Vec<_>>() {
            if log.newest_of(client).is_none_or(|it| now.since(it.last_at) >= SOON_MS) {
                log.decide(client, None);
            }
        }
    }
}
