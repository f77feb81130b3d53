//! Runs the simulator with many seeds: whole clusters under faults.
//!
//! `LEASEHOLD_SIM_SEEDS` sets the number of seeds. The default is 300.

use leasehold_sim::{SeedReport, missing_kinds, run_many, run_traced, unknown_kinds};

/// The number of seeds in a plain `cargo test`. They take some seconds, and every frequent kind of
/// event occurs in them.
const DEFAULT_SEEDS: u64 = 300;

#[test]
fn no_unit_is_lent_twice_and_all_clusters_recover() {
    let seeds = std::env::var("LEASEHOLD_SIM_SEEDS").ok();
    let seeds = seeds.and_then(|text| text.parse().ok()).unwrap_or(DEFAULT_SEEDS);
    let summary = run_many(0..seeds, &|_, _| {});
    for (what, times) in summary.usage_counts.iter() {
        println!("{times:>10}  {what}");
    }
    let failures: Vec<String> = summary.failures.iter().map(SeedReport::describe_failure).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    let none: [&str; 0] = [];
    assert_eq!(missing_kinds(&summary), none, "kinds that never occurred in {seeds} seeds");
    assert_eq!(unknown_kinds(&summary), none, "kinds that known.rs must list");
}

#[test]
fn equal_seeds_give_equal_runs() {
    for seed in [0, 1, 2] {
        let (one, other) = (run_traced(seed, None), run_traced(seed, None));
        assert!(one.trace.len() > 100, "seed {seed} has {} lines", one.trace.len());
        let differing = one.trace.iter().zip(&other.trace).find(|(one, other)| one != other);
        assert_eq!(differing, None, "seed {seed}");
        assert_eq!(one, other, "seed {seed}");
    }
}
