//! The client's background task: an actor that does the I/O for the [`ClientMachine`].
//!
//! The state machine makes all decisions about checkouts, and performs no I/O. This event loop
//! feeds it all inputs that are ready: requests from the [mailbox](crate::mailbox),
//! completed RPCs, or a timer. Then the task applies the machine's effects: it updates
//! guards, wakes waiting callers, notifies the observer, and spawns RPCs. So a busy client sends
//! batches, and an idle one sends at once.
//!
//! A guard is the RAII handle that the engine (the program that needs licenses) holds for one
//! checkout. In the machine's method names, a *call* is an RPC.

mod work;

use std::collections::HashMap;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use leasehold_clock::Clock;
use leasehold_types::names::TenantName;
use leasehold_wire::v1::{CheckoutLine, PolicyRule, ReportRequest};
use tokio::sync::oneshot;
use tokio::task::{JoinSet, yield_now};
use tokio::time::{Instant, Sleep, sleep};
use work::FlushWaiter;

use crate::backlog::Backlog;
use crate::client::ClientStatus;
use crate::connection::{CallError, Connection};
use crate::error::{CheckinError, CheckoutError, Denial};
use crate::failure_reporter::FailureReporter;
use crate::guard::{Guard, GuardProbe, GuardState};
use crate::mailbox::{CheckoutResult, CheckoutTicket, ClientRequest, Inbox, Recipient, ResultSink};
use crate::nodes::{NodeConnections, NodeNews};
use crate::observer::{Observer, Use};
use crate::state::StateTracker;
use crate::state_machine::{
    CheckoutKey, CheckoutTerms, ClientMachine, ClientNotice, MAX_PENDING_CHECKOUTS, OutgoingRpc,
    RpcAnswers, RpcFailure, RpcId, RpcItems,
};

/// The longest sleep. Tokio's timers stop while the host is suspended, but licenses keep expiring.
/// With short sleeps, the task notices that soon after the host resumes. They also keep an idle
/// client pinging and discovering.
const SLEEP_MAX: Duration = Duration::from_secs(1);
/// How many inputs the task handles before it applies their effects. This bounds the delay of the
/// first one to about a millisecond.
const INPUTS_PER_TURN_MAX: usize = 512;
/// A turn with fewer inputs is not split, because a request costs as much as about ten of them.
const SPLIT_INPUTS_MIN: usize = 24;

/// An RPC that has completed, with its answers or its failure.
type RpcCompletion = (RpcId, Result<RpcAnswers, RpcFailure>);

pub(crate) struct ClientTask {
    machine: ClientMachine,
    nodes: NodeConnections,
    clock: Clock,
    observer: Option<Arc<dyn Observer>>,
    inbox: Inbox,
    /// Whether a clone of the client is left.
    has_handles: bool,
    sink: Option<Arc<dyn ResultSink>>,
    /// The results for the sink, until the turn ends.
    sink_results: Vec<(CheckoutTicket, CheckoutResult)>,
    /// The checkouts that have no result yet.
    tickets: HashMap<CheckoutTicket, CheckoutKey>,
    in_flight_rpcs: JoinSet<RpcCompletion>,
    failure_reporter: FailureReporter,
    /// For each RPC that may wait in a node's queue. Dropping the sender aborts the RPC.
    abort_handles: HashMap<RpcId, oneshot::Sender<!>>,
    guards: HashMap<CheckoutKey, GuardEntry>,
    /// The callers of `Client::flush` that wait for an answer.
    flush_waiters: Vec<FlushWaiter>,
    backlog: Backlog,
    tracker: StateTracker,
    /// Whether a node has rejected some usage since the last flush.
    has_uncounted_usage: bool,
    has_logged_invalid_tenant: bool,
    /// When the task took the input that it handles.
    now_ms: u64,
    /// A buffer that is used again for each input, to spare an allocation.
    notices: Vec<ClientNotice>,
    /// The same for [`Use::Began`].
    observed_lines: Vec<(String, u64)>,
}

/// The channels through which the task reports on one checkout.
struct GuardEntry {
    /// The features of the checkout, each with its number of units.
    lines: Arc<[CheckoutLine]>,
    /// `None` after the caller got its guard.
    checkout_waiter: Option<(CheckoutTicket, Recipient)>,
    /// `None` before there is a guard.
    probe: Option<Arc<GuardProbe>>,
    /// The caller of `Guard::checkin`, if there is one.
    checkin_waiter: Option<oneshot::Sender<Result<(), CheckinError>>>,
}

