//! Fuzz tests, written with proptest: the state machines must withstand whatever another node may
//! send, such as any command in any order, any number and any bytes.
//!
//! `ledger` fuzzes the Raft state machine, `allocator` the leader's logic, and `grantor` the part
//! of a node that serves checkouts. `arbitrary`, `cloud` and `failover` generate their input.
//!
//! The tests check that
//! * nothing panics,
//! * the ledger keeps its invariants after each command, and each state transition is a permitted
//!   one,
//! * two replicas that apply the same commands stay equal.
//!
//! Random ids rarely match anything that exists, so most input would be refused at the first check.
//! That is why some steps are *steered*: the test replaces their ids and sequence numbers with
//! valid ones from the current state.
//!
//! `make sim T=fuzz CASES=100000` sets how many cases each test runs. The default takes a few
//! seconds.

mod allocator;
mod arbitrary;
mod cloud;
mod failover;
mod grantor;
mod ledger;
mod tenants;

use proptest::test_runner::Config;

/// Runs as many cases as `make sim T=fuzz` requests, or else `default_cases`.
fn proptest_config(default_cases: u32) -> Config {
    // The variable is read when the tests are built, because nothing in this crate reads the
    // environment while it runs.
    let requested = option_env!("LEASEHOLD_FUZZ_CASES");
    let cases = requested
        .map_or(default_cases, |text| text.parse().expect("LEASEHOLD_FUZZ_CASES: a number"));
    Config { cases, failure_persistence: None, max_shrink_iters: 4_096, ..Config::default() }
}
