//! The page "Diagnostics", which shows the same network checks as `leasehold doctor`.
//!
//! A *run* checks *paths*: from a node to another node, or to the vendor. Each path is checked in
//! *steps* (name, connection, TLS, ...). The node stores its runs, so the page can show an earlier
//! one (query field `run`), compare two (`compare`), and show the steps of one path (`path`).

use std::cmp::Reverse;

use leasehold_display::{
    diagnostic_result_name, diagnostic_step_label, diagnostic_step_name, format_list,
    format_rough_duration, format_us_as_ms, ms_since, to_sentence,
};
use leasehold_pages::{Block, Button, Cell, Concern, FormField, Input, Page, Section, Table, Tone};
use leasehold_proto::v1::{self, DiagnosticResult, DiagnosticStepKind};
use tonic::{Code, Status};

use super::{PageContext, or_dash};
use crate::view::result_section;

/// Limits the list of failures. A dead site in a large cluster breaks thousands of paths, all for
/// the same reason.
const MAX_FAILURES_SHOWN: usize = 10;

/// With more nodes, the paths that work are shown for one node at a time.
const MAX_NODES_FOR_ALL_PATHS: usize = 12;

pub(super) async fn page(context: &PageContext) -> Page {
    let mut sections = vec![Section::new("Check the network", start_run_blocks(context))];
    // A missing query field reads as 0. For `run`, 0 selects the newest run. For `compare`, it
    // selects the run before the shown one.
    let number = context.query.number("run");
    let compare_with = context.query.number("compare");
    let is_large = context.overview.nodes().count() > MAX_NODES_FOR_ALL_PATHS;
    let selected_node = Some(context.query.number("from")).filter(|node| *node > 0);
    // The API omits paths that have passed, unless they begin at the node `passed_only_from`. With
    // 0, it omits nothing.
    let passed_only_from =
        if is_large { selected_node.unwrap_or(context.overview.status.answering_node) } else { 0 };
    sections.extend(is_large.then(|| node_selector(context, passed_only_from)));
    let request = v1::ShowDiagnosticsRequest { number, compare_with, passed_only_from };
    match context.api.diagnostics().show_diagnostics(request).await {
        Ok(response) => sections.extend(result_sections(context, response.into_inner())),
        Err(status) if status.code() == Code::NotFound && number == 0 => {
            sections
                .push(Section::new("Results", [Block::text("This node has run no check yet.")]));
        }
        Err(status) => sections.push(result_section("Results", Err(status))),
    }
    sections.push(result_section("Earlier runs", earlier_runs_blocks(context).await));
    Page::new("Diagnostics", sections)
}

/// The form that starts a run, or a disabled button if the user lacks the role.
fn start_run_blocks(context: &PageContext) -> Vec<Block> {
    let text = "A check tests name, connection, proxy, TLS, answer, clock and large bodies, to each other \
                node and to the vendor. It changes nothing, and takes up to 15 seconds.";
    let submit = "Run the checks";
    let start = match context.missing_role("Diagnostics/RunDiagnostics") {
        None => {
            let choices = [("all", "every node"), ("here", "this node only")];
            let choices = choices.map(|(value, label)| (value.to_owned(), label.to_owned())).into();
            let from = FormField::new("from", "From", "all", Input::Choice(choices));
            Block::Form(context.post_form("/diagnose", vec![from], submit))
        }
        Some(role) => Block::Buttons(vec![Button {
            missing_role: Some(role.as_str()),
            ..Button::link(submit, "")
        }]),
    };
    vec![Block::text(text), start, Block::command("doctor --all")]
}

fn node_selector(context: &PageContext, selected_node: u64) -> Section {
    let nodes = context.overview.nodes().map(|node| (node.node_id.to_string(), node.name.clone()));
    let field = FormField::new(
        "from",
        "Also show paths that work from",
        &selected_node.to_string(),
        Input::Choice(nodes.collect()),
    );
    Section::new("What to show", [context.query_form(vec![field], "Show")])
}

