//! Diffs two runs of the network diagnostics (`leasehold doctor`), so that an operator sees what a
//! repair has changed.
//!
//! A run lists *paths*, each from a node to another node or to the vendor. A path consists of
//! *steps* (DNS name, connection, TLS and so on), which pass, warn or fail. The run store calls
//! [`diff_runs`] when a run is added or shown.

use std::collections::BTreeSet;

use leasehold_proto::v1::{
    DiagnosticChange, DiagnosticPath, DiagnosticResult, DiagnosticRun, DiagnosticStep,
    DiagnosticStepKind as Kind,
};

/// Identifies a path across runs: source node, target node, and the URL if the target is the
/// vendor.
type DiagnosticPathKey<'a> = (u64, u64, Option<&'a String>);

/// The `to_node` of a path that leads to the vendor.
const VENDOR_NODE_ID: u64 = 0;

/// The verbs for a path that passes, fails or warns.
const PRESENT_TENSE: [&str; 3] = ["passes", "fails", "warns"];
const PAST_TENSE: [&str; 3] = ["passed", "failed", "warned"];

/// The paths that differ between two runs. Times are not compared, because they always differ.
pub(super) fn diff_runs(before: &DiagnosticRun, now: &DiagnosticRun) -> Vec<DiagnosticChange> {
    // Skip a node that took part in only one of the runs. Otherwise all of its paths would be
    // reported as new or gone.
    let nodes_in_both = &checking_nodes(before) & &checking_nodes(now);
    // Join the runs by key. Each row is (key, earlier path, later path), with one path set.
    let earlier_rows = before.paths.iter().map(|path| (path_key(path), Some(path), None));
    let later_rows = now.paths.iter().map(|path| (path_key(path), None, Some(path)));
    let mut rows: Vec<_> = earlier_rows
        .chain(later_rows)
        .filter(|((from, ..), ..)| nodes_in_both.contains(from))
        .collect();
    // The sort is stable, so the row from the earlier run comes first among those of a path.
    rows.sort_by_key(|(key, ..)| *key);
    let rows_by_path = rows.chunk_by(|(key, ..), (next_key, ..)| key == next_key);
    let changes = rows_by_path.filter_map(|path_rows| {
        let (_, earlier_path, _) = path_rows.first()?;
        let (_, _, later_path) = path_rows.last()?;
        diff_path(*earlier_path, *later_path)
    });
    changes.collect()
}

/// The nodes that checked their own paths in this run.
fn checking_nodes(run: &DiagnosticRun) -> BTreeSet<u64> {
    run.paths.iter().map(|path| path.from_node).chain([run.node_id]).collect()
}

fn path_key(path: &DiagnosticPath) -> DiagnosticPathKey<'_> {
    let vendor_url = (path.to_node == VENDOR_NODE_ID).then_some(&path.address);
    (path.from_node, path.to_node, vendor_url)
}

fn diff_path(
    before: Option<&DiagnosticPath>,
    now: Option<&DiagnosticPath>,
) -> Option<DiagnosticChange> {
    let text = match (before, now) {
        (Some(before), Some(now)) => describe_difference(before, now)?,
        (None, Some(now)) => {
            format!("is new, and {}", describe_result(now, PRESENT_TENSE))
        }
        (Some(_), None) => "is gone".to_owned(),
        (None, None) => return None,
    };
    let DiagnosticPath { from_node, to_node, address, .. } = now.or(before)?;
    // A run that lacks the path gets the result 0, which is `Unspecified`.
    let result = |path: Option<&DiagnosticPath>| path.map_or(0, |path| path.result);
    Some(DiagnosticChange {
        from_node: *from_node,
        to_node: *to_node,
        address: address.clone(),
        before: result(before),
        now: result(now),
        text,
    })
}

