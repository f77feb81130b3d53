//! An API compatibility test: a program written against the first release. It calls each function
//! that the crate exports, builds each struct with all of its fields, and matches each enum without
//! `_`. Programs like it must compile with every later version, so change nothing here.

use std::sync::Arc;

use leasehold_client::{
    CallError, CheckinError, CheckoutError, CheckoutOptions, Client, ClientConfig, ClientStatus,
    Connection, Deadlines, Denial, Endpoint, Guard, GuardState, InvalidConfig, Observer, Reason,
    Security, TlsFiles, Usage, Use, new_request_id,
};
use leasehold_clock::Clock;
use leasehold_proto::v1::{CheckinItem, CheckoutItem, CheckoutLine, EngineNode, RenewItem};

use crate::support::FakeNode;

struct Printer;

impl Observer for Printer {
    fn on_use(&self, event: &Use) {
        let _: (&u64, &u64) = match event {
            Use::Began { guard, lines: _, sent_ms: _, at_ms, valid_until_ms: _ }
            | Use::Extended { guard, at_ms, valid_until_ms: _ }
            | Use::Lapsed { guard, at_ms }
            | Use::Ended { guard, at_ms } => (guard, at_ms),
        };
    }
}

fn config(address: &str) -> ClientConfig {
    ClientConfig {
        endpoints: vec![Endpoint { address: address.to_owned(), site: "east".to_owned() }],
        learns_nodes: false,
        site: "east".to_owned(),
        security: Security::Plain,
        deadlines: Deadlines { connect_ms: 1_000, call_ms: 2_000, checkout_ms: 5_000 },
    }
}

#[tokio::test]
async fn a_program_of_the_first_release_compiles_and_works() {
    let node = FakeNode::start("one", 30_000).await;
    let config = config(&node.address);
    config.validate().unwrap();
    let client = Client::connect_with(&config, Clock::default(), Some(Arc::new(Printer))).unwrap();
    let options = CheckoutOptions { wait_ms: 100, build_date: Some("2026-12-01".to_owned()) };
    let license: Guard = client.checkout_with(&[("asr.tier1", 1)], options).await.unwrap();
    let _: (u64, Option<u64>) = (license.number(), license.deadline_ms());
    assert!(matches!(license.state(), GuardState::Active { valid_until_ms } if valid_until_ms > 0));
    let _: u64 = license.active().await;
    license.usage("asr.tier1", Usage { recognitions: 1, syntheses: 2, cpa_results: 3 });
    let ClientStatus { asking, active, lapsed, ending } = client.status().await;
    assert_eq!((asking, active, lapsed, ending), (0, 1, 0, 0));
    license.checkin().await.unwrap();
    let other = Client::connect(&config).unwrap().clone();
    drop(other.checkout(&[("asr.tier1", 1)]).await.unwrap());
    other.flush().await;
}

#[tokio::test]
async fn a_tool_of_the_first_release_compiles_and_works() {
    let node = FakeNode::start("one", 30_000).await;
    let connection: Connection = Connection::to_all(&config(&node.address)).unwrap().remove(0);
    assert_eq!(connection.address(), node.address);
    let item = CheckoutItem {
        request_id: new_request_id().unwrap().to_vec().into(),
        lines: vec![CheckoutLine { feature: "cpa".to_owned(), units: 1 }],
        ..CheckoutItem::default()
    };
    assert_eq!(connection.checkout(vec![item]).await.unwrap().len(), 1);
    assert_eq!(connection.renew(vec![RenewItem::default()]).await.unwrap().len(), 1);
    assert_eq!(connection.checkin(vec![CheckinItem::default()]).await.unwrap().len(), 1);
    let _: Vec<EngineNode> = connection.list_nodes().await.unwrap();
}

/// Compiled, and never called.
#[allow(dead_code, clippy::too_many_lines)]
async fn all_else(guard: Guard, state: GuardState) -> Result<(), InvalidConfig> {
    let _: u64 = guard.lapsed().await;
    let files = TlsFiles {
        ca: "ca.pem".into(),
        identity: Some(("engine.pem".into(), "engine-key.pem".into())),
        server_name: Some("license.example".to_owned()),
    };
    match Security::Tls(files) {
        Security::Plain | Security::Tls(_) => {}
    }
    let denial = Denial {
        reason: Reason::Exhausted,
        retry_after_ms: 1,
        feature: None,
        units_in_use: 1,
        units_frozen: 0,
        units_entitled: 1,
        fault: Some(("lines".to_owned(), "1 to 6".to_owned())),
    };
    match state {
        GuardState::Active { valid_until_ms: _ }
        | GuardState::Lapsed { since_ms: _, denied: _ } => {}
    }
    match CheckoutError::Denied(denial.clone()) {
        CheckoutError::Denied(_)
        | CheckoutError::Unavailable { tried_for_ms: _, last: _ }
        | CheckoutError::Overloaded { most: _ }
        | CheckoutError::Stopped => {}
    }
    match CheckinError::Denied(denial.clone()) {
        CheckinError::Denied(_) | CheckinError::Unavailable { last: _ } | CheckinError::Stopped => {
        }
    }
    let _ = CallError {
        address: "east-1.example:7400".to_owned(),
        code: tonic::Code::Unavailable,
        was_not_done: true,
        detail: String::new(),
    };
    match denial.reason {
        Reason::Unspecified
        | Reason::Exhausted
        | Reason::NoEntitlement
        | Reason::NotEntitled
        | Reason::Quota
        | Reason::ContractEnded
        | Reason::MaintenanceEnded
        | Reason::ContactLapsed
        | Reason::CutOff
        | Reason::Draining
        | Reason::Quarantined
        | Reason::NotReady
        | Reason::ReceiptInvalid
        | Reason::ReceiptExpired
        | Reason::RequestReused
        | Reason::BadRequest => {}
    }
    match (InvalidConfig::EndpointCount { count: 0 }) {
        InvalidConfig::EndpointCount { count: _ }
        | InvalidConfig::Address { address: _ }
        | InvalidConfig::RepeatedAddress { address: _ }
        | InvalidConfig::Deadline { name: _, value: _ }
        | InvalidConfig::Tls(_)
        | InvalidConfig::ServerName { name: _ }
        | InvalidConfig::Random(_) => {}
    }
    Ok(())
}
