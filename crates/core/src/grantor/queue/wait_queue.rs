//! The queue of requests that wait for units.
//!
//! * Running calls go first, because they have little time and no other way to continue. Then
//!   requests are served in the order of arrival.
//! * Units that become free go to the first request that can use them. So a request that lacks one
//!   feature keeps no other feature idle.
//! * This rule alone would starve requests for many units, or for several features. So for
//!   [`PRIORITY_WINDOW_MS`] of every [`PRIORITY_PERIOD_MS`], a request that can't be served reserves what it needs of
//!   each feature, and units that become free collect for it. It is served at the latest at the end
//!   of the first turn in which enough units of each of its features are free or become free.
//!   Running calls reserve what they need all the time.
//! * Equal requests wait behind each other. Only the first of them is considered, and only it
//!   reserves units. There are at most [`QUEUE_KEYS_MAX`] different needs.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use crate::entitlement::Date;
use crate::grantor::calls::checkout_table::CheckoutOrigin;
use crate::grantor::invariant::GrantorInvariantError;
use crate::grantor::message::{FeatureUnits, ResponseTicket};
use crate::id::{ClientId, FeatureId, RequestId};
use crate::limits::{QUEUE_KEYS_MAX, WAITERS_MAX, fair_share_limit};
use crate::time::Moment;

/// Rises with each new request in the queue.
pub(crate) type WaiterId = u64;

/// The length of a turn. In this part of each round, the requests that have waited longest come
/// first, even if units stay idle.
pub(crate) const PRIORITY_WINDOW_MS: u64 = 1_000;
/// From the beginning of one turn to the next.
pub(crate) const PRIORITY_PERIOD_MS: u64 = 4_000;

/// A request that could not be served at once.
#[derive(Clone, Debug)]
pub(crate) struct Waiter {
    pub purpose: WaiterKind,
    pub lines: Vec<FeatureUnits>,
    pub engine_build: Option<Date>,
    /// The clients that wait for the answer. A repeated request adds its client here.
    pub tickets: Vec<ResponseTicket>,
    /// When the wait began. For running calls this is 0, so that they count as the longest wait.
    pub waiting_since: Moment,
    /// When the request must be answered.
    pub deadline: Moment,
    /// Deny the request as soon as a denial is certain, without waiting for units in use.
    pub is_no_wait: bool,
    /// The number of the question that reported this request to the allocator. `None`: not reported
    /// yet.
    pub reported_in: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum WaiterKind {
    /// A request for a new checkout.
    NewCheckout(CheckoutOrigin),
    /// Running calls from other nodes, which need free units because their own are unavailable. All
    /// calls that need the same units share one place, because a dead node may have had very many.
    Substitute,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct WaitQueue {
    last_id: WaiterId,
    waiters: BTreeMap<WaiterId, Waiter>,
    groups: BTreeMap<QueueKey, WaiterGroup>,
    deadlines: BTreeSet<(Moment, WaiterId)>,
    by_request: BTreeMap<RequestId, WaiterId>,
    /// The entries for running calls, by the units that these calls need.
    substitute_waiter: BTreeMap<Vec<FeatureUnits>, WaiterId>,
    by_client: BTreeMap<ClientId, ClientQueueShare>,
    /// The end of the current turn, in which a request may have been held back.
    priority_window_ends_at: Option<Moment>,
    /// When units became free that a waiting request may need. `None`: no units became free since
    /// the queue was last served.
    units_free_since: Option<Moment>,
}

/// A client's share of the queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct ClientQueueShare {
    waiters: usize,
    /// Units that the client waits for.
    units: u64,
    /// Different needs that count toward this client's limit: those that no other request had when
    /// the client's request came.
    groups: usize,
}

/// What a request needs. Requests with equal needs are served one after the other.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct QueueKey {
    lines: Vec<FeatureUnits>,
    engine_build: Option<Date>,
}

/// Requests with the same need.
#[derive(Clone, Debug, Default)]
struct WaiterGroup {
    /// Running calls first, then in the order of arrival.
    positions: BTreeSet<QueuePosition>,
    /// Requests that were not reported to the allocator yet.
    unreported: BTreeSet<WaiterId>,
    /// Requests that are denied as soon as a denial is certain.
    no_wait: BTreeSet<WaiterId>,
    /// The client that was the first to have this need. `None` for running calls.
    opened_by: Option<ClientId>,
}