enum ClientTaskInput {
    Request(ClientRequest),
    Completion(RpcCompletion),
    NodeNews(NodeNews),
    /// With the numbers of the reports that nodes have answered.
    BacklogPassEnded(Vec<u64>),
    /// A timer of the state machine may be due.
    Wake,
}

impl ClientTask {
    pub(crate) fn new(
        machine: ClientMachine,
        nodes: NodeConnections,
        clock: Clock,
        observer: Option<Arc<dyn Observer>>,
        inbox: Inbox,
    ) -> Self {
        Self {
            tracker: StateTracker::new(&machine),
            backlog: Backlog::default(),
            machine,
            nodes,
            clock,
            observer,
            inbox,
            has_handles: true,
            sink: None,
            sink_results: Vec::new(),
            tickets: HashMap::new(),
            in_flight_rpcs: JoinSet::new(),
            failure_reporter: FailureReporter::default(),
            abort_handles: HashMap::new(),
            guards: HashMap::new(),
            flush_waiters: Vec::new(),
            has_uncounted_usage: false,
            has_logged_invalid_tenant: false,
            now_ms: 0,
            notices: Vec::new(),
            observed_lines: Vec::new(),
        }
    }

    /// Runs until every client handle and guard is gone, and all check-ins and usage reports have
    /// completed or timed out.
    pub(crate) async fn run(mut self) {
        let mut timer = pin!(sleep(SLEEP_MAX));
        while self.has_handles
            || !self.machine.is_empty()
            || self.machine.is_reporting(self.clock.now())
        {
            let first_input = self.next_input(timer.as_mut()).await;
            self.handle(first_input);
            let is_more_ready = self.handle_ready_inputs();
            // When all check-ins are done, the last reports don't wait for the next interval.
            if !self.has_handles && !self.machine.has_endings() {
                self.machine.hurry_reports(self.now_ms);
            }
            // With each `yield_now`, the tasks of the RPCs and of the connection write first.
            if let Some(rpc) = self.machine.take_call_to_send_ahead() {
                self.spawn_rpc(rpc);
                yield_now().await;
            }
            self.apply_effects();
            if is_more_ready {
                yield_now().await;
            }
        }
    }

    async fn next_input(&mut self, mut timer: Pin<&mut Sleep>) -> ClientTaskInput {
        let now_ms = self.clock.now();
        let report_at_ms = self.failure_reporter.next_wake(&self.machine);
        let wake_at_ms = self.machine.next_wake().into_iter().chain(report_at_ms).min();
        let sleep_duration = wake_at_ms.map_or(SLEEP_MAX, |at_ms| {
            Duration::from_millis(at_ms.saturating_sub(now_ms)).min(SLEEP_MAX)
        });
        // An earlier timer costs tokio a system call, and waking too early does no harm. So it is never postponed.
        let wake_at = Instant::now() + sleep_duration;
        if timer.is_elapsed() || wake_at < timer.deadline() {
            timer.as_mut().reset(wake_at);
        }
        tokio::select! {
            biased;
            Some(news) = self.nodes.next_news() => ClientTaskInput::NodeNews(news),
            Some(Ok(completion)) = self.in_flight_rpcs.join_next() => ClientTaskInput::Completion(completion),
            Some(request) = self.inbox.next() => ClientTaskInput::Request(request),
            Some(answered) = self.backlog.next_pass_end() => ClientTaskInput::BacklogPassEnded(answered),
            () = timer => ClientTaskInput::Wake,
        }
    }

    /// Handles the rest of a turn. Returns whether inputs are left.
    ///
    /// If all callers shared one request, the node would wait while the client handles its answer,
    /// and the client while the node works. So an idle node gets the first half of a large batch early.
    fn handle_ready_inputs(&mut self) -> bool {
        let is_node_idle = self.tickets.len() <= 1;
        for handled in 1..INPUTS_PER_TURN_MAX {
            if let Some(Ok(completion)) = self.in_flight_rpcs.try_join_next() {
                self.handle(ClientTaskInput::Completion(completion));
            } else if is_node_idle
                && handled >= SPLIT_INPUTS_MIN
                && (1..=handled).contains(&self.inbox.len())
            {
                return true;
            } else if let Some(request) = self.inbox.try_next() {
                // A turn is so short that requests need no new reading of the clock.
                self.handle_request(request);
                self.dispatch_notices();
            } else {
                return false;
            }
        }
        true
    }

