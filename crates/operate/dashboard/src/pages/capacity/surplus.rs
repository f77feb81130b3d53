//! The view "Did we buy too much?" of the page Capacity: bought units against peaks, for any time.
//! `leasehold capacity` shows the same response.

use leasehold_display::{
    BACKUP_PEAK_NOTE, CAPACITY_COLUMNS, FORGOTTEN_ACTIVATIONS_NOTE, backup_capacity_table,
    capacity_cells, capacity_csv, describe_capacity_coverage, to_sentence,
};
use leasehold_pages::Column::Text;
use leasehold_pages::{Block, Button, Cell, Form, Page, Section, Table, Tone, build_url};
use leasehold_types::spreadsheet::Terminator;
use leasehold_wire::v1;
use tonic::Status;

use super::questions;
use crate::pages::history::{Period, features_of_period};
use crate::pages::{PageContext, time_range};
use crate::view::result_section;

const HEADING: &str = "Units bought and used";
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

/// Returns the file's name and text. Unlike a page of the table, it has all features.
pub(super) async fn csv(context: &PageContext) -> Result<(String, String), Status> {
    let zone = &context.overview.time_zone;
    let period = time_range::parse_period(&context.query, zone)?;
    let feature = Some(context.query.text("feature").to_owned()).filter(|name| !name.is_empty());
    let capacity = fetch(context, period, Vec::from_iter(feature)).await?;
    Ok(("leasehold-capacity.csv".to_owned(), capacity_csv(&capacity, zone, Terminator::CRLF)))
}

async fn fetch(
    context: &PageContext,
    period: Period,
    features: Vec<String>,
) -> Result<v1::ShowCapacityResponse, Status> {
    let v1::ShowHistoryRequest { from, until, last_s, .. } = period.request(&[]);
    let request = v1::ShowCapacityRequest { features, from, until, last_s };
    Ok(context.api.history().show_capacity(request).await?.into_inner())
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
    let capacity = fetch(context, period, features).await?;
    let zone = &context.overview.time_zone;
    for (column, header) in CAPACITY_COLUMNS.into_iter().enumerate() {
        table.add_column(header, |cells| {
            let row = capacity.features.iter().find(|row| row.feature == cells[0].text);
            row.map(|row| capacity_cells(&capacity, row, zone)[column].clone()).into()
        });
    }
    let command = format!("{}{}", context.command("capacity", &["feature"]), period.flags());
    let fields = [("show", "surplus"), ("feature", query.text("feature")), range, from, until];
    let download = Button::link("Download CSV", build_url("/capacity.csv", &fields)).primary();
    let blocks = [
        coverage_block(&capacity),
        Block::Table(table),
        Block::Buttons(vec![download]),
        Block::command(command),
    ];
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

fn backup_blocks(context: &PageContext, capacity: &v1::ShowCapacityResponse) -> Vec<Block> {
    let table = backup_capacity_table(capacity).apply_query(&context.query);
    let mut blocks = vec![Block::Table(table), Block::Note(to_sentence(BACKUP_PEAK_NOTE))];
    if capacity.may_lack_activations {
        blocks.push(Block::notice(Tone::Warn, to_sentence(FORGOTTEN_ACTIVATIONS_NOTE)));
    }
    blocks
}
