//! `leasehold doctor`: network diagnostics. It asks a node to run the checks, or to return an
//! earlier run that it has stored, and prints the result.
//!
//! A *run* checks *paths*: from a node to another node, or to the vendor. Each path is checked in
//! *steps* (name, connection, TLS, ...), and a step that fails says how to repair it.

use std::time::Duration;

use clap::Args;
use leasehold_display::Column::{Number, Text};
use leasehold_display::{
    Cell, diagnostic_result_name, diagnostic_runs_table, diagnostic_step_label,
    diagnostic_step_name, diagnostic_steps_table, format_rows, format_table, format_timestamp,
    format_us_as_ms,
};
use leasehold_wire::v1::{self, DiagnosticResult, DiagnosticStepKind};
use serde::Serialize;

use super::admin::AdminOptions;
use super::members::{node_name, node_names};
use super::print::non_empty;
use super::{Failure, Output};

#[derive(Debug, Args)]
pub(super) struct DoctorOptions {
    /// Checks the paths of every node, and not only those of the node that gets the command.
    #[arg(long, conflicts_with_all = ["list", "show"])]
    all: bool,
    /// Shows every step of every path, with its time.
    #[arg(long, conflicts_with = "list")]
    steps: bool,
    /// Checks nothing, and lists the runs that the node has kept.
    #[arg(long, conflicts_with = "show")]
    list: bool,
    /// Checks nothing, and shows the run with this number, or the newest one.
    #[arg(long, value_name = "RUN", value_parser = clap::value_parser!(u64).range(1..))]
    show: Option<Option<u64>>,
    /// Compares the run of --show with this run, in place of the run before it.
    #[arg(long, value_name = "RUN", requires = "show", conflicts_with_all = ["all", "list"], value_parser = clap::value_parser!(u64).range(1..))]
    compare: Option<u64>,
    #[command(flatten)]
    connection: AdminOptions,
}

/// A node ends a run within 15 s, and then writes it to its disk.
const DIAGNOSTICS_TIMEOUT: Duration = Duration::from_secs(20);
/// If a run has more paths than this, the table omits those that passed, to fit on a screen.
const MAX_ROWS: usize = 40;

#[derive(Debug, Serialize)]
struct DoctorRunList {
    /// The newest run first.
    runs: Vec<DoctorRunSummary>,
}

#[derive(Debug, Serialize)]
struct DoctorRunSummary {
    run: u64,
    /// The node that stores the run.
    node: u64,
    at: Option<String>,
    who: Option<String>,
    /// Whether the run has checked the paths of every node.
    all: bool,
    passed: u32,
    warned: u32,
    failed: u32,
    /// Nodes that did not answer. Their paths are missing.
    silent_nodes: Vec<u64>,
    /// Nodes that run a release without diagnostics. Their paths are missing.
    older_nodes: Vec<u64>,
}

/// One run with its paths, and how it differs from another run.
#[derive(Debug, Serialize)]
struct Diagnosis {
    #[serde(flatten)]
    summary: DoctorRunSummary,
    paths: Vec<PathResultRow>,
    /// `null`: the node has no earlier run.
    compared_with: Option<u64>,
    changes: Vec<PathChangeRow>,
}

#[derive(Debug, Serialize)]
struct PathEndpoints {
    from_node: u64,
    /// `null`: the vendor.
    to_node: Option<u64>,
    address: String,
}

#[derive(Debug, Serialize)]
struct PathResultRow {
    #[serde(flatten)]
    ends: PathEndpoints,
    result: String,
    round_trip_us: Option<u64>,
    steps: Vec<StepResultRow>,
}

#[derive(Debug, Serialize)]
struct StepResultRow {
    step: String,
    result: String,
    took_us: u64,
    /// What the step observed, and how to repair it.
    seen: Option<String>,
    repair: Option<String>,
}

#[derive(Debug, Serialize)]
struct PathChangeRow {
    #[serde(flatten)]
    ends: PathEndpoints,
    /// The path's result in the compared run, and in this run. `null` if a run lacks the path.
    before: Option<String>,
    now: Option<String>,
    text: String,
}

