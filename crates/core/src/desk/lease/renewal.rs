//! Opens the desk's lease, renews it with heartbeats, and drops it when the ledger has ended it.

use crate::desk::Desk;
use crate::desk::calls::book::Book;
use crate::desk::invariant::Discrepancy;
use crate::desk::lease::tenure::Tenure;
use crate::desk::message::{Answer, BeatAnswer, HandOver, OpenAnswer, Opening, Question, Reason};
use crate::desk::units::post::{RESEND_MS, RETRY_MS};
use crate::id::Epoch;
use crate::ledger::NodeView;
use crate::ledger::command::Command;
use crate::time::{Moment, Now, Timings};

/// While another process of this node has the lease, the pause between attempts to open one doubles
/// this many times, up to 2.4 s.
const RETRY_DOUBLINGS_MAX: u32 = 4;
/// The pause between a failed heartbeat and the next one.
const BEAT_RETRY_MS: u64 = 250;

/// What a desk knows about its lease, and when to open or renew it.
#[derive(Debug, Default)]
pub(crate) struct Lease {
    pub(crate) tenure: Tenure,
    newest_epoch: Epoch,
    /// The newest epoch that has ended, or that this process has asked to replace. The desk accepts
    /// only later epochs.
    closed_epoch: Epoch,
    /// The version of the newest view that was applied.
    view_version: u64,
    /// The ledger version up to which the tills contain all that this node holds. 0 without a
    /// lease.
    pub(crate) known_up_to: u64,
    /// Set when this desk has given up its lease for good.
    pub(crate) is_retired: bool,
    /// An operator blocks this node from opening leases.
    pub(crate) is_fenced: bool,
    /// The desk has dropped the units of its last lease, and the ledger does not know that yet. The
    /// next request for a lease tells the ledger: see `dropped` in `steward/overdue.rs`.
    has_dropped: bool,
    /// This node's ledger is known to differ from the others'.
    pub(crate) is_diverged: bool,
    /// How many times in a row the leader refused a lease because another process of this node has
    /// one.
    refusals: u32,
    /// When this process started with a ledger that was restored to an earlier state, and the
    /// longest TTL since that state. Nothing is granted until every checkout that the ledger has
    /// lost must have ended.
    restored: Option<(Moment, u64)>,
    next_open: Moment,
    next_beat: Moment,
    /// When to send a heartbeat before `next_beat`, because its answer brings a newer view.
    early_beat: Option<Moment>,
}

impl Lease {
    pub(crate) fn epoch(&self) -> Option<Epoch> {
        self.tenure.epoch()
    }

    /// Until when the desk may grant units. `None` before its first heartbeat was acknowledged.
    pub(crate) fn until(&self) -> Option<Moment> {
        self.tenure.until()
    }

    /// Whether the desk grants nothing at all, not even units with an autonomy.
    pub(crate) fn lends_nothing(&self) -> bool {
        self.is_diverged || self.is_fenced || self.is_retired
    }

    /// Until when an isolated desk may grant units with this autonomy.
    pub(crate) fn until_alone(&self, timings: &Timings, autonomy_ms: u64) -> Option<Moment> {
        let for_ms = timings.lend_alone_for_ms(autonomy_ms);
        self.tenure.silent_until(for_ms).filter(|_| !self.lends_nothing())
    }

    /// Whether a leader has confirmed a recent heartbeat.
    pub(crate) fn has_leader(&self, now: Moment, timings: &Timings) -> bool {
        let confirmed = self.tenure.confirmed_at();
        confirmed.is_some_and(|at| now.since(at) <= timings.heartbeat_ms.saturating_mul(2))
    }

    /// Whether heartbeats have gone unanswered for longer than a lost one and a slow commit
    /// explain. Nodes start an election if a leader is slower than `election_max_ms`.
    pub(crate) fn is_answer_overdue(&self, now: Moment, timings: &Timings) -> bool {
        let usual_ms =
            timings.heartbeat_ms.saturating_mul(2).saturating_add(timings.election_max_ms);
        self.tenure.confirmed_at().is_none_or(|at| now.since(at) > usual_ms)
    }

    /// Whether another process of this node has a lease.
    pub(crate) fn is_held_off(&self) -> bool {
        self.refusals > 0
    }

