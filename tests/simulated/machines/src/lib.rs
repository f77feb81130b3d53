//! A cluster of the state machines of `crates/rules` in one thread and in simulated time, and the parts
//! that all simulations share.
//!
//! | file | contents |
//! |---|---|
//! | `cluster` | [`MemoryCluster`]: its machines, disks and processes, and the requests between these |
//! | `driver` | [`ClusterDriver`]: delivers messages, and performs the effects of the state machines |
//! | `fixed` | [`FixedDelayDriver`]: messages and commits that take a fixed time |
//! | `requests` | what engines and nodes send, and which method of a state machine takes it |
//! | `commands` | keys, license sets and the operators' commands |
//! | `clock`, `queue` | clocks with drift; events in the order of their time |
//!
//! The cluster has no engines. Each user sends requests to the grantors, takes their answers, and injects
//! the faults:
//!
//! | user | driver | adds |
//! |---|---|---|
//! | `tests/machines/scenario` | fixed delays | text commands and their output |
//! | `tests/machines/measured_cluster.rs` | fixed delays | the CPU time of each state machine |
//! | `testbed` in `tests/simulated/sim` | fixed delays | the gRPC API, engines, elections, mutations |
//! | `SimWorld` in `tests/simulated/sim` | its own | random delays and faults, a replica at each node, checkers |

pub mod clock;
mod cluster;
pub mod commands;
mod driver;
mod fixed;
mod queue;
mod requests;

pub use cluster::{
    AwaitedResponse, ClusterMachine, ClusterProcess, MachineIndex, MemoryCluster, NodeRole,
    ProcessIndex,
};
pub use driver::{ClusterDriver, LeaderTerm};
pub use fixed::{
    ClusterDelays, ClusterHooks, ClusterSetup, FixedDelayDriver, MachineHost, MachineLink,
    tick_if_due,
};
pub use queue::EventQueue;
pub use requests::{
    EngineRequest, GrantorRequest, LeaderRequest, NodeRequest, NodeResponse, PeerRpc,
};
