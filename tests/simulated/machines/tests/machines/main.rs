//! Integration tests of the state machines of `crates/rules`, through their public API: the replicated
//! *ledger* of license units, the leader's *allocator*, and the *grantors* that grant units to
//! engines at each node. The machines do no I/O, so these tests carry their messages and supply the
//! time.

mod clock;
mod cost_table;
mod costs;
mod fuzz;
mod golden;
mod many_tenants;
mod measured_cluster;
mod messages;
mod queues;
mod scale;
mod scenario;
mod scenarios;
