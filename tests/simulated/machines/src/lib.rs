//! A cluster of the state machines of `crates/rules` in one thread and in simulated time, and the parts
//! that all simulations share.
//!
//! | file | contents |
//! |---|---|
//! | `cluster` | [`MemoryCluster`]: its machines, their disks and timers, and the leader |
//! | `network` | its messages and its log |
//! | `requests` | what engines and nodes send, and which method of a state machine takes it |
//! | `commands` | keys, license sets and the operators' commands |
//! | `clock`, `queue` | clocks with drift; events in the order of their time |
//!
//! The cluster has no engines. A *driver* sends requests to the grantors, takes their answers, and injects
//! the faults:
//!
//! | driver | adds |
//! |---|---|
//! | `tests/machines/scenario` | text commands and their output |
//! | `tests/machines/measured_cluster.rs` | the CPU time of each state machine |
//! | `testbed` in `tests/simulated/sim` | the gRPC API, engines, elections, mutations |

pub mod clock;
mod cluster;
pub mod commands;
mod network;
mod queue;
mod requests;

pub use cluster::{
    ClusterHooks, ClusterMachine, ClusterSetup, MachineIndex, MemoryCluster, NodeRole, tick_if_due,
};
pub use network::{ClusterDelays, MachineLink};
pub use queue::EventQueue;
pub use requests::{EngineRequest, GrantorRequest, LeaderRequest, NodeRequest, RequestSender};