    fn handle(&mut self, input: ClientTaskInput) {
        self.now_ms = self.clock.now();
        let (cluster, clock_ms) = self.nodes.dialer.cluster.in_use();
        self.machine.set_cluster(self.now_ms, cluster, clock_ms);
        match input {
            ClientTaskInput::Request(request) => self.handle_request(request),
            ClientTaskInput::Completion((rpc_id, result)) => {
                self.abort_handles.remove(&rpc_id);
                self.machine.on_call_ended(self.now_ms, rpc_id, result);
            }
            ClientTaskInput::NodeNews(news) => {
                self.nodes.apply(self.now_ms, news, &mut self.machine);
                self.machine.tick(self.now_ms);
            }
            ClientTaskInput::BacklogPassEnded(answered) => {
                self.backlog.on_pass_ended(self.now_ms, &answered)
            }
            ClientTaskInput::Wake => self.machine.tick(self.now_ms),
        }
        // Notices go out after each input, so the next one finds the guards up to date. And they go
        // out before any RPC: the observer must learn that a license is no longer in use before a
        // node can receive the check-in and grant the same units again.
        self.dispatch_notices();
    }

    fn start_checkout(
        &mut self,
        ticket: CheckoutTicket,
        mut terms: CheckoutTerms,
        recipient: Recipient,
    ) {
        if matches!(&recipient, Recipient::Future(reply) if reply.is_closed()) {
            return;
        }
        let lines = Arc::clone(&terms.lines);
        terms.tenant = self.valid_or_empty(terms.tenant);
        let Some(key) = self.machine.checkout(self.now_ms, terms) else {
            let error = CheckoutError::Overloaded { most: MAX_PENDING_CHECKOUTS };
            return self.answer((ticket, recipient), Err(error));
        };
        self.tickets.insert(ticket, key);
        let checkout_waiter = Some((ticket, recipient));
        self.guards
            .insert(key, GuardEntry { lines, checkout_waiter, probe: None, checkin_waiter: None });
    }

    /// If the caller is gone, the guard is dropped, which checks it in.
    fn answer(&mut self, (ticket, recipient): (CheckoutTicket, Recipient), result: CheckoutResult) {
        self.tickets.remove(&ticket);
        let totals = &mut self.tracker.totals;
        *if result.is_ok() { &mut totals.grants } else { &mut totals.denials } += 1;
        match recipient {
            Recipient::Future(reply) => drop(reply.send(result)),
            Recipient::Sink => self.sink_results.push((ticket, result)),
        }
    }

    fn deliver_to_sink(&mut self) {
        if let Some(sink) = self.sink.as_ref().filter(|_| !self.sink_results.is_empty()) {
            Arc::clone(sink).deliver(&mut self.sink_results);
        }
        self.sink_results.clear();
    }

    /// Nodes ignore a text that is no tenant's name. It is neither sent nor logged, because it may be
    /// too long for a request, or be data about the call.
    fn valid_or_empty(&mut self, tenant: String) -> String {
        if tenant.is_empty() || tenant.parse::<TenantName>().is_ok() {
            return tenant;
        }
        if !std::mem::replace(&mut self.has_logged_invalid_tenant, true) {
            tracing::warn!(
                "a tenant's name is not valid, so its calls belong to the default tenant: expected \
                 1 to 48 lower-case letters, digits, `-`, `_` and dots"
            );
        }
        String::new()
    }

    /// Cancels a checkout, unless it was granted meanwhile. Then its guard is dropped instead.
    fn cancel(&mut self, ticket: CheckoutTicket) {
        if let Some(key) = self.tickets.remove(&ticket) {
            self.guards.remove(&key);
            self.machine.cancel(key);
        }
    }

    fn handle_request(&mut self, request: ClientRequest) {
        match request {
            ClientRequest::Checkout { ticket, terms, recipient } => {
                self.start_checkout(ticket, terms, recipient);
            }
            ClientRequest::Cancel(ticket) => self.cancel(ticket),
            ClientRequest::Release { key, reply } => {
                if reply.is_some()
                    && let Some(entry) = self.guards.get_mut(&key)
                {
                    entry.checkin_waiter = reply;
                }
                self.machine.depart(self.now_ms, key);
            }
            ClientRequest::SetSink(sink) => self.sink = Some(sink),
            ClientRequest::Close => self.has_handles = false,
            ClientRequest::PlanCheck { reply } => {
                let _ = reply.send(self.nodes.plan_check(self.machine.router().order()));
            }
            ClientRequest::PlanSiteCheck { reply } => {
                let _ = reply.send(self.nodes.plan_site_check(self.machine.router().order()));
            }
            ClientRequest::SetStateDir(folder) => self.backlog.state_dir = Some(folder),
            ClientRequest::Flush { reply } => self.begin_flush(reply),
            ClientRequest::PlanSave { reply } => drop(reply.send(self.plan_save())),
            ClientRequest::State { reply } => {
                drop(reply.send(self.tracker.state(&self.machine, &self.nodes)))
            }
            ClientRequest::Status { reply } => {
                let [asking, active, lapsed, ending] = self.machine.counts();
                let _ = reply.send(ClientStatus { asking, active, lapsed, ending });
            }
        }
    }

