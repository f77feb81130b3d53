//! The queue of requests that wait for license units at this node: FIFO with backfilling, and a
//! periodic priority window against starvation. This file has the data structure, and
//! `Grantor::serve_in_order` in `calls/granting.rs` serves it.
//!
//! * *Substitutions* go first. When an engine fails over to this node, its checkout may be unable
//!   to bring its units along. It then needs free units here as a substitute. Its phone call is in
//!   progress, so it has little time. Requests for new checkouts follow in the order of arrival.
//! * Units that become free go to the first request that can use them. So a request that lacks one
//!   feature keeps no other feature idle.
//! * That rule alone would starve requests for many units, or for several features. So during the
//!   *priority window*, the first second of every four, a request that can't be served reserves
//!   what it needs of each feature, and freed units accumulate for it. If enough accumulate during
//!   a window, the request is served by the end of that window. Substitutions reserve what they
//!   need all the time.
//! * Identical requests form a *group*. Only the head of a group is considered, and only it
//!   reserves units. There are at most [`QUEUE_KEYS_MAX`] groups, and a few more for each tenant
//!   with a reservation.
//!
//! For example, A waits for 3 units. Behind it, B and C wait for 1 unit each of the same feature:
//!
//! | time | event | result |
//! |---|---|---|
//! | 2.0 s | 1 unit is freed, outside a window | A can't use it, so B gets it |
//! | 4.2 s | 1 unit is freed, in the window from 4 s to 5 s | it is reserved for A, so C waits |
//! | 4.6 s | 2 more units are freed | A gets all 3 |
//!
//! Without the last event, the reservation would end at 5.0 s, and C would get the idle unit.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use leasehold_ledger::id::{ClientId, FeatureId, RequestId, TenantId};
use leasehold_ledger::policy::FeaturePattern;
use leasehold_ledger::time::Moment;
use leasehold_messages::{FeatureUnits, ResponseTicket};
use leasehold_types::limits::{QUEUE_KEYS_MAX, WAITERS_MAX, fair_share_limit};

use crate::calls::call::CheckoutOrigin;
use crate::invariant::GrantorInvariantError;
use crate::tenants::reserved_parts::PoolScope;

/// Rises with each new request in the queue.
pub(crate) type WaiterId = u64;

/// The length of the priority window, in which the requests that have waited longest come first,
/// even if units stay idle.
pub(crate) const PRIORITY_WINDOW_MS: u64 = 1_000;
/// The time from the start of one priority window to the start of the next.
pub(crate) const PRIORITY_PERIOD_MS: u64 = 4_000;

/// The room of each tenant with reserved units. Below its reservation, a request waits only for a
/// round trip to the leader, so little room is enough.
const RESERVED_GROUPS: usize = 4;
const RESERVED_WAITERS_PER_GROUP: usize = 128;

