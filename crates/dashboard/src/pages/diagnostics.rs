//! Network diagnostics: the paths between nodes and to the vendor, step by step.

use std::cmp::Reverse;

use leasehold_display::{
    format_enum_name, format_list, format_rough_duration, format_time, format_us_as_ms, ms_since,
    to_sentence,
};
use leasehold_proto::v1::{self, DiagnosticResult, DiagnosticStepKind};
use tonic::{Code, Status};

use super::{PageContext, or_dash};
use crate::view::{Block, Button, Cell, Concern, FormField, Input, Page, Section, Table, Tone};

/// A dead site in a large cluster breaks thousands of paths, all for the same reason.
const MAX_FAILURES_SHOWN: usize = 10;

/// With more nodes, the paths that work are shown for one node at a time.
const MAX_NODES_FOR_ALL_PATHS: usize = 12;

pub(super) async fn page(context: &PageContext) -> Page {
    let mut sections = vec![Section::new("Check the network", start_run_blocks(context))];
    let (number, compare_with) = (context.query.number("run"), context.query.number("compare"));
    let is_large = context.overview.nodes().count() > MAX_NODES_FOR_ALL_PATHS;
    let from = Some(context.query.number("from")).filter(|node| *node > 0);
    let passed_only_from =
        if is_large { from.unwrap_or(context.overview.status.answering_node) } else { 0 };
    sections.extend(is_large.then(|| node_selector(context, passed_only_from)));
    let request = v1::ShowDiagnosticsRequest { number, compare_with, passed_only_from };
    match context.api.diagnostics().show_diagnostics(request).await {
        Ok(answer) => sections.extend(result_sections(context, answer.into_inner())),
        Err(status) if status.code() == Code::NotFound && number == 0 => {
            sections
                .push(Section::new("Results", [Block::text("This node has run no check yet.")]));
        }
        Err(status) => sections.push(Section::from_result("Results", Err(status))),
    }
    sections.push(Section::from_result("Earlier runs", earlier_runs_blocks(context).await));
    Page::new("Diagnostics", sections)
}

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
        lacks => Block::Buttons(vec![Button { missing_role: lacks, ..Button::link(submit, "") }]),
    };
    vec![Block::text(text), start, Block::command("doctor --all")]
}

fn node_selector(context: &PageContext, chosen: u64) -> Section {
    let nodes = context.overview.nodes().map(|node| (node.node_id.to_string(), node.name.clone()));
    let field = FormField::new(
        "from",
        "Also show paths that work from",
        &chosen.to_string(),
        Input::Choice(nodes.collect()),
    );
    Section::new("What to show", [context.query_form(vec![field], "Show")])
}

