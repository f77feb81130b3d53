//! `leasehold doctor`: network diagnostics. It asks a node to run the checks, or to return an
//! earlier run that it has stored, and prints the result.
//!
//! A *run* checks *paths*: from a node to another node, or to the vendor. Each path is checked in
//! *steps* (name, connection, TLS, ...), and a step that fails says how to repair it.

use std::fmt::Write as _;
use std::time::Duration;

use clap::Args;
use leasehold_display::{
    diagnostic_result_name, diagnostic_step_label, diagnostic_step_name, format_timestamp,
    format_us_as_ms, new_table, render_table,
};
use leasehold_wire::v1;
use serde::Serialize;

use super::admin::AdminOptions;
use super::members::node_name;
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
        return output.print(&DoctorRunList { runs }, DoctorRunList::text);
    }
    if let Some(number) = show {
        // In this request, `number: 0` selects the newest run, and `compare_with: 0` selects the
        // run before the shown one. The defaults ask for the paths of all nodes.
        let number = number.unwrap_or(0);
        let compare_with = compare.unwrap_or(0);
        let request = v1::ShowDiagnosticsRequest { number, compare_with, ..Default::default() };
        let response = target.call(client.show_diagnostics(request)).await?;
        let diagnosis = Diagnosis::from_run(response.run, response.changes, response.compared_with);
        return output.print(&diagnosis, |diagnosis| diagnosis.text(*steps));
    }
    let call = client.run_diagnostics(v1::RunDiagnosticsRequest { all: *all });
    let response = target.call_with_timeout(DIAGNOSTICS_TIMEOUT, call).await?;
    let diagnosis = Diagnosis::from_run(response.run, response.changes, response.compared_with);
    output.print(&diagnosis, |diagnosis| diagnosis.text(*steps))?;
    let mut of_hosts = super::status::fetch(&target).await?.typed_warnings;
    of_hosts.retain(|warning| warning.kind() == v1::WarningKind::Dependency);
    of_hosts.iter().for_each(|warning| {
        super::print::print_notice(super::print::Code::Configuration, &warning.text)
    });
    let DoctorRunSummary { failed, silent_nodes, .. } = &diagnosis.summary;
    match (failed, silent_nodes.as_slice()) {
        (0, []) => Ok(()),
        (0, silent) => Err(Failure::failed(format!("{} did not answer", format_node_ids(silent)))),
        _ => Err(Failure::failed(format!("{failed} of {} paths failed", diagnosis.paths.len()))),
    }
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

    fn cells(&self) -> [String; 8] {
        let silent: Vec<String> = self.silent_nodes.iter().copied().map(node_name).collect();
        [
            self.run.to_string(),
            self.at.clone().unwrap_or_else(|| "-".to_owned()),
            self.who.clone().unwrap_or_else(|| "-".to_owned()),
            if self.all { "all".to_owned() } else { format!("node {}", node_name(self.node)) },
            self.passed.to_string(),
            self.warned.to_string(),
            self.failed.to_string(),
            non_empty(silent.join(",")).unwrap_or_else(|| "-".to_owned()),
        ]
    }
}

impl DoctorRunList {
    fn text(&self) -> String {
        if self.runs.is_empty() {
            return "this node has kept no run: start one with `leasehold doctor`\n".to_owned();
        }
        let headers = ["RUN", "TIME", "WHO", "FROM", "PASSED", "WARNED", "FAILED", "SILENT NODES"];
        let mut table = new_table(&headers, &["RUN", "PASSED", "WARNED", "FAILED"]);
        table.add_rows(self.runs.iter().map(DoctorRunSummary::cells));
        render_table(&table)
    }
}

/// The steps, as the JSON output names them.
const STEP_NAMES: [&str; 7] =
    ["name", "connection", "proxy", "tls", "answer", "clock", "large_bodies"];

impl Diagnosis {
    fn from_run(
        run: Option<v1::DiagnosticRun>,
        changes: Vec<v1::DiagnosticChange>,
        compared_with: u64,
    ) -> Self {
        let run = run.unwrap_or_default();
        Self {
            summary: DoctorRunSummary::from_run(&run),
            paths: run.paths.into_iter().map(PathResultRow::from).collect(),
            compared_with: (compared_with > 0).then_some(compared_with),
            changes: changes.into_iter().map(PathChangeRow::from).collect(),
        }
    }

