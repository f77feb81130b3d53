//! End-to-end tests with real processes. Nodes are killed, paused, partitioned and misconfigured,
//! while engines (the programs that need licenses) record whether they keep them.
//!
//! Each module tests one topic. The harness that starts clusters and engines is this package's
//! library, `leasehold_cluster_tests`.

#![allow(clippy::unwrap_used, clippy::print_stdout)] // Clippy exempts tests, but not their helpers.

mod alerts;
mod autonomy;
mod backups;
mod bad_config;
mod bad_directory;
mod bad_entitlement;
mod bad_request;
mod balancer;
mod burst;
mod callers;
mod chaos;
mod conformance;
mod connections;
mod contention;
mod corrections;
mod customer_year;
mod dashboard;
mod dead_node;
mod discovery;
mod doctor;
mod examples;
mod exchange;
mod formation;
mod golden_status;
mod hangs;
mod identity;
mod impostors;
mod killed_vendor;
mod license_node;
mod manual;
mod many_calls;
mod members;
mod mixed_versions;
mod node_ids;
mod nodejs_engine;
mod office_api;
mod one_node;
mod operator_output;
mod operators;
mod other_tools;
mod overload;
mod paging;
mod partitions;
mod paused_node;
mod planned_stops;
mod private_files;
mod prometheus;
mod recovery;
mod released;
mod removed_container;
mod renewed_certificates;
mod restarts;
mod restored_vendor;
mod returning_site;
mod reverse_proxy;
mod scripts;
mod sdks;
mod service;
mod service_manager;
mod sites;
mod start_check;
mod strangers;
mod suppression;
mod surroundings;
mod tenant_usage;
mod tenants;
mod three_nodes;
mod two_sites;
mod unlimited_recovery;
mod upgrade;
mod usage;
mod vendor_connectivity;
mod vendor_office;
mod vendor_proof;
mod vendor_proof_load;
mod vendor_proxy;
mod wan;
mod witness;
mod wrong_address;
mod wrong_clock;
