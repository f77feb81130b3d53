//! Short runs of the service simulation, which counts the callers that a fault costs. See
//! `leasehold_sim::service`.

use leasehold_sim::TO_THE_END;
use leasehold_sim::service::{CASES, missed_goals, run_many};

#[test]
#[ignore = "computes for long: make system-test"]
fn faults_cost_no_more_callers_than_their_goals_allow() {
    // Each case hits each of the three nodes.
    let summary = run_many(0..3 * CASES, TO_THE_END);
    summary.assert_no_failures();
    assert_eq!(missed_goals(&summary), [""; 0]);
}
