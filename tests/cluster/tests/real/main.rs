//! Tests with real processes. Nodes are killed, paused, cut off and misconfigured, and engines
//! record whether they keep their licenses.

#![allow(clippy::unwrap_used, clippy::print_stdout)] // Clippy exempts tests, but not their helpers.

mod alerts;
mod autonomy;
mod bad_config;
mod bad_directory;
mod bad_entitlement;
mod bad_request;
mod chaos;
mod connections;
mod corrections;
mod dead_node;
mod doctor;
mod examples;
mod exchange;
mod identity;
mod impostors;
mod killed_vendor;
mod license_node;
mod many_calls;
mod members;
mod mixed_versions;
mod nodejs_engine;
mod one_node;
mod operators;
mod other_tools;
mod overload;
mod partitions;
mod paused_node;
mod planned_stops;
mod pool;
mod prometheus;
mod readme;
mod released;
mod removed_container;
mod renewed_certificates;
mod restarts;
mod restored_vendor;
mod returning_site;
mod reverse_proxy;
mod sdks;
mod service_manager;
mod sites;
mod states;
mod strangers;
mod three_nodes;
mod told;
mod upgrade;
mod usage;
mod vendor_proxy;
mod wan;
mod ways_to_the_vendor;
mod wrong_address;
mod wrong_clock;
mod year;