pub(super) async fn run(options: &DoctorOptions, output: Output) -> Result<(), Failure> {
    let DoctorOptions { all, steps, list, show, compare, connection } = options;
    let target = connection.target().await?;
    let mut client = target.diagnostics();
    if *list {
        let response = target.call(client.list_diagnostics(v1::ListDiagnosticsRequest {})).await?;
        let runs = response.runs.iter().map(DoctorRunSummary::from_run).collect();
        return output.print(&DoctorRunList { runs }, |_| list_text(&response.runs));
    }
    if let Some(number) = show {
        // In this request, `number: 0` selects the newest run, and `compare_with: 0` selects the
        // run before the shown one. The defaults ask for the paths of all nodes.
        let number = number.unwrap_or(0);
        let compare_with = compare.unwrap_or(0);
        let request = v1::ShowDiagnosticsRequest { number, compare_with, ..Default::default() };
        let response = target.call(client.show_diagnostics(request)).await?;
        let run = response.run.unwrap_or_default();
        return print_run(output, &run, &response.changes, response.compared_with, *steps);
    }
    let call = client.run_diagnostics(v1::RunDiagnosticsRequest { all: *all });
    let response = target.call_with_timeout(DIAGNOSTICS_TIMEOUT, call).await?;
    let run = response.run.unwrap_or_default();
    print_run(output, &run, &response.changes, response.compared_with, *steps)?;
    let mut of_hosts = super::status::fetch(&target).await?.typed_warnings;
    of_hosts.retain(|warning| warning.kind() == v1::WarningKind::Dependency);
    of_hosts.iter().for_each(|warning| {
        super::print::print_notice(super::print::Code::Configuration, &warning.text)
    });
    match (run.failed, run.silent_nodes.as_slice()) {
        (0, []) => Ok(()),
        (0, silent) => Err(Failure::failed(format!("{} did not answer", format_nodes(silent)))),
        (failed, _) => {
            Err(Failure::failed(format!("{failed} of {} paths failed", run.paths.len())))
        }
    }
}

fn print_run(
    output: Output,
    run: &v1::DiagnosticRun,
    changes: &[v1::DiagnosticChange],
    compared_with: u64,
    with_steps: bool,
) -> Result<(), Failure> {
    let diagnosis = Diagnosis {
        summary: DoctorRunSummary::from_run(run),
        paths: run.paths.iter().map(PathResultRow::from).collect(),
        compared_with: (compared_with > 0).then_some(compared_with),
        changes: changes.iter().map(PathChangeRow::from).collect(),
    };
    output.print(&diagnosis, |diagnosis| run_text(run, with_steps) + &diagnosis.changes_text())
}

impl DoctorRunSummary {
    fn from_run(run: &v1::DiagnosticRun) -> Self {
        Self {
            run: run.number,
            node: run.node_id,
            at: format_timestamp(run.unix_ms),
            who: non_empty(run.who.clone()),
            all: run.all,
            passed: run.passed,
            warned: run.warned,
            failed: run.failed,
            silent_nodes: run.silent_nodes.clone(),
            older_nodes: run.older_nodes.clone(),
        }
    }
}

fn list_text(runs: &[v1::DiagnosticRun]) -> String {
    if runs.is_empty() {
        return "this node has kept no run: start one with `leasehold doctor`\n".to_owned();
    }
    format_table(&diagnostic_runs_table(
        runs,
        |unix_ms| format_timestamp(unix_ms).into(),
        node_name,
    ))
}

/// The parts of the screen, with an empty line between them.
fn run_text(run: &v1::DiagnosticRun, with_steps: bool) -> String {
    let v1::DiagnosticRun { number, passed, warned, failed, paths, .. } = run;
    let at = format_timestamp(run.unix_ms).map_or_default(|at| format!(", {at}"));
    let counts = match paths.len() {
        0 => "nothing to check, because the node knows no other node and no vendor".to_owned(),
        _ => format!("{passed} passed, {warned} warned, {failed} failed"),
    };
    let mut parts =
        vec![format!("run {number} of node {}{at}: {counts}\n", node_name(run.node_id))];
    if with_steps {
        parts.extend(paths.iter().map(steps_text));
    } else {
        parts.push(paths_table(paths));
    }
    parts.extend(problem_texts(paths));
    parts.push(unchecked_nodes_text(run));
    parts.retain(|part| !part.is_empty());
    parts.join("\n")
}

