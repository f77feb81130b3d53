//! Network diagnostics as text, for `leasehold doctor` and the dashboard's page of diagnostics.
//! A node checks each network path in steps (name, connection, TLS, ...), and each has a result.

use leasehold_pages::Column::{MinorText, Number, Text};
use leasehold_pages::{Cell, Table, Tone};
use leasehold_wire::v1::{DiagnosticPath, DiagnosticResult, DiagnosticRun, DiagnosticStepKind};

use crate::{format_list, format_us_as_ms};

/// A result as one word, such as `passed`.
#[must_use]
pub fn diagnostic_result_name(result: DiagnosticResult) -> String {
    result.as_str_name().trim_start_matches("DIAGNOSTIC_RESULT_").to_lowercase()
}

/// A step as a stable JSON value, such as `tls` or `large_bodies`.
#[must_use]
pub fn diagnostic_step_name(kind: DiagnosticStepKind) -> String {
    kind.as_str_name().trim_start_matches("DIAGNOSTIC_STEP_KIND_").to_lowercase()
}

/// A step for people.
#[must_use]
pub fn diagnostic_step_label(kind: DiagnosticStepKind) -> &'static str {
    match kind {
        DiagnosticStepKind::Unspecified => "unknown",
        DiagnosticStepKind::Name => "name",
        DiagnosticStepKind::Connection => "connection",
        DiagnosticStepKind::Proxy => "proxy",
        DiagnosticStepKind::Tls => "TLS",
        DiagnosticStepKind::Answer => "answer",
        DiagnosticStepKind::Clock => "clock",
        DiagnosticStepKind::LargeBodies => "large bodies",
    }
}

#[must_use]
pub fn diagnostic_result_tone(result: DiagnosticResult) -> Tone {
    match result {
        DiagnosticResult::Passed => Tone::Good,
        DiagnosticResult::Warned => Tone::Warn,
        DiagnosticResult::Failed => Tone::Bad,
        DiagnosticResult::Skipped | DiagnosticResult::Unspecified => Tone::Plain,
    }
}

#[must_use]
pub fn diagnostic_result_cell(result: DiagnosticResult) -> Cell {
    let name = (result != DiagnosticResult::Unspecified).then(|| diagnostic_result_name(result));
    Cell::from(name).with_tone(diagnostic_result_tone(result))
}

/// A row for each step of a path.
#[must_use]
pub fn diagnostic_steps_table(path: &DiagnosticPath) -> Table {
    let rows = path.steps.iter().map(|step| {
        let has_run = step.result() != DiagnosticResult::Skipped;
        [
            diagnostic_step_label(step.kind()).into(),
            diagnostic_result_cell(step.result()),
            has_run.then(|| format_us_as_ms(step.took_us)).into(),
            (!step.seen.is_empty()).then_some(&step.seen).into(),
        ]
    });
    Table::new("steps", &[Text("Step"), Text("Result"), Number("Time"), Text("Seen")], rows)
}

/// A row for each run that a node has kept. The first column has its number.
pub fn diagnostic_runs_table(
    runs: &[DiagnosticRun],
    time_cell: impl Fn(i64) -> Cell,
    node_name: impl Fn(u64) -> String,
) -> Table {
    let columns = [
        Number("Run"),
        Text("Time"),
        MinorText("Who"),
        Text("From"),
        Number("Passed"),
        Number("Warned"),
        Number("Failed"),
        MinorText("Silent nodes"),
    ];
    let rows = runs.iter().map(|run| {
        let from =
            if run.all { "all".to_owned() } else { format!("node {}", node_name(run.node_id)) };
        let silent = run.silent_nodes.iter().map(|node| node_name(*node));
        [
            run.number.into(),
            time_cell(run.unix_ms),
            (!run.who.is_empty()).then_some(&run.who).into(),
            from.into(),
            u64::from(run.passed).into(),
            u64::from(run.warned).into(),
            u64::from(run.failed).into(),
            (!run.silent_nodes.is_empty()).then(|| format_list(silent)).into(),
        ]
    });
    Table::new("runs", &columns, rows)
}
