//! Short runs of the vendor simulation: 200 days with a vendor that can't always be reached. One
//! test checks the product, and the other checks that the simulation detects each of its mutations.
//! See `leasehold_sim::vendor`.

use leasehold_sim::TO_THE_END;
use leasehold_sim::vendor::{VendorMutation, run, run_many};

const SEEDS: u64 = 4;
/// The number of seeds that are tried to detect a missing rule.
const MUTATION_SEEDS: u64 = 6;

#[test]
#[ignore = "computes for long: make system-test"]
fn licenses_lapse_after_sixty_days_without_contact_and_the_bill_is_right() {
    let summary = run_many(0..SEEDS, TO_THE_END);
    for (kind, times) in summary.event_counts.iter() {
        println!("{times:>10}  {kind}");
    }
    summary.assert_no_failures();
    for kind in ["vendor contact restored", "vendor report sent again", "vendor reply settled"] {
        assert!(summary.event_counts.get(kind) > 0, "`{kind}` did not occur in {SEEDS} seeds");
    }
}

#[test]
#[ignore = "computes for long: make system-test"]
fn the_vendor_simulation_notices_each_missing_rule() {
    let is_detected = |mutation: &VendorMutation| {
        (0..MUTATION_SEEDS).any(|seed| run(seed, Some(*mutation)).violation.is_some())
    };
    let survivors: Vec<VendorMutation> =
        VendorMutation::ALL.into_iter().filter(|mutation| !is_detected(mutation)).collect();
    assert_eq!(survivors, []);
}