fn paths_table(paths: &[v1::DiagnosticPath]) -> String {
    use DiagnosticStepKind::{Answer, Clock, Connection, LargeBodies, Name, Proxy, Tls};
    let kinds = [Name, Connection, Proxy, Tls, Answer, Clock, LargeBodies];
    let row = |path: &v1::DiagnosticPath| {
        let marks = kinds.map(|kind| {
            let step = path.steps.iter().find(|step| step.kind() == kind);
            result_mark(step.map_or_default(v1::DiagnosticStep::result)).into()
        });
        let ends = PathEndpoints::of(path);
        let names = [format!("node {}", node_name(ends.from_node)), ends.target_name()];
        let round_trip = (path.round_trip_us > 0).then(|| format_us_as_ms(path.round_trip_us));
        let cells = names.into_iter().chain([ends.address]).map(Cell::from).chain(marks);
        Vec::from_iter(cells.chain([round_trip.into()]))
    };
    let fits_on_screen = paths.len() <= MAX_ROWS;
    let shown =
        paths.iter().filter(|path| fits_on_screen || path.result() != DiagnosticResult::Passed);
    let rows = Vec::from_iter(shown.map(row));
    if rows.is_empty() {
        return String::new();
    }
    let labels = ["From", "To", "Address"].into_iter().chain(kinds.map(diagnostic_step_label));
    format_rows(&Vec::from_iter(labels.map(Text).chain([Number("Round trip")])), rows)
}

fn steps_text(path: &v1::DiagnosticPath) -> String {
    let round_trip = match path.round_trip_us {
        0 => String::new(),
        us => format!(", round trip {}", format_us_as_ms(us)),
    };
    let steps = format_table(&diagnostic_steps_table(path));
    format!("{}{round_trip}\n{steps}", PathEndpoints::of(path).text())
}

/// For each step that failed or has a warning, says what it observed and how to repair it. If
/// several steps have the same texts, they are listed together and the texts appear once.
fn problem_texts(paths: &[v1::DiagnosticPath]) -> Vec<String> {
    // Each group has the heading lines of its steps, and the texts that they share.
    let mut groups: Vec<(String, String)> = Vec::new();
    let problems = [DiagnosticResult::Failed, DiagnosticResult::Warned];
    for path in paths {
        for step in path.steps.iter().filter(|step| problems.contains(&step.result())) {
            let (mark, label) = (result_mark(step.result()), diagnostic_step_label(step.kind()));
            let heading = format!("{mark}  {}: {label}\n", PathEndpoints::of(path).text());
            let texts = if step.seen.is_empty() || step.repair.is_empty() {
                let from = node_name(path.from_node);
                wrap_with_label("repair", &format!("Run `leasehold doctor` at node {from}."))
            } else {
                wrap_with_label("seen", &step.seen) + &wrap_with_label("repair", &step.repair)
            };
            match groups.iter_mut().find(|(_, group_texts)| *group_texts == texts) {
                Some((headings, _)) => *headings += &heading,
                None => groups.push((heading, texts)),
            }
        }
    }
    groups.into_iter().map(|(headings, texts)| headings + &texts).collect()
}

/// Names the nodes whose paths are missing.
fn unchecked_nodes_text(run: &v1::DiagnosticRun) -> String {
    let reasons = [
        (&run.silent_nodes, "no answer. To check from a node that runs, name it with --admin"),
        (&run.older_nodes, "the release there has no diagnostics"),
    ];
    let missing = reasons.into_iter().filter(|(nodes, _)| !nodes.is_empty());
    missing
        .map(|(nodes, reason)| format!("not checked from {}: {reason}\n", format_nodes(nodes)))
        .collect()
}

/// Problems stand out in capitals.
fn result_mark(result: DiagnosticResult) -> &'static str {
    match result {
        DiagnosticResult::Passed => "ok",
        DiagnosticResult::Warned => "WARNED",
        DiagnosticResult::Failed => "FAILED",
        DiagnosticResult::Skipped | DiagnosticResult::Unspecified => "-",
    }
}

impl Diagnosis {
    fn changes_text(&self) -> String {
        let Some(other_run) = self.compared_with else { return String::new() };
        let lines = self.changes.iter().map(|row| format!("  {} {}\n", row.ends.text(), row.text));
        let none = if self.changes.is_empty() { " no change" } else { "" };
        format!("\ncompared with run {other_run}:{none}\n{}", String::from_iter(lines))
    }
}