/// What requests with the same need wait for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GroupDemand<'a> {
    pub lines: &'a [FeatureUnits],
    pub engine_build: Option<Date>,
    pub head: QueuePosition,
    /// When the first of these requests began to wait.
    pub waiting_since: Moment,
    /// How many of them are for new checkouts.
    pub new_checkouts: u64,
    pub unreported: &'a BTreeSet<WaiterId>,
    pub no_wait: &'a BTreeSet<WaiterId>,
}

/// A place in the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct QueuePosition {
    /// `false` for running calls, which come first.
    pub is_new: bool,
    pub id: WaiterId,
}

impl QueuePosition {
    fn new(id: WaiterId, waiter: &Waiter) -> Self {
        Self { is_new: matches!(waiter.purpose, WaiterKind::NewCheckout(_)), id }
    }

    /// Whether this place reserves what its request needs, although the request can't be served
    /// yet.
    fn is_reserving(self, now: Moment) -> bool {
        !self.is_new || priority_window_end(now).is_some()
    }
}

impl WaiterGroup {
    fn remove(&mut self, place: QueuePosition) {
        self.positions.remove(&place);
        self.unreported.remove(&place.id);
        self.no_wait.remove(&place.id);
    }
}

impl GroupDemand<'_> {
    pub(crate) fn units_of(&self, feature: &FeatureId) -> u64 {
        self.lines.iter().find(|line| line.feature == *feature).map_or(0, |line| line.units)
    }
}

impl Waiter {
    fn queue_key(&self) -> QueueKey {
        QueueKey { lines: self.lines.clone(), engine_build: self.engine_build }
    }
}

/// The units of all lines together.
pub(crate) fn total_units(lines: &[FeatureUnits]) -> u64 {
    lines.iter().map(|line| line.units).fold(0, u64::saturating_add)
}

/// The end of the current turn. `None` between turns.
fn priority_window_end(now: Moment) -> Option<Moment> {
    let into_round = now.0 % PRIORITY_PERIOD_MS;
    (into_round < PRIORITY_WINDOW_MS).then(|| now + (PRIORITY_WINDOW_MS - into_round))
}

impl WaitQueue {
    pub(crate) fn len(&self) -> usize {
        self.waiters.len()
    }

    /// Checks that every waiting request has one place and one deadline. The cost grows with the
    /// number of different needs.
    pub(crate) fn check_invariants(&self) -> Result<(), GrantorInvariantError> {
        let (waiting, deadlines) = (self.waiters.len(), self.deadlines.len());
        let places: usize = self.groups.values().map(|group| group.positions.len()).sum();
        if places != waiting || deadlines != waiting {
            return Err(GrantorInvariantError::QueueMismatch {
                waiting,
                positions: places,
                deadlines,
            });
        }
        Ok(())
    }

    pub(crate) fn push(&mut self, waiter: Waiter) -> WaiterId {
        self.last_id += 1;
        let id = self.last_id;
        let group = self.groups.entry(waiter.queue_key()).or_default();
        let is_first = group.positions.is_empty();
        group.positions.insert(QueuePosition::new(id, &waiter));
        if waiter.reported_in.is_none() {
            group.unreported.insert(id);
        }
        if waiter.is_no_wait {
            group.no_wait.insert(id);
        }
        let known = match &waiter.purpose {
            WaiterKind::NewCheckout(CheckoutOrigin { request, client, .. }) => {
                let share = self.by_client.entry(*client).or_default();
                share.waiters += 1;
                share.units = share.units.saturating_add(total_units(&waiter.lines));
                if is_first {
                    share.groups += 1;
                    group.opened_by = Some(*client);
                }
                self.by_request.insert(*request, id)
            }
            WaiterKind::Substitute => self.substitute_waiter.insert(waiter.lines.clone(), id),
        };
        debug_assert!(known.is_none(), "each request has one place, and so have equal wishes");
        self.deadlines.insert((waiter.deadline, id));
        self.waiters.insert(id, waiter);
        id
    }