    /// The parts of the screen, with an empty line between them.
    fn text(&self, with_steps: bool) -> String {
        let mut parts = vec![self.header_text()];
        if with_steps {
            parts.extend(self.paths.iter().map(PathResultRow::steps_text));
        } else {
            parts.push(self.paths_table());
        }
        parts.extend(self.problem_texts());
        parts.extend([self.unchecked_nodes_text(), self.changes_text()]);
        parts.retain(|part| !part.is_empty());
        parts.join("\n")
    }

    fn header_text(&self) -> String {
        let DoctorRunSummary { run, node, at, passed, warned, failed, .. } = &self.summary;
        let at = at.as_ref().map(|at| format!(", {at}")).unwrap_or_default();
        let counts = match self.paths.len() {
            0 => "nothing to check, because the node knows no other node and no vendor".to_owned(),
            _ => format!("{passed} passed, {warned} warned, {failed} failed"),
        };
        format!("run {run} of node {node}{at}: {counts}\n")
    }

    fn paths_table(&self) -> String {
        let fits_on_screen = self.paths.len() <= MAX_ROWS;
        let shown = self.paths.iter().filter(|path| fits_on_screen || path.result != "passed");
        let rows: Vec<Vec<String>> = shown.map(PathResultRow::cells).collect();
        if rows.is_empty() {
            return String::new();
        }
        let steps = STEP_NAMES.map(|step| diagnostic_step_label(step).to_uppercase());
        let steps = steps.iter().map(String::as_str);
        let headers: Vec<&str> =
            ["FROM", "TO", "ADDRESS"].into_iter().chain(steps).chain(["ROUND TRIP"]).collect();
        let mut table = new_table(&headers, &["ROUND TRIP"]);
        table.add_rows(rows);
        render_table(&table)
    }

