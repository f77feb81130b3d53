//! A running license server. This crate wires `leasehold-node`, `leasehold-admin` and
//! `leasehold-dashboard` to listeners, starts them, and shuts them down in order.
//!
//! | module | what it contains |
//! |---|---|
//! | `node` | start and shutdown of a [`Node`], from data directory to listeners |
//! | `routes` | which services each listener serves |
//! | `liveness` | a watchdog that aborts the process if an essential event loop hangs |
//! | `service_manager` | what the node reports to systemd |

mod cluster_check;
mod liveness;
mod node;
mod routes;
mod service_manager;

/// What `leasehold recover` needs to coordinate a recovery.
pub mod recovery {
    pub use leasehold_admin::service::recovery::wire;
    pub use leasehold_leader::recovery::{
        RecoveryChoice, RecoveryId, RecoveryPlan, RecoveryRequest, RecoveryStep, SurvivorState,
    };
    pub use leasehold_ledger::RecoveryMode;
    pub use leasehold_ledger::time::LOST_CHECKOUT_TTL_MS;
    pub use leasehold_node::recovery::{
        CoordinatorError, SurvivorLink, frees_unlimited, inspect_and_plan, recover,
    };
}

pub use leasehold_admin::http::Telemetry;
pub use leasehold_consensus::{Backup, EntrySkip};
pub use leasehold_node::certificates::Certificates;
pub use leasehold_node::observations::Observations;
pub use leasehold_node::{backups, config, secret_check};
pub use leasehold_storage::{
    ReportSpool, StoredJournal, check_ownership, create_files_for_owner_only, read_usage,
    set_aside_removed_node,
};
pub use node::{
    Node, RunError, StartError, StartOptions, StatedOrigin, check_files, check_restore,
    has_older_secret, restore_backup, serve_as_removed,
};
pub use service_manager::notify_address;
