//! Short runs of the history check, which compares the cluster's numbers with what engines saw.
//! See `leasehold_sim::history_check`.

use leasehold_sim::TO_THE_END;
use leasehold_sim::history_check::{
    CountingMutation, FIRST_BURST_SEED, SCENARIO_KINDS, run, run_many,
};

#[test]
#[ignore = "computes for long: make system-test"]
fn each_number_agrees_with_what_engines_saw_or_is_marked_as_unknown() {
    let summary = run_many(0..2 * SCENARIO_KINDS, TO_THE_END);
    summary.assert_no_failures();
    for kind in ["callers who went without, exact: true", "lost calls, exact: true", "outages"] {
        assert!(summary.event_counts.get(kind) > 0, "`{kind}` did not occur");
    }
}

/// A request waits at two nodes. One grants it, and the SDK hangs up on the other 2 s later.
#[test]
fn a_call_stays_listed_when_its_hedged_request_is_aborted() {
    assert_eq!(run(97, None).violation, None);
}

/// A request waits at two nodes. One's grant is lost, and the other denies it, and again 2 s later.
#[test]
fn a_caller_who_asks_again_after_a_grant_is_not_known_to_be_served() {
    assert_eq!(run(923, None).violation, None);
}

#[test]
#[ignore = "computes for long: make system-test"]
fn the_checker_notices_each_wrong_way_to_count() {
    for (mutation, finding) in [
        (CountingMutation::HeldBackUnitsInUse, "peak"),
        (CountingMutation::PeaksOfNodesAdded, "peak"),
        (CountingMutation::DoubleGrantsCountedTwice, "peak"),
        (CountingMutation::CallersCountedAtEachNode, "callers who went without"),
        (CountingMutation::GapsCalledExact, "callers who went without"),
        (CountingMutation::NothingCalledExact, "marked as unknown"),
        (CountingMutation::OutagesNotRecorded, "outage"),
        (CountingMutation::LostCallsNotCounted, "lost calls"),
        (CountingMutation::EnginesMerged, "holdings"),
    ] {
        let mut violations =
            (0..2 * SCENARIO_KINDS).filter_map(|seed| run(seed, Some(mutation)).violation);
        assert!(
            violations.any(|violation| violation.starts_with(finding)),
            "{mutation:?} survived"
        );
    }
}

#[test]
#[ignore = "computes for long: make system-test"]
fn a_burst_set_bills_what_engines_use_above_the_bought_units() {
    let summary = run_many(FIRST_BURST_SEED..FIRST_BURST_SEED + SCENARIO_KINDS, TO_THE_END);
    summary.assert_no_failures();
    assert!(summary.event_counts.get("burst in Rush: billed") > 0);
}
