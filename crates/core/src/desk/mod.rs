//! The desk grants units to engines out of its node's allotments. It works in memory.
//!
//! A desk grants units only while its lease runs. The lease counts from when the desk *sent* the
//! newest heartbeat that was acknowledged. If the node is isolated, the desk may grant units with
//! an autonomy for longer. The desk grants only units that the ledger's views list, never units
//! that it expects to get. It writes nothing to disk: after a restart, it learns of running
//! checkouts when engines show their receipts again.
//!
//! | file | decides |
//! |---|---|
//! | `calls/engine` | how an engine's checkout or renewal is answered |
//! | `calls/check_in` | how a checkout ends that its engine gives back |
//! | `calls/lending` | which request gets which units, in which order, and when a checkout ends |
//! | `calls/moving_in`, `claims`, `covering` | how a checkout of another node continues here |
//! | `calls/hand_over` | which checkouts leave for other nodes |
//! | `calls/merging` | when the units of a checkout that moved here join the node's own |
//! | `queue/waiting`, `queue/denial` | which request is next; when and why one is denied |
//! | `queue/denied`, `calls/holders`, `outlook` | what operators see of denials and checkouts |
//! | `lease/renewal`, `lease/tenure` | when the lease is opened and renewed, and when it ends |
//! | `lease/granting_right` | which units may be granted at this moment |
//! | `lease/freshness` | whether the catalog is recent enough for a final denial |
//! | `lease/catalog`, `units/directory` | which pools serve this site, and which timings hold |
//! | `units/headroom` | what to keep for requests to come, and what to give back |
//! | `units/mend` | when a running call continues on units of another set |
//! | `units/operations`, `units/post` | what to ask of the steward, a part of the leader |
//! | `count` | what is counted, and which check-ins were counted before |
//!
//! Methods take the current time and queue [`Effect`]s, which the caller collects with
//! [`Desk::take_effects`]. The caller must call [`Desk::on_tick`] at [`Desk::next_wake`] at the
//! latest.

mod calls;
mod count;
mod invariant;
mod lease;
pub mod message;
mod outlook;
mod queue;
mod status;
#[cfg(test)]
mod tests;
mod units;
mod use_by_pool;

use std::collections::VecDeque;

use crate::id::{CheckoutId, ClientId, NodeId, SiteName};
use crate::ledger::Catalog;
use crate::peaks::Peaks;
use crate::receipt::{Receipt, ReceiptKey, ReceiptLines};
use crate::time::{Moment, Now};
use calls::book::Book;
use calls::check_in::CheckedIn;
use calls::claims::Claims;
use calls::hand_over::Departures;
pub use calls::holders::{BookPart, HeldCheckout};
use calls::merging::Merging;
use count::CountedCheckins;
use count::Meter;
pub use invariant::Discrepancy;
use lease::catalog::KnownCatalog;
use lease::renewal::Lease;
use lease::wall_clock::WallClockWatch;
use message::{Answer, Asked, Denial, Effect, Question, Reason, Reply, Ticket};
pub use outlook::{ExpectedAnswer, Obstacle, Outlook, SetOutlook};
use queue::denied::DenialLog;
pub use queue::denied::{Caller, DeniedCheckout};
use queue::waiting::Queue;
pub use status::{DeskCounters, DeskStatus, FeatureCounters};
use units::headroom::Headroom;
use units::post::Post;
use units::till::Tills;

/// Longer than the time between two heartbeats, and between two published states of the desk. So
/// each of these tells of every peak.
const PEAKS_WINDOW_MS: u64 = 2_000;

/// The node that a desk belongs to, and its limits.
#[derive(Clone, Debug)]
pub struct DeskConfig {
    pub node: NodeId,
    pub site: SiteName,
    /// The most units that one client may hold and wait for at this node, all features together.
    /// `None`: no limit.
    pub units_max: Option<u64>,
}

