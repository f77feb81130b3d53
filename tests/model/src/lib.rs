//! An exhaustive model of the lease protocol: heartbeat, freeze, unfreeze, reclaim, hand-over and
//! cover. It has two nodes, two engines, and a leader that changes. Nodes die, return and are cut
//! off.
//!
//! The checker (stateright) visits every state within [`ModelBounds`]. The ledger, the notes of the
//! nodes and the allocator's decisions are the real code of `core`. Grantors and engines are simplified
//! models of the real ones. The number of events is limited, but not the time between them: an age
//! stops growing when it makes no difference any more.
//!
//! | file | contents |
//! |---|---|
//! | `clocks` | ticks, and why wrong clocks need no states of their own |
//! | `state` | the state of the model at one moment |
//! | `protocol` | all kinds of steps, and the first state |
//! | `desk`, `claims`, `log`, `faults` | which steps are possible in a state, and their effects |
//! | `properties` | rules that must hold in every state |
//! | `bounds` | how often each kind of event may occur |
//! | `mutation` | rules that are removed to test the checker |
//! | `transition` | how often each transition occurred |
//! | `runner` | all checks, and their results |

mod bounds;
mod checkout_moves;
mod clocks;
mod faults;
mod grantor;
mod log;
mod mutation;
mod properties;
mod protocol;
pub mod runner;
mod state;
mod transition;

pub use bounds::{EventBudget, ModelBounds};
pub use mutation::ModelMutation;
pub use protocol::{LeaseModel, ModelStep};
