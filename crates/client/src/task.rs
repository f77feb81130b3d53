//! The client's task. It passes events to the [`ClientMachine`], which decides for all checkouts, and
//! performs what the book decides.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use leasehold_clock::Clock;
use leasehold_proto::v1::CheckoutLine;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tonic::Code;

use crate::client::ClientStatus;
use crate::connection::{CallError, Connection};
use crate::error::{CheckinError, CheckoutError};
use crate::guard::{Guard, GuardRelease, GuardState, GuardStateSender};
use crate::machine::{
    CheckoutKey, CheckoutTerms, ClientMachine, ClientNotice, OutgoingRpc, ReportAnswer, RpcAnswers,
    RpcFailure, RpcId, RpcItems,
};
use crate::nodes::NodeConnections;
use crate::observer::{Observer, Use};

/// The most requests in the task's mailbox. The task needs microseconds for each, so a full mailbox
/// means that the engine's runtime is stalled.
pub(crate) const MAILBOX_CAPACITY: usize = 4_096;
/// The longest sleep. Tokio's clock stops while the machine is suspended, so the task must check
/// its deadlines soon after the machine wakes.
const SLEEP_MAX: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) enum ClientRequest {
    Checkout { terms: CheckoutTerms, answer: oneshot::Sender<Result<Guard, CheckoutError>> },
    Flush { answer: oneshot::Sender<bool> },
    Status { answer: oneshot::Sender<ClientStatus> },
}

/// A request that has ended, and its answers or its failure.
type CallCompletion = (RpcId, Result<RpcAnswers, RpcFailure>);

pub(crate) struct ClientTask {
    machine: ClientMachine,
    nodes: NodeConnections,
    clock: Clock,
    observer: Option<Arc<dyn Observer>>,
    requests: mpsc::Receiver<ClientRequest>,
    /// Unbounded, because a guard sends from `drop`, which can't wait. Each guard sends only once.
    releases: mpsc::UnboundedReceiver<GuardRelease>,
    /// Each guard gets a clone of this sender.
    release_sender: mpsc::UnboundedSender<GuardRelease>,
    in_flight_calls: JoinSet<CallCompletion>,
    guards: HashMap<CheckoutKey, GuardEntry>,
    /// The callers of `Client::flush` that wait for an answer.
    flush_waiters: Vec<oneshot::Sender<bool>>,
    /// A node has refused some work since the last flush.
    has_uncounted_usage: bool,
}

/// Where to report what happens to the checkout of one guard.
struct GuardEntry {
    lines: Vec<CheckoutLine>,
    /// The caller of `Client::checkout`. `None` after it got its guard.
    checkout_waiter: Option<oneshot::Sender<Result<Guard, CheckoutError>>>,
    /// Updates the state of the guard. `None` before there is a guard.
    state: Option<GuardStateSender>,
    /// The caller of `Guard::checkin`, if there is one.
    checkin_waiter: Option<oneshot::Sender<Result<(), CheckinError>>>,
}

enum ClientTaskInput {
    /// `None` if all clones of the client are gone.
    Request(Option<ClientRequest>),
    Release(GuardRelease),
    Completion(CallCompletion),
    Wake,
}

impl ClientTask {
    pub(crate) fn new(
        book: ClientMachine,
        nodes: NodeConnections,
        clock: Clock,
        observer: Option<Arc<dyn Observer>>,
        requests: mpsc::Receiver<ClientRequest>,
    ) -> Self {
        let (departure_sender, departures) = mpsc::unbounded_channel();
        Self {
            machine: book,
            nodes,
            clock,
            observer,
            requests,
            releases: departures,
            release_sender: departure_sender,
            in_flight_calls: JoinSet::new(),
            guards: HashMap::new(),
            flush_waiters: Vec::new(),
            has_uncounted_usage: false,
        }
    }