/// The state of a node's desk. Code outside a part's own file changes that part only through its
/// methods, except for the counters. [`Desk::check`] checks the invariants.
#[derive(Debug)]
pub struct Desk {
    config: DeskConfig,
    catalog: KnownCatalog,
    lease: Lease,
    tills: Tills,
    book: Book,
    /// The book of the last lease, until the caller takes it.
    discarded: Option<Book>,
    queue: Queue,
    denials: DenialLog,
    claims: Claims,
    departures: Departures,
    merging: Merging,
    headroom: Headroom,
    peaks: Peaks,
    post: Post,
    counters: DeskCounters,
    counted_checkins: CountedCheckins,
    checked_in: CheckedIn,
    meter: Meter,
    wall_clock: WallClockWatch,
    is_draining: bool,
    effects: VecDeque<Effect>,
}

impl Desk {
    #[must_use]
    pub fn new(config: DeskConfig) -> Self {
        Self {
            config,
            catalog: KnownCatalog::default(),
            lease: Lease::default(),
            tills: Tills::default(),
            book: Book::default(),
            discarded: None,
            queue: Queue::default(),
            denials: DenialLog::default(),
            claims: Claims::default(),
            departures: Departures::default(),
            merging: Merging::default(),
            headroom: Headroom::default(),
            peaks: Peaks::over(PEAKS_WINDOW_MS),
            post: Post::default(),
            counters: DeskCounters::default(),
            counted_checkins: CountedCheckins::default(),
            checked_in: CheckedIn::default(),
            meter: Meter::default(),
            wall_clock: WallClockWatch::default(),
            is_draining: false,
            effects: VecDeque::new(),
        }
    }

    /// The effects to perform, in this order.
    pub fn take_effects(&mut self) -> VecDeque<Effect> {
        std::mem::take(&mut self.effects)
    }

    /// Like [`Desk::take_effects`], one by one. This keeps the memory for the next ones.
    pub fn next_effect(&mut self) -> Option<Effect> {
        self.effects.pop_front()
    }

    /// The checkouts of a lease that has ended, if they are many. To free a million of them takes tens of milliseconds,
    /// so the caller drops them where no engine waits for that.
    pub fn take_discarded(&mut self) -> Option<impl Send + use<>> {
        self.discarded.take()
    }

    /// Applies a new catalog: the pools, license sets, timings and receipt keys of the cluster. A
    /// catalog that is not newer than the current one is ignored.
    pub fn on_catalog(&mut self, now: Now, catalog: Catalog) {
        if catalog.version <= self.catalog.version() {
            return;
        }
        self.count_features_of(&catalog);
        self.meter.assign_to_features(&self.catalog);
        self.catalog.replace(now.steady, catalog, &self.config.site);
        // The next operation returns free units that this site may no longer grant.
        self.headroom.give_back_soon();
        self.post.forget_supplies();
        self.refuse_hopeless_waiters(now);
        // A new lease may have had to wait for this catalog: see `Desk::on_opened`.
        self.lease.open_soon(now.steady);
        self.on_tick(now);
    }

    /// The version of the current catalog. If the ledger has a newer one, the caller passes it to
    /// [`Desk::on_catalog`].
    #[must_use]
    pub fn catalog_version(&self) -> u64 {
        self.catalog.version()
    }

    /// The desk knows what it holds up to this version of the ledger, so a view needs to list only
    /// later changes. 0: the desk knows nothing, and needs a complete view.
    #[must_use]
    pub fn covered_version(&self) -> u64 {
        self.lease.known_up_to
    }

    /// Stops granting new checkouts, and denies all requests in the queue. Running checkouts are
    /// still renewed.
    pub fn drain(&mut self, now: Now) {
        self.is_draining = true;
        self.deny_all_waiters(now.steady, Reason::Draining);
        self.on_tick(now);
    }

    /// When to call [`Desk::on_tick`] next, at the latest.
    #[must_use]
    pub fn next_wake(&self) -> Moment {
        let may_ask = self.post.is_idle() && self.lease.until().is_some();
        let ask = self.post.next_wake(may_ask && self.queue.len() > 0);
        let merge = self.merging.next_wake().filter(|_| may_ask);
        let (check, answer) = (self.book.next_check(), self.queue.next_wake());
        [ask, merge, check, answer, self.claims.next_deadline()]
            .into_iter()
            .flatten()
            .fold(self.lease.next_wake(), Moment::min)
    }

