//! Model checks the lease protocol within the quick bounds. No state may violate an invariant, and
//! every kind of transition must occur. Another test expects a counterexample for each safety rule
//! that is removed.

use std::collections::BTreeMap;

use leasehold_model::{ModelBounds, ModelMutation, runner};

#[test]
fn no_state_within_the_bounds_breaks_a_rule_and_every_transition_occurs() {
    let mut coverage: BTreeMap<&str, u64> = BTreeMap::new();
    for bounds in ModelBounds::QUICK {
        let result = runner::check(bounds, None);
        println!("{}: {} states, depth {}", bounds.name, result.unique_states, result.depth);
        assert!(result.violations.is_empty(), "{}: {:#?}", bounds.name, result.violations);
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
    for mutation in ModelMutation::ALL {
        let result = runner::refute(mutation);
        println!(
            "{mutation:?}, {} states: {}",
            result.unique_states,
            runner::shortest_violation(&result)
        );
        assert!(!result.violations.is_empty(), "{mutation:?} was not refuted");
    }
}
