//! The client side of the node lease protocol. The grantor (the part of a node that grants license
//! units to engines) opens a lease at the leader, renews it with heartbeats, and drops all its
//! units when the lease ends. `local_lease.rs` calculates until when the lease is valid.
//!
//! Each lease has an *epoch*, a number that only rises. A request for a new lease names the epoch
//! that it replaces, like a compare-and-swap, so a late or duplicate request ends nothing.
//!
//! The leader's responses carry a *view*: the lease and the units of this node according to the
//! *ledger*, the Raft-replicated state machine. [`Grantor::on_view`] applies it.

use crate::grantor::Grantor;
use crate::grantor::invariant::GrantorInvariantError;
use crate::grantor::lease::local_lease::LocalLease;
use crate::grantor::message::{
    DenialKind, GrantorResponse, HandOverOutcome, HeartbeatAck, OpenLeaseOutcome,
    OpenLeaseResponse, PeerRequest,
};
use crate::grantor::units::operation_queue::{INITIAL_RESEND_TIMEOUT_MS, RETRY_DELAY_MS};
use crate::id::Epoch;
use crate::ledger::NodeView;
use crate::ledger::command::Command;
use crate::time::{Moment, Now, Timings};

/// While another process of this node has the lease, the delay between attempts to open one doubles
/// this many times, up to 2.4 s.
const MAX_BACKOFF_DOUBLINGS: u32 = 4;
/// The delay between a failed heartbeat and the next one.
const HEARTBEAT_RETRY_MS: u64 = 250;

/// What a grantor knows about its lease, and when to open or renew it.
#[derive(Debug, Default)]
pub(crate) struct LeaseRenewer {
    pub(crate) local: LocalLease,
    /// The highest epoch of this node that the grantor has seen.
    newest_epoch: Epoch,
    /// The newest epoch that has ended, or that this process has asked to replace. The grantor
    /// accepts only later epochs.
    closed_epoch: Epoch,
    /// The version of the newest view that was applied.
    view_version: u64,
    /// The ledger version up to which the pool balances contain all that this node holds. 0 without
    /// a lease.
    pub(crate) synced_version: u64,
    /// Set when this grantor has given up its lease for good.
    pub(crate) is_retired: bool,
    /// An operator blocks this node from opening leases.
    pub(crate) is_fenced: bool,
    /// The grantor has dropped the units of its last lease, and the ledger does not know that yet.
    /// The next request for a lease tells the ledger: see `lapse_dropped_allocations` in
    /// `allocator/due_commands.rs`.
    has_unreported_drop: bool,
    /// This node's ledger is known to differ from the others'.
    pub(crate) is_diverged: bool,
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

    /// Whether heartbeats have gone unanswered for longer than a lost one and a slow commit
    /// explain. Nodes start an election if a leader is slower than `election_max_ms`.
    pub(crate) fn is_response_overdue(&self, now: Moment, timings: &Timings) -> bool {
        let max_normal_ms =
            timings.heartbeat_ms.saturating_mul(2).saturating_add(timings.election_max_ms);
        self.local.confirmed_at().is_none_or(|at| now.since(at) > max_normal_ms)
    }

    /// Whether another process of this node has a lease.
    pub(crate) fn is_blocked_by_other_process(&self) -> bool {
        self.open_refusals > 0
    }

