//! Groups the problems of a run by their cause, because one dead site breaks many paths.
//!
//! Two problems have the same *cause* if they have the same fault at the same step. The query field
//! `cause` lists the paths of one cause, by its number from 1, or of `all`.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use leasehold_display::{
    diagnostic_result_tone as result_tone, diagnostic_step_label as step_label, format_count,
    format_list, to_sentence,
};
use leasehold_pages::Column::Text;
use leasehold_pages::{Block, Button, Cell, ConcernView, Section, Table, Tone};
use leasehold_wire::v1;

use super::{PageContext, VENDOR, or_dash, path_key, run_url, target_name};

/// Further causes are only counted, and listed in the table of all problems.
const MAX_CAUSES_SHOWN: usize = 12;
/// A sentence with more parts like "from a, b to c" can't be read at a glance.
const MAX_DIRECTIONS_SHOWN: usize = 3;

/// A step that failed or has a warning, with its path.
type Problem<'a> = (&'a v1::DiagnosticPath, &'a v1::DiagnosticStep);

pub(super) fn sections(context: &PageContext, run: &v1::DiagnosticRun) -> Vec<Section> {
    let causes = group_by_cause(&run.paths);
    if causes.is_empty() {
        return Vec::new();
    }
    let shown = (1..).zip(&causes).take(MAX_CAUSES_SHOWN);
    let concerns = shown.map(|(number, problems)| problem_view(context, number, problems));
    let mut blocks = vec![Block::Concerns(concerns.collect())];
    if causes.len() > MAX_CAUSES_SHOWN {
        let text = format!("These are the worst {MAX_CAUSES_SHOWN} of {} causes.", causes.len());
        let all = Button::link("List all problems", list_url(context, "all"));
        blocks.extend([Block::text(text), Block::Buttons(vec![all])]);
    }
    let mut sections = vec![Section::new("Causes", blocks)];
    let query = &context.query;
    let is_listed = |number| query.text("cause") == "all" || query.number("cause") == number;
    let listed = (1..).zip(causes).filter(|(number, _)| is_listed(*number));
    let listed: Vec<_> = listed.flat_map(|(_, problems)| problems).collect();
    if !listed.is_empty() {
        sections.push(Section::new("Affected paths", [problems_table(context, &listed)]));
    }
    sections
}

/// The problems of each cause. Failures come first, and among them the cause with the most paths.
fn group_by_cause(paths: &[v1::DiagnosticPath]) -> Vec<Vec<Problem<'_>>> {
    let mut causes: BTreeMap<_, Vec<Problem<'_>>> = BTreeMap::new();
    for path in paths {
        for step in path.steps.iter().filter(|step| result_tone(step.result()) >= Tone::Warn) {
            let key = (path.to_node == VENDOR, step.kind, step.result, step.fault);
            causes.entry(key).or_default().push((path, step));
        }
    }
    let mut causes: Vec<_> = causes.into_values().collect();
    causes.sort_by_key(|problems| Reverse((result_tone(problems[0].1.result()), problems.len())));
    causes
}

