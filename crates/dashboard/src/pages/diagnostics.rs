//! Network diagnostics: the paths between nodes and to the vendor, step by step.

use std::cmp::Reverse;

use leasehold_proto::v1::{self, DiagnosticResult, DiagnosticStepKind};
use tonic::{Code, Status};

use super::{Context, or_dash};
use crate::view::{Block, Button, Cell, Concern, Field, Input, Page, Section, Table, Tone};
use crate::words::{listed, milliseconds, ms_since, plain, roughly, sentence, time};

/// A dead site in a large cluster breaks thousands of paths, all for the same reason.
const FAILURES_SHOWN: usize = 10;

/// With more nodes, the paths that work are shown for one node at a time.
const ALL_PATHS_UP_TO: usize = 12;

pub(super) async fn page(context: &Context) -> Page {
    let mut sections = vec![Section::new("Check the network", start(context))];
    let (number, compare_with) = (context.query.number("run"), context.query.number("compare"));
    let is_large = context.overview.nodes().count() > ALL_PATHS_UP_TO;
    let from = Some(context.query.number("from")).filter(|node| *node > 0);
    let passed_only_from =
        if is_large { from.unwrap_or(context.overview.status.answering_node) } else { 0 };
    sections.extend(is_large.then(|| choice_of_node(context, passed_only_from)));
    let request = v1::ShowDiagnosticsRequest { number, compare_with, passed_only_from };
    match context.api.diagnostics().show_diagnostics(request).await {
        Ok(answer) => sections.extend(results(context, answer.into_inner())),
        Err(status) if status.code() == Code::NotFound && number == 0 => {
            sections
                .push(Section::new("Results", [Block::text("This node has run no check yet.")]));
        }
        Err(status) => sections.push(Section::of("Results", Err(status))),
    }
    sections.push(Section::of("Earlier runs", runs(context).await));
    Page::new("Diagnostics", sections)
}

fn start(context: &Context) -> Vec<Block> {
    let text = "A check tests name, connection, proxy, TLS, answer, clock and large bodies, to each other \
                node and to the vendor. It changes nothing, and takes up to 15 seconds.";
    let submit = "Run the checks";
    let start = match context.lacks("Diagnostics/RunDiagnostics") {
        None => {
            let choices = [("all", "every node"), ("here", "this node only")];
            let choices = choices.map(|(value, label)| (value.to_owned(), label.to_owned())).into();
            let from = Field::new("from", "From", "all", Input::Choice(choices));
            Block::Form(context.form("/diagnose", vec![from], submit))
        }
        lacks => Block::Buttons(vec![Button { lacks, ..Button::link(submit, "") }]),
    };
    vec![Block::text(text), start, Block::command("doctor --all")]
}

fn choice_of_node(context: &Context, chosen: u64) -> Section {
    let nodes = context.overview.nodes().map(|node| (node.node_id.to_string(), node.name.clone()));
    let field = Field::new(
        "from",
        "Also show paths that work from",
        &chosen.to_string(),
        Input::Choice(nodes.collect()),
    );
    Section::new("What to show", [context.question(vec![field], "Show")])
}

fn results(context: &Context, answer: v1::ShowDiagnosticsResponse) -> Vec<Section> {
    let mut run = answer.run.unwrap_or_default();
    run.paths.sort_by_key(|path| Reverse(tone(path.result())));
    let age = format!(
        "Run {} is {} old, from {}.",
        run.number,
        roughly(ms_since(run.unix_ms)),
        time(run.unix_ms)
    );
    let mut blocks = vec![Block::Facts(vec![
        ("Paths that work", u64::from(run.passed).into()),
        ("With a warning", Cell::from(u64::from(run.warned)).warn_if_any()),
        (
            "Failed",
            Cell::from(u64::from(run.failed)).toned(if run.failed > 0 {
                Tone::Bad
            } else {
                Tone::Plain
            }),
        ),
    ])];
    blocks.extend(context.silent(&run.silent_nodes));
    if !run.older_nodes.is_empty() {
        let names = listed(run.older_nodes.iter().map(|id| context.overview.name_of(*id)));
        blocks.push(Block::notice(
            Tone::Warn,
            format!("These nodes need an upgrade to run checks: {names}."),
        ));
    }
    let failures = run.paths.iter().flat_map(|path| failures(context, path));
    let failures: Vec<Concern> = failures.take(FAILURES_SHOWN).collect();
    blocks.extend((!failures.is_empty()).then_some(Block::Concerns(failures)));
    blocks.push(paths(context, &run));
    let mut sections = vec![Section::new("Results", blocks).aged(&age)];
    let chosen = run.paths.iter().find(|path| key(path) == context.query.text("path"));
    sections.extend(chosen.map(|path| Section::new("Steps", steps(context, path)).aged(&age)));
    if answer.compared_with > 0 {
        let rows = answer.changes.iter().map(|it| {
            let (from, to) = (context.overview.name_of(it.from_node), target(context, it.to_node));
            [from.into(), to.into(), result(it.before()), result(it.now()), (&it.text).into()]
        });
        let table = Table::new("changes", &["From", "To", "Before", "After", "What differs"], rows);
        let table = Block::Table(table.or("Nothing has changed.").arranged(&context.query));
        sections.push(
            Section::new(format!("Compared with run {}", answer.compared_with), [table]).aged(age),
        );
    }
    sections
}

