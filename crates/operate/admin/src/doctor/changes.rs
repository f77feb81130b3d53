//! Diffs two runs of the network diagnostics (`leasehold doctor`), so that an operator sees what a
//! repair has changed.
//!
//! A run lists *paths*, each from a node to another node or to the vendor. A path consists of
//! *steps* (DNS name, connection, TLS and so on), which pass, warn or fail. The run store calls
//! [`diff_runs`] when a run is added or shown.

use std::collections::BTreeSet;
use std::fmt::{self, Display};

use leasehold_display::diagnostic_step_label;
use leasehold_wire::v1::{DiagnosticChange, DiagnosticFault, DiagnosticResult, DiagnosticStep};

use super::partial_decode::{PathOutline, RunOutline};

/// Identifies a path across runs: source node, target node, and the URL if the target is the
/// vendor.
type DiagnosticPathKey<'a> = (u64, u64, Option<&'a str>);

/// The `to_node` of a path that leads to the vendor.
const VENDOR_NODE_ID: u64 = 0;

/// The verbs for a path that passes, fails or warns.
const PRESENT_TENSE: [&str; 3] = ["passes", "fails", "warns"];
const PAST_TENSE: [&str; 3] = ["passed", "failed", "warned"];

/// The paths that differ between two runs. Times are not compared, because they always differ.
pub(super) fn diff_runs(before: &RunOutline, now: &RunOutline) -> Vec<DiagnosticChange> {
    // Skip a node that took part in only one of the runs. Otherwise all of its paths would be
    // reported as new or gone.
    let nodes_in_both = &checking_nodes(before) & &checking_nodes(now);
    let mut earlier = sorted_paths(before, &nodes_in_both).into_iter().peekable();
    let mut changes = Vec::new();
    // A merge join by key.
    for path in sorted_paths(now, &nodes_in_both) {
        let key = path_key(path);
        while let Some(gone) = earlier.next_if(|other| path_key(other) < key) {
            changes.extend(diff_path(Some(gone), None));
        }
        changes.extend(diff_path(earlier.next_if(|other| path_key(other) == key), Some(path)));
    }
    changes.extend(earlier.filter_map(|gone| diff_path(Some(gone), None)));
    changes
}

/// The paths that begin at one of `nodes`, sorted by key.
fn sorted_paths<'a>(run: &'a RunOutline, nodes: &BTreeSet<u64>) -> Vec<&'a PathOutline> {
    let mut paths = Vec::from_iter(run.paths.iter().filter(|path| nodes.contains(&path.from_node)));
    paths.sort_by_key(|path| path_key(path));
    paths
}

/// The nodes that checked their own paths in this run.
fn checking_nodes(run: &RunOutline) -> BTreeSet<u64> {
    let by_source = run.paths.chunk_by(|path, next| path.from_node == next.from_node);
    by_source.map(|paths| paths[0].from_node).chain([run.summary.node_id]).collect()
}

fn path_key(path: &PathOutline) -> DiagnosticPathKey<'_> {
    let vendor_url = (path.to_node == VENDOR_NODE_ID).then_some(path.address.as_str());
    (path.from_node, path.to_node, vendor_url)
}

fn diff_path(before: Option<&PathOutline>, now: Option<&PathOutline>) -> Option<DiagnosticChange> {
    let text = match (before, now) {
        (Some(before), Some(now)) => describe_difference(before, now)?,
        (None, Some(now)) => {
            format!("is new, and {}", describe_result(now, PRESENT_TENSE))
        }
        (Some(_), None) => "is gone".to_owned(),
        (None, None) => return None,
    };
    let PathOutline { from_node, to_node, address, .. } = now.or(before)?;
    // A run that lacks the path gets the result 0, which is `Unspecified`.
    let result = |path: Option<&PathOutline>| path.map_or(0, |path| path.result);
    Some(DiagnosticChange {
        from_node: *from_node,
        to_node: *to_node,
        address: (*address).to_owned(),
        before: result(before),
        now: result(now),
        text,
    })
}