    /// Until when the desk waits for the end of checkouts that a restored ledger has lost.
    pub(crate) fn waits_until(&self, promised: &Timings) -> Option<Moment> {
        self.restored.map(|(at, longest_ttl_ms)| at + promised.restored_after_ms(longest_ttl_ms))
    }

    pub(crate) fn next_wake(&self) -> Moment {
        match self.epoch() {
            Some(_) => self.early_beat().map_or(self.next_beat, |at| at.min(self.next_beat)),
            None if self.is_retired => Moment(u64::MAX),
            None => self.next_open,
        }
    }

    /// Makes the desk ask for a lease now, if it has none.
    pub(crate) fn open_soon(&mut self, now: Moment) {
        self.next_open = self.next_open.min(now);
    }

    /// Makes the desk send a heartbeat at `at`, unless the next regular one comes earlier.
    pub(crate) fn beat_by(&mut self, at: Moment) {
        self.early_beat.get_or_insert(at);
    }

    pub(crate) fn note_epoch(&mut self, epoch: Epoch) {
        self.newest_epoch = self.newest_epoch.max(epoch);
    }

    /// When to send a heartbeat early. `None` while another heartbeat is unanswered, because each
    /// heartbeat costs a commit, and would delay a slow leader further.
    fn early_beat(&self) -> Option<Moment> {
        self.early_beat.filter(|_| !self.tenure.awaits_answer())
    }

    fn is_beat_due(&self, now: Moment) -> bool {
        let is_early = self.early_beat().is_some_and(|at| at <= now);
        is_early || self.next_beat <= now || self.tenure.needs_beat()
    }

    /// Plans the next attempt to open a lease, because another process of this node has one. The
    /// pause doubles each time, so that two processes with one node id cause the other nodes little
    /// work.
    fn wait_for_other_process(&mut self, now: Moment) {
        self.next_open = now + (RETRY_MS << self.refusals.min(RETRY_DOUBLINGS_MAX));
        self.refusals = self.refusals.saturating_add(1);
    }

    /// Whether to accept this epoch. A late answer may name an epoch that has ended in the
    /// meantime.
    fn may_accept(&self, epoch: Epoch) -> bool {
        self.epoch().is_none() && epoch > self.closed_epoch && !self.is_retired
    }

    fn become_open(&mut self, now: Moment, epoch: Epoch) {
        debug_assert!(self.may_accept(epoch), "one lease at a time, and each epoch once");
        self.note_epoch(epoch);
        self.refusals = 0;
        self.next_beat = now;
        self.tenure.become_open(epoch);
    }

    fn become_closed(&mut self, now: Moment) {
        self.closed_epoch = self.epoch().unwrap_or_default().max(self.closed_epoch);
        self.has_dropped |= self.tenure.epoch().is_some();
        self.tenure.become_closed();
        self.known_up_to = 0;
        self.next_open = now;
    }

    /// If it is time to ask for a new lease, returns the epoch that the new lease is to replace.
    /// `promised`: the longest timings that any engine or node may rely on; `None` before the first
    /// catalog.
    fn epoch_to_replace(&mut self, now: Moment, promised: Option<&Timings>) -> Option<Epoch> {
        if now < self.next_open {
            return None;
        }
        // Set the next wake-up, whether or not the desk can ask now.
        self.next_open = now + RETRY_MS;
        if let Some(until) = self.waits_until(promised?).filter(|until| now < *until) {
            self.next_open = until;
            return None;
        }
        // A fenced node gets no lease. It asks only to tell the ledger that it has dropped its
        // units.
        if self.is_retired || (self.is_fenced && !self.has_dropped) {
            return None;
        }
        self.next_open = now + RESEND_MS;
        // The ledger takes this request as proof that nothing is granted under the replaced epoch
        // any longer. So the desk must not accept that epoch from a late answer.
        self.closed_epoch = self.closed_epoch.max(self.newest_epoch);
        Some(self.newest_epoch)
    }

    pub(crate) fn check(&self) -> Result<(), Discrepancy> {
        let (newest, known) = (self.newest_epoch, self.known_up_to);
        match self.epoch() {
            Some(epoch) if epoch > newest || epoch <= self.closed_epoch => {
                Err(Discrepancy::WrongEpoch { epoch, newest, closed: self.closed_epoch })
            }
            None if known > 0 => Err(Discrepancy::UnitsWithoutLease { known }),
            Some(_) | None => Ok(()),
        }
    }

