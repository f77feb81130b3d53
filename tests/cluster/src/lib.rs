//! Clusters of real `leasehold serve` processes, and engines that keep their own record of use.
//!
//! ```text
//!  Cluster ── spawns, kills, pauses ──▶ NodeProcess … (one data directory, config and log each)
//!     │                                    ▲ gRPC over TLS
//!     └─ engine_config ─▶ Engines (SDK) ───┘
//!                            └─ Witness ─▶ Record ─▶ assert_clean
//! ```
//!
//! Tests judge a run only by the [`Record`](leasehold_rig::record::Record): the intervals in which
//! engines validly used units, on the engines' own clock. What nodes report proves nothing here.

mod access;
pub mod chaos;
mod cli;
mod cluster;
mod command;
mod disk;
mod engines;
mod enrolled;
mod http;
mod namespaces;
mod operator;
mod process;
mod release;
mod shape;
pub mod surroundings;
mod verdict;
mod wait;
mod wires;

pub use cli::{Output, leasehold, leasehold_as_engine, leasehold_at_engines, order};
pub use cluster::Cluster;
pub use command::run;
pub use disk::Disk;
pub use engines::{Denials, Engines, Habits, Waits};
pub use enrolled::{SOLD, enrol, enrolled};
pub use http::{get, metric, value_of};
pub use leasehold_rig::layout::{Layout, Ports};
pub use leasehold_rig::process::NodeProcess;
pub use operator::vendor;
pub use process::{
    Refusal, cpu_time, exit, expect_refusal, expect_refusal_with, program, program_command,
};
pub use release::{Answers, REQUIRED, Release, differences};
pub use shape::{Shape, Wires};
pub use verdict::{assert_clean, assert_none_lost, assert_not_over_issued};
pub use wait::{pass_time, pass_ttl, until, until_begun, until_running};
