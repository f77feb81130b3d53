//! The checkouts in flight, and the task that runs them on the client's I/O thread.
//!
//! ```text
//!  any thread ── Checkouts::submit ──▶ run ──▶ a task for each: Client::checkout_for
//!      ▲                               │ ▲                  │
//!      └────────── Recipient ◀─────────┘ └──────────────────┘
//! ```
//!
//! [`run`] takes requests and results in batches, so a thread is woken once for all that are ready.
//! Canceling aborts the checkout's task. That drops its future, which cancels it at the node.

use std::collections::HashMap;
use std::sync::Arc;

use leasehold_client::{CheckoutOptions, Client, Guard};
use leasehold_types::limits::{FEATURES_PER_CHECKOUT_MAX, WAIT_MS_MAX};
use leasehold_types::names::FeatureId;
use tokio::task::{AbortHandle, JoinSet};

use crate::client::EmbeddedClientState;
use crate::pending::ResultSender;
use crate::{ClientEvent, EventQueue, License, SdkError};

/// Identifies a checkout that was started. It is never 0.
pub type CheckoutTicket = u64;

/// A checkout that is within the limits.
#[derive(Debug)]
pub(crate) struct CheckoutRequest {
    tenant: String,
    features: Vec<(FeatureId, u64)>,
    options: CheckoutOptions,
}

/// Where the result of a checkout goes.
#[derive(Debug)]
pub(crate) enum Recipient {
    Caller(ResultSender<License>),
    EventQueue,
}

/// The checkouts of one client that have no result yet.
#[derive(Debug, Default)]
pub(crate) struct Checkouts {
    pending: HashMap<CheckoutTicket, PendingCheckout>,
    /// The requests that the I/O thread has not taken yet, oldest first.
    submitted: Vec<(CheckoutTicket, CheckoutRequest)>,
    last_ticket: CheckoutTicket,
}

#[derive(Debug)]
struct PendingCheckout {
    recipient: Recipient,
    /// `None` until the I/O thread has taken the request.
    task: Option<AbortHandle>,
}

type CheckoutOutcome = (CheckoutTicket, Result<Guard, SdkError>);

impl CheckoutRequest {
    /// Nodes check the same limits, but they return no clear error for a request that is far too
    /// large.
    pub(crate) fn new(
        tenant: &str,
        features: &[(&str, u64)],
        wait_ms: u64,
        build_date: Option<String>,
    ) -> Result<Self, SdkError> {
        if !(1..=FEATURES_PER_CHECKOUT_MAX).contains(&features.len()) {
            return Err(SdkError::Invalid(format!(
                "the checkout has {} features: expected 1 to {FEATURES_PER_CHECKOUT_MAX}",
                features.len()
            )));
        }
        if wait_ms > WAIT_MS_MAX {
            return Err(SdkError::Invalid(format!(
                "a wait of {wait_ms} ms is out of range: expected 0 to {WAIT_MS_MAX}"
            )));
        }
        let features = features
            .iter()
            .map(|(feature, units)| feature.parse::<FeatureId>().map(|feature| (feature, *units)))
            .collect::<Result<_, _>>()
            .map_err(|error| SdkError::Invalid(error.to_string()))?;
        Ok(Self {
            tenant: tenant.to_owned(),
            features,
            options: CheckoutOptions { wait_ms, build_date },
        })
    }

    async fn send(self, client: Client) -> Result<Guard, SdkError> {
        let mut features = [("", 0); FEATURES_PER_CHECKOUT_MAX];
        for (borrowed, (feature, units)) in features.iter_mut().zip(&self.features) {
            *borrowed = (feature.as_str(), *units);
        }
        Ok(client
            .checkout_for(&self.tenant, &features[..self.features.len()], self.options)
            .await?)
    }
}

impl Checkouts {
    /// Queues a request for [`run`], which the caller must then notify.
    pub(crate) fn submit(
        &mut self,
        request: CheckoutRequest,
        recipient: Recipient,
    ) -> CheckoutTicket {
        self.last_ticket += 1;
        self.pending.insert(self.last_ticket, PendingCheckout { recipient, task: None });
        self.submitted.push((self.last_ticket, request));
        self.last_ticket
    }

    /// Completes all checkouts with [`SdkError::Closed`]. Their requests go on, so that a license
    /// that is granted during the close is checked in: the close itself may have freed its units.
    pub(crate) fn close(&mut self, events: &EventQueue) {
        for (ticket, checkout) in self.pending.drain() {
            checkout.fail(ticket, SdkError::Closed, events);
        }
        events.wake();
    }

    fn spawn_submitted(&mut self, client: &Client, tasks: &mut JoinSet<CheckoutOutcome>) {
        for (ticket, request) in self.submitted.drain(..) {
            // A checkout that was canceled meanwhile is never sent.
            let Some(checkout) = self.pending.get_mut(&ticket) else { continue };
            let client = client.clone();
            checkout.task = Some(tasks.spawn(async move { (ticket, request.send(client).await) }));
        }
    }
}

impl PendingCheckout {
    fn fail(self, ticket: CheckoutTicket, error: SdkError, events: &EventQueue) {
        match self.recipient {
            Recipient::Caller(caller) => drop(caller.send(Err(error))),
            Recipient::EventQueue => {
                events.push(ClientEvent::Answered { ticket, answer: Err(error) })
            }
        }
    }
}

