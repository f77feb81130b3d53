//! The checkouts in flight, with one queue to the I/O thread and one back.
//!
//! ```text
//!  any thread ── Client::submit ──▶ the client's task, with its state machine
//!      ▲                                     │
//!      └────── Recipient ◀── deliver ────────┘
//! ```

use std::collections::HashMap;
use std::sync::Arc;

use leasehold_client::{CheckoutResult, CheckoutTicket, ResultSink};
use leasehold_types::limits::{FEATURES_PER_CHECKOUT_MAX, WAIT_MS_MAX};
use leasehold_types::names::FeatureId;

use crate::client::EmbeddedClientState;
use crate::pending::ResultSender;
use crate::{ClientEvent, EventQueue, License, SdkError};

/// What an engine asks for.
#[derive(Clone, Copy, Debug, Default)]
pub struct CheckoutRequest<'a> {
    /// Each feature's name and its number of units. The engine gets all of them or none.
    pub features: &'a [(&'a str, u64)],
    /// Empty: the client's default tenant.
    pub tenant: &'a str,
    /// How long the request may wait for units to become free.
    pub wait_ms: u64,
    /// The engine has a fallback.
    pub is_optional: bool,
}

/// Where the result of a checkout goes.
#[derive(Debug)]
pub(crate) enum Recipient {
    Caller(ResultSender<License>),
    EventQueue,
}

/// The checkouts of one client that have no result yet.
pub(crate) type Checkouts = HashMap<CheckoutTicket, Recipient>;

/// Nodes check the same limits, but they return no clear error for a request that is far too large.
pub(crate) fn check_limits(features: &[(&str, u64)], wait_ms: u64) -> Result<(), SdkError> {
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
    for (feature, _) in features {
        feature.parse::<FeatureId>().map_err(|error| SdkError::Invalid(error.to_string()))?;
    }
    Ok(())
}

impl Recipient {
    fn fail(self, ticket: CheckoutTicket, error: SdkError, events: &EventQueue) {
        match self {
            Self::Caller(caller) => drop(caller.send(Err(error))),
            Self::EventQueue => events.push(ClientEvent::Answered { ticket, answer: Err(error) }),
        }
    }
}

/// Completes all checkouts with [`SdkError::Closed`]. Their requests go on, so that a license that is
/// granted during the close is checked in: the close itself may have freed its units.
pub(crate) fn close(checkouts: &mut Checkouts, events: &EventQueue) {
    for (ticket, recipient) in checkouts.drain() {
        recipient.fail(ticket, SdkError::Closed, events);
    }
    events.wake();
}

/// Completes a checkout with [`SdkError::Canceled`], unless it has completed already.
pub(crate) fn cancel(state: &EmbeddedClientState, ticket: CheckoutTicket) {
    let _ = state.with_open(|open| {
        if let Some(recipient) = open.checkouts.remove(&ticket) {
            open.client.cancel(ticket);
            recipient.fail(ticket, SdkError::Canceled, &state.events);
        }
    });
    state.events.wake();
}

impl ResultSink for EmbeddedClientState {
    /// If a checkout was canceled or the client was closed, the guard is dropped, which checks it in.
    fn deliver(self: Arc<Self>, results: &mut Vec<(CheckoutTicket, CheckoutResult)>) {
        let mut for_callers = Vec::new();
        // Queue the events under the lock, so that `close` can't close the event queue first.
        let _ = self.with_open(|open| {
            for (ticket, result) in results.drain(..) {
                let Some(recipient) = open.checkouts.remove(&ticket) else { continue };
                let answer = result.map_err(SdkError::from).map(|guard| {
                    let license = License::new(&guard, Arc::clone(&self));
                    open.guards.insert(guard.number(), guard);
                    license
                });
                match recipient {
                    Recipient::Caller(caller) => for_callers.push((caller, answer)),
                    Recipient::EventQueue => {
                        self.events.push(ClientEvent::Answered { ticket, answer })
                    }
                }
            }
        });
        // Wake the recipients without the lock, because they need it next. So does dropping a license
        // for which no caller waits.
        self.events.wake();
        for (caller, answer) in for_callers {
            let _ = caller.send(answer);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::time::{Duration, Instant};

    use super::*;
    use crate::{ClientSettings, Deadlines, EmbeddedClient, Endpoint};

    const REQUEST: CheckoutRequest<'_> = CheckoutRequest {
        features: &[("asr.tier1", 1)],
        tenant: "",
        wait_ms: 60_000,
        is_optional: false,
    };

    #[test]
    fn canceling_ends_the_request_of_a_checkout() {
        let (_node, client) = client_of_silent_node();
        let ticket = client.start_checkout(REQUEST).unwrap();
        assert_eq!(client.status().unwrap().asking, 1);
        client.cancel(ticket);
        wait_until_nothing_is_asked(&client);
        let events = std::iter::from_fn(|| client.events().unwrap().next(Duration::ZERO).unwrap());
        let answers = events.filter_map(|event| match event {
            ClientEvent::Answered { answer, .. } => Some(answer.unwrap_err()),
            ClientEvent::Changed { .. }
            | ClientEvent::CheckinEnded { .. }
            | ClientEvent::Logged { .. } => None,
        });
        assert_eq!(answers.collect::<Vec<_>>(), [SdkError::Canceled]);
        let _ = client.close(Duration::ZERO);
    }

    #[test]
    fn dropping_a_pending_result_ends_the_request_of_its_checkout() {
        let (_node, client) = client_of_silent_node();
        let pending = client.checkout(REQUEST).unwrap();
        assert_eq!(client.status().unwrap().asking, 1);
        drop(pending);
        wait_until_nothing_is_asked(&client);
        let _ = client.close(Duration::ZERO);
    }

    #[test]
    fn closing_answers_the_caller_and_lets_the_request_go_on() {
        let (_node, client) = client_of_silent_node();
        let pending = client.checkout(REQUEST).unwrap();
        let state = client.shared().unwrap();
        state.with_open(|open| close(&mut open.checkouts, &state.events)).unwrap();
        assert_eq!(pending.wait().unwrap_err(), SdkError::Closed);
        assert_eq!(client.status().unwrap().asking, 1);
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

    fn wait_until_nothing_is_asked(client: &EmbeddedClient) {
        let deadline = Instant::now() + Duration::from_secs(20);
        while client.status().unwrap().asking > 0 {
            assert!(Instant::now() < deadline, "the request has not ended");
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}
