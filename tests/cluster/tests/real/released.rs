//! Data and scripts of released versions work with today's programs: see `CONTRIBUTING.md`.

use std::collections::BTreeSet;

use leasehold_cluster_tests::{ObservedBehavior, REQUIRED_PREFIX, RecordedRelease, differences};

#[tokio::test(flavor = "multi_thread")]
async fn data_and_scripts_of_every_release_work_as_they_did() {
    for release in RecordedRelease::all() {
        let (before, now) = (release.recorded_behavior(), release.current_behavior().await);
        let ObservedBehavior { outputs: said, commands, metrics } = &before;
        let mut broken = differences(said, &now.outputs);
        let (needed, accepted) = split_required(commands);
        let (needs, accepts) = split_required(&now.commands);
        broken.extend(missing_lines("command line", &accepted, &accepts));
        let is_old = |line: &&String| {
            line.split_once(REQUIRED_PREFIX)
                .is_some_and(|(command, _)| accepted.contains(command.trim()))
        };
        let new = needs.difference(&needed).filter(is_old);
        broken.extend(new.map(|it| format!("command line: `{it}` is new")));
        broken.extend(missing_lines("metric", metrics, &now.metrics));
        assert!(broken.is_empty(), "{release:?}: {broken:#?}");
    }
}

/// What commands require, and what they accept.
fn split_required(commands: &BTreeSet<String>) -> (BTreeSet<String>, BTreeSet<String>) {
    commands.iter().cloned().partition(|line| line.contains(REQUIRED_PREFIX))
}

/// A message for each line that was there `before`, and is not there `now`.
fn missing_lines(what: &str, before: &BTreeSet<String>, now: &BTreeSet<String>) -> Vec<String> {
    before.difference(now).map(|line| format!("{what}: `{line}` is gone")).collect()
}
