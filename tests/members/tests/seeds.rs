//! Runs some histories. `make sim T=members` runs many more.

#![allow(clippy::unwrap_used)]

use std::{panic, thread};

use leasehold_members_sim::{InjectedBug, MAX_SEARCHED_SEEDS, run};

const SEEDS: u64 = 60;

#[test]
fn every_history_keeps_what_it_acknowledged() {
    let mut acknowledged = 0;
    for seed in 0..SEEDS {
        let report = run(seed, None, false);
        let report = report.unwrap_or_else(|error| panic!("seed {seed}: {error:#}"));
        acknowledged += report.acknowledged;
    }
    assert!(acknowledged > 100, "only {acknowledged} writes were acknowledged");
}

#[test]
fn equal_seeds_give_equal_traces() {
    for seed in 0..5 {
        let [first, second] = [(), ()].map(|()| run(seed, None, false).unwrap().trace);
        let parted = first.iter().zip(&second).position(|(one, other)| one != other);
        let before = parted.map(|at| (&first[at.saturating_sub(5)..=at], &second[at]));
        assert_eq!(before, None, "seed {seed}: the last common lines, and the first that differs");
        assert_eq!(first.len(), second.len(), "seed {seed}");
    }
}

#[test]
fn the_simulator_notices_each_bug_that_is_put_back() {
    // Some bugs make openraft panic, and the output of this test is shown even if it passes.
    let (this_test, print) = (thread::current().id(), panic::take_hook());
    panic::set_hook(Box::new(move |panic| {
        let is_here = panic.location().is_some_and(|place| place.file() == file!());
        if is_here || thread::current().id() != this_test {
            print(panic);
        }
    }));
    for (name, bug, known_seed) in InjectedBug::ALL {
        if bug.first_failing_seed(known_seed..known_seed + 1).is_some() {
            continue;
        }
        // Seeds give other histories when openraft, the simulator or the product changes.
        let seen = bug.first_failing_seed(0..MAX_SEARCHED_SEEDS);
        let (seed, _) =
            seen.unwrap_or_else(|| panic!("{name} is not seen in {MAX_SEARCHED_SEEDS} seeds"));
        println!("{name}: change its known seed in bug.rs to {seed}");
    }
}