    /// Applies what a view says about this node, whether or not the node has a lease.
    fn apply_view(&mut self, now: Moment, view: &NodeView) {
        self.note_epoch(view.newest_epoch);
        self.is_fenced = view.fenced;
        if self.refusals > 0 && !view.live && view.newest_epoch == self.newest_epoch {
            // The lease of the other process has ended, so this process can ask at once.
            self.refusals = 0;
            self.next_open = now;
        }
    }
}

impl Desk {
    /// Handles the answer to an opening. `None`: it is unknown whether a lease was opened.
    pub(crate) fn on_opened(&mut self, now: Now, answer: Option<OpenAnswer>) {
        self.lease.next_open = now.steady + RETRY_MS;
        // A lease that was opened after a change of the catalog must follow that change. So the
        // desk accepts the lease only when its own ledger has delivered that catalog. Until then it
        // asks again, and gets the same lease.
        let is_catalog_known = |it: &OpenAnswer| {
            let is_opened = matches!(it.opening, Opening::Opened(_));
            !is_opened || it.view.catalog_version <= self.catalog.version()
        };
        let Some(OpenAnswer { opening, view }) = answer.filter(is_catalog_known) else {
            self.on_tick(now);
            return;
        };
        self.lease.note_epoch(view.newest_epoch);
        self.lease.has_dropped = false;
        match opening {
            Opening::Opened(epoch) if self.lease.may_accept(epoch) => {
                self.lease.become_open(now.steady, epoch);
                self.post.restart();
                self.on_view(now, &view);
            }
            Opening::Opened(_) | Opening::Outdated => {}
            Opening::Held => self.lease.wait_for_other_process(now.steady),
        }
        self.on_tick(now);
    }

    /// The lease has ended, so the desk drops all that it held. Engines show their receipts again.
    pub(crate) fn become_closed(&mut self, now: Now) {
        self.lease.become_closed(now.steady);
        self.tills.clear();
        self.discarded = Some(std::mem::take(&mut self.book)).filter(Book::is_large);
        self.post.clear();
        self.headroom.clear();
        self.merging.clear();
        for ticket in self.departures.clear() {
            self.answer(ticket, Answer::HandOver(HandOver::NotNow));
        }
        self.queue.mark_all_unasked();
        for id in self.claims.partly_here() {
            // This claim names only the missing lines of its checkout. The other lines were here,
            // and are gone with the lease. So the engine must show its whole receipt again.
            self.give_up_claim(id, &Reason::NotReady.into());
        }
        self.claims.restart();
    }

    /// Stops granting and renewing for good. Engines show their receipts at other nodes. Returns
    /// the command that ends the lease in the ledger, if there is one.
    pub fn retire(&mut self, now: Now) -> Option<Command> {
        self.drain(now);
        let (node, mut used) = (self.config.node, self.tills.used());
        used.extend(self.units_being_merged());
        let close = self.lease.epoch().map(|epoch| Command::Close { node, epoch, used });
        self.lease.is_retired = true;
        self.become_closed(now);
        self.give_up_all_claims(Reason::Draining);
        close
    }

    /// Notes that the ledger was restored to an earlier state, and has lost the checkouts granted
    /// after that state. From now on, nothing is granted for TTL(1+ρ) + m. After that time, all
    /// lost checkouts must have ended.
    ///
    /// The ledger has also lost later changes of the timings. So TTL is `longest_ttl_ms`, unless
    /// the ledger's is longer. Leases and autonomies don't count, because the only node that had
    /// them has stopped, and they never lengthen a checkout.
    pub fn on_restored(&mut self, now: Now, longest_ttl_ms: u64) {
        self.lease.restored = Some((now.steady, longest_ttl_ms));
    }

    /// Handles the result of comparing ledgers. `differs`: this node's ledger does not match those
    /// of a majority. While it differs, it can't be relied on, and this desk grants and renews
    /// nothing. Engines show their receipts at other nodes, which take over the running checkouts.
    /// Idle units go back to the reserve.
    ///
    /// If ledgers really differ, they never agree again. But there are apparent differences, which
    /// end. After a start, a node reads its log again, and compares its ledger with the heartbeats
    /// in that log. If all nodes have skipped a log entry on an operator's order, heartbeats from
    /// before the skip differ, and later ones agree.
    pub fn on_compared(&mut self, now: Now, differs: bool) {
        if std::mem::replace(&mut self.lease.is_diverged, differs) == differs {
            return;
        }
        if differs {
            self.deny_all_waiters(now.steady, Reason::NotReady);
            self.give_up_all_claims(Reason::NotReady);
        }
        self.on_tick(now);
    }

