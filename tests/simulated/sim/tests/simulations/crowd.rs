//! The scale test: one simulated run with hundreds of features and thousands of calls, in which one
//! node dies and another is stopped. No call may be lost, and the calls must move back to their own
//! node gradually. See `leasehold_sim::crowd`.

use leasehold_sim::crowd::{self, CrowdSize};

#[test]
#[ignore = "computes for long: make system-test"]
fn no_call_is_lost_when_nodes_with_thousands_of_calls_die_or_stop() {
    let report = crowd::run(CrowdSize::SMALL);
    println!("{report:#?}");
    let no_violations: [String; 0] = [];
    assert_eq!(report.violations, no_violations);
    let traffic = &report.traffic;
    // Each call of the two nodes moved, some of them twice. Each hand-over begins with a reclaim, too.
    let moved = 2 * CrowdSize::SMALL.calls as u64;
    let reclaims = traffic.reclaims - traffic.hand_overs;
    assert!((moved..moved * 3 / 2).contains(&reclaims), "{reclaims} reclaims");
    // Afterwards, most of them returned to their own node. Others had ended.
    assert!((moved / 2..moved).contains(&traffic.hand_overs), "{} hand-overs", traffic.hand_overs);
    assert!(
        report.away_renewals * 20 < report.home_renewals,
        "{} of {} renewals",
        report.home_renewals,
        report.home_renewals + report.away_renewals
    );
    let max_per_second = CrowdSize::SMALL.calls as u64 / 10;
    assert!(
        traffic.max_hand_overs_per_second < max_per_second,
        "{} in one second",
        traffic.max_hand_overs_per_second
    );
}
