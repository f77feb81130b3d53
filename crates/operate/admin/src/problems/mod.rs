//! The rules for problems that only a node can see, because they need the ledger or the nodes' reports. Each
//! condition has one rule, which words its [`Problem`] with the nodes' names. The status carries them to `leasehold
//! status` and the dashboard, which add those of [`leasehold_health`]. Previews use some of the rules, too.

pub(crate) mod access;
pub(crate) mod clocks;
mod fault_tolerance;
mod hosts;
pub(crate) mod layout;
pub(crate) mod licenses;
pub(crate) mod members;
pub(crate) mod overrides;
pub(crate) mod recovery;
pub(crate) mod sets;
pub(crate) mod tenants;

use leasehold_health::Problem;
use leasehold_ledger::Replica;
use leasehold_node::certificates::Certificates;
use leasehold_wire::v1;

use crate::service::status::StatusSources;

/// `status` is complete, except for these problems.
pub(crate) fn collect(
    replica: &Replica,
    sources: &StatusSources,
    certificates: &Certificates,
    status: &v1::StatusResponse,
) -> Vec<Problem> {
    let ledger = &replica.ledger;
    let StatusSources { node, now, raft, reports, calendar, .. } = sources;
    let live = sources.live_reports(ledger).reports;
    let has_leader = sources.leader.is_some();
    let mut problems = recovery::collect(replica, sources);
    problems.extend(licenses::collect(ledger, calendar, has_leader));
    problems.extend(sets::collect(ledger));
    problems.extend(members::withheld_units(status));
    problems.extend(overrides::collect(replica, *now));
    problems.extend(members::collect(ledger, raft, &live));
    problems.extend(layout::collect(ledger, raft));
    problems.extend(layout::weakened_failover(ledger, raft, &live, has_leader));
    problems.extend(tenants::collect(ledger));
    problems.extend(tenants::undeclared_tenants(ledger, live.values().copied()));
    problems.extend(clocks::collect(replica, *now, reports));
    problems.extend(access::node_certificates(ledger, *node, certificates, reports));
    problems.extend(access::collect(ledger, &sources.access_reports(ledger)));
    problems.extend(hosts::failing_dependencies(ledger, *node, &sources.failing_dependencies));
    problems.extend(hosts::collect(ledger, *node, &live));
    problems.extend(layout::sites_served_elsewhere(ledger, &live));
    problems.extend(fault_tolerance::check(ledger, status));
    problems
}

#[cfg(test)]
fn joined(problems: impl IntoIterator<Item = Problem>) -> String {
    problems.into_iter().map(|problem| problem.message()).collect()
}
