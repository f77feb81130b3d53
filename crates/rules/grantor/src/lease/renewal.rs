//! The client side of the node lease protocol. The grantor (the part of a node that grants license
//! units to engines) opens a lease at the leader, renews it with heartbeats, and drops all its
//! units when the lease ends. `local_lease.rs` calculates until when the lease is valid.
//!
//! Each lease has an *epoch*, a number that only rises. A request for a new lease names the epoch
//! that it replaces, like a compare-and-swap, so a late or duplicate request ends nothing.
//!
//! The leader's responses carry a *view*: the lease and the units of this node according to the
//! ledger. [`Grantor::on_view`] applies it. The timings, such as the lease duration, come from the
//! *catalog*, the ledger's cluster-wide configuration.

use leasehold_ledger::command::Command;
use leasehold_ledger::id::{Epoch, NodeId};
use leasehold_ledger::time::{Moment, Now, Timings};
use leasehold_ledger::{HolderStep, NodeView};
use leasehold_messages::{
    DenialKind, HandOverOutcome, HeartbeatAck, OpenLeaseOutcome, OpenLeaseResponse, PeerRequest,
};

use crate::Grantor;
use crate::invariant::GrantorInvariantError;
use crate::lease::local_lease::LocalLease;
use crate::message::GrantorResponse;
use crate::units::operation_queue::{INITIAL_RESEND_TIMEOUT_MS, RETRY_DELAY_MS};

/// While another process of this node has the lease, the delay between attempts to open one doubles
/// this many times, up to 2.4 s.
const MAX_BACKOFF_DOUBLINGS: u32 = 4;
/// The delay between a failed heartbeat and the next one.
const HEARTBEAT_RETRY_MS: u64 = 250;

/// What a grantor knows about its lease, and when to open or renew it.
#[derive(Debug, Default)]
pub(crate) struct LeaseRenewer {
    pub(super) node: NodeId,
    pub(crate) local: LocalLease,
    /// The highest epoch of this node that the grantor has seen.
    newest_epoch: Epoch,
    /// The newest epoch that has ended, or that this process has asked to replace. The grantor
    /// accepts only later epochs.
    closed_epoch: Epoch,
    /// The ledger version of the newest view that was applied, under any lease. Older views are
    /// ignored.
    newest_view_version: u64,
    /// Like `newest_view_version`, but reset to 0 when a lease ends, because the grantor then drops
    /// its units. The leader sends only the changes after this version, so 0 requests a full view.
    pub(crate) synced_version: u64,
    /// Set when this grantor has given up its lease for good.
    pub(crate) is_retired: bool,
    /// An operator blocks this node from opening leases.
    pub(crate) is_fenced: bool,
    /// The grantor has dropped the units of its last lease, and the ledger does not know that yet.
    /// The next request for a lease tells the ledger: see `confirm_end_of_dropped_lease` in
    /// `allocator/due_commands.rs`.
    has_unreported_drop: bool,
    /// This node's ledger is known to differ from the others'.
    pub(crate) is_diverged: bool,
    /// The opposite of [`LeaseRenewer::has_leader`] at the last tick.
    pub(crate) is_leader_silent: bool,
    /// How many times in a row the leader refused a lease because another process of this node has
    /// one.
    open_refusals: u32,
    /// Set if this process started with a ledger that was restored to an earlier state. Nothing is
    /// granted until every checkout that the ledger has lost must have ended.
    restored: Option<RestoreWait>,
    next_open_at: Moment,
    next_heartbeat_at: Moment,
    /// When to send a heartbeat before `next_heartbeat_at`, because its answer brings a newer view.
    early_heartbeat_at: Option<Moment>,
}

/// The wait for checkouts that a restored ledger has lost.
#[derive(Clone, Copy, Debug)]
struct RestoreWait {
    started_at: Moment,
    /// The longest checkout TTL that was in force since the restored state.
    longest_ttl_ms: u64,
}