fn result_sections(context: &PageContext, response: v1::ShowDiagnosticsResponse) -> Vec<Section> {
    let mut run = response.run.unwrap_or_default();
    run.paths.sort_by_key(|path| Reverse(result_tone(path.result())));
    let age = format!(
        "Run {} is {} old, from {}.",
        run.number,
        format_rough_duration(ms_since(run.unix_ms)),
        context.overview.format_time(run.unix_ms)
    );
    let mut sections = vec![Section::new("Results", run_blocks(context, &run)).with_age(&age)];
    if let Some(path) = run.paths.iter().find(|path| path_key(path) == context.query.text("path")) {
        sections.push(Section::new("Steps", step_blocks(context, path)).with_age(&age));
    }
    if response.compared_with > 0 {
        let heading = format!("Compared with run {}", response.compared_with);
        let table = changes_table(context, &response.changes);
        sections.push(Section::new(heading, [table]).with_age(age));
    }
    sections
}

/// The counts of a run, its first failures with their repairs, and the table of its paths.
fn run_blocks(context: &PageContext, run: &v1::DiagnosticRun) -> Vec<Block> {
    let failed_tone = if run.failed > 0 { Tone::Bad } else { Tone::Plain };
    let mut blocks = vec![Block::Facts(vec![
        ("Paths that work", u64::from(run.passed).into()),
        ("With a warning", Cell::from(u64::from(run.warned)).warn_if_any()),
        ("Failed", Cell::from(u64::from(run.failed)).with_tone(failed_tone)),
    ])];
    blocks.extend(context.silent_nodes_notice(&run.silent_nodes));
    if !run.older_nodes.is_empty() {
        let names = format_list(run.older_nodes.iter().map(|id| context.overview.node_name(*id)));
        blocks.push(Block::notice(
            Tone::Warn,
            format!("These nodes need an upgrade to run checks: {names}."),
        ));
    }
    let failures = run.paths.iter().flat_map(|path| failure_concerns(context, path));
    let failures: Vec<Concern> = failures.take(MAX_FAILURES_SHOWN).collect();
    if !failures.is_empty() {
        blocks.push(Block::Concerns(failures));
    }
    blocks.push(paths_table(context, run));
    blocks
}

/// The paths that differ between two runs.
fn changes_table(context: &PageContext, changes: &[v1::DiagnosticChange]) -> Block {
    let rows = changes.iter().map(|change| {
        [
            context.overview.node_name(change.from_node).into(),
            target_name(context, change.to_node).into(),
            result_cell(change.before()),
            result_cell(change.now()),
            (&change.text).into(),
        ]
    });
    let table = Table::new("changes", &["From", "To", "Before", "After", "What differs"], rows);
    Block::Table(table.with_empty_text("Nothing has changed.").apply_query(&context.query))
}

/// A concern for each step of a path that failed or has a warning.
fn failure_concerns<'a>(
    context: &'a PageContext,
    path: &'a v1::DiagnosticPath,
) -> impl Iterator<Item = Concern> + 'a {
    path.steps.iter().filter(|step| result_tone(step.result()) >= Tone::Warn).map(move |step| {
        let what = format!(
            "{}, step {}: {}",
            describe_path(context, path),
            step_label(step.kind()),
            step.seen
        );
        Concern::new(result_tone(step.result()), to_sentence(&what), to_sentence(&step.repair))
    })
}

