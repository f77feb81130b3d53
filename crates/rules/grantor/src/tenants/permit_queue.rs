//! The requests that wait for permits, in one FIFO queue for each cap. A request that needs several
//! caps is in each of their queues. `permit_waiting.rs` serves them.
//!
//! These queues are bulkheads. A tenant at its cap takes no room in the queue for licenses, and
//! makes the node draw no licenses that it could not use.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use leasehold_ledger::id::{ClientId, PoolId, RequestId};
use leasehold_ledger::time::Moment;
use leasehold_messages::{ResponseTicket, UnitBreakdown};
use leasehold_types::limits::{WAITERS_MAX, fair_share_limit};

use super::permits::PermitNeeds;
use crate::queue::wait_queue::{Waiter, WaiterId, WaiterKind, total_units};

#[derive(Debug, Default)]
pub(crate) struct PermitQueue {
    last_id: WaiterId,
    waiters: BTreeMap<WaiterId, (Waiter, PermitNeeds)>,
    by_cap: BTreeMap<PoolId, CapQueue>,
    by_request: BTreeMap<RequestId, WaiterId>,
    units_by_client: BTreeMap<ClientId, u64>,
    deadlines: BTreeSet<(Moment, WaiterId)>,
    /// When to ask the leader for the permits of each cap.
    polls: BTreeSet<(Moment, PoolId)>,
    /// When the operation in flight was built.
    asked_at: Moment,
    /// The caps that may have free permits for their queues, and since when.
    to_serve: BTreeMap<PoolId, Moment>,
}

#[derive(Debug, Default)]
struct CapQueue {
    waiters: BTreeSet<WaiterId>,
    no_wait: BTreeSet<WaiterId>,
    /// The requests that need other caps, too.
    of_several_caps: BTreeSet<WaiterId>,
    units: u64,
    poll_at: Moment,
    /// Where the permits were when the leader last had too few, and when it was asked.
    shortage: Option<(Moment, UnitBreakdown)>,
}

impl PermitQueue {
    pub(crate) fn len(&self) -> usize {
        self.waiters.len()
    }

    pub(super) fn get(&self, id: WaiterId) -> Option<&(Waiter, PermitNeeds)> {
        self.waiters.get(&id)
    }

    pub(crate) fn by_request(&mut self, request: RequestId) -> Option<&mut Waiter> {
        self.waiters.get_mut(self.by_request.get(&request)?).map(|(waiter, _)| waiter)
    }

    pub(crate) fn units_awaited_by(&self, client: ClientId) -> u64 {
        self.units_by_client.get(&client).copied().unwrap_or(0)
    }

    pub(super) fn units_wanted(&self, pool: PoolId) -> u64 {
        self.by_cap.get(&pool).map_or(0, |queue| queue.units)
    }

    /// At most `cap` requests wait, and each cap has room for one. Requests that may be stuck at
    /// another cap take no room from one that needs only this cap.
    pub(super) fn has_room(&self, pool: PoolId, cap: u64, is_only_cap: bool) -> bool {
        self.by_cap.get(&pool).is_none_or(|queue| {
            let left_out = if is_only_cap { queue.of_several_caps.len() } else { 0 };
            let own = queue.waiters.len() - left_out;
            (own as u64) < cap && own < fair_share_limit(WAITERS_MAX, self.len() - own)
        })
    }

    /// The request behind `after` in a cap's queue. The first one is behind 0.
    pub(super) fn next_in(&self, pool: PoolId, after: WaiterId) -> Option<WaiterId> {
        self.by_cap.get(&pool)?.waiters.range(after + 1..).next().copied()
    }

    pub(super) fn no_wait_in(&self, pool: PoolId) -> Vec<WaiterId> {
        self.by_cap.get(&pool).into_iter().flat_map(|queue| &queue.no_wait).copied().collect()
    }

    /// The requests in a cap's queue that need other caps, too, with the permits that they need of it.
    pub(super) fn of_several_caps(&self, pool: PoolId) -> impl Iterator<Item = (WaiterId, u64)> {
        let ids = self.by_cap.get(&pool).into_iter().flat_map(|queue| &queue.of_several_caps);
        ids.filter_map(move |id| {
            let (_, needs) = self.get(*id)?;
            needs.iter().find(|(needed, _)| *needed == pool).map(|(_, units)| (*id, *units))
        })
    }

    /// How long the first request of a cap has waited.
    pub(super) fn waited_ms(&self, now: Moment, pool: PoolId) -> u64 {
        let first = self.next_in(pool, 0).and_then(|id| self.get(id));
        first.map_or(0, |(waiter, _)| now.since(waiter.waiting_since))
    }

    pub(super) fn push(&mut self, now: Moment, waiter: Waiter, needs: PermitNeeds) {
        self.last_id += 1;
        let id = self.last_id;
        for &(pool, units) in &needs {
            let queue = self.by_cap.entry(pool).or_default();
            queue.waiters.insert(id);
            queue.no_wait.extend(waiter.is_no_wait.then_some(id));
            queue.of_several_caps.extend((needs.len() > 1).then_some(id));
            queue.units += units;
            self.poll_by(now, pool);
            self.schedule_serving(now, pool);
        }
        if let WaiterKind::NewCheckout(origin) = waiter.kind {
            self.by_request.insert(origin.request, id);
            *self.units_by_client.entry(origin.client).or_default() += total_units(&waiter.lines);
        }
        self.deadlines.insert((waiter.deadline, id));
        self.waiters.insert(id, (waiter, needs));
    }