/// A request that could not be served at once.
#[derive(Clone, Debug)]
pub(crate) struct Waiter {
    pub kind: WaiterKind,
    /// The requested units, with one entry (a *line*) for each feature.
    pub lines: Vec<FeatureUnits>,
    pub scope: PoolScope,
    /// One ticket (a correlation id) for each RPC that waits for the response. A retry of the
    /// request adds its ticket here.
    pub tickets: Vec<ResponseTicket>,
    /// When the wait began. For substitutions this is 0, which gives them the longest wait.
    pub waiting_since: Moment,
    /// When the request must be answered.
    pub deadline: Moment,
    /// The engine does not want to wait for units in use. The request is denied as soon as the
    /// leader reports that no unit is free anywhere.
    pub is_no_wait: bool,
    /// The wait was cut short, so that the engine can try another site in time.
    pub is_referred: bool,
    /// The engine has a fallback.
    pub is_optional: bool,
    /// The sequence number of the message that reported this request to the allocator, the part of
    /// the leader that supplies more units. `None`: not reported yet.
    pub reported_in: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum WaiterKind {
    /// A request for a new checkout.
    NewCheckout(CheckoutOrigin),
    /// Substitutions: checkouts from other nodes that need free units in place of their own. All
    /// that need the same units share one entry, because a dead node may have had very many.
    Substitute,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct WaitQueue {
    last_id: WaiterId,
    waiters: BTreeMap<WaiterId, Waiter>,
    groups: BTreeMap<QueueKey, WaiterGroup>,
    deadlines: BTreeSet<(Moment, WaiterId)>,
    by_request: BTreeMap<RequestId, WaiterId>,
    /// The entries for substitutions, by the units that they need.
    substitute_waiter: BTreeMap<QueueKey, WaiterId>,
    by_client: BTreeMap<ClientId, ClientQueueShare>,
    /// The units that each tenant waits for. These requests have their permits already.
    by_tenant: BTreeMap<TenantId, BTreeMap<FeatureId, u64>>,
    /// The end of the current priority window. Reservations end then, so the queue is served again.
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
    /// The groups that this client's requests have opened. They count toward the client's limit.
    groups: usize,
}

/// What a request needs. Requests with equal keys form a group, and are served one after the other.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct QueueKey {
    pub lines: Vec<FeatureUnits>,
    pub scope: PoolScope,
}

/// Requests with the same [`QueueKey`].
#[derive(Clone, Debug, Default)]
struct WaiterGroup {
    /// Substitutions first, then in the order of arrival.
    positions: BTreeSet<QueuePosition>,
    /// Requests that were not reported to the allocator yet.
    unreported: BTreeSet<WaiterId>,
    /// Requests with [`Waiter::is_no_wait`].
    no_wait: BTreeSet<WaiterId>,
    /// The client whose request opened the group. `None` for substitutions.
    opened_by: Option<ClientId>,
}

/// A read-only summary of one group: what its requests wait for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GroupDemand<'a> {
    pub key: &'a QueueKey,
    pub head: QueuePosition,
    /// When the first of these requests began to wait.
    pub waiting_since: Moment,
    /// How many of them are for new checkouts.
    pub new_checkouts: u64,
    pub unreported: &'a BTreeSet<WaiterId>,
    pub no_wait: &'a BTreeSet<WaiterId>,
}

/// A position in the queue. The derived order is the order of service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct QueuePosition {
    /// `true` for a new checkout. `false` for substitutions, which therefore sort first.
    pub is_new: bool,
    pub id: WaiterId,
}

impl QueuePosition {
    fn new(id: WaiterId, waiter: &Waiter) -> Self {
        Self { is_new: matches!(waiter.kind, WaiterKind::NewCheckout(_)), id }
    }

    /// Whether this position reserves what its request needs, although the request can't be served
    /// yet.
    fn is_reserving(self, now: Moment) -> bool {
        !self.is_new || priority_window_end(now).is_some()
    }
}

impl WaiterGroup {
    fn remove(&mut self, position: QueuePosition) {
        self.positions.remove(&position);
        self.unreported.remove(&position.id);
        self.no_wait.remove(&position.id);
    }
}

impl GroupDemand<'_> {
    pub(crate) fn units_of(&self, feature: &FeatureId) -> u64 {
        self.key.lines.iter().find(|line| line.feature == *feature).map_or(0, |line| line.units)
    }
}

impl Waiter {
    pub(crate) fn tenant(&self) -> TenantId {
        match self.kind {
            WaiterKind::NewCheckout(origin) => origin.tag.tenant,
            WaiterKind::Substitute => TenantId::NONE,
        }
    }

    pub(crate) fn queue_key(&self) -> QueueKey {
        QueueKey { lines: self.lines.clone(), scope: self.scope }
    }
}

/// The units of all lines together.
pub(crate) fn total_units(lines: &[FeatureUnits]) -> u64 {
    lines.iter().map(|line| line.units).fold(0, u64::saturating_add)
}

