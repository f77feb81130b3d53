//! Short runs of the simulation of two data centers through their ordinary life. See `leasehold_sim::life`.

use leasehold_sim::TO_THE_END;
use leasehold_sim::life::run_many;

#[test]
#[ignore = "computes for long: make system-test"]
fn two_data_centers_stay_ready_or_warn_and_fail_over_as_predicted() {
    let summary = run_many(0..40, TO_THE_END);
    summary.assert_no_failures();
}