    /// Whether [`Desk::on_tick`] has checkouts to check. It checks only some at a time.
    #[must_use]
    pub fn has_due_checkouts(&self, now: Now) -> bool {
        self.book.next_check().is_some_and(|at| at <= now.steady)
    }

    /// Does everything that is due: ends checkouts, serves and denies waiting requests, renews the
    /// lease, and sends the next operation to the steward.
    pub fn on_tick(&mut self, now: Now) {
        self.peaks.forget_old(now.steady);
        self.decide_callers(now.steady);
        self.end_overdue_checkouts(now);
        self.give_back_superseded(now);
        self.take_back_exchanged_lines(now);
        // Units that the steps above released go to waiting requests.
        self.serve_queue(now);
        self.answer_overdue_waiters(now);
        self.answer_overdue_claims(now);
        self.remove_abandoned_wishes();
        self.keep_lease(now);
        self.ask_steward(now);
    }

    /// Handles the reply to a question. A reply of the wrong kind counts as no answer.
    pub fn on_reply(&mut self, now: Now, asked: Asked, reply: Reply) {
        match (asked, reply) {
            (Asked::Open, Reply::Open(answer)) => self.on_opened(now, Some(answer)),
            (Asked::Open, _) => self.on_opened(now, None),
            (Asked::Beat { epoch, seq }, Reply::Beat(answer)) => {
                self.on_beat(now, epoch, seq, Some(answer));
            }
            (Asked::Beat { epoch, seq }, _) => self.on_beat(now, epoch, seq, None),
            (Asked::Operate { epoch, number }, Reply::Operated(answer)) => {
                self.on_operated(now, epoch, number, Some(answer));
            }
            (Asked::Operate { epoch, number }, _) => self.on_operated(now, epoch, number, None),
            (Asked::HandOver(checkout), Reply::HandOver(answer)) => {
                self.on_hand_over(now, checkout, Some(answer));
            }
            (Asked::HandOver(checkout), _) => self.on_hand_over(now, checkout, None),
            (Asked::PassCheckin(checkout), Reply::PassedCheckin(has_ended)) => {
                self.on_passed_checkin(now, checkout, Some(has_ended));
            }
            (Asked::PassCheckin(checkout), _) => self.on_passed_checkin(now, checkout, None),
        }
    }

    fn ask(&mut self, question: Question) {
        self.effects.push_back(Effect::Ask(question));
    }

    fn answer(&mut self, ticket: Ticket, answer: Answer) {
        if let Answer::Denied(denial) = &answer {
            self.count_denial(denial);
        }
        self.effects.push_back(Effect::Answer { ticket, answer });
    }

    fn deny(&mut self, ticket: Ticket, denial: impl Into<Denial>) {
        self.answer(ticket, Answer::Denied(denial.into()));
    }

    /// Makes the receipt of a checkout. The key is the one that was the newest at the time
    /// `issued`, so that a repeated request gets the same bytes.
    fn receipt(
        &self,
        checkout: CheckoutId,
        issued: Moment,
        client: ClientId,
        lines: &ReceiptLines,
    ) -> Vec<u8> {
        self.receipt_with(self.catalog.receipt_keys.of(issued), checkout, issued, client, lines)
    }

    /// Makes a receipt with this key.
    fn receipt_with(
        &self,
        key: Option<&ReceiptKey>,
        checkout: CheckoutId,
        issued: Moment,
        client: ClientId,
        lines: &ReceiptLines,
    ) -> Vec<u8> {
        let receipt = Receipt {
            checkout,
            node: self.config.node,
            epoch: self.lease.epoch().unwrap_or_default(),
            issued_ms: issued.0,
            client,
            lines: lines.clone(),
        };
        // There always is a key, because a desk grants nothing before its first catalog.
        key.map(|key| receipt.seal(key)).unwrap_or_default()
    }
}