impl LeaseRenewer {
    pub(crate) fn new(node: NodeId) -> Self {
        Self { node, ..Self::default() }
    }

    pub(crate) fn epoch(&self) -> Option<Epoch> {
        self.local.epoch()
    }

    /// Until when the grantor may grant units. `None` before its first heartbeat was acknowledged.
    pub(crate) fn grant_until(&self) -> Option<Moment> {
        self.local.grant_until()
    }

    /// Whether the grantor grants nothing at all, not even units with an autonomy (a grace period
    /// during which an isolated node may keep granting them).
    pub(crate) fn is_granting_disabled(&self) -> bool {
        self.is_diverged || self.is_fenced || self.is_retired
    }

    /// Until when an isolated grantor may grant units with this autonomy.
    pub(crate) fn grant_isolated_until(
        &self,
        timings: &Timings,
        autonomy_ms: u64,
    ) -> Option<Moment> {
        if self.is_granting_disabled() {
            return None;
        }
        self.local.silence_deadline(timings.isolated_grant_window_ms(autonomy_ms))
    }

    /// Whether a leader has confirmed a recent heartbeat.
    pub(crate) fn has_leader(&self, now: Moment, timings: &Timings) -> bool {
        let confirmed_at = self.local.confirmed_at();
        confirmed_at.is_some_and(|at| now.since(at) <= timings.heartbeat_ms.saturating_mul(2))
    }

    /// Whether heartbeats have gone unanswered for unusually long.
    pub(crate) fn is_response_overdue(&self, now: Moment, timings: &Timings) -> bool {
        self.local.confirmed_at().is_none_or(|at| now.since(at) > timings.response_overdue_ms())
    }

    /// Whether another process of this node has a lease.
    pub(crate) fn is_blocked_by_other_process(&self) -> bool {
        self.open_refusals > 0
    }

    /// Until when the grantor waits for the end of checkouts that a restored ledger has lost.
    /// `promised`: the longest timings that any engine or node may still rely on.
    pub(crate) fn restore_wait_until(&self, promised: &Timings) -> Option<Moment> {
        let RestoreWait { started_at, longest_ttl_ms } = self.restored?;
        Some(started_at + promised.wait_after_restore_ms(longest_ttl_ms))
    }

    pub(crate) fn next_wake(&self) -> Moment {
        match self.epoch() {
            Some(_) => self
                .early_heartbeat_at()
                .map_or(self.next_heartbeat_at, |at| at.min(self.next_heartbeat_at)),
            None if self.is_retired => Moment(u64::MAX),
            None => self.next_open_at,
        }
    }

    /// Makes the grantor ask for a lease now, if it has none.
    pub(crate) fn open_soon(&mut self, now: Moment) {
        self.next_open_at = self.next_open_at.min(now);
    }

    /// Makes the grantor send a heartbeat at `at`, unless the next regular one comes earlier.
    pub(crate) fn schedule_early_heartbeat(&mut self, at: Moment) {
        self.early_heartbeat_at.get_or_insert(at);
    }

    pub(crate) fn observe_epoch(&mut self, epoch: Epoch) {
        self.newest_epoch = self.newest_epoch.max(epoch);
    }

    /// When to send a heartbeat early. `None` while another heartbeat is unanswered, because each
    /// heartbeat costs a commit, and would delay a slow leader further.
    fn early_heartbeat_at(&self) -> Option<Moment> {
        if self.local.has_heartbeat_in_flight() { None } else { self.early_heartbeat_at }
    }

    fn is_heartbeat_due(&self, now: Moment) -> bool {
        let is_early = self.early_heartbeat_at().is_some_and(|at| at <= now);
        is_early || self.next_heartbeat_at <= now || self.local.needs_heartbeat()
    }

    /// Schedules the next attempt to open a lease, because another process of this node has one.
    /// The delay doubles each time, so that two processes with one node id cause the other nodes
    /// little work.
    fn back_off_for_other_process(&mut self, now: Moment) {
        self.next_open_at = now + (RETRY_DELAY_MS << self.open_refusals.min(MAX_BACKOFF_DOUBLINGS));
        self.open_refusals = self.open_refusals.saturating_add(1);
    }