fn failures<'a>(
    context: &'a Context,
    path: &'a v1::DiagnosticPath,
) -> impl Iterator<Item = Concern> + 'a {
    path.steps.iter().filter(|step| tone(step.result()) >= Tone::Warn).map(move |step| {
        let what =
            format!("{}, step {}: {}", route(context, path), step_name(step.kind()), step.seen);
        Concern::new(tone(step.result()), sentence(&what), sentence(&step.repair))
    })
}

fn paths(context: &Context, run: &v1::DiagnosticRun) -> Block {
    let rows = run.paths.iter().map(|path| {
        let worst = path.steps.iter().find(|step| tone(step.result()) >= Tone::Warn);
        let round_trip = Some(path.round_trip_us).filter(|us| *us > 0);
        [
            context.overview.name_of(path.from_node).into(),
            target(context, path.to_node).into(),
            (&path.address).into(),
            result(path.result()),
            worst.map(|step| step_name(step.kind())).into(),
            round_trip.map(|us| Cell::sorted(milliseconds(us), us)).into(),
            key(path).into(),
        ]
    });
    let heads = ["From", "To", "Address", "Result", "At step", "#Round trip", "Details"];
    let mut table = Table::new("paths", &heads, rows).or("There is no other node, and no vendor.");
    table = table.arranged(&context.query);
    // Only the shown rows get a link, because a hundred nodes have ten thousand paths.
    for details in table.rows.iter_mut().filter_map(|row| row.last_mut()) {
        *details =
            Cell::from("Steps").linked(context.query.with(&[("path", &details.text)]) + "#steps");
    }
    Block::Table(table)
}

fn steps(context: &Context, path: &v1::DiagnosticPath) -> [Block; 2] {
    let rows = path.steps.iter().map(|step| {
        let took = milliseconds(step.took_us).into();
        [
            step_name(step.kind()).into(),
            result(step.result()),
            took,
            or_dash(&step.seen),
            or_dash(&step.repair),
        ]
    });
    let table =
        Table::new("steps", &["Step", "Result", "#Took", "What was seen", "What to do"], rows);
    [Block::text(sentence(&route(context, path))), Block::Table(table)]
}

async fn runs(context: &Context) -> Result<Vec<Block>, Status> {
    let answer = context.api.diagnostics().list_diagnostics(v1::ListDiagnosticsRequest {}).await?;
    let rows = answer.into_inner().runs.into_iter().map(|run| {
        let number = run.number.to_string();
        let link = |field: &str| context.query.with(&[(field, &number), ("path", "")]);
        [
            Cell::from(run.number).linked(link("run")),
            time(run.unix_ms).into(),
            or_dash(&run.who),
            if run.all { "every node" } else { "this node" }.into(),
            u64::from(run.passed).into(),
            u64::from(run.warned).into(),
            u64::from(run.failed).into(),
            Cell::from(format!("Compare with {number}")).linked(link("compare")),
        ]
    });
    let heads = ["Run", "Time", "By", "From", "#Work", "#Warnings", "#Failed", "Compare"];
    Ok(vec![Block::Table(Table::new("runs", &heads, rows))])
}

/// Names a path in a URL. The vendor may have several addresses.
fn key(path: &v1::DiagnosticPath) -> String {
    format!("{} {}", path.from_node, path.address)
}

fn route(context: &Context, path: &v1::DiagnosticPath) -> String {
    let from = context.overview.name_of(path.from_node);
    format!("from {from} to {} at {}", target(context, path.to_node), path.address)
}

fn target(context: &Context, node: u64) -> String {
    if node == 0 { "the vendor".to_owned() } else { context.overview.name_of(node) }
}

fn step_name(kind: DiagnosticStepKind) -> String {
    plain(kind.as_str_name(), "DIAGNOSTIC_STEP_KIND_").replace("tls", "TLS")
}

fn result(result: DiagnosticResult) -> Cell {
    let known = Some(result).filter(|it| *it != DiagnosticResult::Unspecified);
    Cell::from(known.map(|it| plain(it.as_str_name(), "DIAGNOSTIC_RESULT_"))).toned(tone(result))
}

fn tone(result: DiagnosticResult) -> Tone {
    match result {
        DiagnosticResult::Passed => Tone::Good,
        DiagnosticResult::Warned => Tone::Warn,
        DiagnosticResult::Failed => Tone::Bad,
        DiagnosticResult::Skipped | DiagnosticResult::Unspecified => Tone::Plain,
    }
}
