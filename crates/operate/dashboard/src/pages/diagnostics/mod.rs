//! The page "Diagnostics", which shows the same network checks as `leasehold doctor`.
//!
//! A *run* checks *paths*: from a node to another node, or to the vendor. Each path is checked in
//! *steps* (name, connection, TLS, ...). The node stores its runs, so the page can show an earlier
//! one (query field `run`), compare two (`compare`), and show the steps of one path (`path`).

mod causes;
mod matrix;

use leasehold_display::{
    Operation, diagnostic_result_cell, diagnostic_runs_table, diagnostic_steps_table, format_list,
    format_rough_duration, ms_since, to_sentence,
};
use leasehold_pages::Column::Text;
use leasehold_pages::{
    Block, Button, Cell, FormField, Input, Page, Section, Table, Tone, build_url,
};
use leasehold_wire::v1;
use tonic::{Code, Status};

use super::{PageContext, or_dash};
use crate::view::result_section;

/// The node id that stands for the vendor.
const VENDOR: u64 = 0;

pub(super) async fn page(context: &PageContext) -> Page {
    let mut sections = vec![Section::new("Check the network", start_run_blocks(context)).bare()];
    // A missing query field reads as 0. For `run`, 0 selects the newest run. For `compare`, it
    // selects the run before the shown one.
    let number = context.query.number("run");
    let compare_with = context.query.number("compare");
    // Of the paths that have passed, only the selected one needs its steps.
    let passed_only_from = selected_path(context).map_or(u64::MAX, |(from, _)| from);
    let request = v1::ShowDiagnosticsRequest {
        number,
        compare_with,
        passed_only_from,
        with_all_round_trips: true,
    };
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
                node and to the vendor. It changes nothing, and takes up to 15 seconds. In a \
                terminal: `leasehold doctor --all`";
    let submit = "Run the checks";
    let start = match context.missing_role(Operation::RunDiagnostics) {
        None => {
            let choices = [("all", "every node"), ("here", "this node only")];
            let choices = choices.map(|(value, label)| (value.to_owned(), label.to_owned())).into();
            let from = FormField::new("from", "From", "all", Input::Choice(choices));
            Block::Form(context.post_form("/diagnose", vec![from], submit))
        }
        Some(role) => {
            let mut button = Button::link(submit, "");
            button.missing_role = Some(role.as_str());
            Block::Buttons(vec![button])
        }
    };
    vec![start, Block::Note(text.to_owned())]
}

fn result_sections(context: &PageContext, response: v1::ShowDiagnosticsResponse) -> Vec<Section> {
    let run = response.run.unwrap_or_default();
    let age = format!(
        "Run {} is {} old, from {}.",
        run.number,
        format_rough_duration(ms_since(run.unix_ms)),
        context.overview.format_time(run.unix_ms)
    );
    let mut sections = vec![Section::new("Results", run_blocks(context, &run)).with_age(&age)];
    let selection = selected_path(context);
    if let Some(path) = run.paths.iter().find(|path| is_selected(selection, path)) {
        sections.push(Section::new("Steps", step_blocks(context, &run, path)));
    }
    sections.extend(causes::sections(context, &run));
    if response.compared_with > 0 {
        let heading = format!("Compared with run {}", response.compared_with);
        let table = changes_table(context, &response.changes);
        sections.push(Section::new(heading, [table]).with_age(age));
    }
    sections
}

/// The counts of a run, and the matrix of its paths.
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
    blocks.extend(matrix::blocks(context, run));
    blocks
}

/// The paths that differ between two runs.
fn changes_table(context: &PageContext, changes: &[v1::DiagnosticChange]) -> Block {
    let row = |change: &v1::DiagnosticChange| {
        [
            context.overview.node_name(change.from_node).into(),
            target_name(context, change.to_node).into(),
            diagnostic_result_cell(change.before()),
            diagnostic_result_cell(change.now()),
            (&change.text).into(),
        ]
    };
    let table = Table::without_rows(
        "changes",
        &[Text("From"), Text("To"), Text("Before"), Text("After"), Text("What differs")],
    );
    let table = table.with_empty_text("Nothing has changed.");
    Block::Table(table.fill_page(changes, row, &context.query))
}

