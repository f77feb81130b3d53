//! A run with hundreds of features and thousands of calls: see `leasehold_sim::crowd`.

use leasehold_sim::crowd::{self, CrowdSize};

#[test]
fn no_call_is_lost_when_nodes_with_thousands_of_calls_die_or_stop() {
    let shown = crowd::run(CrowdSize::SMALL);
    println!("{shown:#?}");
    let none: [String; 0] = [];
    assert_eq!(shown.violations, none);
    // Each call of the two nodes moved, and some moved back.
    let moved = 2 * CrowdSize::SMALL.calls as u64;
    assert!((moved..2 * moved).contains(&shown.reclaims), "{} reclaims", shown.reclaims);
    // Afterwards, most of them returned to their own node. Others had ended.
    assert!((moved / 2..moved).contains(&shown.hand_overs), "{} hand-overs", shown.hand_overs);
    assert!(
        shown.away_renewals * 20 < shown.home_renewals,
        "{} of {} renewals",
        shown.home_renewals,
        shown.home_renewals + shown.away_renewals
    );
    let at_once = CrowdSize::SMALL.calls as u64 / 10;
    assert!(
        shown.max_hand_overs_per_second < at_once,
        "{} in one second",
        shown.max_hand_overs_per_second
    );
}
