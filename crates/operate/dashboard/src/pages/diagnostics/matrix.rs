//! Builds the matrix of a run's paths.
//!
//! A small cluster has a row and a column for each node. A hundred nodes would need ten thousand
//! cells, so a large cluster has a row and a column for each *group* of nodes, usually a site. A cell
//! then leads to the matrix of the nodes of its two groups. The query fields `from` and `to` select
//! these groups, each by one of its nodes.

use std::collections::BTreeMap;

use leasehold_display::{format_count, format_us_as_ms};
use leasehold_pages::matrix::{Matrix, MatrixCell, MatrixHeader, MatrixRow};
use leasehold_pages::{Block, Button, Tone};
use leasehold_wire::v1;

use super::{
    PageContext, VENDOR, is_selected, path_key, result_tone, run_url, selected_path, step_label,
};

/// The most nodes along one side. A matrix of this size takes about 45 kB.
const MAX_NODES_PER_SIDE: usize = 20;

/// A node's site and id.
type SiteAndNode<'a> = (&'a str, u64);
/// The nodes of one row or column.
type Group<'a> = &'a [SiteAndNode<'a>];

pub(super) fn blocks(context: &PageContext, run: &v1::DiagnosticRun) -> Vec<Block> {
    if run.paths.is_empty() {
        return vec![Block::text("There is no other node, and no vendor.")];
    }
    let nodes = nodes_by_site(context, run);
    let groups = split_into_groups(&nodes);
    let group_of = |field: &str| {
        let id = context.query.number(field);
        groups.iter().copied().find(|group| group.iter().any(|(_, node)| *node == id))
    };
    let of_nodes = MatrixBuilder { context, run, is_grouped: false };
    if groups.len() == 1 {
        return vec![of_nodes.build(each_alone(&nodes), each_alone(&nodes))];
    }
    let Some(sources) = group_of("from") else {
        let of_groups = MatrixBuilder { is_grouped: true, ..of_nodes };
        return vec![of_groups.build(groups.clone(), groups.clone())];
    };
    let targets = group_of("to").unwrap_or(sources);
    let back = Button::link("Show the whole cluster", run_url(context, &[], "results"));
    vec![of_nodes.build(each_alone(sources), each_alone(targets)), Block::Buttons(vec![back])]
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

/// One group if all nodes fit. Otherwise one for each site, or several for a large site. If that
/// makes too many groups, they span sites.
fn split_into_groups<'a>(nodes: Group<'a>) -> Vec<Group<'a>> {
    let sites = nodes.chunk_by(|(site, _), (next_site, _)| site == next_site);
    let by_site: Vec<_> = sites.flat_map(|site| site.chunks(MAX_NODES_PER_SIDE)).collect();
    if nodes.len() > MAX_NODES_PER_SIDE && by_site.len() <= MAX_NODES_PER_SIDE {
        by_site
    } else {
        nodes.chunks(MAX_NODES_PER_SIDE).collect()
    }
}

fn each_alone<'a>(nodes: Group<'a>) -> Vec<Group<'a>> {
    nodes.chunks(1).collect()
}

struct MatrixBuilder<'a> {
    context: &'a PageContext,
    run: &'a v1::DiagnosticRun,
    is_grouped: bool,
}

