//! The client's task. It passes events to the [`Book`], which decides for all checkouts, and
//! performs what the book decides.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use leasehold_clock::Clock;
use leasehold_proto::v1::CheckoutLine;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tonic::Code;

use crate::book::{
    Answers, Book, Call, CallFailed, CallId, Items, Key, Notice, ReportAnswer, Terms,
};
use crate::client::ClientStatus;
use crate::connection::{CallError, Connection};
use crate::error::{CheckinError, CheckoutError};
use crate::guard::{Departure, Guard, GuardState, StateSender};
use crate::nodes::Nodes;
use crate::observer::{Observer, Use};

/// The most requests in the task's mailbox. The task needs microseconds for each, so a full mailbox
/// means that the engine's runtime is stalled.
pub(crate) const REQUESTS_MAX: usize = 4_096;
/// The longest sleep. Tokio's clock stops while the machine is suspended, so the task must check
/// its deadlines soon after the machine wakes.
const SLEEP_MAX: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) enum ClientRequest {
    Checkout { terms: Terms, answer: oneshot::Sender<Result<Guard, CheckoutError>> },
    Flush { answer: oneshot::Sender<bool> },
    Status { answer: oneshot::Sender<ClientStatus> },
}

/// A request that has ended, and its answers or its failure.
type Completion = (CallId, Result<Answers, CallFailed>);

pub(crate) struct ClientTask {
    book: Book,
    nodes: Nodes,
    clock: Clock,
    observer: Option<Arc<dyn Observer>>,
    requests: mpsc::Receiver<ClientRequest>,
    /// Unbounded, because a guard sends from `drop`, which can't wait. Each guard sends only once.
    departures: mpsc::UnboundedReceiver<Departure>,
    /// Each guard gets a clone of this sender.
    departure_sender: mpsc::UnboundedSender<Departure>,
    calls: JoinSet<Completion>,
    guards: HashMap<Key, GuardEntry>,
    /// The callers of `Client::flush` that wait for an answer.
    flushes: Vec<oneshot::Sender<bool>>,
    /// A node has refused some work since the last flush.
    has_uncounted: bool,
}

/// Where to report what happens to the checkout of one guard.
struct GuardEntry {
    lines: Vec<CheckoutLine>,
    /// The caller of `Client::checkout`. `None` after it got its guard.
    answer: Option<oneshot::Sender<Result<Guard, CheckoutError>>>,
    /// Updates the state of the guard. `None` before there is a guard.
    state: Option<StateSender>,
    /// The caller of `Guard::checkin`, if there is one.
    checkin: Option<oneshot::Sender<Result<(), CheckinError>>>,
}

enum Input {
    /// `None` if all clones of the client are gone.
    Request(Option<ClientRequest>),
    Departure(Departure),
    Completion(Completion),
    Wake,
}

impl ClientTask {
    pub(crate) fn new(
        book: Book,
        nodes: Nodes,
        clock: Clock,
        observer: Option<Arc<dyn Observer>>,
        requests: mpsc::Receiver<ClientRequest>,
    ) -> Self {
        let (departure_sender, departures) = mpsc::unbounded_channel();
        Self {
            book,
            nodes,
            clock,
            observer,
            requests,
            departures,
            departure_sender,
            calls: JoinSet::new(),
            guards: HashMap::new(),
            flushes: Vec::new(),
            has_uncounted: false,
        }
    }

    /// Runs until every client handle and guard is gone and every check-in is done or given up.
    pub(crate) async fn run(mut self) {
        let mut is_open = true;
        while is_open || !self.book.is_empty() || self.book.is_reporting(self.clock.now()) {
            match self.next_input(is_open).await {
                Input::Request(None) => is_open = false,
                Input::Request(Some(request)) => self.handle_request(request),
                Input::Departure(departure) => self.handle_departure(departure),
                Input::Completion((call, result)) => {
                    self.book.on_call_ended(self.clock.now(), call, result);
                }
                Input::Wake => self.book.tick(self.clock.now()),
            }
            self.flushes.retain(|caller| !caller.is_closed());
            // The end of the client and `Client::flush` wait for the last reports. When all check-ins
            // are done, send these reports at once.
            if (!is_open || !self.flushes.is_empty()) && !self.book.has_endings() {
                self.book.hurry_reports(self.clock.now());
            }
            self.perform();
        }
        if self.book.has_open_report() {
            tracing::error!(
                "no node has confirmed this engine's last report of its work: the vendor's bill may lack it"
            );
        }
    }

