//! Builds the matrix of a run's paths, with a row and a column for each node.

use std::collections::BTreeMap;

use leasehold_display::{diagnostic_result_tone, diagnostic_step_label, format_us_as_ms};
use leasehold_pages::matrix::{Matrix, MatrixCell, MatrixHeader, MatrixRow};
use leasehold_pages::{Block, Tone};
use leasehold_wire::v1;

use super::{PageContext, VENDOR, is_selected, path_key, run_url, selected_path};

/// A node's site and id.
type SiteAndNode<'a> = (&'a str, u64);

pub(super) fn blocks(context: &PageContext, run: &v1::DiagnosticRun) -> Vec<Block> {
    if run.paths.is_empty() {
        return vec![Block::text("There is no other node, and no vendor.")];
    }
    let nodes = nodes_by_site(context, run);
    let mut paths: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for path in &run.paths {
        paths.entry((path.from_node, path.to_node)).or_default().push(path);
    }
    let vendor = run.paths.iter().any(|path| path.to_node == VENDOR).then_some(("", VENDOR));
    let targets = || nodes.iter().copied().chain(vendor);
    let sources = nodes.iter().filter(|(_, node)| run.all || *node == run.node_id);
    let rows = sources.map(|&(site, from)| MatrixRow {
        header: header(context, (site, from)),
        cells: targets().map(|(_, to)| cell(context, paths.get(&(from, to))?)).collect(),
        gap: gap(run, from),
    });
    let caption = "A cell has the round trip of a path, or the step with a problem. Select it to see all steps.";
    vec![Block::Matrix(Matrix {
        caption: caption.to_owned(),
        columns: targets().map(|node| header(context, node)).collect(),
        rows: rows.collect(),
    })]
}

/// The nodes of the run, which may have left the cluster since.
fn nodes_by_site<'a>(context: &'a PageContext, run: &v1::DiagnosticRun) -> Vec<SiteAndNode<'a>> {
    let mut ids = Vec::from_iter(run.paths.iter().flat_map(|path| [path.from_node, path.to_node]));
    ids.sort_unstable();
    ids.dedup();
    ids.retain(|id| *id != VENDOR);
    let site = |id| context.overview.node(id).map_or("", |node| node.site.as_str());
    let mut nodes: Vec<_> = ids.into_iter().map(|id| (site(id), id)).collect();
    nodes.sort_unstable();
    nodes
}

fn header(context: &PageContext, (site, node): SiteAndNode<'_>) -> MatrixHeader {
    match node {
        VENDOR => MatrixHeader { name: "Vendor".to_owned(), detail: "License Node".to_owned() },
        _ => MatrixHeader { name: context.overview.node_name(node), detail: site.to_owned() },
    }
}

fn gap(run: &v1::DiagnosticRun, node: u64) -> Option<&'static str> {
    if run.silent_nodes.contains(&node) {
        Some("did not answer")
    } else {
        run.older_nodes.contains(&node).then_some("needs an upgrade to run checks")
    }
}

/// Shows the worst of `paths`. A node has several paths to a vendor with several URLs.
fn cell(context: &PageContext, paths: &[&v1::DiagnosticPath]) -> Option<MatrixCell> {
    let worst = paths
        .iter()
        .max_by_key(|path| (diagnostic_result_tone(path.result()), path.round_trip_us))?;
    let tone = diagnostic_result_tone(worst.result());
    let text = if tone < Tone::Warn {
        format_us_as_ms(worst.round_trip_us)
    } else if paths.len() > 1 {
        let count = paths.iter().filter(|path| path.result == worst.result).count();
        let verb = if tone == Tone::Bad { "failed" } else { "warned" };
        format!("{count} of {} {verb}", paths.len())
    } else {
        let step = worst.steps.iter().find(|step| step.result == worst.result);
        diagnostic_step_label(step.map_or_default(v1::DiagnosticStep::kind)).to_owned()
    };
    let href = run_url(context, &[("path", &path_key(worst))], "steps");
    let selection = selected_path(context);
    let is_selected = paths.iter().any(|path| is_selected(selection, path));
    Some(MatrixCell { text, tone, round_trip_us: worst.round_trip_us, href, is_selected })
}
