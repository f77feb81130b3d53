//! Model checks the lease protocol within the quick bounds. No state may violate an invariant, and
//! every kind of transition must occur. Another test expects a counterexample for each safety rule
//! that is removed.

use std::collections::BTreeMap;

use leasehold_model::{HolderBounds, ModelBounds, runner};

#[test]
fn no_state_within_the_bounds_breaks_a_rule_and_every_transition_occurs() {
    assert_safe_and_covered(ModelBounds::QUICK.map(|bounds| runner::check(bounds, None)));
}

#[test]
fn no_restart_or_fence_lets_an_unlimited_unit_be_granted_twice() {
    assert_safe_and_covered(HolderBounds::QUICK.map(|bounds| runner::check_holder(bounds, None)));
}

fn assert_safe_and_covered(results: impl IntoIterator<Item = runner::ModelCheckResult>) {
    let mut coverage: BTreeMap<&str, u64> = BTreeMap::new();
    for result in results {
        assert!(result.violations.is_empty(), "{}: {:#?}", result.bounds, result.violations);
        for (title, count) in result.transitions {
            *coverage.entry(title).or_default() += count;
        }
        for (title, is_reached) in result.reached {
            *coverage.entry(title).or_default() += u64::from(is_reached);
        }
    }
    let missing = coverage.iter().filter(|(_, count)| **count == 0);
    let missing: Vec<&str> = missing.map(|(title, _)| *title).collect();
    let none: [&str; 0] = [];
    assert_eq!(missing, none, "these never occurred, so the model proves nothing about them");
}

#[test]
fn the_checker_refutes_each_model_without_a_rule() {
    for (mutation, result) in runner::refute() {
        println!(
            "{mutation:?}, {} states: {}",
            result.unique_states,
            runner::shortest_violation(&result)
        );
        assert!(!result.violations.is_empty(), "{mutation:?} was not refuted");
    }
}