    async fn next_input(&mut self, is_open: bool) -> Input {
        let now_ms = self.clock.now();
        let wake_at_ms = self.book.next_wake();
        let sleep = wake_at_ms.map_or(SLEEP_MAX, |at_ms| {
            Duration::from_millis(at_ms.saturating_sub(now_ms)).min(SLEEP_MAX)
        });
        tokio::select! {
            biased;
            Some(departure) = self.departures.recv() => Input::Departure(departure),
            Some(Ok(completion)) = self.calls.join_next() => Input::Completion(completion),
            request = self.requests.recv(), if is_open => Input::Request(request),
            () = tokio::time::sleep(sleep), if wake_at_ms.is_some() => Input::Wake,
        }
    }

    fn handle_request(&mut self, request: ClientRequest) {
        match request {
            ClientRequest::Checkout { terms, answer } => {
                let lines = terms.lines.clone();
                match self.book.checkout(self.clock.now(), terms) {
                    Some(key) => {
                        let answer = Some(answer);
                        let entry = GuardEntry { lines, answer, state: None, checkin: None };
                        self.guards.insert(key, entry);
                    }
                    None => {
                        let most = crate::book::ASKING_MAX;
                        // An error means that the caller no longer waits.
                        let _ = answer.send(Err(CheckoutError::Overloaded { most }));
                    }
                }
            }
            ClientRequest::Flush { answer } => self.flushes.push(answer),
            ClientRequest::Status { answer } => {
                let [asking, active, lapsed, ending] = self.book.counts();
                let _ = answer.send(ClientStatus { asking, active, lapsed, ending });
            }
        }
    }

    fn handle_departure(&mut self, departure: Departure) {
        if let Some(entry) = self.guards.get_mut(&departure.key) {
            entry.checkin = departure.answer;
        }
        self.book.depart(self.clock.now(), departure.key);
    }

    /// Performs what the book has decided.
    fn perform(&mut self) {
        // Notices come before requests, because observers must learn that a use has ended before
        // its check-in is sent.
        for notice in self.book.take_notices() {
            self.tell(notice);
        }
        let now_ms = self.clock.now();
        for node in self.nodes.take_new(now_ms) {
            self.book.add_node(node.is_near);
        }
        for call in self.book.take_calls() {
            if let Some(connection) = self.nodes.connection(now_ms, call.node) {
                self.calls.spawn(send(connection, call));
            }
        }
        if !self.flushes.is_empty() && !self.book.has_endings() && !self.book.is_reporting(now_ms) {
            let is_billed =
                !std::mem::take(&mut self.has_uncounted) && !self.book.has_open_report();
            for answer in self.flushes.drain(..) {
                let _ = answer.send(is_billed);
            }
        }
    }

    /// Passes a notice of the book on to the guard, the waiting caller and the observer.
    fn tell(&mut self, notice: Notice) {
        let at_ms = self.clock.now();
        match notice {
            Notice::Granted { key, sent_ms, valid_until_ms } => {
                self.tell_granted(key, sent_ms, at_ms, valid_until_ms);
            }
            Notice::Extended { key, valid_until_ms } => {
                self.set_state(key, GuardState::Active { valid_until_ms });
                self.observe(&Use::Extended { guard: key, at_ms, valid_until_ms });
            }
            Notice::Lapsed { key, since_ms, denied } => {
                let denied = denied.map(|denial| denial.reason);
                self.set_state(key, GuardState::Lapsed { since_ms, denied });
                // The first notice has no denial. Later ones say that a node denied a new license.
                if denied.is_none() {
                    tracing::warn!(
                        guard = key,
                        "the license has expired without a renewal: the client requests a new one"
                    );
                    self.observe(&Use::Lapsed { guard: key, at_ms: since_ms });
                }
            }
            Notice::Refused { key, error } => {
                if let Some(answer) = self.guards.remove(&key).and_then(|entry| entry.answer) {
                    let _ = answer.send(Err(error));
                }
            }
            Notice::Ended { key } => self.observe(&Use::Ended { guard: key, at_ms }),
            Notice::CheckedIn { key, result } => self.tell_checked_in(key, result),
            Notice::Uncounted { feature, reason } => {
                self.has_uncounted = true;
                tracing::error!(
                    feature,
                    reason,
                    "a node did not count some work of this engine, so the vendor's bill lacks it"
                );
            }
        }
    }

