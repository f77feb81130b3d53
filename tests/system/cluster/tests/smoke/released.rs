//! The data of every release opens, and scripts for the last release work: see `CONTRIBUTING.md`.

use std::collections::BTreeSet;

use leasehold_cluster_tests::{
    ProgramInterface, REQUIRED_PREFIX, RecordedRelease, RunningRelease, differences,
};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "starts one release after the other: make system-test"]
async fn the_data_of_earlier_releases_gives_the_same_answers() {
    for release in RecordedRelease::all().split_last().unwrap().1 {
        assert_same_answers(release).await;
    }
}

/// No option or metric may disappear, and no existing command may require a new argument.
#[tokio::test(flavor = "multi_thread")]
async fn the_data_and_the_scripts_of_the_last_release_work() {
    let mut running = assert_same_answers(RecordedRelease::all().last().unwrap()).await;
    let before = ProgramInterface::baseline();
    let now = running.interface(Some(&before)).await;
    let (required_before, accepted_before) = split_required(&before.commands);
    let (required_now, accepted_now) = split_required(&now.commands);
    let mut incompatibilities = missing_lines("command line", &accepted_before, &accepted_now);
    // Only a command that the release did not have may require something new.
    let is_of_existing_command = |line: &&String| {
        line.split_once(REQUIRED_PREFIX)
            .is_some_and(|(command, _)| accepted_before.contains(command.trim()))
    };
    let new_requirements = required_now.difference(&required_before).filter(is_of_existing_command);
    incompatibilities.extend(new_requirements.map(|line| format!("command line: `{line}` is new")));
    incompatibilities.extend(missing_lines("metric", &before.metrics, &now.metrics));
    assert_eq!(incompatibilities, [""; 0]);
}

async fn assert_same_answers(release: &RecordedRelease) -> RunningRelease {
    let running = release.start().await;
    assert_eq!(differences(&release.expected_answers(), &running.answers), [""; 0], "{release:?}");
    running
}

/// Splits the description of the command line into what commands require, and what they accept.
fn split_required(commands: &BTreeSet<String>) -> (BTreeSet<String>, BTreeSet<String>) {
    commands.iter().cloned().partition(|line| line.contains(REQUIRED_PREFIX))
}

/// A message for each line that was there `before`, and is not there `now`.
fn missing_lines(kind: &str, before: &BTreeSet<String>, now: &BTreeSet<String>) -> Vec<String> {
    before.difference(now).map(|line| format!("{kind}: `{line}` is gone")).collect()
}