/// The end of the current priority window. `None` outside a window.
fn priority_window_end(now: Moment) -> Option<Moment> {
    let into_period = now.0 % PRIORITY_PERIOD_MS;
    (into_period < PRIORITY_WINDOW_MS).then(|| now + (PRIORITY_WINDOW_MS - into_period))
}

impl WaitQueue {
    pub(crate) fn len(&self) -> usize {
        self.waiters.len()
    }

    /// Checks that every waiting request has one position and one deadline. The running time is
    /// proportional to the number of groups. That matters because the grantor serves no request
    /// meanwhile.
    pub(crate) fn check_invariants(&self) -> Result<(), GrantorInvariantError> {
        let waiting = self.waiters.len();
        let deadlines = self.deadlines.len();
        let positions: usize = self.groups.values().map(|group| group.positions.len()).sum();
        if positions != waiting || deadlines != waiting {
            return Err(GrantorInvariantError::QueueMismatch { waiting, positions, deadlines });
        }
        Ok(())
    }

    pub(crate) fn push(&mut self, waiter: Waiter) -> WaiterId {
        self.last_id += 1;
        let id = self.last_id;
        let group = self.groups.entry(waiter.queue_key()).or_default();
        let is_new_group = group.positions.is_empty();
        group.positions.insert(QueuePosition::new(id, &waiter));
        if waiter.reported_in.is_none() {
            group.unreported.insert(id);
        }
        if waiter.is_no_wait {
            group.no_wait.insert(id);
        }
        let previous = match &waiter.kind {
            WaiterKind::NewCheckout(CheckoutOrigin { request, client, .. }) => {
                let share = self.by_client.entry(*client).or_default();
                share.waiters += 1;
                share.units = share.units.saturating_add(total_units(&waiter.lines));
                if is_new_group {
                    share.groups += 1;
                    group.opened_by = Some(*client);
                }
                self.by_request.insert(*request, id)
            }
            WaiterKind::Substitute => self.substitute_waiter.insert(waiter.queue_key(), id),
        };
        debug_assert!(previous.is_none(), "the queue already has this request or substitution");
        self.deadlines.insert((waiter.deadline, id));
        self.change_tenant_units(&waiter, u64::saturating_add);
        self.waiters.insert(id, waiter);
        id
    }

    pub(crate) fn by_request(&mut self, request: RequestId) -> Option<&mut Waiter> {
        let id = self.by_request.get(&request)?;
        self.waiters.get_mut(id)
    }

    /// The queue's entry for the substitutions that need these units.
    pub(crate) fn substitute_waiter(&self, key: &QueueKey) -> Option<WaiterId> {
        self.substitute_waiter.get(key).copied()
    }

    pub(crate) fn get(&self, id: WaiterId) -> Option<&Waiter> {
        self.waiters.get(&id)
    }

    /// Records that the message with sequence number `seq` reports this request to the allocator,
    /// unless an earlier message did.
    pub(crate) fn mark_reported(&mut self, id: WaiterId, seq: u64) {
        let Some(waiter) = self.waiters.get_mut(&id) else { return };
        waiter.reported_in.get_or_insert(seq);
        if let Some(group) = self.groups.get_mut(&waiter.queue_key()) {
            group.unreported.remove(&id);
        }
    }

    /// Records that the allocator must be asked again for this entry, because more substitutions
    /// need its units.
    pub(crate) fn mark_unreported(&mut self, id: WaiterId) {
        let Some(waiter) = self.waiters.get_mut(&id) else { return };
        waiter.reported_in = None;
        if let Some(group) = self.groups.get_mut(&waiter.queue_key()) {
            group.unreported.insert(id);
        }
    }

    /// Records that all requests must be reported again, because earlier messages may have been
    /// lost.
    pub(crate) fn mark_all_unreported(&mut self) {
        self.waiters.values_mut().for_each(|waiter| waiter.reported_in = None);
        for group in self.groups.values_mut() {
            group.unreported = group.positions.iter().map(|position| position.id).collect();
        }
    }