/// Completes a checkout with [`SdkError::Canceled`], unless it has completed already.
pub(crate) fn cancel(state: &EmbeddedClientState, ticket: CheckoutTicket) {
    let _ = state.with_open(|open| {
        if let Some(checkout) = open.checkouts.pending.remove(&ticket) {
            checkout.task.iter().for_each(AbortHandle::abort);
            checkout.fail(ticket, SdkError::Canceled, &state.events);
        }
    });
    state.events.wake();
}

/// Starts the submitted checkouts and delivers their results, until the runtime is dropped.
pub(crate) async fn run(state: Arc<EmbeddedClientState>) {
    let mut tasks = JoinSet::new();
    let mut outcomes = Vec::new();
    loop {
        tokio::select! {
            biased;
            Some(first) = tasks.join_next() => {
                let ready = std::iter::from_fn(|| tasks.try_join_next());
                // An aborted task has no outcome.
                outcomes.extend([first].into_iter().chain(ready).flatten());
                deliver(&state, &mut outcomes);
            }
            () = state.submitted.notified() => {
                let _ = state.with_open(|open| open.checkouts.spawn_submitted(&open.client, &mut tasks));
            }
        }
    }
}

/// Empties `outcomes`. If a checkout was canceled or the client was closed, the guard is dropped,
/// which checks it in.
fn deliver(state: &Arc<EmbeddedClientState>, outcomes: &mut Vec<CheckoutOutcome>) {
    let outcomes = outcomes.drain(..);
    let mut for_callers = Vec::new();
    // Queue the events under the lock, so that `close` can't close the event queue first.
    let _ = state.with_open(|open| {
        for (ticket, result) in outcomes {
            let Some(checkout) = open.checkouts.pending.remove(&ticket) else { continue };
            let answer = result.map(|guard| {
                let license = License::new(&guard, Arc::clone(state));
                open.guards.insert(guard.number(), guard);
                license
            });
            match checkout.recipient {
                Recipient::Caller(caller) => for_callers.push((caller, answer)),
                Recipient::EventQueue => {
                    state.events.push(ClientEvent::Answered { ticket, answer })
                }
            }
        }
    });
    // Wake the recipients without the lock, because they need it next. So does dropping a license
    // for which no caller waits.
    state.events.wake();
    for (caller, answer) in for_callers {
        let _ = caller.send(answer);
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::time::{Duration, Instant};

    use super::*;
    use crate::{ClientSettings, Deadlines, EmbeddedClient, Endpoint};

    const FEATURES: &[(&str, u64)] = &[("asr.tier1", 1)];

    #[test]
    fn canceling_drops_the_future_of_a_checkout() {
        let (_node, client) = client_of_silent_node();
        let ticket = client.start_checkout("", FEATURES, 60_000).unwrap();
        let task = running_task(&client);
        client.cancel(ticket);
        wait_for("the end of the task", || task.is_finished().then_some(()));
        let event = client.events().unwrap().next(Duration::ZERO).unwrap();
        assert!(matches!(
            event,
            Some(ClientEvent::Answered { answer: Err(SdkError::Canceled), .. })
        ));
        let _ = client.close(Duration::ZERO);
    }

    #[test]
    fn dropping_a_pending_result_drops_the_future_of_its_checkout() {
        let (_node, client) = client_of_silent_node();
        let pending = client.checkout("", FEATURES, 60_000).unwrap();
        let task = running_task(&client);
        drop(pending);
        wait_for("the end of the task", || task.is_finished().then_some(()));
        let _ = client.close(Duration::ZERO);
    }

    #[test]
    fn closing_answers_the_caller_and_lets_the_request_go_on() {
        let (_node, client) = client_of_silent_node();
        let pending = client.checkout("", FEATURES, 60_000).unwrap();
        let task = running_task(&client);
        let state = client.state().unwrap();
        state.with_open(|open| open.checkouts.close(&state.events)).unwrap();
        assert_eq!(pending.wait().unwrap_err(), SdkError::Closed);
        // The I/O thread runs its tasks in order, so it would have handled an abort before this.
        client.status().unwrap();
        assert!(!task.is_finished());
        let _ = client.close(Duration::ZERO);
    }

    #[test]
    fn closing_ends_a_start_check() {
        let (_node, client) = client_of_silent_node();
        let pending = client.check().unwrap();
        let _ = client.close(Duration::ZERO);
        assert_eq!(pending.wait().unwrap_err(), SdkError::Closed);
        assert_eq!(client.check().unwrap_err(), SdkError::Closed);
    }

    fn client_of_silent_node() -> (TcpListener, EmbeddedClient) {
        let node = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = node.local_addr().unwrap().to_string();
        let settings = ClientSettings {
            nodes: vec![Endpoint { address, site: String::new() }],
            deadlines: Deadlines { checkout_ms: 60_000, ..Deadlines::default() },
            ..ClientSettings::default()
        };
        (node, EmbeddedClient::open(&settings).unwrap())
    }

    fn running_task(client: &EmbeddedClient) -> AbortHandle {
        let state = client.state().unwrap();
        wait_for("the start of the task", || {
            state.with_open(|open| open.checkouts.pending.values().next()?.task.clone()).unwrap()
        })
    }

    fn wait_for<T>(description: &str, condition: impl Fn() -> Option<T>) -> T {
        let deadline = Instant::now() + Duration::from_secs(20);
        loop {
            if let Some(value) = condition() {
                return value;
            }
            assert!(Instant::now() < deadline, "timed out waiting for {description}");
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}