    /// Runs until every client handle and guard is gone and every check-in is done or given up.
    pub(crate) async fn run(mut self) {
        let mut is_open = true;
        while is_open || !self.machine.is_empty() || self.machine.is_reporting(self.clock.now()) {
            match self.next_input(is_open).await {
                ClientTaskInput::Request(None) => is_open = false,
                ClientTaskInput::Request(Some(request)) => self.handle_request(request),
                ClientTaskInput::Release(departure) => self.handle_release(departure),
                ClientTaskInput::Completion((call, result)) => {
                    self.machine.on_call_ended(self.clock.now(), call, result);
                }
                ClientTaskInput::Wake => self.machine.tick(self.clock.now()),
            }
            self.flush_waiters.retain(|caller| !caller.is_closed());
            // The end of the client and `Client::flush` wait for the last reports. When all check-ins
            // are done, send these reports at once.
            if (!is_open || !self.flush_waiters.is_empty()) && !self.machine.has_endings() {
                self.machine.hurry_reports(self.clock.now());
            }
            self.apply_effects();
        }
        if self.machine.has_unacknowledged_report() {
            tracing::error!(
                "no node has confirmed this engine's last report of its work: the vendor's bill may lack it"
            );
        }
    }

    async fn next_input(&mut self, is_open: bool) -> ClientTaskInput {
        let now_ms = self.clock.now();
        let wake_at_ms = self.machine.next_wake();
        let sleep = wake_at_ms.map_or(SLEEP_MAX, |at_ms| {
            Duration::from_millis(at_ms.saturating_sub(now_ms)).min(SLEEP_MAX)
        });
        tokio::select! {
            biased;
            Some(departure) = self.releases.recv() => ClientTaskInput::Release(departure),
            Some(Ok(completion)) = self.in_flight_calls.join_next() => ClientTaskInput::Completion(completion),
            request = self.requests.recv(), if is_open => ClientTaskInput::Request(request),
            () = tokio::time::sleep(sleep), if wake_at_ms.is_some() => ClientTaskInput::Wake,
        }
    }

    fn handle_request(&mut self, request: ClientRequest) {
        match request {
            ClientRequest::Checkout { terms, answer } => {
                let lines = terms.lines.clone();
                match self.machine.checkout(self.clock.now(), terms) {
                    Some(key) => {
                        let answer = Some(answer);
                        let entry = GuardEntry {
                            lines,
                            checkout_waiter: answer,
                            state: None,
                            checkin_waiter: None,
                        };
                        self.guards.insert(key, entry);
                    }
                    None => {
                        let most = crate::machine::MAX_PENDING_CHECKOUTS;
                        // An error means that the caller no longer waits.
                        let _ = answer.send(Err(CheckoutError::Overloaded { most }));
                    }
                }
            }
            ClientRequest::Flush { answer } => self.flush_waiters.push(answer),
            ClientRequest::Status { answer } => {
                let [asking, active, lapsed, ending] = self.machine.counts();
                let _ = answer.send(ClientStatus { asking, active, lapsed, ending });
            }
        }
    }

    fn handle_release(&mut self, departure: GuardRelease) {
        if let Some(entry) = self.guards.get_mut(&departure.key) {
            entry.checkin_waiter = departure.answer;
        }
        self.machine.depart(self.clock.now(), departure.key);
    }

    /// Performs what the book has decided.
    fn apply_effects(&mut self) {
        // Notices come before requests, because observers must learn that a use has ended before
        // its check-in is sent.
        for notice in self.machine.take_notices() {
            self.dispatch_notice(notice);
        }
        let now_ms = self.clock.now();
        for node in self.nodes.take_discovered(now_ms) {
            self.machine.add_node(node.is_same_site);
        }
        for call in self.machine.take_calls() {
            if let Some(connection) = self.nodes.connection(now_ms, call.node) {
                self.in_flight_calls.spawn(send_call(connection, call));
            }
        }
        if !self.flush_waiters.is_empty()
            && !self.machine.has_endings()
            && !self.machine.is_reporting(now_ms)
        {
            let is_billed = !std::mem::take(&mut self.has_uncounted_usage)
                && !self.machine.has_unacknowledged_report();
            for answer in self.flush_waiters.drain(..) {
                let _ = answer.send(is_billed);
            }
        }
    }