    pub(crate) fn by_request(&mut self, request: RequestId) -> Option<&mut Waiter> {
        let id = self.by_request.get(&request)?;
        self.waiters.get_mut(id)
    }

    /// The queue's entry for running calls that need these units.
    pub(crate) fn substitute_waiter(&self, lines: &Vec<FeatureUnits>) -> Option<WaiterId> {
        self.substitute_waiter.get(lines).copied()
    }

    pub(crate) fn get(&self, id: WaiterId) -> Option<&Waiter> {
        self.waiters.get(&id)
    }

    /// Notes that question `number` reports this request to the allocator, unless an earlier question
    /// did.
    pub(crate) fn mark_reported(&mut self, id: WaiterId, number: u64) {
        let Some(waiter) = self.waiters.get_mut(&id) else { return };
        waiter.reported_in.get_or_insert(number);
        if let Some(group) = self.groups.get_mut(&waiter.queue_key()) {
            group.unreported.remove(&id);
        }
    }

    /// Notes that the allocator must be asked again for this entry, because more running calls need
    /// its units.
    pub(crate) fn mark_unreported(&mut self, id: WaiterId) {
        let Some(waiter) = self.waiters.get_mut(&id) else { return };
        waiter.reported_in = None;
        if let Some(group) = self.groups.get_mut(&waiter.queue_key()) {
            group.unreported.insert(id);
        }
    }

    /// Notes that all requests must be reported again, because earlier questions may have been
    /// lost.
    pub(crate) fn mark_all_unreported(&mut self) {
        self.waiters.values_mut().for_each(|waiter| waiter.reported_in = None);
        for group in self.groups.values_mut() {
            group.unreported = group.positions.iter().map(|place| place.id).collect();
        }
    }

    /// Whether the allocator must be told of a request.
    pub(crate) fn has_unreported(&self) -> bool {
        self.groups.values().any(|group| !group.unreported.is_empty())
    }

    /// One demand for each need.
    pub(crate) fn demands(&self) -> impl Iterator<Item = GroupDemand<'_>> {
        self.groups.iter().filter_map(|(need, group)| {
            let first = *group.positions.first()?;
            Some(GroupDemand {
                lines: &need.lines,
                engine_build: need.engine_build,
                head: first,
                waiting_since: self.waiters.get(&first.id)?.waiting_since,
                // Running calls with the same need share one place, which is the first.
                new_checkouts: (group.positions.len() - usize::from(!first.is_new)) as u64,
                unreported: &group.unreported,
                no_wait: &group.no_wait,
            })
        })
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (WaiterId, &Waiter)> {
        self.waiters.iter().map(|(id, waiter)| (*id, waiter))
    }

    /// Since when the oldest request for this feature has waited.
    pub(crate) fn oldest_waiting_since(&self, feature: &FeatureId) -> Option<Moment> {
        let demands = self.demands().filter(|demand| demand.units_of(feature) > 0);
        demands.map(|demand| demand.waiting_since).min()
    }

    pub(crate) fn remove(&mut self, id: WaiterId) -> Option<Waiter> {
        let waiter = self.waiters.remove(&id)?;
        if let Entry::Occupied(mut group) = self.groups.entry(waiter.queue_key()) {
            group.get_mut().remove(QueuePosition::new(id, &waiter));
            if group.get().positions.is_empty() {
                let opened_by = group.remove().opened_by;
                opened_by.iter().for_each(|client| self.change_share(*client, |it| it.groups -= 1));
            }
        }
        match &waiter.purpose {
            WaiterKind::NewCheckout(CheckoutOrigin { request, client, .. }) => {
                self.change_share(*client, |share| {
                    share.waiters -= 1;
                    share.units = share.units.saturating_sub(total_units(&waiter.lines));
                });
                self.by_request.remove(request)
            }
            WaiterKind::Substitute => self.substitute_waiter.remove(&waiter.lines),
        };
        self.deadlines.remove(&(waiter.deadline, id));
        Some(waiter)
    }

