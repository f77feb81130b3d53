//! Removes one rule of the design at a time. The simulator must notice each missing rule within a
//! limited number of seeds. Otherwise it proves nothing about that rule.

use std::io::{Write, stderr};

use leasehold_sim::{MAX_SEEDS, Mutation, SeedReport, find_detecting_seed, run};

#[test]
fn the_simulator_notices_each_missing_rule() {
    let mut survivors = Vec::new();
    for mutation in Mutation::ALL {
        let Some(report) = detect(*mutation) else {
            survivors.push(mutation.story());
            continue;
        };
        let seed = report.seed;
        assert_eq!(run(seed, None).violation, None, "seed {seed} fails even without {mutation:?}");
    }
    assert!(survivors.is_empty(), "not noticed in {MAX_SEEDS} seeds: {survivors:?}");
}

/// Tries the known seed first. That seed may give another run by now, so others are searched if it
/// does not notice the mutation.
fn detect(mutation: Mutation) -> Option<SeedReport> {
    let known = run(mutation.known_seed(), Some(mutation));
    if known.violation.is_some() {
        return Some(known);
    }
    let found = find_detecting_seed(mutation);
    if let Some(SeedReport { seed, .. }) = &found {
        // The test harness hides the output of tests that pass, so this is written to stderr
        // directly.
        let _ = writeln!(stderr(), "{mutation:?}: change its known seed in mutation.rs to {seed}");
    }
    found
}
