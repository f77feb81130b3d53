//! The result of "what if this site failed?".

use std::cmp::Reverse;

use leasehold_display::format_duration;
use leasehold_health::{UNCHECKED_REACH_NOTE, stop_verdict};
use leasehold_pages::Column::{Number, Text};
use leasehold_pages::{Block, Cell, ROWS_PER_PAGE, Table, Tone};
use leasehold_wire::v1;

use super::PageContext;
use crate::changes::preview::warning_blocks;
use crate::view::problem::tone;

/// Shows what would be left without a site: whether a quorum remains, and whether the
/// running calls there would find license units elsewhere.
pub(super) fn what_if_blocks(
    context: &PageContext,
    site: &str,
    response: &v1::WhatIfResponse,
) -> Vec<Block> {
    let mut losses: Vec<_> =
        response.losses.iter().filter(|loss| loss.running > 0 || loss.uncovered > 0).collect();
    losses.sort_by_key(|loss| Reverse((loss.uncovered, loss.running)));
    let sum = |field: fn(&v1::Loss) -> u64| {
        losses.iter().map(|loss| field(loss)).fold(0, u64::saturating_add)
    };
    let withheld = response.losses.iter().map(|loss| loss.withheld).fold(0, u64::saturating_add);
    let has_quorum = response.votes_left >= response.votes_needed;
    let votes = format!("{} ({} needed)", response.votes_left, response.votes_needed);
    let facts = Block::Facts(vec![
        (
            "Votes left",
            Cell::from(votes).with_tone(if has_quorum { Tone::Good } else { Tone::Bad }),
        ),
        ("Units in calls that must move", sum(|loss| loss.running).into()),
        ("Units that calls would lack", Cell::from(sum(|loss| loss.uncovered)).warn_if_any()),
        ("Units that it keeps under an autonomy", withheld.into()),
        ("Its other units are free after", format_duration(response.frozen_for_ms).into()),
    ]);
    let rows = losses.iter().take(ROWS_PER_PAGE).map(|loss| {
        let uncovered = Cell::from(loss.uncovered).warn_if_any();
        [
            (&loss.feature).into(),
            loss.running.into(),
            loss.free.into(),
            loss.backup.into(),
            uncovered,
        ]
    });
    let headers = [
        Text("Feature"),
        Number("In calls"),
        Number("Free elsewhere"),
        Number("In backup sets"),
        Number("Not covered"),
    ];
    let table = Table::new("losses", &headers, rows).with_empty_text("No call runs there.");
    let verdict =
        stop_verdict(&format!("site {site}"), response, |id| context.overview.node_name(id));
    let verdict = Block::notice(tone(verdict.grade), verdict.sentence);
    let warnings = warning_blocks(&response.warnings);
    [verdict]
        .into_iter()
        .chain(warnings)
        .chain([facts, Block::Table(table), Block::Note(UNCHECKED_REACH_NOTE.to_owned())])
        .collect()
}
