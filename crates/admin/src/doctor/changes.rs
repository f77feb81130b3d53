//! Compares two runs.

use std::collections::BTreeSet;

use leasehold_proto::v1::{
    DiagnosticChange, DiagnosticPath, DiagnosticResult, DiagnosticRun, DiagnosticStep,
    DiagnosticStepKind as Kind,
};

/// What makes a path the same in two runs: its two ends, and the URL if it leads to the vendor.
type DiagnosticPathKey<'a> = (u64, u64, &'a str);

/// The paths that differ between two runs. Times are not compared, because they always differ.
pub(super) fn diff_runs(before: &DiagnosticRun, now: &DiagnosticRun) -> Vec<DiagnosticChange> {
    let in_both = &checking_nodes(before) & &checking_nodes(now);
    let sides = before.paths.iter().map(|path| (path_key(path), Some(path), None));
    let sides = sides.chain(now.paths.iter().map(|path| (path_key(path), None, Some(path))));
    let mut sides: Vec<_> = sides.filter(|((from, ..), ..)| in_both.contains(from)).collect();
    // The sort is stable, so the earlier side of a path comes first.
    sides.sort_by_key(|(ends, ..)| *ends);
    let paths = sides.chunk_by(|one, other| one.0 == other.0);
    paths.filter_map(|sides| diff_path(sides.first()?.1, sides.last()?.2)).collect()
}

fn checking_nodes(run: &DiagnosticRun) -> BTreeSet<u64> {
    run.paths.iter().map(|path| path.from_node).chain([run.node_id]).collect()
}

fn path_key(path: &DiagnosticPath) -> DiagnosticPathKey<'_> {
    (path.from_node, path.to_node, if path.to_node == 0 { &path.address } else { "" })
}

fn diff_path(
    before: Option<&DiagnosticPath>,
    now: Option<&DiagnosticPath>,
) -> Option<DiagnosticChange> {
    let text = match (before, now) {
        (Some(before), Some(now)) => describe_difference(before, now)?,
        (None, Some(now)) => {
            format!("is new, and {}", describe_result(now, ["passes", "fails", "warns"]))
        }
        (Some(_), None) => "is gone".to_owned(),
        (None, None) => return None,
    };
    let DiagnosticPath { from_node, to_node, address, .. } = now.or(before)?;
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

fn describe_difference(before: &DiagnosticPath, now: &DiagnosticPath) -> Option<String> {
    let is = || describe_result(now, ["passes", "fails", "warns"]);
    let outcome = |step: &DiagnosticStep| (step.kind, step.result);
    if !problem_steps(before).map(outcome).eq(problem_steps(now).map(outcome)) {
        return Some(format!(
            "{}, and {} before",
            is(),
            describe_result(before, ["passed", "failed", "warned"])
        ));
    }
    if before.address != now.address {
        return Some(format!("{}, and had the address {} before", is(), before.address));
    }
    // A large run may have lost its texts.
    let differs = |(one, other): (&DiagnosticStep, &DiagnosticStep)| {
        one.repair != other.repair && !one.repair.is_empty() && !other.repair.is_empty()
    };
    problem_steps(before)
        .zip(problem_steps(now))
        .any(differs)
        .then(|| format!("{}, for another reason", is()))
}

/// The steps that have failed or have a warning.
fn problem_steps(path: &DiagnosticPath) -> impl Iterator<Item = &DiagnosticStep> {
    path.steps.iter().filter(|step| is_problem(step))
}

pub(super) fn is_problem(step: &DiagnosticStep) -> bool {
    matches!(step.result(), DiagnosticResult::Failed | DiagnosticResult::Warned)
}

/// Such as `fails at “connection”`.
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

    /// A path from, to and at an address. It fails at "connection" if it has a repair.
    type PathRow = (u64, u64, &'static str, &'static str);

    fn run(rows: &[PathRow]) -> DiagnosticRun {
        let path = |&(from_node, to_node, address, repair): &PathRow| {
            let failed = !repair.is_empty();
            let result = if failed { DiagnosticResult::Failed } else { DiagnosticResult::Passed };
            let (kind, result, repair) = (Kind::Connection.into(), result.into(), repair.into());
            let steps = vec![DiagnosticStep { kind, result, repair, ..DiagnosticStep::default() }];
            let address = address.into();
            DiagnosticPath { from_node, to_node, address, result, steps, round_trip_us: 0 }
        };
        let paths = rows.iter().map(path).collect();
        DiagnosticRun { node_id: 1, paths, ..DiagnosticRun::default() }
    }

    #[test]
    fn each_kind_of_change_has_its_text() {
        let (good, bad) = ((1, 2, "b:1", ""), (1, 2, "b:1", "open it"));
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
            let found = diff_runs(&run(before), &run(now));
            let texts: Vec<&str> = found.iter().map(|change| change.text.as_str()).collect();
            assert_eq!(texts, expected, "{before:?} {now:?}");
        }
    }
}