/// Describes how a path that is in both runs has changed. `None` if it has not.
fn describe_difference(before: &DiagnosticPath, now: &DiagnosticPath) -> Option<String> {
    let current_result = || describe_result(now, PRESENT_TENSE);
    let outcome = |step: &DiagnosticStep| (step.kind, step.result);
    if !problem_steps(before).map(outcome).eq(problem_steps(now).map(outcome)) {
        return Some(format!(
            "{}, and {} before",
            current_result(),
            describe_result(before, PAST_TENSE)
        ));
    }
    if before.address != now.address {
        return Some(format!(
            "{}, and had the address {} before",
            current_result(),
            before.address
        ));
    }
    // `repair` is a step's advice to the operator. The same fault always has the same advice, so a
    // different text means a different cause. Empty texts are ignored, because the store drops
    // texts from a large run.
    let has_other_repair = |(earlier, later): (&DiagnosticStep, &DiagnosticStep)| {
        earlier.repair != later.repair && !earlier.repair.is_empty() && !later.repair.is_empty()
    };
    problem_steps(before)
        .zip(problem_steps(now))
        .any(has_other_repair)
        .then(|| format!("{}, for another reason", current_result()))
}

/// The steps that have failed or have a warning.
fn problem_steps(path: &DiagnosticPath) -> impl Iterator<Item = &DiagnosticStep> {
    path.steps.iter().filter(|step| is_problem(step))
}

pub(super) fn is_problem(step: &DiagnosticStep) -> bool {
    matches!(step.result(), DiagnosticResult::Failed | DiagnosticResult::Warned)
}

/// Summarizes a path in the given tense, such as `fails at “connection”`.
fn describe_result(path: &DiagnosticPath, [passes, fails, warns]: [&str; 3]) -> String {
    let steps = problem_steps(path).map(|step| {
        let verb = if step.result() == DiagnosticResult::Failed { fails } else { warns };
        format!("{verb} at “{}”", step_name(step.kind()))
    });
    let steps: Vec<String> = steps.collect();
    if steps.is_empty() { passes.to_owned() } else { steps.join(", ") }
}

fn step_name(kind: Kind) -> &'static str {
    match kind {
        Kind::Unspecified => "an unknown step",
        Kind::Name => "name",
        Kind::Connection => "connection",
        Kind::Proxy => "proxy",
        Kind::Tls => "TLS",
        Kind::Answer => "answer",
        Kind::Clock => "clock",
        Kind::LargeBodies => "large bodies",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Source node, target node, address and repair. The path fails at "connection" if it has a
    /// repair.
    type PathRow = (u64, u64, &'static str, &'static str);

    fn run(rows: &[PathRow]) -> DiagnosticRun {
        let path = |&(from_node, to_node, address, repair): &PathRow| {
            let failed = !repair.is_empty();
            let result = if failed { DiagnosticResult::Failed } else { DiagnosticResult::Passed };
            let kind = Kind::Connection.into();
            let result = result.into();
            let repair = repair.into();
            let steps = vec![DiagnosticStep { kind, result, repair, ..DiagnosticStep::default() }];
            let address = address.into();
            DiagnosticPath { from_node, to_node, address, result, steps, round_trip_us: 0 }
        };
        let paths = rows.iter().map(path).collect();
        DiagnosticRun { node_id: 1, paths, ..DiagnosticRun::default() }
    }

    #[test]
    fn each_kind_of_change_has_its_text() {
        let good = (1, 2, "b:1", "");
        let bad = (1, 2, "b:1", "open it");
        let rows: [(&[PathRow], &[PathRow], &[&str]); 7] = [
            (&[bad], &[bad], &[]),
            (&[good], &[bad], &["fails at “connection”, and passed before"]),
            (&[bad], &[good], &["passes, and failed at “connection” before"]),
            (&[bad], &[(1, 2, "b:1", "start it")], &["fails at “connection”, for another reason"]),
            (&[good], &[(1, 2, "c:1", "")], &["passes, and had the address b:1 before"]),
            (
                &[(1, 0, "http://a", "")],
                &[(1, 0, "http://b", "")],
                &["is gone", "is new, and passes"],
            ),
            // Node 2 has checked its paths in only one of the runs.
            (&[good, (2, 1, "a:1", "open it")], &[good], &[]),
        ];
        for (before, now, expected) in rows {
            let changes = diff_runs(&run(before), &run(now));
            let texts: Vec<&str> = changes.iter().map(|change| change.text.as_str()).collect();
            assert_eq!(texts, expected, "{before:?} {now:?}");
        }
    }
}
