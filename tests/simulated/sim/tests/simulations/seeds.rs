//! Runs the deterministic simulator with many seeds: whole clusters under faults. No seed may break
//! a rule, every common kind of fault and event must occur, and a seed must reproduce its run.
//!
//! `LEASEHOLD_SIM_SEEDS` sets the number of seeds. The default is 300.

use leasehold_sim::{
    FIRST_DENSE_SEED, FIRST_TENANT_SEED, SeedsSummary, TO_THE_END, missing_kinds, run_many,
    run_tenants_many, run_traced, run_two_sites_many, unknown_kinds,
};

/// Every frequent kind of event occurs in this many seeds.
const DEFAULT_SEEDS: u64 = 300;
/// Enough for every scenario, and for every frequent kind of event with tenants.
const TENANT_SEEDS: u64 = 120;
const DENSE_SEEDS: u64 = 24;

#[test]
fn the_first_seeds_of_each_mode_break_no_rule() {
    for run_mode in [run_many, run_tenants_many, run_two_sites_many] {
        run_mode(0..12, TO_THE_END).assert_no_failures();
    }
}

#[test]
#[ignore = "computes for long: make system-test"]
fn no_unit_is_granted_twice_and_all_clusters_recover() {
    let seeds = std::env::var("LEASEHOLD_SIM_SEEDS").ok();
    let seeds = seeds.and_then(|text| text.parse().ok()).unwrap_or(DEFAULT_SEEDS);
    require_success(&run_many(0..seeds, TO_THE_END));
}

#[test]
#[ignore = "computes for long: make system-test"]
fn dense_seeds_break_no_rule_and_serve_callers_while_faults_stay() {
    let [plain, _, two_sites] = [run_many, run_tenants_many, run_two_sites_many].map(|run_mode| {
        let summary = run_mode(FIRST_DENSE_SEED..FIRST_DENSE_SEED + DENSE_SEEDS, TO_THE_END);
        require_success(&summary);
        summary.event_counts
    });
    assert!(plain.get("callers served by a quorum while faults stayed") > 0);
    assert!(two_sites.get("callers served by a site without a quorum while faults stayed") > 0);
}

/// Each has a sequence of faults that few seeds have.
#[test]
#[ignore = "computes for long: make system-test"]
fn rare_histories_break_no_rule() {
    for seed in [27_286, 34_447, 39_370, 53_292, 55_679, 64_919, 71_666, 76_128, 78_831] {
        run_many(seed..seed + 1, TO_THE_END).assert_no_failures();
    }
    for seed in [279, 341, 510, 528, 666, 1_183, 1_498, 1_965, 2_205, 3_193, 4_039, 5_738, 700_318]
    {
        run_two_sites_many(seed..seed + 1, TO_THE_END).assert_no_failures();
    }
    for seed in [2_049, 2_441, 3_870, 6_525] {
        run_tenants_many(seed..seed + 1, TO_THE_END).assert_no_failures();
    }
}

#[test]
#[ignore = "computes for long: make system-test"]
fn caps_reservations_and_evictions_hold_under_all_faults() {
    require_success(&run_tenants_many(0..TENANT_SEEDS, TO_THE_END));
}

#[test]
#[ignore = "computes for long: make system-test"]
fn unlimited_units_are_granted_once_through_all_faults_and_restarts() {
    let summary = run_two_sites_many(0..80, TO_THE_END);
    summary.assert_no_failures();
    for kind in [
        "resumed after a crash",
        "resumed after a planned stop",
        "resumed with an activation",
        "inherited units claimed",
        "activation adopted",
    ] {
        assert!(summary.event_counts.iter().any(|(seen, _)| seen == kind), "never seen: {kind}");
    }
}

fn require_success(summary: &SeedsSummary) {
    let seeds = summary.seeds;
    for (kind, times) in summary.event_counts.iter() {
        println!("{times:>10}  {kind}");
    }
    summary.assert_no_failures();
    let none: [&str; 0] = [];
    assert_eq!(missing_kinds(summary), none, "kinds that never occurred in {seeds} seeds");
    assert_eq!(unknown_kinds(summary), none, "kinds that coverage.rs must list");
}

#[test]
fn equal_seeds_give_equal_runs() {
    for seed in [0, 1, 2, FIRST_TENANT_SEED + 1] {
        let first = run_traced(seed, None);
        let second = run_traced(seed, None);
        assert!(first.trace.len() > 100, "seed {seed} has {} lines", first.trace.len());
        let differing =
            first.trace.iter().zip(&second.trace).find(|(first, second)| first != second);
        assert_eq!(differing, None, "seed {seed}");
        assert_eq!(first, second, "seed {seed}");
    }
}
