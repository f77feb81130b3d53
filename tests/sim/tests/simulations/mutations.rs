//! Mutation testing of the simulator. Each mutation removes one rule of the design, and the
//! simulator must detect that within a limited number of seeds. Otherwise it proves nothing about
//! that rule.

use std::io::{Write, stderr};

use leasehold_sim::{MAX_SEEDS, Mutation, SeedReport, find_detecting_seed, run};

#[test]
fn the_simulator_notices_each_missing_rule() {
    let mut survivors = Vec::new();
    for mutation in Mutation::ALL {
        let Some(report) = detect(*mutation) else {
            survivors.push(mutation.description());
            continue;
        };
        let seed = report.seed;
        assert_eq!(run(seed, None).violation, None, "seed {seed} fails even without {mutation:?}");
    }
    assert!(survivors.is_empty(), "not detected in {MAX_SEEDS} seeds: {survivors:?}");
}

/// Tries the known seed first. That seed may give another run by now, so others are searched if it
/// does not detect the mutation.
fn detect(mutation: Mutation) -> Option<SeedReport> {
    let known_seed_report = run(mutation.known_seed(), Some(mutation));
    if known_seed_report.violation.is_some() {
        return Some(known_seed_report);
    }
    let detecting_report = find_detecting_seed(mutation);
    if let Some(SeedReport { seed, .. }) = &detecting_report {
        // The test harness hides the output of tests that pass, so this is written to stderr
        // directly.
        let _ = writeln!(stderr(), "{mutation:?}: change its known seed in mutation.rs to {seed}");
    }
    detecting_report
}