    /// Whether to accept this epoch. A late answer may name an epoch that has ended in the
    /// meantime.
    fn may_accept(&self, epoch: Epoch) -> bool {
        self.epoch().is_none() && epoch > self.closed_epoch && !self.is_retired
    }

    fn open(&mut self, now: Moment, epoch: Epoch) {
        debug_assert!(self.may_accept(epoch), "one lease at a time, and each epoch once");
        self.observe_epoch(epoch);
        self.open_refusals = 0;
        self.next_heartbeat_at = now;
        self.local.start(epoch);
    }

    fn close(&mut self, now: Moment) {
        self.closed_epoch = self.epoch().unwrap_or_default().max(self.closed_epoch);
        self.has_unreported_drop |= self.local.epoch().is_some();
        self.local.end();
        self.synced_version = 0;
        self.next_open_at = now;
    }

    /// If it is time to ask for a new lease, returns the epoch that the new lease is to replace.
    /// `promised`: the longest timings that any engine or node may rely on; `None` before the first
    /// catalog has arrived.
    fn epoch_to_replace(&mut self, now: Moment, promised: Option<&Timings>) -> Option<Epoch> {
        if now < self.next_open_at {
            return None;
        }
        // Set the next wake-up, whether or not the grantor can ask now.
        self.next_open_at = now + RETRY_DELAY_MS;
        if let Some(until) = self.restore_wait_until(promised?).filter(|until| now < *until) {
            self.next_open_at = until;
            return None;
        }
        // A fenced node gets no lease. It asks only to tell the ledger that it has dropped its
        // units.
        if self.is_retired || (self.is_fenced && !self.has_unreported_drop) {
            return None;
        }
        self.next_open_at = now + INITIAL_RESEND_TIMEOUT_MS;
        // The ledger takes this request as proof that nothing is granted under the replaced epoch
        // any longer. So the grantor must not accept that epoch from a late answer.
        self.closed_epoch = self.closed_epoch.max(self.newest_epoch);
        Some(self.newest_epoch)
    }

