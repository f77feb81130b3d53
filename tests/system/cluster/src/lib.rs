//! The harness for end-to-end tests. It runs clusters of real `leasehold serve` processes, and
//! simulated engines (licensed programs) that check out units through the SDK.
//!
//! ```text
//!  Cluster ── spawns, kills, pauses ──▶ NodeProcess … (one data directory, config and log each)
//!     │                                    ▲ gRPC over TLS
//!     └─ engine_config ─▶ EngineGroup ─────┘
//!                            └─▶ UseLog ─▶ assert_no_loss_or_over_issue
//! ```
//!
//! Tests check safety only against the [`UseLog`](leasehold_local_cluster::use_log::UseLog): the
//! intervals in which engines held valid units, on the engines' own clock. They don't trust what
//! the nodes report.
//!
//! [`chaos`] injects random faults into such a cluster. [`surroundings`] breaks the services that
//! nodes depend on, and [`RecordedRelease`] checks compatibility with earlier releases. The
//! [`history_check`] compares the numbers that operators see with the use log.

mod assertions;
mod certified;
pub mod chaos;
mod cli;
mod clients;
mod cluster;
mod command;
mod dashboard;
mod denials;
mod disk;
mod engine_log;
mod enrolled;
pub mod history_check;
mod http;
pub mod manual;
mod namespaces;
mod network;
mod operator;
pub mod phone_lines;
mod policy;
mod power;
mod process;
mod release;
mod settings;
mod slow_syncs;
mod support_bundle;
pub mod surroundings;
mod wait;

pub use assertions::{
    assert_no_loss_or_over_issue, assert_none_lost, assert_not_over_issued,
    assert_not_over_issued_together,
};
pub use certified::vendor_keys;
pub use cli::{CliOutput, run_admin, run_cli, run_engine_cli, run_engine_cli_as, run_offline_cli};
pub use clients::request_units;
pub use cluster::Cluster;
pub use command::{assert_installed, compile_preload_library, run_command};
pub use dashboard::Dashboard;
pub use denials::{DenialBound, DenialChecker, RESUMPTION_MS};
pub use disk::LoopDisk;
pub use enrolled::{SOLD_UNITS, enroll, start_enrolled};
pub use http::{fetch_metric, http_get, parse_metric};
pub use leasehold_local_cluster::engines::{CallPattern, EngineGroup, RedialPolicy};
pub use leasehold_local_cluster::layout::{NodeLayout, NodePorts};
pub use leasehold_local_cluster::process::NodeProcess;
pub use operator::vendor_key;
pub use process::{
    ChildGuard, StartupFailure, cpu_time, exit, expect_startup_failure,
    expect_startup_failure_with, leasehold_program, memory_mib, node_command,
};
pub use release::{
    ProgramInterface, REQUIRED_PREFIX, RecordedRelease, RunningRelease, UnpackedRelease,
    differences, released_programs,
};
pub use settings::{ClusterSettings, NetworkMode};
pub use slow_syncs::HANGING_SYNC;
pub use support_bundle::collect_support_bundle;
pub use wait::{
    sleep_checkout_ttl, sleep_for, wait_for_running_calls, wait_for_started_calls, wait_until,
};
