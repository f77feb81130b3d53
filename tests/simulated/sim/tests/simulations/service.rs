//! Short runs of the service simulation, which counts the callers that a fault costs. See
//! `leasehold_sim::service`.

use leasehold_sim::service::{CASES, missed_goals, run_many};
use leasehold_sim::{SeedReport, TO_THE_END};

#[test]
#[ignore = "computes for long: make system-test"]
fn faults_cost_no_more_callers_than_their_goals_allow() {
    // Each case hits each of the three nodes.
    let summary = run_many(0..3 * CASES, TO_THE_END);
    let mut failures = missed_goals(&summary);
    failures.extend(summary.failures.iter().map(SeedReport::describe_failure));
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
