//! The history on a tenant's page: charts of the feature in the URL, or else of the most used ones.

use std::cmp::Reverse;

use leasehold_pages::Column::{Number, Text};
use leasehold_pages::{Block, Button, Cell, Form, Section, Table};
use leasehold_wire::v1;
use tonic::{Code, Status};

use super::detail::paged;
use crate::pages::history::{FeatureHistory, Period};
use crate::pages::{PageContext, time_range};
use crate::view::chart::peak;
use crate::view::failure_block;

/// A chart takes up to 10 kB. A table leads to those of further features.
const MAX_CHARTS: usize = 3;

/// `status` is `None` for a tenant that the policy no longer has.
pub(super) async fn section(
    context: &PageContext,
    tenant: &str,
    status: Option<&v1::TenantStatus>,
) -> Section {
    let parsed = time_range::parse_period(&context.query, &context.overview.time_zone);
    let period = parsed.as_ref().ok().copied();
    let mut buttons = time_range::preset_buttons(&context.query, period);
    if let Some(between @ Period::Between { .. }) = period {
        buttons.extend(time_range::move_buttons(&context.query, between));
    }
    if !context.query.text("feature").is_empty() {
        buttons.push(Button::link("All features", context.query.url_with(&[("feature", "")])));
    }
    let history = match parsed {
        Ok(period) => history_blocks(context, tenant, status, period).await,
        Err(status) => Err(status),
    };
    let mut blocks = vec![choices_form(context), Block::Buttons(buttons)];
    blocks.extend(history.unwrap_or_else(|status| vec![failure_block(&status)]));
    Section::new(time_range::heading(period), blocks)
}

fn choices_form(context: &PageContext) -> Block {
    let query = &context.query;
    let hidden = ["name", "range"].map(|field| (field.to_owned(), query.text(field).to_owned()));
    let mut fields = vec![context.feature_field("Feature (the most used if empty)")];
    fields.extend(time_range::time_fields(query, &context.overview.time_zone));
    Block::Form(Form {
        action: query.path.clone(),
        hidden: hidden.into(),
        fields,
        submit: "Show".to_owned(),
        token: None,
    })
}

async fn history_blocks(
    context: &PageContext,
    tenant: &str,
    status: Option<&v1::TenantStatus>,
    period: Period,
) -> Result<Vec<Block>, Status> {
    let chosen = Some(context.query.text("feature").to_owned()).filter(|name| !name.is_empty());
    let caps = status.map_or(&[][..], |status| &status.caps);
    let mut blocks = Vec::new();
    let fetched =
        FeatureHistory::fetch_for_tenant_chart(context, tenant, chosen.as_slice(), period);
    let history = match fetched.await {
        Ok(history) if history.rows.is_empty() => {
            return Ok(vec![Block::text("No use is recorded for this time.")]);
        }
        Err(error) if error.code() == Code::OutOfRange => {
            let notice = "This tenant has used too many features to compare them over this time.";
            let features = status.map(busiest_features).unwrap_or_default();
            if features.is_empty() {
                return Ok(vec![Block::text(format!("{notice} Enter one, or shorten the time."))]);
            }
            blocks.push(Block::text(format!(
                "{notice} The charts show those with the most units in use now. Enter a feature to \
                 see another one."
            )));
            FeatureHistory::fetch_for_tenant_chart(context, tenant, &features, period).await?
        }
        other => other?,
    };
    blocks.extend(chart_blocks(context, &history, caps).await?);
    let note = "The busiest minute is the highest one-minute average, rounded up. The command also shows denied callers.";
    // The name needs no quoting, because the API has found a tenant with it.
    blocks.extend([
        Block::Note(note.to_owned()),
        Block::command(format!("history --tenant {tenant}")),
    ]);
    Ok(blocks)
}

/// The features with the most units in use now.
fn busiest_features(status: &v1::TenantStatus) -> Vec<String> {
    let mut in_use = Vec::from_iter(&status.units_in_use);
    in_use.sort_unstable_by_key(|&(feature, units)| (Reverse(units), feature));
    in_use.into_iter().take(MAX_CHARTS).map(|(feature, _)| feature.clone()).collect()
}

/// Charts of the most used features, and a table of all if there are more.
async fn chart_blocks(
    context: &PageContext,
    history: &FeatureHistory,
    caps: &[v1::TenantCap],
) -> Result<Vec<Block>, Status> {
    let mut ranked = Vec::from_iter(&history.rows);
    ranked.sort_by_cached_key(|(_, rows)| {
        Reverse(rows.iter().filter_map(|row| Some(row.used?.unit_s)).fold(0, u64::saturating_add))
    });
    // In the order of their names, the charts don't change places with each call.
    let mut charted: Vec<&String> = ranked.iter().take(MAX_CHARTS).map(|(name, _)| *name).collect();
    charted.sort();
    let zoom_url = context.query.url_with(&[("range", ""), ("from", ""), ("until", "")]);
    // A tenant's history has no outages, which would be drawn as bands.
    let events =
        history.fetch_marked_events(context, &[leasehold_display::EventType::OutageEnded]).await?;
    let charts = charted.into_iter().map(|feature| {
        let cap = caps.iter().find(|cap| covers(cap, feature));
        let source = history.chart_source(context, feature);
        Block::Chart(source.tenant_chart(cap, &events, zoom_url.clone()))
    });
    let mut blocks: Vec<Block> = charts.collect();
    if ranked.len() > MAX_CHARTS {
        let rows = ranked.iter().map(|(feature, rows)| {
            let url = context.query.url_with(&[("feature", feature)]);
            [Cell::from(*feature).with_link(url), rows.iter().filter_map(peak).max().into()]
        });
        blocks.push(paged(
            context,
            Table::new("charts", &[Text("Show the chart of"), Number("Busiest minute")], rows),
        ));
    }
    Ok(blocks)
}

fn covers(cap: &v1::TenantCap, feature: &str) -> bool {
    let prefix = cap.features.strip_suffix('*');
    prefix.map_or(cap.features == feature, |prefix| feature.starts_with(prefix))
}