fn result_sections(context: &PageContext, answer: v1::ShowDiagnosticsResponse) -> Vec<Section> {
    let mut run = answer.run.unwrap_or_default();
    run.paths.sort_by_key(|path| Reverse(result_tone(path.result())));
    let age = format!(
        "Run {} is {} old, from {}.",
        run.number,
        format_rough_duration(ms_since(run.unix_ms)),
        format_time(run.unix_ms)
    );
    let mut blocks = vec![Block::Facts(vec![
        ("Paths that work", u64::from(run.passed).into()),
        ("With a warning", Cell::from(u64::from(run.warned)).warn_if_any()),
        (
            "Failed",
            Cell::from(u64::from(run.failed)).with_tone(if run.failed > 0 {
                Tone::Bad
            } else {
                Tone::Plain
            }),
        ),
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
    blocks.extend((!failures.is_empty()).then_some(Block::Concerns(failures)));
    blocks.push(paths_table(context, &run));
    let mut sections = vec![Section::new("Results", blocks).with_age(&age)];
    let chosen = run.paths.iter().find(|path| path_key(path) == context.query.text("path"));
    sections.extend(
        chosen.map(|path| Section::new("Steps", step_blocks(context, path)).with_age(&age)),
    );
    if answer.compared_with > 0 {
        let rows = answer.changes.iter().map(|it| {
            let (from, to) =
                (context.overview.node_name(it.from_node), target_name(context, it.to_node));
            [
                from.into(),
                to.into(),
                result_cell(it.before()),
                result_cell(it.now()),
                (&it.text).into(),
            ]
        });
        let table = Table::new("changes", &["From", "To", "Before", "After", "What differs"], rows);
        let table =
            Block::Table(table.with_empty_text("Nothing has changed.").apply_query(&context.query));
        sections.push(
            Section::new(format!("Compared with run {}", answer.compared_with), [table])
                .with_age(age),
        );
    }
    sections
}

fn failure_concerns<'a>(
    context: &'a PageContext,
    path: &'a v1::DiagnosticPath,
) -> impl Iterator<Item = Concern> + 'a {
    path.steps.iter().filter(|step| result_tone(step.result()) >= Tone::Warn).map(move |step| {
        let what = format!(
            "{}, step {}: {}",
            describe_path(context, path),
            step_name(step.kind()),
            step.seen
        );
        Concern::new(result_tone(step.result()), to_sentence(&what), to_sentence(&step.repair))
    })
}

fn paths_table(context: &PageContext, run: &v1::DiagnosticRun) -> Block {
    let rows = run.paths.iter().map(|path| {
        let worst = path.steps.iter().find(|step| result_tone(step.result()) >= Tone::Warn);
        let round_trip = Some(path.round_trip_us).filter(|us| *us > 0);
        [
            context.overview.node_name(path.from_node).into(),
            target_name(context, path.to_node).into(),
            (&path.address).into(),
            result_cell(path.result()),
            worst.map(|step| step_name(step.kind())).into(),
            round_trip.map(|us| Cell::with_sort_key(format_us_as_ms(us), us)).into(),
            path_key(path).into(),
        ]
    });
    let heads = ["From", "To", "Address", "Result", "At step", "#Round trip", "Details"];
    let mut table =
        Table::new("paths", &heads, rows).with_empty_text("There is no other node, and no vendor.");
    table = table.apply_query(&context.query);
    // Only the shown rows get a link, because a hundred nodes have ten thousand paths.
    for details in table.rows.iter_mut().filter_map(|row| row.last_mut()) {
        *details = Cell::from("Steps")
            .with_link(context.query.url_with(&[("path", &details.text)]) + "#steps");
    }
    Block::Table(table)
}

fn step_blocks(context: &PageContext, path: &v1::DiagnosticPath) -> [Block; 2] {
    let rows = path.steps.iter().map(|step| {
        let took = format_us_as_ms(step.took_us).into();
        [
            step_name(step.kind()).into(),
            result_cell(step.result()),
            took,
            or_dash(&step.seen),
            or_dash(&step.repair),
        ]
    });
    let table =
        Table::new("steps", &["Step", "Result", "#Took", "What was seen", "What to do"], rows);
    [Block::text(to_sentence(&describe_path(context, path))), Block::Table(table)]
}

async fn earlier_runs_blocks(context: &PageContext) -> Result<Vec<Block>, Status> {
    let answer = context.api.diagnostics().list_diagnostics(v1::ListDiagnosticsRequest {}).await?;
    let rows = answer.into_inner().runs.into_iter().map(|run| {
        let number = run.number.to_string();
        let link = |field: &str| context.query.url_with(&[(field, &number), ("path", "")]);
        [
            Cell::from(run.number).with_link(link("run")),
            format_time(run.unix_ms).into(),
            or_dash(&run.who),
            if run.all { "every node" } else { "this node" }.into(),
            u64::from(run.passed).into(),
            u64::from(run.warned).into(),
            u64::from(run.failed).into(),
            Cell::from(format!("Compare with {number}")).with_link(link("compare")),
        ]
    });
    let heads = ["Run", "Time", "By", "From", "#Work", "#Warnings", "#Failed", "Compare"];
    Ok(vec![Block::Table(Table::new("runs", &heads, rows))])
}

/// Names a path in a URL. The vendor may have several addresses.
fn path_key(path: &v1::DiagnosticPath) -> String {
    format!("{} {}", path.from_node, path.address)
}

fn describe_path(context: &PageContext, path: &v1::DiagnosticPath) -> String {
    let from = context.overview.node_name(path.from_node);
    format!("from {from} to {} at {}", target_name(context, path.to_node), path.address)
}

fn target_name(context: &PageContext, node: u64) -> String {
    if node == 0 { "the vendor".to_owned() } else { context.overview.node_name(node) }
}

fn step_name(kind: DiagnosticStepKind) -> String {
    format_enum_name(kind.as_str_name(), "DIAGNOSTIC_STEP_KIND_").replace("tls", "TLS")
}

fn result_cell(result: DiagnosticResult) -> Cell {
    let known = Some(result).filter(|it| *it != DiagnosticResult::Unspecified);
    Cell::from(known.map(|it| format_enum_name(it.as_str_name(), "DIAGNOSTIC_RESULT_")))
        .with_tone(result_tone(result))
}

fn result_tone(result: DiagnosticResult) -> Tone {
    match result {
        DiagnosticResult::Passed => Tone::Good,
        DiagnosticResult::Warned => Tone::Warn,
        DiagnosticResult::Failed => Tone::Bad,
        DiagnosticResult::Skipped | DiagnosticResult::Unspecified => Tone::Plain,
    }
}