    fn dispatch_notices(&mut self) {
        let mut notices = std::mem::take(&mut self.notices);
        self.machine.move_notices_to(&mut notices);
        for notice in notices.drain(..) {
            self.dispatch_notice(notice);
        }
        self.notices = notices;
    }

    /// Dispatches the state machine's notices, and sends and aborts its RPCs.
    fn apply_effects(&mut self) {
        self.dispatch_notices();
        self.deliver_to_sink();
        let now_ms = self.now_ms;
        self.nodes.poll(now_ms, self.machine.router());
        for rpc in self.machine.take_calls() {
            self.spawn_rpc(rpc);
        }
        for rpc_id in self.machine.take_calls_to_abort() {
            self.abort_handles.remove(&rpc_id);
        }
        self.failure_reporter.poll(now_ms, &mut self.machine, &self.nodes);
        self.tracker.follow(&self.machine, &self.nodes);
        self.poll_backlog();
        self.complete_flushes();
    }

    fn spawn_rpc(&mut self, rpc: OutgoingRpc) {
        let connection = self.nodes.connection(rpc.node);
        if may_wait(&rpc) {
            let (handle, aborted) = oneshot::channel();
            self.abort_handles.insert(rpc.id, handle);
            self.in_flight_rpcs.spawn(send_abortable_rpc(connection, rpc, aborted));
        } else {
            // Spawning copies a future several times, and this one is large.
            self.in_flight_rpcs.spawn(Box::pin(send_rpc(connection, rpc)));
        }
    }

