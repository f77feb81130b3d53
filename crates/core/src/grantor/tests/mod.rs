//! Tests of the grantor with a real ledger and a real allocator. `bench` has the helpers.

mod allocation_requests;
mod check_in;
mod client_limits;
mod denial_reasons;
mod denials;
mod harness;
mod invariants;
mod isolation;
mod lease;
mod merging;
mod operations;
mod operators;
mod queue;
mod running_calls;
mod simulator_regressions;
mod stale_catalog;
mod switch_pool;
mod timing_changes;
mod usage;
