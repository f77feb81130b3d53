//! The desk actor: feeds the node's [`Desk`] and performs its effects.
//!
//! ```text
//!  engine's thread ── mailbox ──▶ Workplace ◀── own thread: timers, the ledger's news, heartbeats
//!        └── works one turn there, if it is free          └──▶ other threads: all other requests
//! ```
//!
//! Requests are handled in the `Workplace`, in turns of some items. The actor's own thread gets the
//! workplace after the current turn, however many engines ask.

mod agenda;
mod batches;
pub mod handle;
mod names;
pub(crate) mod peer_calls;
#[cfg(test)]
mod tests;
mod workplace;

use std::iter::repeat;
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use leasehold_actor::{BoxError, CancellationToken};
use leasehold_clock::Clock;
use leasehold_core::desk::message::{
    Asked, ConnectionUse, DeskReport, OpenAnswer, Opening, Question, Reply,
};
use leasehold_core::desk::{Desk, DeskConfig, DeskStatus};
use leasehold_core::id::{NodeId, ProcessId};
use leasehold_core::steward::message::{BeatRequest, OpenRequest};
use leasehold_core::time::{Moment, Now};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::{JoinSet, yield_now};

use crate::actors::reach::Reach;
use crate::actors::{now, wake_at};
use crate::tls::Budget;
pub use handle::{Checkin, DeskHandle, DeskInbox, NamedClient, Renewal, desk_mailbox};
pub use names::ClientName;
use peer_calls::{PeerCall, PeerCalls};
use workplace::Workplace;

/// Writes down that this process has opened a lease.
pub type RecordOpened =
    Arc<dyn Fn(ProcessId) -> Pin<Box<dyn Future<Output = ()> + Send>> + Send + Sync>;

/// Who this desk's process is.
#[derive(Clone)]
pub struct DeskIdentity {
    pub desk: DeskConfig,
    pub process: ProcessId,
    /// The processes before this one that are certainly gone.
    pub gone: Vec<ProcessId>,
    /// Set if its ledger was set back to an earlier state: the longest lifetime of the checkouts
    /// that were granted after that state.
    pub lost_checkout_ttl_ms: Option<u64>,
    pub record_opened: RecordOpened,
}

pub struct DeskTask {
    inbox: DeskInbox,
    desk: Desk,
    own: OwnThread,
}

/// What only the actor's own thread needs.
struct OwnThread {
    identity: DeskIdentity,
    clock: Clock,
    reach: Reach,
    /// Does what must not keep the lease waiting.
    others: Handle,
    peer_calls: PeerCalls<(Asked, Bytes)>,
    completions: JoinSet<Completion>,
    status_due: Moment,
    /// The places for engines' connections. `None` in simulations, which have no listener.
    places: Option<Budget>,
}

/// What came of an effect.
enum Completion {
    Replied(Asked, Reply),
    Called { to: (NodeId, PeerCall), asked: Vec<Asked>, replies: Option<Vec<Reply>> },
    Recorded,
}

/// The observable state is published this often; making it visits every pool.
const STATUS_MS: u64 = 500;

impl DeskTask {
    /// To be made in the runtime that does the node's other work.
    #[must_use]
    pub fn new(inbox: DeskInbox, identity: DeskIdentity, clock: Clock, reach: Reach) -> Self {
        let mut desk = Desk::new(identity.desk.clone());
        if let Some(longest_ttl_ms) = identity.lost_checkout_ttl_ms {
            desk.on_restored(now(&clock), longest_ttl_ms);
        }
        let own = OwnThread {
            identity,
            clock,
            reach,
            others: Handle::current(),
            peer_calls: PeerCalls::new(),
            completions: JoinSet::new(),
            status_due: Moment::default(),
            places: None,
        };
        Self { inbox, desk, own }
    }

    /// Has the desk report how many connections of engines there are, and how many more can be
    /// accepted.
    pub fn report_connections(&mut self, places: Budget) {
        self.own.places = Some(places);
    }

