//! Describes a node that serves without a leader.

use leasehold_wire::v1;

use crate::{format_count, format_list, format_rough_duration};

/// The API's value for an autonomy without a time limit.
pub const UNLIMITED_AUTONOMY_MS: u64 = u64::MAX;

/// Whether new callers get licenses at an isolated node, and from which sets.
#[must_use]
pub fn describe_isolated_service(service: &v1::IsolatedService) -> String {
    if !service.obstacle.is_empty() {
        return format!(
            "this node has no leader, and only renews running calls: {}",
            service.obstacle
        );
    }
    let sets = format_list(service.sets.iter().map(|set| {
        let kind = if service.activated_sets.contains(set) { "backup set" } else { "set" };
        format!("{kind} {set}")
    }));
    let exception = match &service.exhausted_features[..] {
        [] => String::new(),
        features => format!(", but none of {}", format_list(features)),
    };
    let checkouts = format_count(service.checkouts, "running checkout");
    let free = format_count(service.free_units, "free unit");
    format!(
        "this node grants licenses without a leader, from {sets}. It has {checkouts} and {free}{exception}"
    )
}

/// What has to wait for a leader.
#[must_use]
pub fn describe_isolation_limits(service: &v1::IsolatedService) -> String {
    let deadline = match service.contact_left_ms {
        None | Some(0) => String::new(),
        Some(ms) => format!(
            ". Without a report, this node grants nothing new after {}",
            format_rough_duration(ms)
        ),
    };
    format!(
        "until there is a leader, you can't change sets, sites, nodes, the policy or the entitlement. No units \
         move between nodes, and the vendor gets no report{deadline}"
    )
}