impl PathEndpoints {
    fn new(from_node: u64, to_node: u64, address: &str) -> Self {
        Self { from_node, to_node: (to_node > 0).then_some(to_node), address: address.to_owned() }
    }

    fn of(path: &v1::DiagnosticPath) -> Self {
        Self::new(path.from_node, path.to_node, &path.address)
    }

    fn target_name(&self) -> String {
        self.to_node.map_or_else(|| "vendor".to_owned(), |node| format!("node {}", node_name(node)))
    }

    fn text(&self) -> String {
        format!("node {} to {} ({})", node_name(self.from_node), self.target_name(), self.address)
    }
}

impl From<&v1::DiagnosticPath> for PathResultRow {
    fn from(path: &v1::DiagnosticPath) -> Self {
        let steps = path.steps.iter().map(|step| StepResultRow {
            step: diagnostic_step_name(step.kind()),
            result: diagnostic_result_name(step.result()),
            took_us: step.took_us,
            seen: non_empty(step.seen.clone()),
            repair: non_empty(step.repair.clone()),
        });
        Self {
            ends: PathEndpoints::of(path),
            result: diagnostic_result_name(path.result()),
            round_trip_us: (path.round_trip_us > 0).then_some(path.round_trip_us),
            steps: steps.collect(),
        }
    }
}

impl From<&v1::DiagnosticChange> for PathChangeRow {
    fn from(change: &v1::DiagnosticChange) -> Self {
        let name = |result| {
            (result != DiagnosticResult::Unspecified).then(|| diagnostic_result_name(result))
        };
        Self {
            ends: PathEndpoints::new(change.from_node, change.to_node, &change.address),
            before: name(change.before()),
            now: name(change.now()),
            text: change.text.clone(),
        }
    }
}

/// Word-wraps a text to the width of a terminal, with a label before its first line.
fn wrap_with_label(label: &str, text: &str) -> String {
    const WIDTH: usize = 100;
    let first = format!("  {label:7} ");
    leasehold_display::wrap(text, WIDTH, &first, &" ".repeat(first.len()))
}

/// Such as `node east-2` or `nodes east-2, west-1`.
fn format_nodes(ids: &[u64]) -> String {
    format!("node{} {}", if ids.len() == 1 { "" } else { "s" }, node_names(ids))
}

#[cfg(test)]
mod tests {
    use DiagnosticResult::{Failed, Passed};

    use super::*;

    /// A run of node 1 with one path for each result. The first path leads to the vendor.
    fn run_with(results: &[DiagnosticResult]) -> v1::DiagnosticRun {
        let path = |(to_node, result): (u64, &DiagnosticResult)| {
            let step = v1::DiagnosticStep {
                kind: DiagnosticStepKind::LargeBodies.into(),
                result: (*result).into(),
                took_us: 7,
                seen: "cut".to_owned(),
                repair: "Repair it. ".repeat(9),
                fault: v1::DiagnosticFault::BodyCut.into(),
            };

            v1::DiagnosticPath {
                from_node: 1,
                to_node,
                address: "a:1".to_owned(),
                result: step.result,
                steps: vec![step],
                round_trip_us: 1_250,
            }
        };
        let paths = (0..).zip(results).map(path).collect();
        v1::DiagnosticRun { number: 2, node_id: 1, paths, ..v1::DiagnosticRun::default() }
    }

    #[test]
    fn a_large_run_shows_only_failed_paths_and_equal_texts_once() {
        let results = [[Failed, Passed, Failed].as_slice(), &[Passed; MAX_ROWS]].concat();
        let text = run_text(&run_with(&results), false);
        assert_eq!(text.matches("1.2 ms").count(), 2, "{text}");
        let expected = "
FAILED  node 1 to vendor (a:1): large bodies
FAILED  node 1 to node 2 (a:1): large bodies
  seen    cut
  repair  Repair it. Repair it. Repair it. Repair it. Repair it. Repair it. Repair it. Repair it.
          Repair it.
";
        assert!(text.ends_with(expected), "{text}");
        let summary = DoctorRunSummary::from_run(&run_with(&[]));
        let unchanged =
            Diagnosis { summary, paths: Vec::new(), compared_with: Some(1), changes: Vec::new() };
        assert_eq!(unchanged.changes_text(), "\ncompared with run 1: no change\n");
    }
}