    pub(crate) fn check_invariants(&self) -> Result<(), GrantorInvariantError> {
        let newest = self.newest_epoch;
        let synced_version = self.synced_version;
        match self.epoch() {
            Some(epoch) if epoch > newest || epoch <= self.closed_epoch => {
                Err(GrantorInvariantError::WrongEpoch { epoch, newest, closed: self.closed_epoch })
            }
            None if synced_version > 0 => {
                Err(GrantorInvariantError::UnitsWithoutLease { synced_version })
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Applies what a view says about this node, whether or not the node has a lease.
    fn apply_view(&mut self, now: Moment, view: &NodeView) {
        self.observe_epoch(view.newest_epoch);
        self.is_fenced = view.fenced;
        self.has_unreported_drop |= awaits_surrender(view);
        if self.open_refusals > 0 && !view.live && view.newest_epoch == self.newest_epoch {
            // The lease of the other process has ended, so this process can ask at once.
            self.open_refusals = 0;
            self.next_open_at = now;
        }
    }
}

/// Only a fenced node itself can free its unlimited units. An earlier process may have failed to say so, and an
/// earlier request may have left before they were erased from the disk.
fn awaits_surrender(view: &NodeView) -> bool {
    view.fenced && view.autonomy.as_ref().is_some_and(|autonomy| autonomy.holds_units)
}

impl Grantor {
    /// Handles the response to a request for a lease. `None`: it is unknown whether a lease was
    /// opened.
    pub(crate) fn on_open_response(&mut self, now: Now, response: Option<OpenLeaseResponse>) {
        self.lease.next_open_at = now.steady + RETRY_DELAY_MS;
        // The leader assumes that a new lease uses the current catalog, such as the latest timings.
        // But this node's replica of the ledger may lag behind. So the grantor ignores the response
        // until it has that catalog. Meanwhile it retries, and gets the same lease each time.
        let is_catalog_known = |response: &OpenLeaseResponse| {
            let is_opened = matches!(response.outcome, OpenLeaseOutcome::Opened(_));
            !is_opened || response.view.catalog_version <= self.catalog.version()
        };
        let Some(OpenLeaseResponse { outcome, view }) = response.filter(is_catalog_known) else {
            self.on_tick(now);
            return;
        };
        self.lease.observe_epoch(view.newest_epoch);
        self.distrust_outlived_record(now.steady, &view);
        self.lease.has_unreported_drop = awaits_surrender(&view);
        match outcome {
            OpenLeaseOutcome::Opened(epoch) if self.lease.may_accept(epoch) => {
                self.lease.open(now.steady, epoch);
                self.pools.operations.reset_for_new_epoch();
                self.on_view(now, &view);
            }
            OpenLeaseOutcome::Opened(_) | OpenLeaseOutcome::Outdated => {}
            OpenLeaseOutcome::HeldByOtherProcess => {
                self.lease.back_off_for_other_process(now.steady)
            }
            OpenLeaseOutcome::Clone => {
                self.on_lease_ended(now);
                self.lease.back_off_for_other_process(now.steady);
            }
        }
        self.on_tick(now);
    }

    /// Drops all units and checkouts, because the lease has ended. Running checkouts are recovered
    /// when their engines renew them, from the *receipt* (the proof of the checkout) in each
    /// renewal.
    pub(crate) fn on_lease_ended(&mut self, now: Now) {
        self.lease.close(now.steady);
        self.pools.balances.clear();
        self.unlimited.inheritance.clear();
        self.tenants.drop_calls();
        self.observed.activity.drop_calls(now.steady);
        self.metering.meter.time_before_move.clear();
        let former = self.calls.end_lease();
        // Drop all pending changes to this node's units: requests and returns.
        self.pools.operations.clear();
        self.pools.headroom.clear();

        // Tell the nodes that wait for one of this node's checkouts that it can't be transferred.
        for ticket in former.hand_over_tickets() {
            self.answer(ticket, GrantorResponse::HandOver(HandOverOutcome::NotNow));
        }
        // A large table takes long to free, so the caller does that: see `take_discarded`.
        self.discarded_calls = former.is_large().then_some(former);
        self.queue.mark_all_unreported();
        // A *move* fetches the units of a checkout that an engine renews here. Suppose a checkout
        // has features A and B, and this node still held the units of A. Then the move fetches only
        // B. The units of A are gone with the lease, so abort the move. The engine's retry starts a
        // move for both.
        for id in self.calls.partly_here() {
            self.abort_move(id, &DenialKind::NotReady.into());
        }

        self.save_record(now.steady);
    }

    /// Stops granting and renewing for good. Engines present their receipts at other nodes. Returns
    /// the commands for the ledger: `CloseLease`, and then the lists of running calls. There are none
    /// without a lease. They must wait for [`Grantor::is_record_saved`].
    pub fn retire(&mut self, now: Now) -> Vec<Command> {
        self.drain(now);
        let node = self.config.node;
        let mut used = self.pools.balances.own_units_in_use();
        used.extend(self.calls.units_being_merged(&self.pools));
        used.extend(self.tenants.permits_in_use(&self.catalog, &self.calls));
        used.extend(self.calls.moved_calls_under_caps(&self.catalog, &self.pools));
        let mut commands = Vec::new();
        let surrenders = self.should_surrender(now.steady);
        if !surrenders {
            self.record_planned_stop(now.steady);
        }
        if let Some(epoch) = self.lease.epoch() {
            commands.push(if surrenders {
                Command::Holder { node, step: HolderStep::Surrender { epoch, used } }
            } else {
                Command::CloseLease { node, epoch, used }
            });
            commands.extend(self.calls.list_calls(&self.pools, self.config.node, epoch));
        }
        self.observe_stop(now);
        self.lease.is_retired = true;
        self.on_lease_ended(now);
        self.abort_all_moves(DenialKind::Draining);
        commands
    }

    /// Records that the ledger was restored to an earlier state, and has lost the checkouts granted
    /// after that state. From this call on, nothing is granted for TTL(1+ρ) + m: a checkout's
    /// lifetime, extended by clock drift and a margin. After that time, all lost checkouts must
    /// have ended.
    ///
    /// The ledger has also lost later changes of the timings. So TTL is `longest_ttl_ms`, or the
    /// restored TTL if that is longer.
    ///
    /// There is no need to wait for lost leases or autonomies. Only a cluster of one node can be
    /// restored, so their only holder was this node's earlier process, which has stopped. They also
    /// never lengthen a checkout.
    pub fn on_restored(&mut self, now: Now, longest_ttl_ms: u64) {
        self.lease.restored = Some(RestoreWait { started_at: now.steady, longest_ttl_ms });
    }

    /// Handles the result of comparing ledgers. `is_diverged`: this node's ledger does not match
    /// the majority's. While it differs, it can't be relied on, and this grantor grants and renews
    /// nothing. Engines present their receipts at other nodes, which take over the running
    /// checkouts. Idle units go back to the cluster's unallocated reserve.
    ///
    /// If ledgers really differ, they never agree again. But `is_diverged` can return to `false`
    /// after a false alarm. At startup, a node replays its log, and compares its ledger with the
    /// states that the heartbeats in that log report. Suppose an operator has made all nodes skip a
    /// log entry. Then heartbeats from before the skip report a different state, and later ones
    /// agree again.
    pub fn on_ledger_compared(&mut self, now: Now, is_diverged: bool) {
        if self.lease.is_diverged == is_diverged {
            return;
        }
        self.lease.is_diverged = is_diverged;
        if is_diverged {
            self.deny_all_waiters(now, DenialKind::NotReady);
            self.abort_all_moves(DenialKind::NotReady);
        }
        self.on_tick(now);
    }

    /// Asks for a lease or renews it, if that is due.
    pub(crate) fn open_or_renew_lease(&mut self, now: Now) {
        // `not_granting_reason` checks the clocks. Call it here, too, so that a pause is noticed
        // even if no engine sends a request.
        let _ = self.lease.not_granting_reason(&self.catalog, now);
        if self.lease.epoch().is_none() {
            let promised = (self.catalog.version() > 0).then(|| self.catalog.promised());
            if let Some(replaced_epoch) = self.lease.epoch_to_replace(now.steady, promised.as_ref())
            {
                self.send_peer_request(PeerRequest::OpenLease { after: replaced_epoch });
            }
        } else if self.lease.is_heartbeat_due(now.steady) {
            self.send_heartbeat(now);
        }
    }

    fn send_heartbeat(&mut self, now: Now) {
        let timings = *self.catalog.timings();
        self.lease.next_heartbeat_at = now.steady + timings.heartbeat_ms;
        self.lease.early_heartbeat_at = None;
        self.pools.headroom.schedule_idle_return();
        self.tenants.review_unbalanced_permits(&self.catalog, &self.calls, now.steady);
        self.wall_clock.observe(now);
        let report = self.build_report();
        if let Some((epoch, seq, last_answered_seq)) = self.lease.local.record_sent(now, &timings) {
            let since = self.lease.synced_version;
            let report = Box::new(report);
            self.unlimited.autonomy.on_heartbeat_sent(epoch, seq);
            self.send_to_leader(
                now.steady,
                PeerRequest::Heartbeat { epoch, seq, last_answered_seq, since, report },
            );
        }
    }

    /// Handles the response to a heartbeat. `None`: no response arrived.
    pub(crate) fn on_heartbeat_response(
        &mut self,
        now: Now,
        epoch: Epoch,
        seq: u64,
        response: Option<HeartbeatAck>,
    ) {
        if self.lease.epoch() != Some(epoch) {
            return;
        }
        match response {
            Some(response) if response.live => {
                self.lease.local.record_response(seq);
                if response.is_renewed {
                    self.unlimited
                        .autonomy
                        .on_heartbeat_committed((epoch, seq), response.view.catalog_version);
                }
                if let Some(sent_at) = self.lease.local.sent_at(seq) {
                    self.pools.operations.on_leader_answered(now.steady, sent_at);
                    self.forget_scarcity_of_tenants();
                    if let Some(clock_ms) = response.view.clock_ms.filter(|_| response.is_renewed) {
                        self.tenants.ledger_clock.correct(now.steady, sent_at, clock_ms);
                    }
                }
                // While this node was isolated, the ledger may have frozen some of its units, so
                // that no node may grant them. Extending the lease before the grantor has dropped
                // those units would let it grant them. So acknowledge the heartbeat only once the
                // grantor has synced to the version of the freeze: at once if it already has,
                // otherwise after `on_view` has applied the response.
                let freeze_version = response.view.partial_freeze_version;
                let was_synced_before = self.lease.synced_version >= freeze_version;
                if was_synced_before && response.is_renewed {
                    self.lease.local.acknowledge(seq);
                }
                self.on_view(now, &response.view);
                let is_synced_now = self.lease.synced_version >= freeze_version;
                if !was_synced_before && is_synced_now && response.is_renewed {
                    self.lease.local.acknowledge(seq);
                }
            }
            Some(response) => {
                // The lease of that heartbeat's epoch has ended, whatever newer views say.
                self.lease.observe_epoch(response.view.newest_epoch);
                self.on_lease_ended(now);
            }
            None => {
                self.lease.next_heartbeat_at =
                    self.lease.next_heartbeat_at.min(now.steady + HEARTBEAT_RETRY_MS);
            }
        }
        self.on_tick(now);
    }

    /// Applies what the ledger says this node holds. A view older than the newest one is ignored.
    pub fn on_view(&mut self, now: Now, view: &NodeView) {
        self.catalog.apply_promised(view.catalog_version, view.wait_timings.as_deref().copied());
        if view.version < self.lease.newest_view_version {
            return;
        }
        self.lease.apply_view(now.steady, view);
        self.unlimited.autonomy.apply_view(now.steady, view);
        self.forget_counted_activations(now.steady);
        let Some(epoch) = self.lease.epoch() else {
            return self.apply_view_without_lease(now, view);
        };
        if view.newest_epoch != epoch || !view.live {
            // A view from before this epoch was opened says nothing about the epoch.
            if view.newest_epoch >= epoch {
                self.on_lease_ended(now);
            }
            return;
        }
        // `overdrawn` lists the features (by license set) with more units allocated than entitled.
        // Apply it before the checks below. They wait for the response to this node's last
        // *operation* (a batch of changes to its units), which can take long at an isolated node.
        // The list does not depend on that response.
        self.pools.headroom.apply_overdrawn(view);
        if !self.pools.operations.is_last_applied(view.operation) {
            // The view includes an operation whose answer was not processed yet. Wait for that
            // answer.
            return;
        }
        if view.since > self.lease.synced_version {
            // The view lists only changes after a version that this grantor has not reached.
            return;
        }
        if self.lease.synced_version == 0 && !self.inherit_with_lease(now, epoch, view) {
            return self.on_lease_ended(now);
        }
        self.lease.newest_view_version = view.version;
        self.lease.synced_version = view.version;
        let moved_here =
            self.pools.balances.apply_view(now.steady, view, self.pools.operations.is_idle());
        self.tenants.apply_permit_view(&self.pools, now.steady, view);
        for (checkout, (tag, lines)) in moved_here {
            self.on_units_arrived(now, checkout, tag, lines);
        }
        self.calls.apply_live_epochs(&view.live_epochs);
        if view.autonomy.is_some() && view.allocations.iter().any(|held| !held.pool.is_permits()) {
            self.save_record(now.steady);
        }
        self.serve_queue(now);
        self.send_next_operation(now);
    }
}