    /// For each step that failed or has a warning, says what it observed and how to repair it. If
    /// several steps have the same texts, they are listed together and the texts appear once.
    fn problem_texts(&self) -> Vec<String> {
        // Each group has the heading lines of its steps, and the texts that they share.
        let mut groups: Vec<(String, String)> = Vec::new();
        for PathResultRow { ends, steps, .. } in &self.paths {
            for step in steps.iter().filter(|step| ["failed", "warned"].contains(&&*step.result)) {
                let heading = format!(
                    "{}  {}: {}\n",
                    step.result_label(),
                    ends.text(),
                    diagnostic_step_label(&step.step)
                );
                let texts = match (&step.seen, &step.repair) {
                    (Some(seen), Some(repair)) => {
                        wrap_with_label("seen", seen) + &wrap_with_label("repair", repair)
                    }
                    _ => wrap_with_label(
                        "repair",
                        &format!("Run `leasehold doctor` at node {}.", ends.from_node),
                    ),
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
    fn unchecked_nodes_text(&self) -> String {
        let DoctorRunSummary { silent_nodes, older_nodes, .. } = &self.summary;
        let reasons = [
            (silent_nodes, "no answer. To check from a node that runs, name it with --admin"),
            (older_nodes, "the release there has no diagnostics"),
        ];
        let with_nodes = reasons.into_iter().filter(|(missing, _)| !missing.is_empty());
        let line = |(missing, reason): (&Vec<u64>, _)| {
            format!("not checked from {}: {reason}\n", format_node_ids(missing))
        };
        with_nodes.map(line).collect()
    }

    fn changes_text(&self) -> String {
        let Some(other_run) = self.compared_with else { return String::new() };
        if self.changes.is_empty() {
            return format!("compared with run {other_run}: no change\n");
        }
        let mut text = format!("compared with run {other_run}:\n");
        for PathChangeRow { ends, text: change, .. } in &self.changes {
            // Writing to a string does not fail.
            let _ = writeln!(text, "  {} {change}", ends.text());
        }
        text
    }
}

impl PathEndpoints {
    fn new(from_node: u64, to_node: u64, address: String) -> Self {
        Self { from_node, to_node: (to_node > 0).then_some(to_node), address }
    }

    fn target_name(&self) -> String {
        self.to_node.map_or_else(|| "vendor".to_owned(), |node| format!("node {}", node_name(node)))
    }

    fn text(&self) -> String {
        format!("node {} to {} ({})", self.from_node, self.target_name(), self.address)
    }
}

impl PathResultRow {
    fn cells(&self) -> Vec<String> {
        let PathEndpoints { from_node, address, .. } = &self.ends;
        let mark = |name| {
            self.steps
                .iter()
                .find(|step| step.step == name)
                .map_or("-", StepResultRow::result_label)
        };
        let marks = STEP_NAMES.map(|name| mark(name).to_owned());
        let round_trip = self.round_trip_us.map_or_else(|| "-".to_owned(), format_us_as_ms);
        let ends =
            [format!("node {}", node_name(*from_node)), self.ends.target_name(), address.clone()];
        ends.into_iter().chain(marks).chain([round_trip]).collect()
    }

    fn steps_text(&self) -> String {
        let mut table = new_table(&["STEP", "RESULT", "TIME", "SEEN"], &["TIME"]);
        table.add_rows(self.steps.iter().map(|step| {
            let duration = if step.result_label() == "-" {
                "-".to_owned()
            } else {
                format_us_as_ms(step.took_us)
            };
            [
                diagnostic_step_label(&step.step),
                step.result_label().to_owned(),
                duration,
                step.seen.clone().unwrap_or_default(),
            ]
        }));
        let round_trip =
            self.round_trip_us.map(|us| format!(", round trip {}", format_us_as_ms(us)));
        format!("{}{}\n{}", self.ends.text(), round_trip.unwrap_or_default(), render_table(&table))
    }
}

impl StepResultRow {
    fn result_label(&self) -> &'static str {
        match self.result.as_str() {
            "passed" => "ok",
            "warned" => "WARNED",
            "failed" => "FAILED",
            _ => "-",
        }
    }
}

impl From<v1::DiagnosticPath> for PathResultRow {
    fn from(path: v1::DiagnosticPath) -> Self {
        Self {
            result: diagnostic_result_name(path.result()),
            round_trip_us: (path.round_trip_us > 0).then_some(path.round_trip_us),
            steps: path.steps.into_iter().map(StepResultRow::from).collect(),
            ends: PathEndpoints::new(path.from_node, path.to_node, path.address),
        }
    }
}

impl From<v1::DiagnosticStep> for StepResultRow {
    fn from(step: v1::DiagnosticStep) -> Self {
        Self {
            step: diagnostic_step_name(step.kind()),
            result: diagnostic_result_name(step.result()),
            took_us: step.took_us,
            seen: non_empty(step.seen),
            repair: non_empty(step.repair),
        }
    }
}

impl From<v1::DiagnosticChange> for PathChangeRow {
    fn from(change: v1::DiagnosticChange) -> Self {
        let name = |result| {
            (result != v1::DiagnosticResult::Unspecified).then(|| diagnostic_result_name(result))
        };
        Self {
            before: name(change.before()),
            now: name(change.now()),
            ends: PathEndpoints::new(change.from_node, change.to_node, change.address),
            text: change.text,
        }
    }
}

/// Word-wraps a text to the width of a terminal, with a label before its first line.
fn wrap_with_label(label: &str, text: &str) -> String {
    const WIDTH: usize = 100;
    let first = format!("  {label:7} ");
    leasehold_display::wrap(text, WIDTH, &first, &" ".repeat(first.len()))
}

/// Such as `node 2` or `nodes 2, 3`.
fn format_node_ids(ids: &[u64]) -> String {
    let names: Vec<String> = ids.iter().map(u64::to_string).collect();
    format!("node{} {}", if ids.len() == 1 { "" } else { "s" }, names.join(", "))
}

#[cfg(test)]
mod tests {
    use v1::DiagnosticResult::{Failed, Passed};

    use super::*;

    /// A run of node 1 with one path for each result. The first path leads to the vendor.
    fn diagnosis(results: &[v1::DiagnosticResult]) -> Diagnosis {
        let path = |(to_node, result): (u64, &v1::DiagnosticResult)| {
            let step = v1::DiagnosticStep {
                kind: v1::DiagnosticStepKind::LargeBodies.into(),
                result: (*result).into(),
                took_us: 7,
                seen: "cut".to_owned(),
                repair: "Repair it. ".repeat(9),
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
        let run =
            v1::DiagnosticRun { number: 2, node_id: 1, paths, ..v1::DiagnosticRun::default() };
        Diagnosis::from_run(Some(run), Vec::new(), 1)
    }

    #[test]
    fn a_large_run_shows_only_failed_paths_and_equal_texts_once() {
        let results = [[Failed, Passed, Failed].as_slice(), &[Passed; MAX_ROWS]].concat();
        let text = diagnosis(&results).text(false);
        assert_eq!(text.matches("1.2 ms").count(), 2, "{text}");
        let expected = "
FAILED  node 1 to vendor (a:1): large bodies
FAILED  node 1 to node 2 (a:1): large bodies
  seen    cut
  repair  Repair it. Repair it. Repair it. Repair it. Repair it. Repair it. Repair it. Repair it.
          Repair it.

compared with run 1: no change
";
        assert!(text.ends_with(expected), "{text}");
    }
}
