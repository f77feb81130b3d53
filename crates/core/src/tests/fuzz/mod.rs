//! Fuzz tests: the state machines must withstand whatever another node may send, such as any
//! command in any order, any number and any bytes.
//!
//! The tests check that
//! * nothing panics,
//! * the ledger keeps its invariants after each command, and the change from the former state is a
//!   permitted one,
//! * two replicas that apply the same commands stay the same.
//!
//! Random ids alone rarely belong to something that exists. So some steps are *steered*: the test
//! replaces their ids and numbers by those of the present state.
//!
//! `make sim T=fuzz CASES=100000` sets how many cases each test runs. The default takes some
//! seconds.

mod allocator;
mod arbitrary;
mod cloud;
mod failover;
mod grantor;
mod ledger;

use proptest::test_runner::Config;

/// The number of cases that `make sim T=fuzz` was asked for, or else `usual`.
fn proptest_config(usual: u32) -> Config {
    // The variable is read when the tests are built, because nothing in this crate reads the
    // environment while it runs.
    let asked = option_env!("LEASEHOLD_FUZZ_CASES");
    let cases = asked.map_or(usual, |text| text.parse().expect("LEASEHOLD_FUZZ_CASES: a number"));
    Config { cases, failure_persistence: None, max_shrink_iters: 4_096, ..Config::default() }
}
