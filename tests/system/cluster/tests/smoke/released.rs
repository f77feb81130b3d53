//! Backward compatibility with every released version: see `CONTRIBUTING.md`.
//!
//! Each release has a recording of its data, its outputs, its command line and its metrics. With
//! the current build, no output may change, no option or metric may disappear, and no existing
//! command may require a new argument.

use std::collections::BTreeSet;

use leasehold_cluster_tests::{ObservedBehavior, REQUIRED_PREFIX, RecordedRelease, differences};

#[tokio::test(flavor = "multi_thread")]
async fn data_and_scripts_of_every_release_work_as_they_did() {
    for release in RecordedRelease::all() {
        let before = release.recorded_behavior();
        let now = release.current_behavior().await;
        let ObservedBehavior { outputs, commands, metrics } = &before;
        let mut incompatibilities = differences(outputs, &now.outputs);
        let (required_before, accepted_before) = split_required(commands);
        let (required_now, accepted_now) = split_required(&now.commands);
        incompatibilities.extend(missing_lines("command line", &accepted_before, &accepted_now));
        // Only a command that the release did not have may require something new.
        let is_of_existing_command = |line: &&String| {
            line.split_once(REQUIRED_PREFIX)
                .is_some_and(|(command, _)| accepted_before.contains(command.trim()))
        };
        let new_requirements =
            required_now.difference(&required_before).filter(is_of_existing_command);
        incompatibilities
            .extend(new_requirements.map(|line| format!("command line: `{line}` is new")));
        incompatibilities.extend(missing_lines("metric", metrics, &now.metrics));
        assert!(incompatibilities.is_empty(), "{release:?}: {incompatibilities:#?}");
    }
}

/// Splits the description of the command line into what commands require, and what they accept.
fn split_required(commands: &BTreeSet<String>) -> (BTreeSet<String>, BTreeSet<String>) {
    commands.iter().cloned().partition(|line| line.contains(REQUIRED_PREFIX))
}

/// A message for each line that was there `before`, and is not there `now`.
fn missing_lines(kind: &str, before: &BTreeSet<String>, now: &BTreeSet<String>) -> Vec<String> {
    before.difference(now).map(|line| format!("{kind}: `{line}` is gone")).collect()
}
