//! Tests of the desk with a real ledger and a real steward. `bench` has the helpers.

mod alone;
mod behind;
mod bench;
mod check_in;
mod crowd;
mod denials;
mod found;
mod invariants;
mod kept;
mod lease;
mod mend;
mod merging;
mod operations;
mod operators;
mod queue;
mod reasons;
mod retimed;
mod usage;
mod wants;