    /// Passes a notice of the book on to the guard, the waiting caller and the observer.
    fn dispatch_notice(&mut self, notice: ClientNotice) {
        let at_ms = self.clock.now();
        match notice {
            ClientNotice::Granted { key, sent_ms, valid_until_ms } => {
                self.notify_granted(key, sent_ms, at_ms, valid_until_ms);
            }
            ClientNotice::Extended { key, valid_until_ms } => {
                self.set_state(key, GuardState::Active { valid_until_ms });
                self.notify_observer(&Use::Extended { guard: key, at_ms, valid_until_ms });
            }
            ClientNotice::Lapsed { key, since_ms, denied } => {
                let denied = denied.map(|denial| denial.reason);
                self.set_state(key, GuardState::Lapsed { since_ms, denied });
                // The first notice has no denial. Later ones say that a node denied a new license.
                if denied.is_none() {
                    tracing::warn!(
                        guard = key,
                        "the license has expired without a renewal: the client requests a new one"
                    );
                    self.notify_observer(&Use::Lapsed { guard: key, at_ms: since_ms });
                }
            }
            ClientNotice::Refused { key, error } => {
                if let Some(answer) =
                    self.guards.remove(&key).and_then(|entry| entry.checkout_waiter)
                {
                    let _ = answer.send(Err(error));
                }
            }
            ClientNotice::Ended { key } => self.notify_observer(&Use::Ended { guard: key, at_ms }),
            ClientNotice::CheckedIn { key, result } => self.notify_checked_in(key, result),
            ClientNotice::Uncounted { feature, reason } => {
                self.has_uncounted_usage = true;
                tracing::error!(
                    feature,
                    reason,
                    "a node did not count some work of this engine, so the vendor's bill lacks it"
                );
            }
        }
    }

    fn notify_granted(&mut self, key: CheckoutKey, sent_ms: u64, at_ms: u64, valid_until_ms: u64) {
        let state = GuardState::Active { valid_until_ms };
        self.set_state(key, state);
        let Some(entry) = self.guards.get_mut(&key) else { return };
        let lines = entry.lines.iter().map(|line| (line.feature.clone(), line.units)).collect();
        let features = entry.lines.iter().map(|line| line.feature.clone()).collect();
        let answer = entry.checkout_waiter.take();
        let began = Use::Began { guard: key, lines, sent_ms, at_ms, valid_until_ms };
        // Only the first license creates a guard. Later ones are for a guard whose license had
        // lapsed.
        if let Some(answer) = answer {
            let sender = entry.state.insert(GuardStateSender::new(self.clock.clone(), state));
            let (clock, departures) = (self.clock.clone(), self.release_sender.clone());
            let unreported = self.machine.unreported(key).unwrap_or_default();
            let guard = Guard::new(key, clock, sender, departures, unreported, features);
            self.notify_observer(&began);
            // If the caller no longer waits, `send` returns the guard. Dropping it here checks it
            // in.
            let _ = answer.send(Ok(guard));
        } else {
            self.notify_observer(&began);
        }
    }

    fn notify_checked_in(&mut self, key: CheckoutKey, result: Result<(), CheckinError>) {
        // There is no caller if the guard was dropped, or if the book gives back a license that was
        // granted too late for a guard.
        let answer = self.guards.remove(&key).and_then(|entry| entry.checkin_waiter);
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

    fn set_state(&self, key: CheckoutKey, state: GuardState) {
        if let Some(sender) = self.guards.get(&key).and_then(|entry| entry.state.as_ref()) {
            sender.send(state);
        }
    }

    fn notify_observer(&self, event: &Use) {
        if let Some(observer) = &self.observer {
            observer.on_use(event);
        }
    }
}

/// Sends a request to its node and waits for the answers.
async fn send_call(connection: Connection, call: OutgoingRpc) -> CallCompletion {
    let result = match call.items {
        RpcItems::Checkout(items) => connection
            .checkout_with_deadline(items, call.deadline_ms)
            .await
            .map(RpcAnswers::Checkout),
        RpcItems::Renew(items) => connection.renew(items).await.map(RpcAnswers::Renew),
        RpcItems::Checkin(items) => connection.checkin(items).await.map(RpcAnswers::Checkin),
        RpcItems::Health => {
            let checked = connection.is_serving(call.deadline_ms).await;
            checked.map(|is_serving| RpcAnswers::Health { is_serving })
        }
        RpcItems::Report { number, items, age_ms } => {
            match connection.report(number, items, age_ms).await {
                Ok(response) => Ok(RpcAnswers::Report(ReportAnswer::Counted(response))),
                Err(CallError { code: Code::InvalidArgument, detail, .. }) => {
                    Ok(RpcAnswers::Report(ReportAnswer::Refused { detail }))
                }
                Err(error) => Err(error),
            }
        }
    };
    (call.id, result.map_err(|error| to_call_failed(&error)))
}

fn to_call_failed(error: &CallError) -> RpcFailure {
    tracing::debug!(%error, "request failed");
    RpcFailure { was_not_done: error.was_not_done, detail: error.to_string() }
}