    fn tell_granted(&mut self, key: Key, sent_ms: u64, at_ms: u64, valid_until_ms: u64) {
        let state = GuardState::Active { valid_until_ms };
        self.set_state(key, state);
        let Some(entry) = self.guards.get_mut(&key) else { return };
        let lines = entry.lines.iter().map(|line| (line.feature.clone(), line.units)).collect();
        let features = entry.lines.iter().map(|line| line.feature.clone()).collect();
        let answer = entry.answer.take();
        let began = Use::Began { guard: key, lines, sent_ms, at_ms, valid_until_ms };
        // Only the first license creates a guard. Later ones are for a guard whose license had
        // lapsed.
        if let Some(answer) = answer {
            let sender = entry.state.insert(StateSender::new(self.clock.clone(), state));
            let (clock, departures) = (self.clock.clone(), self.departure_sender.clone());
            let unreported = self.book.unreported(key).unwrap_or_default();
            let guard = Guard::new(key, clock, sender, departures, unreported, features);
            self.observe(&began);
            // If the caller no longer waits, `send` returns the guard. Dropping it here checks it
            // in.
            let _ = answer.send(Ok(guard));
        } else {
            self.observe(&began);
        }
    }

    fn tell_checked_in(&mut self, key: Key, result: Result<(), CheckinError>) {
        // There is no caller if the guard was dropped, or if the book gives back a license that was
        // granted too late for a guard.
        let answer = self.guards.remove(&key).and_then(|entry| entry.checkin);
        match (answer, result) {
            (Some(answer), result) => {
                let _ = answer.send(result);
            }
            (None, Ok(())) => {}
            (None, Err(error)) => {
                tracing::warn!(guard = key, %error, "the check-in failed: the units stay in use until the checkout expires")
            }
        }
    }

    fn set_state(&self, key: Key, state: GuardState) {
        if let Some(sender) = self.guards.get(&key).and_then(|entry| entry.state.as_ref()) {
            sender.send(state);
        }
    }

    fn observe(&self, event: &Use) {
        if let Some(observer) = &self.observer {
            observer.on_use(event);
        }
    }
}

/// Sends a request to its node and waits for the answers.
async fn send(connection: Connection, call: Call) -> Completion {
    let result = match call.items {
        Items::Checkout(items) => {
            connection.checkout_within(items, call.deadline_ms).await.map(Answers::Checkout)
        }
        Items::Renew(items) => connection.renew(items).await.map(Answers::Renew),
        Items::Checkin(items) => connection.checkin(items).await.map(Answers::Checkin),
        Items::Health => {
            let checked = connection.is_serving(call.deadline_ms).await;
            checked.map(|is_serving| Answers::Health { is_serving })
        }
        Items::Report { number, items, age_ms } => {
            match connection.report(number, items, age_ms).await {
                Ok(response) => Ok(Answers::Report(ReportAnswer::Counted(response))),
                Err(CallError { code: Code::InvalidArgument, detail, .. }) => {
                    Ok(Answers::Report(ReportAnswer::Refused { detail }))
                }
                Err(error) => Err(error),
            }
        }
    };
    (call.id, result.map_err(|error| failure(&error)))
}

fn failure(error: &CallError) -> CallFailed {
    tracing::debug!(%error, "request failed");
    CallFailed { was_not_done: error.was_not_done, detail: error.to_string() }
}
