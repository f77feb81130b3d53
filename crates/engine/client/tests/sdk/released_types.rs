//! An API compatibility test for release 0.3.0. It builds each struct with all of its fields, and
//! matches each enum without `_`. `released.rs` and `released_book.rs` have the SDK's older types.
//! Programs like it must compile with every later version, so change nothing here.

use leasehold_client::machine::{
    CheckoutTerms, ClientMachine, FailureReport, MachineTimeouts, Router, RpcFailure, RpcItems,
};
use leasehold_client::{Denial, PemSource, PolicyRule, TlsSources, UnknownFeature};
use leasehold_proto::v1;

#[expect(clippy::type_complexity, reason = "a literal has an argument for each field")]
mod generated_types {
    use std::collections::HashMap;

    use leasehold_proto::{internal, v1};
    use tonic::codegen::Bytes;

    include!("../../../../../tests/releases/3-4f93cfe5/literals.rs.in");
}

#[test]
fn a_program_that_drives_the_machine_of_release_0_3_compiles_and_works() {
    let timeouts = MachineTimeouts { call_ms: 2_000, checkout_ms: 5_000 };
    let mut machine = ClientMachine::new(timeouts, Router::new(&[true], 2_000, 1), 1);
    let lines = vec![v1::CheckoutLine { feature: "cpa".to_owned(), units: 2 }];
    let terms = CheckoutTerms { lines: lines.clone(), wait_ms: 0, build_date: String::new() };
    let key = machine.checkout_for(0, "acme".to_owned(), terms).unwrap();
    let rpc = machine.take_calls().remove(0);
    let RpcItems::Checkout(items) = rpc.items else { panic!("{rpc:?}") };
    assert_eq!((&items[0].lines, items[0].tenant.as_str()), (&lines, "acme"));

    machine.on_call_ended(1, rpc.id, Err(RpcFailure { was_not_done: true, detail: String::new() }));
    machine.cancel(key);
    assert_eq!(machine.take_calls_to_abort().count(), 0);
    let FailureReport { failures, has_omissions, node } = machine.failure_report(2).unwrap();
    let _: &v1::EngineFailure = &failures[0];
    machine.on_failures_reported(&FailureReport { failures, has_omissions, node });
    assert!(!machine.has_failures());
}

#[test]
fn a_released_message_becomes_a_denial() {
    let denied = v1::Denied { rule: PolicyRule::TooOld.into(), ..v1::Denied::default() };
    assert_eq!(Denial::from(denied).rule(), Some(PolicyRule::TooOld));
}

/// Compiled, and never called.
#[expect(dead_code)]
fn remaining_names(ca: PemSource) -> (TlsSources, UnknownFeature) {
    match &ca {
        PemSource::File(_) | PemSource::Bytes(_) => {}
    }
    let sources = TlsSources { ca, identity: None, server_name: None };
    (sources, UnknownFeature { feature: String::new(), known: String::new() })
}