/// Describes a cause with the texts of its first problem.
fn problem_view(context: &PageContext, number: u64, problems: &[Problem<'_>]) -> ConcernView {
    let (path, step) = problems[0];
    let overview = &context.overview;
    let has_one_address = problems.iter().all(|(other, _)| other.address == path.address);
    let address = if has_one_address { format!(" at {}", path.address) } else { String::new() };
    let place = format!(
        "{}{address}, step {}",
        describe_directions(context, problems),
        step_label(step.kind())
    );
    let v1::DiagnosticStep { seen, repair, .. } = step;
    // Steps without a fault may have any causes.
    let is_typical = step.fault() != v1::DiagnosticFault::Unspecified
        || problems.iter().all(|(_, other)| other.seen == *seen);
    let what = if seen.is_empty() {
        format!("{place}. The run has too many problems to keep the texts of these")
    } else if has_one_address && is_typical {
        format!("{place}: {seen}")
    } else {
        format!("{place}. For example, {seen}")
    };
    let advice = if repair.is_empty() {
        "Repair the other causes, and run the checks again.".to_owned()
    } else if problems.iter().all(|(_, other)| other.repair == step.repair) {
        repair.clone()
    } else {
        let from = overview.node_name(path.from_node);
        format!("For the path from {from} to {}: {repair}", target_name(context, path.to_node))
    };
    let label = format!("List all {} paths", problems.len());
    let list = Button::link(label, list_url(context, &number.to_string()));
    ConcernView::new(result_tone(step.result()), to_sentence(&what), advice)
        .with_buttons((problems.len() > 1).then_some(list))
}

/// Such as "from a, b to c; from c to a, b". Targets with the same sources are named together.
fn describe_directions(context: &PageContext, problems: &[Problem<'_>]) -> String {
    let mut sources_of: BTreeMap<u64, BTreeSet<u64>> = BTreeMap::new();
    for (path, _) in problems {
        sources_of.entry(path.to_node).or_default().insert(path.from_node);
    }
    let mut targets_of: BTreeMap<BTreeSet<u64>, BTreeSet<u64>> = BTreeMap::new();
    for (target, sources) in sources_of {
        targets_of.entry(sources).or_default().insert(target);
    }
    let names =
        |nodes: &BTreeSet<u64>| format_list(nodes.iter().map(|node| target_name(context, *node)));
    if targets_of.len() > MAX_DIRECTIONS_SHOWN {
        let nodes = problems.iter().flat_map(|(path, _)| [path.from_node, path.to_node]).collect();
        return format!("{} among {}", format_count(problems.len() as u64, "path"), names(&nodes));
    }
    let directions = targets_of
        .iter()
        .map(|(sources, targets)| format!("from {} to {}", names(sources), names(targets)));
    directions.collect::<Vec<_>>().join("; ")
}

fn problems_table(context: &PageContext, problems: &[Problem<'_>]) -> Block {
    let row = |(path, step): &Problem<'_>| {
        [
            context.overview.node_name(path.from_node).into(),
            target_name(context, path.to_node).into(),
            Cell::from(step_label(step.kind())).with_tone(result_tone(step.result())),
            or_dash(&step.seen),
            path_key(path).into(),
        ]
    };
    let headers =
        [Text("From"), Text("To"), Text("At step"), Text("What was seen"), Text("Details")];
    let mut table = Table::without_rows("paths", &headers).fill_page(problems, row, &context.query);
    // Links are made after pagination, because there may be ten thousand paths.
    for row in &mut table.rows {
        if let [.., details] = row.as_mut_slice() {
            let url = context.query.url_with(&[("path", &details.text)]) + "#steps";
            *details = Cell::from("Steps and repair").with_link(url);
        }
    }
    Block::Table(table)
}

fn list_url(context: &PageContext, cause: &str) -> String {
    run_url(context, &[("cause", cause)], "affected-paths")
}

#[cfg(test)]
mod tests {
    use leasehold_wire::v1::DiagnosticFault::{
        NameNotFound, PacketsDropped, PortClosed, Unspecified,
    };
    use leasehold_wire::v1::DiagnosticResult::{Failed, Passed, Warned};

    use super::*;

    #[test]
    fn paths_with_the_same_fault_have_one_cause_whatever_their_texts() {
        let paths = [
            (1, Warned, PacketsDropped),
            (2, Failed, PacketsDropped),
            (3, Failed, PacketsDropped),
            (4, Failed, PortClosed),
            (5, Failed, NameNotFound),
            (6, Failed, NameNotFound),
            (7, Passed, Unspecified),
            (8, Failed, Unspecified),
            (VENDOR, Failed, PortClosed),
        ];
        let paths = paths.map(|(to_node, result, fault)| {
            let step = v1::DiagnosticStep {
                result: result.into(),
                fault: fault.into(),
                seen: "a".repeat(to_node.try_into().unwrap()),
                ..Default::default()
            };
            v1::DiagnosticPath { to_node, steps: vec![step], ..Default::default() }
        });
        let targets: Vec<Vec<u64>> = group_by_cause(&paths)
            .iter()
            .map(|problems| problems.iter().map(|(path, _)| path.to_node).collect())
            .collect();
        assert_eq!(targets, [vec![5, 6], vec![2, 3], vec![8], vec![4], vec![VENDOR], vec![1]]);
    }
}
