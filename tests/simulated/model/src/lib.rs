//! An exhaustive model check of the lease protocol, with the `stateright` checker.
//!
//! The replicated *ledger* allocates license units to nodes. A node's *grantor* grants them to
//! *engines* while heartbeats renew its lease. When the lease ends, the ledger *freezes* the node's
//! units until all its checkouts must have expired. The model covers heartbeat, freeze, unfreeze,
//! and the three ways for a checkout to change nodes: reclaim, hand-over and substitution. It has
//! two nodes, two engines, and a leader that changes. Nodes stop, crash, restart and are
//! partitioned. Renewals and check-ins may arrive late.
//!
//! The checker visits every state within [`ModelBounds`]. The ledger, each node's applied times
//! and the allocator's decisions are the real code of `crates/rules`. Grantors and engines are simplified
//! models of the real ones. The number of events is limited, but not the time between them: an age
//! stops growing once a higher value would make no difference.
//!
//! | file | contents |
//! |---|---|
//! | `clocks` | ticks, and why wrong clocks need no states of their own |
//! | `state` | the state of the model at one moment |
//! | `protocol` | all kinds of steps, and the initial state |
//! | `grantor`, `checkout_moves`, `claims`, `log`, `faults` | the enabled steps, and their effects |
//! | `properties` | invariants that must hold in every state |
//! | `bounds` | how often each kind of event may occur |
//! | `opening` | fixed first steps of some checks |
//! | `mutation` | rules that are removed to test the checker |
//! | `transition` | how often each transition occurred |
//! | `unlimited` | a second, smaller model: units that survive a restart |
//! | `runner` | all checks, and their results |

mod bounds;
mod checkout_moves;
mod claims;
mod clocks;
mod faults;
mod grantor;
mod log;
mod mutation;
mod opening;
mod properties;
mod protocol;
pub mod runner;
mod state;
mod transition;
mod unlimited;

pub use bounds::{EventBudget, ModelBounds};
pub use mutation::ModelMutation;
pub use opening::ModelOpening;
pub use protocol::{LeaseModel, ModelStep};
pub use unlimited::{HolderBounds, HolderMutation};