fn paths_table(context: &PageContext, run: &v1::DiagnosticRun) -> Block {
    let rows = run.paths.iter().map(|path| {
        let first_problem = path.steps.iter().find(|step| result_tone(step.result()) >= Tone::Warn);
        let round_trip = Some(path.round_trip_us).filter(|us| *us > 0);
        [
            context.overview.node_name(path.from_node).into(),
            target_name(context, path.to_node).into(),
            (&path.address).into(),
            result_cell(path.result()),
            first_problem.map(|step| step_label(step.kind())).into(),
            round_trip.map(|us| Cell::with_sort_key(format_us_as_ms(us), us)).into(),
            path_key(path).into(),
        ]
    });
    let headers = ["From", "To", "Address", "Result", "At step", "#Round trip", "Details"];
    let mut table = Table::new("paths", &headers, rows)
        .with_empty_text("There is no other node, and no vendor.");
    table = table.apply_query(&context.query);
    // The last cell of each row holds the key of its path so far. Turn it into a link only now,
    // after pagination, because a hundred nodes have ten thousand paths.
    for details in table.rows.iter_mut().filter_map(|row| row.last_mut()) {
        *details = Cell::from("Steps")
            .with_link(context.query.url_with(&[("path", &details.text)]) + "#steps");
    }
    Block::Table(table)
}

fn step_blocks(context: &PageContext, path: &v1::DiagnosticPath) -> [Block; 2] {
    let rows = path.steps.iter().map(|step| {
        let duration = format_us_as_ms(step.took_us).into();
        [
            step_label(step.kind()).into(),
            result_cell(step.result()),
            duration,
            or_dash(&step.seen),
            or_dash(&step.repair),
        ]
    });
    let table =
        Table::new("steps", &["Step", "Result", "#Took", "What was seen", "What to do"], rows);
    [Block::text(to_sentence(&describe_path(context, path))), Block::Table(table)]
}

async fn earlier_runs_blocks(context: &PageContext) -> Result<Vec<Block>, Status> {
    let response =
        context.api.diagnostics().list_diagnostics(v1::ListDiagnosticsRequest {}).await?;
    let rows = response.into_inner().runs.into_iter().map(|run| {
        let number = run.number.to_string();
        let link = |field: &str| context.query.url_with(&[(field, &number), ("path", "")]);
        [
            Cell::from(run.number).with_link(link("run")),
            context.time_cell(run.unix_ms),
            or_dash(&run.who),
            if run.all { "every node" } else { "this node" }.into(),
            u64::from(run.passed).into(),
            u64::from(run.warned).into(),
            u64::from(run.failed).into(),
            Cell::from(format!("Compare with {number}")).with_link(link("compare")),
        ]
    });
    // `#` marks a numeric column. "Work" is the number of paths that work.
    let headers = ["Run", "Time", "By", "From", "#Work", "#Warnings", "#Failed", "Compare"];
    Ok(vec![Block::Table(Table::new("runs", &headers, rows))])
}

/// Identifies a path in a URL. The key contains the target's address and not its node id, because
/// the vendor may have several addresses.
fn path_key(path: &v1::DiagnosticPath) -> String {
    format!("{} {}", path.from_node, path.address)
}

fn describe_path(context: &PageContext, path: &v1::DiagnosticPath) -> String {
    let from = context.overview.node_name(path.from_node);
    format!("from {from} to {} at {}", target_name(context, path.to_node), path.address)
}

/// The name of a path's target. The node id 0 stands for the vendor.
fn target_name(context: &PageContext, node: u64) -> String {
    if node == 0 { "the vendor".to_owned() } else { context.overview.node_name(node) }
}

fn step_label(kind: DiagnosticStepKind) -> String {
    diagnostic_step_label(&diagnostic_step_name(kind))
}

fn result_cell(result: DiagnosticResult) -> Cell {
    let name = (result != DiagnosticResult::Unspecified).then(|| diagnostic_result_name(result));
    Cell::from(name).with_tone(result_tone(result))
}

fn result_tone(result: DiagnosticResult) -> Tone {
    match result {
        DiagnosticResult::Passed => Tone::Good,
        DiagnosticResult::Warned => Tone::Warn,
        DiagnosticResult::Failed => Tone::Bad,
        DiagnosticResult::Skipped | DiagnosticResult::Unspecified => Tone::Plain,
    }
}