    fn change_share(&mut self, client: ClientId, change: impl FnOnce(&mut ClientQueueShare)) {
        let Entry::Occupied(mut share) = self.by_client.entry(client) else { return };
        change(share.get_mut());
        if *share.get() == ClientQueueShare::default() {
            share.remove();
        }
    }

    /// Units that a client's requests wait for.
    pub(crate) fn units_awaited_by(&self, client: ClientId) -> u64 {
        self.by_client.get(&client).map_or(0, |share| share.units)
    }

    /// Whether the queue has room for a request of this client. `fair_share_limit` divides the queue
    /// between clients.
    pub(crate) fn has_capacity(
        &self,
        client: ClientId,
        lines: &[FeatureUnits],
        build: Option<Date>,
    ) -> bool {
        let share = self.by_client.get(&client).copied().unwrap_or_default();
        let may_have_more =
            |most, all: usize, own| own < fair_share_limit(most, all.saturating_sub(own));
        let has_place = may_have_more(WAITERS_MAX, self.len(), share.waiters);
        let has_need = || may_have_more(QUEUE_KEYS_MAX, self.groups.len(), share.groups);
        has_place && (has_need() || self.group_head(lines, build).is_some())
    }

    /// The first request of each need.
    pub(crate) fn group_heads(&self) -> BTreeSet<QueuePosition> {
        self.demands().map(|demand| demand.head).collect()
    }

    /// The first request with this need.
    pub(crate) fn group_head(
        &self,
        lines: &[FeatureUnits],
        build: Option<Date>,
    ) -> Option<QueuePosition> {
        let need = QueueKey { lines: lines.to_vec(), engine_build: build };
        self.groups.get(&need)?.positions.first().copied()
    }

    /// Whether units became free that a waiting request may need, so that the queue must be served.
    pub(crate) fn has_freed_units(&self) -> bool {
        self.units_free_since.is_some()
    }

    /// Whether this place reserves the units that its request needs. Units that just became free
    /// are reserved for waiting requests until the queue is served.
    pub(crate) fn is_reserving(&self, place: QueuePosition, now: Moment) -> bool {
        self.has_freed_units() || place.is_reserving(now)
    }

    /// Notes that units became free. The next tick, which is due now, serves the requests that wait
    /// for them.
    pub(crate) fn on_units_freed(&mut self, now: Moment) {
        if !self.waiters.is_empty() {
            self.units_free_since.get_or_insert(now);
        }
    }

    /// Call this just before the waiting requests are served.
    pub(crate) fn begin_serving(&mut self, now: Moment) {
        self.units_free_since = None;
        self.wake_after_priority_window(now);
    }

    /// Makes sure that the queue is served again at the end of the turn, because a request may have
    /// been held back.
    pub(crate) fn wake_after_priority_window(&mut self, now: Moment) {
        self.priority_window_ends_at =
            priority_window_end(now).filter(|_| !self.waiters.is_empty());
    }

    /// Removes the tickets of clients that no longer wait, and requests without a ticket. Returns
    /// the removed tickets.
    pub(crate) fn remove_disconnected(
        &mut self,
        is_gone: impl Fn(ResponseTicket) -> bool,
    ) -> Vec<ResponseTicket> {
        let (mut gone, mut left) = (Vec::new(), Vec::new());
        for (id, waiter) in &mut self.waiters {
            let before = gone.len();
            gone.extend(waiter.tickets.extract_if(.., |ticket| is_gone(*ticket)));
            if gone.len() > before && waiter.tickets.is_empty() {
                left.push(*id);
            }
        }
        for id in left {
            self.remove(id);
        }
        gone
    }

    /// When the queue next has something to do: a request must be answered, or may be served.
    pub(crate) fn next_wake(&self) -> Option<Moment> {
        let deadline = self.deadlines.first().map(|(until, _)| *until);
        deadline.into_iter().chain(self.priority_window_ends_at).chain(self.units_free_since).min()
    }

    /// Requests that must be answered now.
    pub(crate) fn overdue(&self, now: Moment) -> Vec<WaiterId> {
        self.deadlines.iter().take_while(|(until, _)| *until <= now).map(|(_, id)| *id).collect()
    }
}