impl MatrixBuilder<'_> {
    fn build(&self, mut sources: Vec<Group<'_>>, mut targets: Vec<Group<'_>>) -> Block {
        let run = self.run;
        sources.retain(|group| run.all || group.iter().any(|(_, node)| *node == run.node_id));
        if run.paths.iter().any(|path| path.to_node == VENDOR) {
            targets.push(&[("", VENDOR)]);
        }
        let row_of = positions(&sources);
        let column_of = positions(&targets);
        let mut grid = vec![vec![Vec::new(); targets.len()]; sources.len()];
        for path in &run.paths {
            if let Some(row) = row_of.get(&path.from_node)
                && let Some(column) = column_of.get(&path.to_node)
            {
                grid[*row][*column].push(path);
            }
        }
        let rows = sources.iter().zip(&grid).map(|(group, row)| MatrixRow {
            header: self.header(group),
            cells: row.iter().map(|paths| self.cell(paths)).collect(),
            gap: self.gap(group),
        });
        let caption = if self.is_grouped {
            "A cell has the slowest round trip between two groups of nodes, or how many paths have a \
             problem. Select it to see the nodes."
        } else {
            "A cell has the round trip of a path, or the step with a problem. Select it to see all steps."
        };
        Block::Matrix(Matrix {
            caption: caption.to_owned(),
            columns: targets.iter().map(|group| self.header(group)).collect(),
            rows: rows.collect(),
        })
    }

    fn header(&self, group: Group<'_>) -> MatrixHeader {
        let name_of = |node: &u64| self.context.overview.node_name(*node);
        let (name, detail) = match group {
            [] | [(_, VENDOR)] => ("Vendor".to_owned(), "License Node".to_owned()),
            [(site, node)] => (name_of(node), (*site).to_owned()),
            [(site, first), .., (last_site, last)] if site == last_site => {
                ((*site).to_owned(), format!("{} … {}", name_of(first), name_of(last)))
            }
            [(site, _), .., (last_site, _)] => {
                (format!("{site} … {last_site}"), format_count(group.len() as u64, "node"))
            }
        };
        MatrixHeader { name, detail }
    }

    fn gap(&self, group: Group<'_>) -> Option<&'static str> {
        let are_all_in = |nodes: &[u64]| group.iter().all(|(_, node)| nodes.contains(node));
        if are_all_in(&self.run.silent_nodes) {
            Some("did not answer")
        } else {
            are_all_in(&self.run.older_nodes).then_some("needs an upgrade to run checks")
        }
    }

    /// Shows the worst of `paths`. Even one node has several paths to a vendor with several URLs.
    fn cell(&self, paths: &[&v1::DiagnosticPath]) -> Option<MatrixCell> {
        let worst =
            paths.iter().max_by_key(|path| (result_tone(path.result()), path.round_trip_us))?;
        let tone = result_tone(worst.result());
        let text = if tone < Tone::Warn {
            format_us_as_ms(worst.round_trip_us)
        } else if paths.len() > 1 {
            let count = paths.iter().filter(|path| path.result == worst.result).count();
            let verb = if tone == Tone::Bad { "failed" } else { "warned" };
            format!("{count} of {} {verb}", paths.len())
        } else {
            let step = worst.steps.iter().find(|step| step.result == worst.result);
            step_label(step.map(v1::DiagnosticStep::kind).unwrap_or_default())
        };
        let query = &self.context.query;
        let href = if self.is_grouped {
            let [from, to] = [worst.from_node, worst.to_node].map(|node| node.to_string());
            run_url(self.context, &[("from", &from), ("to", &to)], "results")
        } else {
            let key = path_key(worst);
            let fields = [("from", query.text("from")), ("to", query.text("to")), ("path", &key)];
            run_url(self.context, &fields, "steps")
        };
        let selection = selected_path(self.context);
        let is_selected = paths.iter().any(|path| is_selected(selection, path));
        Some(MatrixCell { text, tone, round_trip_us: worst.round_trip_us, href, is_selected })
    }
}

/// The index of each node's group.
fn positions(groups: &[Group<'_>]) -> BTreeMap<u64, usize> {
    let numbered = groups.iter().enumerate();
    numbered.flat_map(|(index, group)| group.iter().map(move |(_, node)| (*node, index))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_node_is_in_one_group_and_no_side_is_too_long() {
        let rows: [(&[usize], &[usize]); 4] = [
            (&[1, 1, 1], &[3]),
            (&[10, 10, 1], &[10, 10, 1]),
            (&[45, 2], &[20, 20, 5, 2]),
            (&[1; 50], &[20, 20, 10]),
        ];
        for (site_sizes, expected) in rows {
            let sites = site_sizes.iter().enumerate();
            let sites: Vec<_> =
                sites.flat_map(|(site, size)| vec![site.to_string(); *size]).collect();
            let nodes: Vec<_> = sites.iter().map(String::as_str).zip(1..).collect();
            let sizes: Vec<_> = split_into_groups(&nodes).iter().map(|group| group.len()).collect();
            assert_eq!(sizes, expected);
        }
    }
}
