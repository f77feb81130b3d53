//! Runs the members simulator for a few seeds. Each seed gives one *history*: a deterministic run
//! of a cluster under random faults, which checks its own invariants. These tests also check the
//! simulator: it must be deterministic, and must catch each injected bug. `make sim T=members` runs
//! many more seeds.

#![allow(clippy::unwrap_used)]

use std::{panic, thread};

use leasehold_members_sim::{
    InjectedBug, MAX_SEARCHED_SEEDS, run, run_cuts, run_disks, run_formation, run_recovery,
    run_removed_leader, run_wrong_commands,
};

const SEEDS: u64 = 60;

/// In the last seed, a disk would be lost while another voter's removal is incomplete.
#[test]
fn no_history_loses_an_acknowledged_write() {
    let mut acknowledged = 0;
    for seed in (0..SEEDS).chain([31_275_755]) {
        let report = run(seed, None, false);
        let report = report.unwrap_or_else(|error| panic!("seed {seed}: {error:#}"));
        acknowledged += report.acknowledged;
    }
    assert!(acknowledged > 100, "only {acknowledged} writes were acknowledged");
}

/// The first nine seeds have each scene once. The others crash the chosen survivor before and after
/// each of its writes. In seed 47, the follower of a lost leader needs a second survey. In seed 268,
/// a survivor that had recovered alone returns, and must yield to the later recovery. In seed 34, it
/// finishes its own recovery only then. In the last, a lost node takes its leave at a follower.
#[test]
fn a_recovery_keeps_its_promises_whichever_write_a_crash_interrupts() {
    for seed in (0..81).step_by(10).chain((14..81).step_by(9)).chain([34, 47, 268, 31_275_396]) {
        run_recovery(seed, None, false).unwrap_or_else(|error| panic!("seed {seed}: {error:#}"));
    }
}

/// The first nine seeds have each scene once, and crash the founder before and after each write of
/// its stamp. In seed 38, a leader and its follower survive three of five disks.
#[test]
fn a_list_of_members_gives_one_cluster_whichever_disks_are_lost() {
    for seed in (0..9).chain([38]) {
        run_formation(seed, None, false).unwrap_or_else(|error| panic!("seed {seed}: {error:#}"));
    }
}

/// The first five seeds have each situation once. In seed 139, the backup is from just after a join,
/// and only that node can make the restored one stop.
#[test]
fn wrong_commands_grant_no_unit_twice_and_end_no_quorum() {
    for seed in (0..5).chain([139]) {
        run_wrong_commands(seed, None, false)
            .unwrap_or_else(|error| panic!("seed {seed}: {error:#}"));
    }
}

/// The first twelve seeds have each scene twice. In the others, two nodes want to lead at once.
#[test]
fn no_call_is_lost_if_disks_are_slow_hang_or_fail() {
    for seed in (0..12).chain([115, 505, 937]) {
        run_disks(seed, None, false).unwrap_or_else(|error| panic!("seed {seed}: {error:#}"));
    }
}

/// A witness with the line cut in both directions, and three sites with it cut in one.
#[test]
fn a_cut_line_ends_no_lease_and_no_call() {
    for seed in [0, 3] {
        run_cuts(seed, None, false).unwrap_or_else(|error| panic!("seed {seed}: {error:#}"));
    }
}

#[test]
fn a_leader_that_is_being_removed_leaves_the_cluster_to_the_last_other_voter() {
    run_removed_leader(0).unwrap();
}

#[test]
fn equal_seeds_give_equal_traces() {
    for seed in (0..5).chain([6]) {
        let run_history = if seed < 5 { run } else { run_formation };
        let [first, second] = [(), ()].map(|()| run_history(seed, None, false).unwrap().trace);
        let first_difference = first.iter().zip(&second).position(|(left, right)| left != right);
        let context =
            first_difference.map(|index| (&first[index.saturating_sub(5)..=index], &second[index]));
        assert_eq!(context, None, "seed {seed}: the last common lines, and the first that differs");
        assert_eq!(first.len(), second.len(), "seed {seed}");
    }
}

#[test]
fn the_simulator_catches_each_injected_bug() {
    // Some bugs make openraft panic, and the output of this test is shown even if it passes. So
    // hide the panics of this thread, except those of the test itself.
    let this_test = thread::current().id();
    let default_hook = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        let is_from_this_file = panic.location().is_some_and(|location| location.file() == file!());
        if is_from_this_file || thread::current().id() != this_test {
            default_hook(panic);
        }
    }));
    for (name, bug, known_seed) in InjectedBug::ALL {
        if bug.first_failing_seed(known_seed..known_seed + 1).is_some() {
            continue;
        }
        // Seeds give other histories when openraft, the simulator or the product changes.
        let failure = bug.first_failing_seed(0..MAX_SEARCHED_SEEDS);
        let (seed, _) =
            failure.unwrap_or_else(|| panic!("{name} is not seen in {MAX_SEARCHED_SEEDS} seeds"));
        println!("{name}: change its known seed in bug.rs to {seed}");
    }
}
