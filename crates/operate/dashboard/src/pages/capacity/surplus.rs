//! The view "Did we buy too much?" of the page Capacity: bought units against peaks, for any time.
//! `leasehold capacity` shows the same response.

use leasehold_display::{
    BACKUP_PEAK_NOTE, FORGOTTEN_ACTIVATIONS_NOTE, describe_capacity_coverage, format_bought_then,
    format_count, format_share, spare_units, to_sentence,
};
use leasehold_pages::Column::{self, MinorNumber, Number, Text};
use leasehold_pages::{Block, Cell, Form, Page, Section, Table, Tone, build_url};
use leasehold_wire::v1;
use tonic::Status;

use super::questions;
use crate::pages::history::{Period, features_of_period};
use crate::pages::{PageContext, time_range};
use crate::view::chart::format_in;
use crate::view::result_section;

const HEADING: &str = "Units bought and used";
/// The columns after the feature's name.
const COLUMNS: [Column<'_>; 6] = [
    MinorNumber("Bought then"),
    Number("Bought today"),
    Number("Peak"),
    Number("Usual peak"),
    Number("Spare"),
    MinorNumber("Covered"),
];
const METHOD: [&str; 2] = [
    "The usual peak leaves out the busiest 1 % of the hours. With only so many units, callers would \
     have waited or been denied in those hours. An hour counts if the feature was bought or used in \
     it, and Covered is their share of the chosen time.",
    "Spare is today's production units above the peak. It leaves no room for growth, or for the \
     units that a failed node keeps frozen. If callers lacked units, the peak is below the demand.",
];

pub(super) async fn page(context: &PageContext) -> Page {
    let query = &context.query;
    let zone = &context.overview.time_zone;
    let parsed = time_range::parse_period(query, zone);
    let mut fields = vec![context.feature_field("Feature (all if empty)")];
    fields.extend(time_range::time_fields(query, zone));
    let form = Form {
        action: query.path.clone(),
        hidden: ["show", "range"].map(|name| (name.to_owned(), query.text(name).to_owned())).into(),
        fields,
        submit: "Show".to_owned(),
        token: None,
    };
    let presets = Block::Buttons(time_range::preset_buttons(query, parsed.as_ref().ok().copied()));
    let choices = Section::new("What to show", [questions(context), Block::Form(form), presets]);
    let results = match parsed {
        Ok(period) => result_sections(context, period).await,
        Err(status) => Err(status),
    };
    let mut sections = vec![choices.bare()];
    sections.extend(results.unwrap_or_else(|status| vec![result_section(HEADING, Err(status))]));
    sections.push(Section::new("How this is counted", METHOD.map(Block::text)));
    Page::new("Capacity", sections)
}

async fn result_sections(context: &PageContext, period: Period) -> Result<Vec<Section>, Status> {
    let query = &context.query;
    let names = match query.text("feature") {
        "" => features_of_period(context, period).await?,
        feature => vec![feature.to_owned()],
    };
    let [range, from, until] = ["range", "from", "until"].map(|name| (name, query.text(name)));
    let link = |name: &String| {
        [Cell::from(name).with_link(build_url("/usage", &[("feature", name), range, from, until]))]
    };
    // Only the features on one page of the table are read from the history.
    let table = Table::without_rows("features", &[Text("Feature")])
        .with_empty_text("No entitlement is installed.")
        .with_page_size(period.max_features(names.len()));
    let mut table = table.fill_page(&names, link, query);
    let features: Vec<String> = table.rows.iter().map(|row| row[0].text.clone()).collect();
    if features.is_empty() {
        return Ok(vec![Section::new(HEADING, [Block::Table(table)])]);
    }
    let v1::ShowHistoryRequest { from, until, last_s, .. } = period.request(&[]);
    let request = v1::ShowCapacityRequest { features, from, until, last_s };
    let capacity = context.api.history().show_capacity(request).await?.into_inner();
    for (column, header) in COLUMNS.into_iter().enumerate() {
        table.add_column(header, |cells| {
            let row = capacity.features.iter().find(|row| row.feature == cells[0].text);
            row.map(|row| feature_cells(context, &capacity, row)[column].clone()).into()
        });
    }
    let command = format!("{}{}", context.command("capacity", &["feature"]), period.flags());
    let blocks = [coverage_block(&capacity), Block::Table(table), Block::command(command)];
    let mut sections = vec![Section::new(HEADING, blocks)];
    if !capacity.backups.is_empty() {
        sections
            .push(Section::new("Backup sets of these features", backup_blocks(context, &capacity)));
    }
    Ok(sections)
}

/// A warning, unless at most a hundredth is missing.
fn coverage_block(capacity: &v1::ShowCapacityResponse) -> Block {
    let text = to_sentence(&describe_capacity_coverage(capacity));
    let duration_s = capacity.until_unix_s.abs_diff(capacity.from_unix_s);
    if duration_s.saturating_sub(capacity.known_s) <= duration_s / 100 {
        Block::text(text)
    } else {
        Block::notice(Tone::Warn, text)
    }
}

fn feature_cells(
    context: &PageContext,
    capacity: &v1::ShowCapacityResponse,
    row: &v1::FeatureCapacity,
) -> [Cell; COLUMNS.len()] {
    let mut peak = Cell::from(row.peak);
    if row.peak > Some(0) {
        peak = peak.with_detail(format_in(&context.overview.time_zone, row.peak_unix_s, "%b %-d"));
    }
    let mut spare = Cell::from(spare_units(row));
    if row.short_callers > 0 {
        let short = format!("{} short", format_count(row.short_callers, "caller"));
        spare = spare.with_tone(Tone::Bad).with_detail(short);
    }
    let duration_s = capacity.until_unix_s.abs_diff(capacity.from_unix_s);
    [
        format_bought_then(row).into(),
        row.bought_today.into(),
        peak,
        row.usual_peak.into(),
        spare,
        Cell::from(format_share(row.known_s, duration_s))
            .with_detail(format_count(row.hours, "hour")),
    ]
}

fn backup_blocks(context: &PageContext, capacity: &v1::ShowCapacityResponse) -> Vec<Block> {
    let rows = capacity.backups.iter().map(|row| {
        [
            Cell::from(&row.set).with_link("/sets"),
            (&row.feature).into(),
            row.bought_today.into(),
            row.peak.into(),
            row.activations.into(),
        ]
    });
    let headers = [
        Text("Set"),
        Text("Feature"),
        Number("Bought today"),
        Number("Largest use"),
        MinorNumber("Activations"),
    ];
    let table = Table::new("backups", &headers, rows).apply_query(&context.query);
    let mut blocks = vec![Block::Table(table), Block::Note(to_sentence(BACKUP_PEAK_NOTE))];
    if capacity.may_lack_activations {
        blocks.push(Block::notice(Tone::Warn, to_sentence(FORGOTTEN_ACTIVATIONS_NOTE)));
    }
    blocks
}