    /// # Errors
    /// If a task of an effect has panicked, or a caller while it worked at the desk.
    pub async fn run(self, stop: CancellationToken) -> Result<(), BoxError> {
        let Self { inbox: DeskInbox { inbox, seat, mailbox, status }, desk, mut own } = self;
        let mut applied = own.reach.consensus.subscribe_applied();
        let mut workplace = Workplace::new(desk, inbox, own.clock.clone(), applied.clone());
        workplace.applied.mark_changed();
        let seated = seat.sit_down(workplace);
        let mut completion = None;
        loop {
            let (wakes_at, has_work) = seated.work(|workplace| {
                own.work_one_turn(workplace, completion.take(), &status);
                let has_due_checkouts = workplace.desk.has_due_checkouts(now(&own.clock));
                (workplace.wakes_at, workplace.has_work() || has_due_checkouts)
            })?;
            // Heartbeats travel on this thread. They go on here, even if the next turn is due at once.
            yield_now().await;
            tokio::select! {
                biased;
                () = stop.cancelled() => return Ok(()),
                Some(done) = own.completions.join_next() => completion = Some(done?),
                changed = applied.changed() => changed?,
                () = std::future::ready(()), if has_work || !mailbox.is_empty() => {}
                () = seated.rung() => {}
                () = tokio::time::sleep_until(wake_at(now(&own.clock), wakes_at)) => {}
            }
        }
    }
}

impl OwnThread {
    /// Timers come in every turn, and not only when no request waits: a lease must not end because
    /// engines ask without a pause.
    fn work_one_turn(
        &mut self,
        workplace: &mut Workplace,
        completion: Option<Completion>,
        status: &watch::Sender<DeskStatus>,
    ) {
        if let Some(completion) = completion {
            self.on_completion(workplace, completion);
        }
        if workplace.applied.has_changed().unwrap_or(false) {
            workplace.applied.mark_unchanged();
            self.on_applied(&mut workplace.desk);
        }
        workplace.work_for_all();
        let now = now(&self.clock);
        if workplace.desk.next_wake().min(self.status_due) <= now.steady {
            workplace.desk.on_tick(now);
            self.publish_status(workplace, now, status);
            workplace.perform_effects();
        }
        for question in std::mem::take(&mut workplace.questions) {
            self.ask(workplace, question);
        }
        self.send_errands();
        if let Some(discarded) = workplace.desk.take_discarded() {
            self.others.spawn_blocking(move || drop(discarded));
        }
        workplace.wakes_at = workplace.desk.next_wake().min(self.status_due);
    }

    fn ask(&mut self, workplace: &mut Workplace, question: Question) {
        let (node, reach) = (self.identity.desk.node, self.reach.clone());
        let asked = question.asked();
        match question {
            Question::Open { after } => {
                let DeskIdentity { process, gone, .. } = self.identity.clone();
                let request = OpenRequest { node, process, after, gone };
                self.completions.spawn(async move {
                    let answer = reach.open(request).await;
                    Completion::Replied(asked, answer.map_or(Reply::Unknown, Reply::Open))
                });
            }
            Question::Beat { epoch, seq, heard, since, mut report } => {
                reach.observations.complete(now(&self.clock).steady, &mut report);
                // Of this very node's ledger, not of a view that the leader sent.
                let applied =
                    Some(self.reach.consensus.read(|replica| replica.ledger.checkpoint()));
                let connections = self.places.as_ref().map(|places| {
                    let (open, room) = places.usage();
                    ConnectionUse { open: open as u64, room: room as u64 }
                });
                let report = DeskReport { connections, ..*report };
                let request = BeatRequest { node, epoch, seq, heard, since, applied, report };
                self.completions.spawn(async move {
                    let answer = reach.beat(request).await;
                    Completion::Replied(asked, answer.map_or(Reply::Unknown, Reply::Beat))
                });
            }
            Question::Operate(operation) => {
                let operated = async move {
                    let answer = reach.operate(operation).await;
                    Completion::Replied(asked, answer.map_or(Reply::Unknown, Reply::Operated))
                };
                self.completions.spawn_on(operated, &self.others);
            }
            Question::HandOver { from, receipt, .. } => {
                self.add_peer_call(workplace, (from, PeerCall::HandOver), asked, receipt);
            }
            Question::PassCheckin { to, receipt, .. } => {
                self.add_peer_call(workplace, (to, PeerCall::Checkin), asked, receipt);
            }
        }
    }

