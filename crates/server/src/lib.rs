//! A running license server. This crate wires `leasehold-node`, `leasehold-admin` and
//! `leasehold-dashboard` to listeners, starts them, and shuts them down in order.
//!
//! | module | what it contains |
//! |---|---|
//! | `node` | start and shutdown of a [`Node`], from data directory to listeners |
//! | `routes` | which services each listener serves |
//! | `liveness` | a watchdog that aborts the process if an essential event loop hangs |
//! | `service_manager` | what the node reports to systemd |

mod liveness;
mod node;
mod routes;
mod service_manager;

pub use leasehold_admin::http::Telemetry;
pub use leasehold_consensus::EntrySkip;
pub use leasehold_node::certificates::Certificates;
pub use leasehold_node::config;
pub use leasehold_storage::{StoredJournal, create_files_for_owner_only, read_usage};
pub use node::{Node, RunError, StartError, StartOptions, check_files, serve_as_removed};