    /// Asks for a lease or renews it, if that is due.
    pub(crate) fn keep_lease(&mut self, now: Now) {
        // `why_not_lending` checks the clocks. Call it here, too, so that a pause is noticed even
        // if no engine sends a request.
        let _ = self.why_not_lending(now);
        if self.lease.epoch().is_none() {
            let known = (self.catalog.version() > 0).then(|| self.catalog.promised());
            if let Some(after) = self.lease.epoch_to_replace(now.steady, known.as_ref()) {
                self.ask(Question::Open { after });
            }
        } else if self.lease.is_beat_due(now.steady) {
            self.send_beat(now);
        }
    }

    fn send_beat(&mut self, now: Now) {
        let timings = *self.catalog.timings();
        self.lease.next_beat = now.steady + timings.heartbeat_ms;
        self.lease.early_beat = None;
        self.headroom.give_back_soon();
        self.wall_clock.observe(now);
        let report = self.report();
        if let Some((epoch, seq, heard)) = self.lease.tenure.note_sent(now, &timings) {
            let since = self.lease.known_up_to;
            let report = Box::new(report);
            self.ask(Question::Beat { epoch, seq, heard, since, report });
        }
    }

    /// Handles the answer to a heartbeat. `None`: no answer came.
    pub(crate) fn on_beat(&mut self, now: Now, epoch: Epoch, seq: u64, answer: Option<BeatAnswer>) {
        if self.lease.epoch() != Some(epoch) {
            return;
        }
        match answer {
            Some(answer) if answer.live => {
                self.lease.tenure.note_answer(seq);
                if let Some(sent_at) = self.lease.tenure.sent_at(seq) {
                    self.post.on_leader_answered(now.steady, sent_at);
                }
                // While this node was isolated, the ledger may have frozen some of its units. This
                // heartbeat does not renew frozen units, so it counts only once the desk knows
                // which units are frozen. If the desk does not know that yet, `on_view` learns it
                // from the answer's view.
                let is_known = self.lease.known_up_to >= answer.view.cut_at;
                if is_known && answer.is_renewed {
                    self.lease.tenure.acknowledge(seq);
                }
                self.on_view(now, &answer.view);
                if !is_known && answer.is_renewed && self.lease.known_up_to >= answer.view.cut_at {
                    self.lease.tenure.acknowledge(seq);
                }
            }
            Some(answer) => {
                // The lease of that heartbeat's epoch has ended, whatever newer views say.
                self.lease.note_epoch(answer.view.newest_epoch);
                self.become_closed(now);
            }
            None => {
                self.lease.next_beat = self.lease.next_beat.min(now.steady + BEAT_RETRY_MS);
            }
        }
        self.on_tick(now);
    }

    /// Applies what the ledger says this node holds. A view older than the newest one is ignored.
    pub fn on_view(&mut self, now: Now, view: &NodeView) {
        self.catalog.apply_promised(view.catalog_version, view.promised.as_deref().copied());
        if view.version < self.lease.view_version {
            return;
        }
        self.lease.apply_view(now.steady, view);
        let Some(epoch) = self.lease.epoch() else { return };
        if view.newest_epoch != epoch || !view.live {
            // A view from before this epoch was opened says nothing about the epoch.
            if view.newest_epoch >= epoch {
                self.become_closed(now);
            }
            return;
        }
        // Overdrawn pools have more units allotted than entitled. The list does not depend on this
        // node's operations, so apply it before the checks below: an isolated node may wait a long
        // time for the answer to an operation.
        self.headroom.apply_overdrawn(view.version, &view.overdrawn);
        if !self.post.is_newest(view.operation) {
            // The view includes an operation whose answer was not processed yet. Wait for that
            // answer.
            return;
        }
        if view.since > self.lease.known_up_to {
            // The view lists only changes after a version that this desk has not reached.
            return;
        }
        (self.lease.view_version, self.lease.known_up_to) = (view.version, view.version);
        for (checkout, lines) in self.tills.apply(now.steady, view, self.post.is_idle()) {
            self.move_in(now, checkout, lines);
        }
        self.claims.apply_live_epochs(&view.live_epochs);
        self.serve_queue(now);
        self.ask_steward(now);
    }
}