    /// Whether any request has yet to be reported to the allocator.
    pub(crate) fn has_unreported(&self) -> bool {
        self.groups.values().any(|group| !group.unreported.is_empty())
    }

    /// One demand for each group.
    pub(crate) fn demands(&self) -> impl Iterator<Item = GroupDemand<'_>> {
        self.groups.iter().filter_map(|(key, group)| {
            let head = *group.positions.first()?;
            Some(GroupDemand {
                key,
                head,
                waiting_since: self.waiters.get(&head.id)?.waiting_since,
                // Don't count the entry for substitutions. A group has at most one, at its head.
                new_checkouts: (group.positions.len() - usize::from(!head.is_new)) as u64,
                unreported: &group.unreported,
                no_wait: &group.no_wait,
            })
        })
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (WaiterId, &Waiter)> {
        self.waiters.iter().map(|(id, waiter)| (*id, waiter))
    }

    /// Since when the oldest request for this feature has waited, among those whose scope counts.
    pub(crate) fn oldest_waiting_since(
        &self,
        feature: &FeatureId,
        counts: impl Fn(PoolScope) -> bool,
    ) -> Option<Moment> {
        let demands = self.demands();
        let demands =
            demands.filter(|demand| demand.units_of(feature) > 0 && counts(demand.key.scope));
        demands.map(|demand| demand.waiting_since).min()
    }

    pub(crate) fn remove(&mut self, id: WaiterId) -> Option<Waiter> {
        let waiter = self.waiters.remove(&id)?;
        if let Entry::Occupied(mut group) = self.groups.entry(waiter.queue_key()) {
            group.get_mut().remove(QueuePosition::new(id, &waiter));
            if group.get().positions.is_empty() {
                let opened_by = group.remove().opened_by;
                if let Some(client) = opened_by {
                    self.change_share(client, |share| share.groups -= 1);
                }
            }
        }
        match &waiter.kind {
            WaiterKind::NewCheckout(CheckoutOrigin { request, client, .. }) => {
                self.change_share(*client, |share| {
                    share.waiters -= 1;
                    share.units = share.units.saturating_sub(total_units(&waiter.lines));
                });
                self.by_request.remove(request)
            }
            WaiterKind::Substitute => self.substitute_waiter.remove(&waiter.queue_key()),
        };
        self.deadlines.remove(&(waiter.deadline, id));
        self.change_tenant_units(&waiter, u64::saturating_sub);
        Some(waiter)
    }

    /// Changes a client's share, and removes the share once it is empty.
    fn change_share(&mut self, client: ClientId, change: impl FnOnce(&mut ClientQueueShare)) {
        let Entry::Occupied(mut share) = self.by_client.entry(client) else { return };
        change(share.get_mut());
        if *share.get() == ClientQueueShare::default() {
            share.remove();
        }
    }

    fn change_tenant_units(&mut self, waiter: &Waiter, change: fn(u64, u64) -> u64) {
        if waiter.tenant() == TenantId::NONE {
            return;
        }
        let by_feature = self.by_tenant.entry(waiter.tenant()).or_default();
        for line in &waiter.lines {
            let units = change(by_feature.remove(&line.feature).unwrap_or(0), line.units);
            if units > 0 {
                by_feature.insert(line.feature.clone(), units);
            }
        }
        if by_feature.is_empty() {
            self.by_tenant.remove(&waiter.tenant());
        }
    }

    /// Units of these features that a tenant's requests wait for.
    pub(crate) fn units_awaited_for(&self, tenant: TenantId, features: &FeaturePattern) -> u64 {
        let awaited = self.by_tenant.get(&tenant).into_iter().flatten();
        awaited.filter(|(feature, _)| features.matches(feature)).map(|(_, units)| units).sum()
    }

    /// Units that a client's requests wait for.
    pub(crate) fn units_awaited_by(&self, client: ClientId) -> u64 {
        self.by_client.get(&client).map_or(0, |share| share.units)
    }

