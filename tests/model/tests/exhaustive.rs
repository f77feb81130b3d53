//! Checks every state of the model, and that the checker refutes each mutation.

use std::collections::BTreeMap;

use leasehold_model::{ModelBounds, ModelMutation, runner};

#[test]
fn no_state_within_the_bounds_breaks_a_rule_and_every_transition_occurs() {
    let mut seen: BTreeMap<&str, u64> = BTreeMap::new();
    for bounds in ModelBounds::QUICK {
        let checked = runner::check(bounds, None);
        let (states, depth) = (checked.unique_states, checked.depth);
        println!("{}: {states} states, depth {depth}", bounds.name);
        assert!(checked.violations.is_empty(), "{}: {:#?}", bounds.name, checked.violations);
        for (what, times) in checked.transitions {
            *seen.entry(what).or_default() += times;
        }
        for (what, occurs) in checked.reached {
            *seen.entry(what).or_default() += u64::from(occurs);
        }
    }
    let missing = seen.iter().filter(|(_, times)| **times == 0);
    let missing: Vec<&str> = missing.map(|(what, _)| *what).collect();
    let none: [&str; 0] = [];
    assert_eq!(missing, none, "these never occurred, so the model proves nothing about them");
}

#[test]
fn the_checker_refutes_each_model_without_a_rule() {
    for mutation in ModelMutation::ALL {
        let checked = runner::refute(mutation);
        println!("{mutation:?}: {}", runner::shortest_violation(&checked));
        assert!(!checked.violations.is_empty(), "{mutation:?} was not refuted");
    }
}