/// Describes how a path that is in both runs has changed. `None` if it has not.
fn describe_difference(before: &PathOutline, now: &PathOutline) -> Option<String> {
    let current_result = || describe_result(now, PRESENT_TENSE);
    let outcome = |step: &DiagnosticStep| (step.kind, step.result);
    if !before.problems.iter().map(outcome).eq(now.problems.iter().map(outcome)) {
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
    let has_other_fault = |(earlier, later): (&DiagnosticStep, &DiagnosticStep)| {
        let faults = [earlier.fault(), later.fault()];
        faults[0] != faults[1] && !faults.contains(&DiagnosticFault::Unspecified)
    };
    let mut problems = before.problems.iter().zip(&now.problems);
    problems.any(has_other_fault).then(|| format!("{}, for another reason", current_result()))
}

/// Summarizes a path in the given tense, such as `fails at “connection”`.
fn describe_result(path: &PathOutline, [passes, fails, warns]: [&str; 3]) -> impl Display {
    fmt::from_fn(move |formatter| {
        if path.problems.is_empty() {
            return formatter.write_str(passes);
        }
        for (index, step) in path.problems.iter().enumerate() {
            let separator = if index > 0 { ", " } else { "" };
            let verb = if step.result() == DiagnosticResult::Failed { fails } else { warns };
            write!(formatter, "{separator}{verb} at “{}”", diagnostic_step_label(step.kind()))?;
        }
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use leasehold_wire::v1::DiagnosticFault::{PacketsDropped, PortClosed, Unspecified};
    use leasehold_wire::v1::{DiagnosticPath, DiagnosticRun, DiagnosticStepKind as Kind};
    use prost::Message;

    use super::super::partial_decode::EncodedRun;
    use super::*;

    /// Source node, target node, address, and the fault with which the path fails at "connection".
    type PathRow = (u64, u64, &'static str, Option<DiagnosticFault>);

    fn run(rows: &[PathRow]) -> DiagnosticRun {
        let path = |&(from_node, to_node, address, fault): &PathRow| {
            let failed = fault.is_some();
            let result = if failed { DiagnosticResult::Failed } else { DiagnosticResult::Passed };
            let kind = Kind::Connection.into();
            let result = result.into();
            let fault = fault.unwrap_or_default().into();
            let steps = vec![DiagnosticStep { kind, result, fault, ..DiagnosticStep::default() }];
            let address = address.into();
            DiagnosticPath { from_node, to_node, address, result, steps, round_trip_us: 0 }
        };
        let paths = rows.iter().map(path).collect();
        DiagnosticRun { node_id: 1, paths, ..DiagnosticRun::default() }
    }

    #[test]
    fn a_result_lists_each_problem() {
        let step = |kind: Kind, result: DiagnosticResult| DiagnosticStep {
            kind: kind.into(),
            result: result.into(),
            ..DiagnosticStep::default()
        };
        let mut path = PathOutline::default();
        path.problems.push(step(Kind::Name, DiagnosticResult::Warned));
        path.problems.push(step(Kind::Tls, DiagnosticResult::Failed));
        let text = describe_result(&path, PAST_TENSE).to_string();
        assert_eq!(text, "warned at “name”, failed at “TLS”");
    }

    #[test]
    fn each_kind_of_change_has_its_text() {
        let good = (1, 2, "b:1", None);
        let bad = (1, 2, "b:1", Some(PacketsDropped));
        let rows: [(&[PathRow], &[PathRow], &[&str]); 9] = [
            (&[(1, 2, "b:1", Some(Unspecified))], &[bad], &[]),
            (&[bad], &[bad], &[]),
            (&[good], &[bad], &["fails at “connection”, and passed before"]),
            (&[bad], &[good], &["passes, and failed at “connection” before"]),
            (
                &[bad],
                &[(1, 2, "b:1", Some(PortClosed))],
                &["fails at “connection”, for another reason"],
            ),
            (&[good], &[(1, 2, "c:1", None)], &["passes, and had the address b:1 before"]),
            (
                &[(1, 0, "http://a", None)],
                &[(1, 0, "http://b", None)],
                &["is gone", "is new, and passes"],
            ),
            (&[(1, 3, "c:1", None), good], &[good], &["is gone"]),
            // Node 2 has checked its paths in only one of the runs.
            (&[good, (2, 1, "a:1", Some(PacketsDropped))], &[good], &[]),
        ];
        for (before, now, expected) in rows {
            let encoded = [before, now].map(|rows| run(rows).encode_to_vec());
            let runs = encoded.each_ref().map(|run| EncodedRun::split(run).unwrap());
            let [earlier, later] = runs.map(|run| run.outline().unwrap());
            let changes = diff_runs(&earlier, &later);
            let texts: Vec<&str> = changes.iter().map(|change| change.text.as_str()).collect();
            assert_eq!(texts, expected, "{before:?} {now:?}");
        }
    }
}