    /// Until when the grantor waits for the end of checkouts that a restored ledger has lost.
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
    /// catalog.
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
        let view_version = self.synced_version;
        match self.epoch() {
            Some(epoch) if epoch > newest || epoch <= self.closed_epoch => {
                Err(GrantorInvariantError::WrongEpoch { epoch, newest, closed: self.closed_epoch })
            }
            None if view_version > 0 => {
                Err(GrantorInvariantError::UnitsWithoutLease { view_version })
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Applies what a view says about this node, whether or not the node has a lease.
    fn apply_view(&mut self, now: Moment, view: &NodeView) {
        self.observe_epoch(view.newest_epoch);
        self.is_fenced = view.fenced;
        if self.open_refusals > 0 && !view.live && view.newest_epoch == self.newest_epoch {
            // The lease of the other process has ended, so this process can ask at once.
            self.open_refusals = 0;
            self.next_open_at = now;
        }
    }
}

impl Grantor {
    /// Handles the response to a request for a lease. `None`: it is unknown whether a lease was
    /// opened.
    pub(crate) fn on_open_response(&mut self, now: Now, response: Option<OpenLeaseResponse>) {
        self.lease.next_open_at = now.steady + RETRY_DELAY_MS;
        // A lease that was opened after a change of the catalog must follow that change. So the
        // grantor accepts the lease only when its own ledger has delivered that catalog. Until then
        // it retries, and gets the same lease.
        let is_catalog_known = |response: &OpenLeaseResponse| {
            let is_opened = matches!(response.outcome, OpenLeaseOutcome::Opened(_));
            !is_opened || response.view.catalog_version <= self.catalog.version()
        };
        let Some(OpenLeaseResponse { outcome, view }) = response.filter(is_catalog_known) else {
            self.on_tick(now);
            return;
        };
        self.lease.observe_epoch(view.newest_epoch);
        self.lease.has_unreported_drop = false;
        match outcome {
            OpenLeaseOutcome::Opened(epoch) if self.lease.may_accept(epoch) => {
                self.lease.open(now.steady, epoch);
                self.operations.reset_for_new_epoch();
                self.on_view(now, &view);
            }
            OpenLeaseOutcome::Opened(_) | OpenLeaseOutcome::Outdated => {}
            OpenLeaseOutcome::HeldByOtherProcess => {
                self.lease.back_off_for_other_process(now.steady)
            }
        }
        self.on_tick(now);
    }

    /// Drops all units and checkouts, because the lease has ended. Running checkouts are recovered
    /// when engines present their receipts again.
    pub(crate) fn on_lease_ended(&mut self, now: Now) {
        self.lease.close(now.steady);
        self.balances.clear();
        // A large table takes long to free, so the caller does that: see `take_discarded`.
        let checkouts = std::mem::take(&mut self.checkouts);
        self.discarded_checkouts = checkouts.is_large().then_some(checkouts);
        self.operations.clear();
        self.headroom.clear();
        self.merges.clear();
        for ticket in self.outgoing_moves.clear() {
            self.answer(ticket, GrantorResponse::HandOver(HandOverOutcome::NotNow));
        }
        self.queue.mark_all_unreported();
        for id in self.moves.partly_here() {
            // This move names only the missing lines of its checkout. The other lines were here,
            // and are gone with the lease. So the engine must present its whole receipt again.
            self.abort_move(id, &DenialKind::NotReady.into());
        }
        self.moves.reset_for_new_epoch();
    }

    /// Stops granting and renewing for good. Engines present their receipts at other nodes. Returns
    /// the command that ends the lease in the ledger, if there is one.
    pub fn retire(&mut self, now: Now) -> Option<Command> {
        self.drain(now);
        let node = self.config.node;
        let mut used = self.balances.lines_in_use();
        used.extend(self.units_being_merged());
        let close_command =
            self.lease.epoch().map(|epoch| Command::CloseLease { node, epoch, used });
        self.lease.is_retired = true;
        self.on_lease_ended(now);
        self.abort_all_moves(DenialKind::Draining);
        close_command
    }

    /// Records that the ledger was restored to an earlier state, and has lost the checkouts granted
    /// after that state. From this call on, nothing is granted for TTL(1+ρ) + m: a checkout's
    /// lifetime, extended by clock drift and a margin. After that time, all lost checkouts must
    /// have ended.
    ///
    /// The ledger has also lost later changes of the timings. So TTL is `longest_ttl_ms`, unless
    /// the ledger's is longer. Leases and autonomies don't count, because the only node that had
    /// them has stopped, and they never lengthen a checkout.
    pub fn on_restored(&mut self, now: Now, longest_ttl_ms: u64) {
        self.lease.restored = Some(RestoreWait { started_at: now.steady, longest_ttl_ms });
    }

    /// Handles the result of comparing ledgers. `is_diverged`: this node's ledger does not match
    /// those of a majority. While it differs, it can't be relied on, and this grantor grants and
    /// renews nothing. Engines present their receipts at other nodes, which take over the running
    /// checkouts. Idle units go back to the cluster's unallocated reserve.
    ///
    /// If ledgers really differ, they never agree again. But there are apparent differences, which
    /// end. After a start, a node reads its log again, and compares its ledger with the heartbeats
    /// in that log. If all nodes have skipped a log entry on an operator's order, heartbeats from
    /// before the skip differ, and later ones agree.
    pub fn on_ledger_compared(&mut self, now: Now, is_diverged: bool) {
        if self.lease.is_diverged == is_diverged {
            return;
        }
        self.lease.is_diverged = is_diverged;
        if is_diverged {
            self.deny_all_waiters(now.steady, DenialKind::NotReady);
            self.abort_all_moves(DenialKind::NotReady);
        }
        self.on_tick(now);
    }

    /// Asks for a lease or renews it, if that is due.
    pub(crate) fn open_or_renew_lease(&mut self, now: Now) {
        // `not_granting_reason` checks the clocks. Call it here, too, so that a pause is noticed
        // even if no engine sends a request.
        let _ = self.not_granting_reason(now);
        if self.lease.epoch().is_none() {
            let promised = (self.catalog.version() > 0).then(|| self.catalog.promised());
            if let Some(after) = self.lease.epoch_to_replace(now.steady, promised.as_ref()) {
                self.send_peer_request(PeerRequest::OpenLease { after });
            }
        } else if self.lease.is_heartbeat_due(now.steady) {
            self.send_heartbeat(now);
        }
    }

    fn send_heartbeat(&mut self, now: Now) {
        let timings = *self.catalog.timings();
        self.lease.next_heartbeat_at = now.steady + timings.heartbeat_ms;
        self.lease.early_heartbeat_at = None;
        self.headroom.schedule_idle_return();
        self.wall_clock.observe(now);
        let report = self.build_report();
        if let Some((epoch, seq, last_answered_seq)) = self.lease.local.record_sent(now, &timings) {
            let since = self.lease.synced_version;
            let report = Box::new(report);
            self.send_peer_request(PeerRequest::Heartbeat {
                epoch,
                seq,
                last_answered_seq,
                since,
                report,
            });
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
                if let Some(sent_at) = self.lease.local.sent_at(seq) {
                    self.operations.on_leader_answered(now.steady, sent_at);
                }
                // While this node was isolated, the ledger may have frozen some of its units, so
                // that no node may grant them. This heartbeat does not renew frozen units, so it
                // counts only once the grantor knows which units are frozen. If the grantor does
                // not know that yet, `on_view` learns it from the answer's view.
                let freeze_version = response.view.partial_freeze_version;
                let knew_of_freeze = self.lease.synced_version >= freeze_version;
                if knew_of_freeze && response.is_renewed {
                    self.lease.local.acknowledge(seq);
                }
                self.on_view(now, &response.view);
                let knows_of_freeze = self.lease.synced_version >= freeze_version;
                if !knew_of_freeze && knows_of_freeze && response.is_renewed {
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
        if view.version < self.lease.view_version {
            return;
        }
        self.lease.apply_view(now.steady, view);
        let Some(epoch) = self.lease.epoch() else { return };
        if view.newest_epoch != epoch || !view.live {
            // A view from before this epoch was opened says nothing about the epoch.
            if view.newest_epoch >= epoch {
                self.on_lease_ended(now);
            }
            return;
        }
        // Overdrawn pools have more units allocated than entitled. The list does not depend on this
        // node's operations, so apply it before the checks below: an isolated node may wait a long
        // time for the answer to an operation.
        self.headroom.apply_overdrawn(view.version, &view.overdrawn);
        if !self.operations.is_last_applied(view.operation) {
            // The view includes an operation whose answer was not processed yet. Wait for that
            // answer.
            return;
        }
        if view.since > self.lease.synced_version {
            // The view lists only changes after a version that this grantor has not reached.
            return;
        }
        self.lease.view_version = view.version;
        self.lease.synced_version = view.version;
        let moved_here = self.balances.apply_view(now.steady, view, self.operations.is_idle());
        for (checkout, lines) in moved_here {
            self.on_units_arrived(now, checkout, lines);
        }
        self.moves.apply_live_epochs(&view.live_epochs);
        self.serve_queue(now);
        self.send_next_operation(now);
    }
}