    fn add_peer_call(
        &mut self,
        workplace: &mut Workplace,
        to: (NodeId, PeerCall),
        asked: Asked,
        receipt: Vec<u8>,
    ) {
        let refused = self.peer_calls.add(to, (asked, receipt.into()));
        if refused.is_some() {
            workplace.add_reply(asked, Reply::Unknown);
        }
    }

    fn send_errands(&mut self) {
        while let Some((to, peer_calls)) = self.peer_calls.next_call() {
            let reach = self.reach.clone();
            let (asked, receipts) = peer_calls.into_iter().unzip();
            let called = async move {
                let replies = reach.run_errand(to, receipts).await;
                Completion::Called { to, asked, replies }
            };
            self.completions.spawn_on(called, &self.others);
        }
    }

    fn on_completion(&mut self, workplace: &mut Workplace, completion: Completion) {
        let now = now(&self.clock);
        match completion {
            Completion::Replied(asked, reply) => {
                if let Reply::Open(OpenAnswer { opening, .. }) = &reply {
                    self.note_opening(&workplace.desk, *opening);
                }
                workplace.desk.on_reply(now, asked, reply);
            }
            Completion::Called { to, asked, replies } => {
                let given_up = self.peer_calls.on_call_ended(to, replies.is_some());
                let replies = replies.into_iter().flatten().chain(repeat(Reply::Unknown));
                let given_up = given_up.into_iter().map(|(asked, _)| (asked, Reply::Unknown));
                for (asked, reply) in asked.into_iter().zip(replies).chain(given_up) {
                    workplace.add_reply(asked, reply);
                }
            }
            Completion::Recorded => {}
        }
    }

    fn note_opening(&mut self, desk: &Desk, opening: Opening) {
        match opening {
            Opening::Opened(epoch) => {
                tracing::info!(%epoch, "this node has a new lease, and may grant units");
                let recorded = (self.identity.record_opened)(self.identity.process);
                let recorded = async move {
                    recorded.await;
                    Completion::Recorded
                };
                self.completions.spawn_on(recorded, &self.others);
            }
            Opening::Held if !desk.status().is_held_off => tracing::warn!(
                "another process of this node has a lease, and may still run. This process waits until \
                 that lease ends. If it never ends, two processes use this node's id: stop one of them"
            ),
            Opening::Held | Opening::Outdated => {}
        }
    }

    /// The local ledger has moved on: what it says this node holds is looked at afresh.
    fn on_applied(&self, desk: &mut Desk) {
        let (known, covered) = (desk.catalog_version(), desk.covered_version());
        let node = self.identity.desk.node;
        let (view, catalog, is_odd) = self.reach.consensus.read(|replica| {
            let view = replica.ledger.view_since(node, covered);
            let is_newer = replica.ledger.catalog_version() > known;
            let is_odd = replica.agreement.is_odd(node);
            (view, is_newer.then(|| replica.ledger.catalog()), is_odd)
        });
        if self.reach.consensus.has_left(node) {
            self.reach.expulsion.tell("this node was removed from the cluster");
        }
        let now = now(&self.clock);
        desk.on_compared(now, is_odd);
        if let Some(catalog) = catalog {
            desk.on_catalog(now, catalog);
        }
        desk.on_view(now, &view);
    }

    fn publish_status(
        &mut self,
        workplace: &mut Workplace,
        now: Now,
        published: &watch::Sender<DeskStatus>,
    ) {
        if self.status_due > now.steady {
            return;
        }
        self.status_due = now.steady + STATUS_MS;
        workplace.names.forget_some(|client| workplace.desk.knows(client));
        let status = workplace.desk.status();
        debug_assert_eq!(status.discrepancy, None);
        if let Some(discrepancy) = &status.discrepancy
            && published.borrow().discrepancy.is_none()
        {
            tracing::error!(
                %discrepancy,
                "this node's counts of its units contradict each other: report this bug"
            );
        }
        published.send_replace(status);
    }
}
