//! A license-server node: actors, gRPC services, HTTP, and their wiring.
//!
//! | module | what it contains |
//! |---|---|
//! | [`node`] | a whole node, from data directory to listeners |
//! | `liveness` | ends a node in which a loop that granting needs hangs |
//! | `service_manager` | what the node reports to systemd |
//! | [`servers`] | which services each listener serves |
//! | [`member`] | a member of a cluster, without its listeners |
//! | [`services`] | gRPC services in front of the actors, for engines, operators and other nodes |
//! | `survey` | what operators ask all nodes: who holds licenses, and who was denied |
//! | `doctor` | network diagnostics: checks the paths to the other nodes and to the vendor |
//! | [`bootstrap`] | founding a cluster |
//! | [`membership`] | joining a cluster, and changing its members |
//! | [`announcer`] | what a node reports about itself to the cluster at each start |
//! | [`actors`] | grantor, allocator, vendor sync and others; [`actors::reach`] finds the leader |
//! | [`peers`] | connections and requests to the other nodes |
//! | `observations` | what a node observes in addition to its grantor, for its reports |
//! | `dependencies` | the things around a node that may fail by themselves, such as the resolver |
//! | `address_check` | checks that the addresses that a node announces lead to it |
//! | `retry` | repeats operators' orders until an election is over |
//! | [`http`] | metrics and health |
//! | [`config`] | the configuration file |
//!
//! A module uses only modules that are below it in this table, with two exceptions: the monitor
//! finds wrong clocks with `services::admin::clocks`, and both `services` and the monitor read
//! [`node::Certificates`].

pub mod actors;
mod address_check;
pub mod announcer;
pub mod bootstrap;
pub mod calendar;
pub mod config;
mod dependencies;
mod doctor;
mod host;
pub mod http;
mod liveness;
pub mod member;
pub mod membership;
pub mod node;
mod observations;
pub mod peers;
mod random;
mod removal_signal;
mod retry;
#[cfg(test)]
mod scale;
pub mod servers;
mod service_manager;
pub mod services;
mod survey;
pub mod testing;

pub use leasehold_consensus::EntrySkip;
pub use leasehold_storage::{StoredJournal, create_files_for_owner_only, read_usage};
use leasehold_tls as tls;
pub use node::{
    Certificates, Node, RunError, StartError, StartOptions, check_files, serve_as_removed,
};