    /// Passes a notice of the state machine on to the guard, the waiting caller and the observer.
    fn dispatch_notice(&mut self, notice: ClientNotice) {
        let at_ms = self.now_ms;
        match notice {
            ClientNotice::Granted { key, sent_ms, valid_until_ms } => {
                self.notify_granted(key, sent_ms, at_ms, valid_until_ms);
            }
            ClientNotice::Extended { key, valid_until_ms } => {
                self.set_state(key, GuardState::Active { valid_until_ms }, None);
                self.notify_observer(&Use::Extended { guard: key, at_ms, valid_until_ms });
            }
            ClientNotice::Lapsed { key, since_ms, denied } => {
                self.tracker.totals.lapses += u64::from(denied.is_none());
                self.notify_lapsed(key, since_ms, denied.as_ref());
            }
            ClientNotice::Refused { key, mut error } => {
                if let CheckoutError::Unavailable { last, .. } = &mut error {
                    self.nodes.add_proof_failure(last, self.machine.router().order());
                }
                if let Some(waiter) =
                    self.guards.remove(&key).and_then(|entry| entry.checkout_waiter)
                {
                    self.answer(waiter, Err(error));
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
        let Some(entry) = self.guards.get_mut(&key) else { return };
        if let Some(probe) = &entry.probe {
            probe.publish(GuardState::Active { valid_until_ms }, None);
        }
        if let Some(observer) = &self.observer {
            let mut lines = std::mem::take(&mut self.observed_lines);
            lines.resize(entry.lines.len(), Default::default());
            for ((feature, units), line) in lines.iter_mut().zip(entry.lines.iter()) {
                feature.clone_from(&line.feature);
                *units = line.units;
            }
            let began = Use::Began { guard: key, lines, sent_ms, at_ms, valid_until_ms };
            observer.on_use(&began);
            if let Use::Began { lines, .. } = began {
                self.observed_lines = lines;
            }
        }
        // Only the first grant creates a guard. A later grant replaces the guard's expired license.
        let Some(waiter) = entry.checkout_waiter.take() else { return };
        let probe = Arc::new(GuardProbe::new(self.clock.clone(), valid_until_ms));
        entry.probe = Some(Arc::clone(&probe));
        let (clock, task) = (self.clock.clone(), self.inbox.sender.clone());
        let unreported = self.machine.unreported(key).unwrap_or_default();
        let guard = Guard::new(key, clock, probe, task, unreported, Arc::clone(&entry.lines));
        self.answer(waiter, Ok(guard));
    }

    /// The first notice of a lapse has no denial. Later ones say why there is no new license.
    fn notify_lapsed(&self, key: CheckoutKey, since_ms: u64, denial: Option<&Denial>) {
        // An engine that the first notice wakes must already find the eviction.
        let eviction = self.machine.eviction(key);
        let cause = denial.or(eviction);
        let denied = cause.map(|cause| cause.reason);
        self.set_state(key, GuardState::Lapsed { since_ms, denied }, cause.and_then(Denial::rule));
        match (denial, eviction) {
            (None, None) => tracing::warn!(
                guard = key,
                last_error = self.machine.last_failure(),
                "the license has expired without a renewal: the client requests a new one"
            ),
            (Some(denial), Some(_)) => {
                tracing::warn!(guard = key, "the license was taken back: {denial}");
            }
            (None, Some(_)) | (Some(_), None) => {}
        }
        if denial.is_none() {
            self.notify_observer(&Use::Lapsed { guard: key, at_ms: since_ms });
        }
    }

    fn notify_checked_in(&mut self, key: CheckoutKey, result: Result<(), CheckinError>) {
        // No caller waits if the guard was dropped, or if the state machine checks in a license
        // whose grant arrived too late for a guard.
        let waiter = self.guards.remove(&key).and_then(|entry| entry.checkin_waiter);
        match (waiter, result) {
            (Some(waiter), result) => {
                let _ = waiter.send(result);
            }
            (None, Ok(())) => {}
            (None, Err(error)) => {
                tracing::warn!(guard = key, %error, "the check-in failed: the units stay in use until the checkout expires")
            }
        }
    }

    fn set_state(&self, key: CheckoutKey, state: GuardState, rule: Option<PolicyRule>) {
        if let Some(probe) = self.guards.get(&key).and_then(|entry| entry.probe.as_ref()) {
            probe.publish(state, rule);
        }
    }

    fn notify_observer(&self, event: &Use) {
        if let Some(observer) = &self.observer {
            observer.on_use(event);
        }
    }
}

fn may_wait(rpc: &OutgoingRpc) -> bool {
    matches!(&rpc.items, RpcItems::Checkout(items) if items.iter().any(|item| item.wait_ms > 0))
}

/// Like [`send_rpc`], but gives up when the sender of `aborted` is dropped. That resets the HTTP/2
/// stream, and the node removes the checkout from its queue.
async fn send_abortable_rpc(
    connection: Arc<Connection>,
    rpc: OutgoingRpc,
    aborted: oneshot::Receiver<!>,
) -> RpcCompletion {
    let id = rpc.id;
    tokio::select! {
        // An answer that has arrived may hold a license to check in.
        biased;
        completion = send_rpc(connection, rpc) => completion,
        _ = aborted => (id, Err(RpcFailure { was_not_done: false, detail: "canceled".to_owned() })),
    }
}

/// Sends an RPC to its node and waits for the answers.
async fn send_rpc(connection: Arc<Connection>, rpc: OutgoingRpc) -> RpcCompletion {
    let result = match rpc.items {
        RpcItems::Checkout(items) => connection
            .checkout_with_deadline(items, rpc.deadline_ms)
            .await
            .map(RpcAnswers::Checkout),
        RpcItems::Renew(items) => connection.renew(items).await.map(RpcAnswers::Renew),
        RpcItems::Checkin(items) => connection.checkin(items).await.map(RpcAnswers::Checkin),
        RpcItems::Health => {
            let result = connection.is_serving(rpc.deadline_ms).await;
            result.map(|is_serving| RpcAnswers::Health { is_serving })
        }
        RpcItems::Report { number, items, age_ms, first_attempt_clock_ms } => {
            let request = ReportRequest {
                number,
                items,
                age_ms,
                first_attempt_clock_ms,
                ..Default::default()
            };
            connection.report(request, None).await.map(RpcAnswers::Report)
        }
    };
    (rpc.id, result.map_err(|error| to_rpc_failure(&error)))
}

fn to_rpc_failure(error: &CallError) -> RpcFailure {
    tracing::debug!(%error, "request failed");
    RpcFailure { was_not_done: error.was_not_done, detail: error.to_string() }
}