fn step_blocks(
    context: &PageContext,
    run: &v1::DiagnosticRun,
    path: &v1::DiagnosticPath,
) -> Vec<Block> {
    let mut table = diagnostic_steps_table(path);
    let repairs = path.steps.iter().map(|step| or_dash(&step.repair));
    table.insert_column(table.labels().count(), Text("What to do"), repairs);
    let mut blocks =
        vec![Block::text(to_sentence(&describe_path(context, path))), Block::Table(table)];
    // All URLs of the vendor share one cell of the matrix.
    let ends = (path.from_node, path.to_node);
    let in_cell = run.paths.iter().filter(|other| (other.from_node, other.to_node) == ends);
    let others = in_cell.filter(|other| other.address != path.address).map(|other| {
        let url = context.query.url_with(&[("path", &path_key(other))]) + "#steps";
        Button::link(format!("Steps to {}", other.address), url)
    });
    let others: Vec<Button> = others.collect();
    blocks.extend((!others.is_empty()).then_some(Block::Buttons(others)));
    blocks
}

async fn earlier_runs_blocks(context: &PageContext) -> Result<Vec<Block>, Status> {
    let response =
        context.api.diagnostics().list_diagnostics(v1::ListDiagnosticsRequest {}).await?;
    let runs = response.into_inner().runs;
    let node_name = |id| context.overview.node_name(id);
    let mut table = diagnostic_runs_table(&runs, |unix_ms| context.time_cell(unix_ms), node_name);
    let link = |field: &str, run: &v1::DiagnosticRun| {
        context.query.url_with(&[(field, &run.number.to_string()), ("path", ""), ("cause", "")])
    };
    for (row, run) in table.rows.iter_mut().zip(&runs) {
        row[0] = Cell::from(run.number).with_link(link("run", run));
    }
    let comparisons = runs.iter().map(|run| {
        Cell::from(format!("Compare with {}", run.number)).with_link(link("compare", run))
    });
    table.insert_column(table.labels().count(), Text("Compare"), comparisons);
    Ok(vec![Block::Table(table)])
}

/// The URL of a section of this page, with the same runs and with `fields`.
fn run_url(context: &PageContext, fields: &[(&str, &str)], section: &str) -> String {
    let runs = ["run", "compare"].map(|name| (name, context.query.text(name)));
    format!("{}#{section}", build_url(&context.query.path, &[&runs[..], fields].concat()))
}

/// Identifies a path in a URL, by its source and its target. The target is a node id, or an address,
/// because the vendor may have several.
fn path_key(path: &v1::DiagnosticPath) -> String {
    if path.to_node == VENDOR && !path.address.is_empty() {
        format!("{} {}", path.from_node, path.address)
    } else {
        format!("{} {}", path.from_node, path.to_node)
    }
}

/// The source and the target in the query field `path`.
fn selected_path(context: &PageContext) -> Option<(u64, &str)> {
    let (from, target) = context.query.text("path").split_once(' ')?;
    Some((from.parse().ok()?, target))
}

fn is_selected(selection: Option<(u64, &str)>, path: &v1::DiagnosticPath) -> bool {
    selection.is_some_and(|(from, target)| {
        from == path.from_node && (target == path.address || target.parse() == Ok(path.to_node))
    })
}

fn describe_path(context: &PageContext, path: &v1::DiagnosticPath) -> String {
    let from = context.overview.node_name(path.from_node);
    format!("from {from} to {} at {}", target_name(context, path.to_node), path.address)
}

fn target_name(context: &PageContext, node: u64) -> String {
    if node == VENDOR { "the vendor".to_owned() } else { context.overview.node_name(node) }
}
