//! A test harness that runs a Leasehold cluster as processes on one machine. The demo, the
//! benchmark and the tests with real processes share it. Engines are the cluster's clients, which
//! check out units (licenses).
//!
//! ```text
//!  ClusterProcesses ── starts, kills ──▶ NodeProcess … (a NodeLayout each: files and ports)
//!                                           ▲ ▲ gRPC over TLS, perhaps through a ProxyMesh
//!  OperatorClient: bootstraps, joins … ─────┘ └── engines (SDK) ──▶ UseLog ──▶ UseSummary
//! ```
//!
//! | module | holds |
//! |---|---|
//! | [`ca`] | certificates, not for production |
//! | [`vendor`], [`license_node`] | a test vendor's signed licenses, and its server |
//! | [`cluster`], [`process`] | nodes as processes of this machine |
//! | [`layout`], [`ports`] | a node's configuration file, and where it listens |
//! | [`operator`] | an operator's requests to a node, and commands |
//! | [`engines`] | the load: engines whose phone lines make calls |
//! | [`use_log`], [`use_summary`] | what engines recorded, and whether too many units were in use |
//! | [`denials`], [`loads`] | which callers were denied although a unit was free, at each load |
//! | [`link`], [`wan`] | a network that can be cut, delayed or slowed |
//! | [`rng`] | a seeded random number generator |
//!
//! This crate needs the programs `leasehold` and `license-node`, and none of the crates that make
//! up a node.

pub mod ca;
pub mod cluster;
pub mod denials;
pub mod engines;
pub mod files;
pub mod layout;
pub mod license_node;
pub mod link;
pub mod loads;
pub mod operator;
pub mod ports;
pub mod process;
pub mod rng;
pub mod use_log;
pub mod use_summary;
pub mod vendor;
pub mod wan;
