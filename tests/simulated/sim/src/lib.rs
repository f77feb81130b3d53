//! Deterministic simulation testing of a whole cluster with its engines (the programs that check
//! out licenses). The simulator drives the real state machines of `crates/rules`: the replicated ledger,
//! the grantors that grant units to engines, and the leader's allocator, which allocates units to
//! nodes. Everything runs in one thread. Only the simulator knows the true time.
//!
//! The seed determines everything: the cluster, its clocks, its network and its faults. Equal seeds
//! give equal runs.
//!
//! | file | contents |
//! |---|---|
//! | `plan`, `fault` | the cluster and the faults that follow from a seed |
//! | `world`, `event` | the loop and its queue |
//! | `process` | the driver of the cluster of `leasehold_machines`, which has the machines and processes |
//! | `network`, `raft`, `leader` | messages; an abstract replicated log; how each process applies it, and leads |
//! | `wake`, `deadlines` | when processes wake, and when they must have answered |
//! | `engine`, `engine_responses`, `last_renewal`, `roaming` | an engine that follows the API's rules in code of its own |
//! | `sdk` | the SDK's real state machine beside it |
//! | `fault_injection`, `lasting_faults` | injecting faults, and leaving some in place |
//! | `final_check` | the check after the last fault |
//! | `members`, `entitlements` | membership changes; entitlements |
//! | `checks`, `lease_checks`, `claim_checks` | invariants that must hold at any time |
//! | `checkers`, `health` | the guarantees, as engines see them; which faults affect a machine |
//! | `failover` | operators' orders for sites and backup sets, and when a set must be active |
//! | `waiters` | waiting requests, which must not be denied idle units |
//! | `event_counts`, `coverage` | counts of each kind of event, and the kinds that must occur |
//! | `mutation`, `*_mutations` | rules that are removed to test the simulator |
//! | `tenants` | policies and evictions among the faults, with their checks and scenarios |
//! | `two_sites` | unlimited autonomy among the faults, with its checks |
//! | `metering` | a simulation of billed usage, which must be counted once |
//! | `vendor` | a simulation of 200 days with a vendor that can't always be reached |
//! | `crowd` | a simulation of many features and calls, with the real SDK in the engines |
//! | `service` | a simulation that counts the callers whom a fault costs their license |
//! | `life` | a simulation of two data centers through renewals, purchases and maintenance |
//! | `history_check` | a simulation that compares the cluster's numbers with what engines saw |
//! | `testbed` | the same cluster with fixed delays and simpler engines, on which `crowd`, `service`, `life`, `history_check` and the scenarios run |
//! | `runner`, `results` | many seeds on all cores, and their results |
//!
//! **Not simulated:** Raft, whose guarantees are assumed; disks; wire formats.

mod call_mutations;
mod checkers;
mod checks;
mod claim_checks;
mod coverage;
pub mod crowd;
mod deadlines;
mod engine;
mod engine_responses;
mod entitlements;
mod event;
mod event_counts;
mod failover;
mod fault;
mod fault_injection;
mod final_check;
mod health;
pub mod history_check;
mod last_renewal;
mod lasting_faults;
mod leader;
mod lease_checks;
pub mod life;
mod members;
mod message_mutations;
mod metering;
mod mutation;
mod network;
mod plan;
mod process;
mod raft;
pub mod results;
mod rng;
mod roaming;
mod runner;
mod sdk;
pub mod service;
mod tenants;
mod testbed;
mod timing_mutations;
mod trace;
mod two_sites;
pub mod vendor;
mod waiters;
mod wake;
mod world;

pub use coverage::{missing_kinds, unknown_kinds};
pub use event_counts::EventCounts;
pub use mutation::Mutation;
pub use plan::FIRST_DENSE_SEED;
pub use runner::{
    MAX_SEEDS, SeedProgressFn, SeedReport, SeedsSummary, TO_THE_END, digest, find_detecting_seed,
    measure_detection, run, run_many, run_metering_many, run_tenants_many, run_traced,
    run_two_sites_many,
};
pub use tenants::FIRST_TENANT_SEED;
pub use two_sites::FIRST_TWO_SITE_SEED;
