//! A run with hundreds of features and thousands of calls: see `leasehold_sim::crowd`.

use leasehold_sim::crowd::{self, Crowd};

#[test]
fn no_call_is_lost_when_nodes_with_thousands_of_calls_die_or_stop() {
    let shown = crowd::run(Crowd::SMALL);
    println!("{shown:#?}");
    let none: [String; 0] = [];
    assert_eq!(shown.violations, none);
    // Each call of the two nodes moved, and some moved back.
    let moved = 2 * Crowd::SMALL.calls as u64;
    assert!((moved..2 * moved).contains(&shown.reclaims), "{} reclaims", shown.reclaims);
    // Afterwards, most of them returned to their own node. Others had ended.
    assert!((moved / 2..moved).contains(&shown.hand_overs), "{} hand-overs", shown.hand_overs);
    assert!(shown.away * 20 < shown.home, "{} of {} renewals", shown.home, shown.home + shown.away);
    let at_once = Crowd::SMALL.calls as u64 / 10;
    assert!(shown.most_hand_overs < at_once, "{} in one second", shown.most_hand_overs);
}