    pub(super) fn remove(&mut self, id: WaiterId) -> Option<Waiter> {
        let (waiter, needs) = self.waiters.remove(&id)?;
        for (pool, units) in needs {
            let Entry::Occupied(mut entry) = self.by_cap.entry(pool) else { continue };
            let queue = entry.get_mut();
            queue.waiters.remove(&id);
            queue.no_wait.remove(&id);
            queue.of_several_caps.remove(&id);
            queue.units -= units;
            if queue.waiters.is_empty() {
                self.polls.remove(&(entry.remove().poll_at, pool));
                self.to_serve.remove(&pool);
            }
        }
        if let WaiterKind::NewCheckout(origin) = waiter.kind
            && let Entry::Occupied(mut units) = self.units_by_client.entry(origin.client)
        {
            self.by_request.remove(&origin.request);
            *units.get_mut() -= total_units(&waiter.lines);
            if *units.get() == 0 {
                units.remove();
            }
        }
        self.deadlines.remove(&(waiter.deadline, id));
        Some(waiter)
    }

    pub(crate) fn take_all(&mut self) -> Vec<Waiter> {
        std::mem::take(self).waiters.into_values().map(|(waiter, _)| waiter).collect()
    }

    /// Like `WaitQueue::remove_disconnected`.
    pub(crate) fn remove_disconnected(
        &mut self,
        is_disconnected: impl Fn(ResponseTicket) -> bool,
    ) -> (Vec<ResponseTicket>, Vec<Waiter>) {
        let mut tickets = Vec::new();
        let mut abandoned = Vec::new();
        for (id, (waiter, _)) in &mut self.waiters {
            tickets.extend(waiter.tickets.extract_if(.., |ticket| is_disconnected(*ticket)));
            abandoned.extend(waiter.tickets.is_empty().then_some(*id));
        }
        (tickets, abandoned.into_iter().filter_map(|id| self.remove(id)).collect())
    }

    pub(super) fn schedule_serving(&mut self, now: Moment, pool: PoolId) {
        if self.by_cap.contains_key(&pool) {
            self.to_serve.entry(pool).or_insert(now);
        }
    }

    pub(crate) fn schedule_serving_all(&mut self, now: Moment) {
        self.to_serve.extend(self.by_cap.keys().map(|pool| (*pool, now)));
    }

    pub(crate) fn needs_serving(&self) -> bool {
        !self.to_serve.is_empty()
    }

    pub(super) fn take_cap_to_serve(&mut self) -> Option<PoolId> {
        self.to_serve.pop_first().map(|(pool, _)| pool)
    }

    /// Makes sure that the leader is asked for a cap's permits no later than `at`.
    pub(super) fn poll_by(&mut self, at: Moment, pool: PoolId) {
        let Some(queue) = self.by_cap.get_mut(&pool) else { return };
        let was_scheduled = self.polls.remove(&(queue.poll_at, pool));
        queue.poll_at = if was_scheduled { queue.poll_at.min(at) } else { at };
        self.polls.insert((queue.poll_at, pool));
    }

    /// Returns a cap that the next operation should ask for. The caller schedules its next poll.
    pub(super) fn take_due_poll(&mut self, now: Moment) -> Option<PoolId> {
        self.polls.first().filter(|(at, _)| *at <= now)?;
        self.asked_at = now;
        self.polls.pop_first().map(|(_, pool)| pool)
    }

    pub(super) fn asked_at(&self) -> Moment {
        self.asked_at
    }

    pub(super) fn record_shortage(&mut self, pool: PoolId, breakdown: UnitBreakdown) {
        if let Some(queue) = self.by_cap.get_mut(&pool) {
            queue.shortage = Some((self.asked_at, breakdown));
        }
    }

    pub(super) fn forget_shortage(&mut self, pool: PoolId) {
        if let Some(queue) = self.by_cap.get_mut(&pool) {
            queue.shortage = None;
        }
    }

    /// The leader's last report of too few permits, if it was asked at `since` or later.
    pub(super) fn shortage_since(&self, pool: PoolId, since: Moment) -> Option<UnitBreakdown> {
        let (asked_at, breakdown) = self.by_cap.get(&pool)?.shortage?;
        (asked_at >= since).then_some(breakdown)
    }

    pub(super) fn first_overdue(&self, now: Moment) -> Option<WaiterId> {
        self.deadlines.first().filter(|(deadline, _)| *deadline <= now).map(|(_, id)| *id)
    }

    pub(crate) fn next_wake(&self, may_poll: bool) -> Option<Moment> {
        let (deadline, _) = *self.deadlines.first()?;
        let poll_at = self.polls.first().filter(|_| may_poll).map(|(at, _)| *at);
        let serve_at = self.to_serve.values().next().copied();
        Some(poll_at.into_iter().chain(serve_at).fold(deadline, Moment::min))
    }
}
