//! Mutation testing of the simulator. Each mutation removes one rule of the design, and the
//! simulator must detect that within a limited number of seeds. Otherwise it proves nothing about
//! that rule.

use std::io::{Write, stderr};

use leasehold_sim::{MAX_SEEDS, Mutation, find_detecting_seed, run};

#[test]
#[ignore = "computes for long: make system-test"]
fn the_simulator_notices_each_missing_rule() {
    let mut survivors = Vec::new();
    for mutation in Mutation::ALL {
        let Some(report) = find_detecting_seed(*mutation) else {
            survivors.push(mutation.description());
            continue;
        };
        let seed = report.seed;
        if seed != mutation.known_seed() {
            // The test harness hides the output of tests that pass, but not direct writes.
            let _ =
                writeln!(stderr(), "{mutation:?}: change its known seed in mutation.rs to {seed}");
        }
        assert_eq!(run(seed, None).violation, None, "seed {seed} fails even without {mutation:?}");
    }
    assert!(survivors.is_empty(), "not detected in {MAX_SEEDS} seeds: {survivors:?}");
}
