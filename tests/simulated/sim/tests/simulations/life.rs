//! Short runs of the simulation of two data centers through their ordinary life. See `leasehold_sim::life`.

use leasehold_sim::life::run_many;
use leasehold_sim::{SeedReport, TO_THE_END};

#[test]
#[ignore = "computes for long: make system-test"]
fn two_data_centers_stay_ready_or_warn_and_fail_over_as_predicted() {
    let summary = run_many(0..40, TO_THE_END);
    let failures: Vec<_> = summary.failures.iter().map(SeedReport::describe_failure).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