    /// Whether the queue has room for a request of this client. `fair_share_limit` divides the
    /// queue between clients.
    pub(crate) fn has_capacity(&self, client: ClientId, key: &QueueKey) -> bool {
        let share = self.by_client.get(&client).copied().unwrap_or_default();
        let is_below_fair_share =
            |max, total: usize, own| own < fair_share_limit(max, total.saturating_sub(own));
        let may_add_waiter = is_below_fair_share(WAITERS_MAX, self.len(), share.waiters);
        let may_add_group = || is_below_fair_share(QUEUE_KEYS_MAX, self.groups.len(), share.groups);
        // A request that joins an existing group needs no room for a new one.
        (may_add_waiter && (may_add_group() || self.groups.contains_key(key)))
            || self.has_reserved_room(key)
    }

    /// Whether the request fits into the room of a tenant with reserved units, which others can't fill.
    fn has_reserved_room(&self, key: &QueueKey) -> bool {
        let tenant = key.scope.tenant;
        if tenant == TenantId::NONE {
            return false;
        }
        match self.groups.get(key) {
            Some(group) => group.positions.len() < RESERVED_WAITERS_PER_GROUP,
            None => {
                self.groups.keys().filter(|other| other.scope.tenant == tenant).count()
                    < RESERVED_GROUPS
            }
        }
    }

    /// The first request of each group.
    pub(crate) fn group_heads(&self) -> BTreeSet<QueuePosition> {
        self.demands().map(|demand| demand.head).collect()
    }

    /// The first request of the group with this key.
    pub(crate) fn group_head(&self, key: &QueueKey) -> Option<QueuePosition> {
        self.groups.get(key)?.positions.first().copied()
    }

    /// Whether units became free that a waiting request may need, so that the queue must be served.
    pub(crate) fn has_freed_units(&self) -> bool {
        self.units_free_since.is_some()
    }

    /// Whether this position reserves the units that its request needs. Units that just became free
    /// are reserved for waiting requests until the queue is served.
    pub(crate) fn is_reserving(&self, position: QueuePosition, now: Moment) -> bool {
        self.has_freed_units() || position.is_reserving(now)
    }

    /// Records that units became free. The next tick, which is due now, serves the requests that
    /// wait for them.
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

    /// Makes sure that the queue is served again at the end of the priority window. Reservations
    /// end then, so a request that they blocked may get its units.
    pub(crate) fn wake_after_priority_window(&mut self, now: Moment) {
        self.priority_window_ends_at =
            if self.waiters.is_empty() { None } else { priority_window_end(now) };
    }

    /// Removes the tickets of clients that no longer wait, and requests without a ticket. Returns
    /// the removed tickets.
    pub(crate) fn remove_disconnected(
        &mut self,
        is_disconnected: impl Fn(ResponseTicket) -> bool,
    ) -> (Vec<ResponseTicket>, Vec<Waiter>) {
        let mut removed_tickets = Vec::new();
        let mut abandoned = Vec::new();
        for (id, waiter) in &mut self.waiters {
            let removed_before = removed_tickets.len();
            removed_tickets
                .extend(waiter.tickets.extract_if(.., |ticket| is_disconnected(*ticket)));
            // An entry for substitutions never has tickets, and must stay.
            if removed_tickets.len() > removed_before && waiter.tickets.is_empty() {
                abandoned.push(*id);
            }
        }
        (removed_tickets, abandoned.into_iter().filter_map(|id| self.remove(id)).collect())
    }

    /// When the queue next has something to do: a request must be answered, or may be served.
    pub(crate) fn next_wake(&self) -> Option<Moment> {
        let deadline = self.deadlines.first().map(|(deadline, _)| *deadline);
        deadline.into_iter().chain(self.priority_window_ends_at).chain(self.units_free_since).min()
    }

    /// Requests that must be answered now.
    pub(crate) fn overdue(&self, now: Moment) -> Vec<WaiterId> {
        self.deadlines
            .iter()
            .take_while(|(deadline, _)| *deadline <= now)
            .map(|(_, id)| *id)
            .collect()
    }
}
