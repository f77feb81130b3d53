//! The dashboard's home page: the key figures, the picture of the cluster, the incidents that need an
//! operator, the free licenses of the tightest features, and the use of the last hour.

use std::cmp::Reverse;

use leasehold_display::describe_caller_window;
use leasehold_health::{ClusterOverview, Subject, outage_problems};
use leasehold_pages::Column::{MinorNumber, Number, Text};
use leasehold_pages::incident::{IncidentView, Incidents};
use leasehold_pages::{Block, Button, Cell, Page, Section, Table};
use leasehold_wire::v1::{self, HistoryDetail};
use tonic::Status;

use super::history::{FEW_FEATURES, FeatureHistory, Period};
use super::{PageContext, feature_cell, features};
use crate::map;
use crate::timeline::timeline;
use crate::view::chart::ChartSource;
use crate::view::problem::{incident_card, problem_view};
use crate::view::{calls_cell, result_section};

/// More incidents would hide the rest of the page. The worst ones come first.
const MAX_INCIDENTS_SHOWN: usize = 20;
const MAX_TIMELINES_SHOWN: usize = 5;
const MAX_FEATURES_SHOWN: usize = 5;
const LAST_HOUR: Period = Period::Last(3_600);

pub(super) async fn page(context: &PageContext) -> Page {
    let overview = &context.overview;
    let mut sections = vec![key_figures(overview)];
    if !overview.status.sites.is_empty() && !overview.is_removed() {
        sections.push(Section::new("Cluster", [Block::Map(map::draw(overview))]));
    }
    sections.extend([
        Section::new("Needs you", incident_blocks(context).await).bare(),
        Section::new("Free licenses", free_license_blocks(context)),
        result_section("Last hour", last_hour_blocks(context).await),
    ]);
    Page::new("Overview", sections)
}

async fn incident_blocks(context: &PageContext) -> Vec<Block> {
    let incidents = context.overview.incidents();
    let omitted = incidents.len().saturating_sub(MAX_INCIDENTS_SHOWN);
    let shown = incidents.into_iter().take(MAX_INCIDENTS_SHOWN);
    let mut found: Vec<_> =
        shown.map(|it| (it.subject.clone(), incident_card(context, it))).collect();
    add_timelines(context, &mut found).await;
    // Other incidents must not push an outage off the page.
    let outages = outage_problems(&context.overview)
        .into_iter()
        .map(|outage| problem_view(context, outage).into());
    let cards = found.into_iter().map(|(_, incident)| incident).chain(outages).collect();
    let mut blocks = vec![Block::Incidents(Incidents { cards })];
    if omitted > 0 {
        blocks.push(Block::text(format!("There are {omitted} more. See the other pages.")));
    }
    blocks
}

/// Sites get theirs first, because a failed site often explains the other incidents.
async fn add_timelines(context: &PageContext, found: &mut [(Subject, IncidentView)]) {
    let mut chosen: Vec<_> = found.iter_mut().filter(|(it, _)| *it != Subject::Other).collect();
    if chosen.is_empty() {
        return;
    }
    chosen.sort_by_key(|(subject, _)| !matches!(subject, Subject::Site(_)));
    // Without the events, a card still has its cause and its advice.
    let events = context.fetch_events().await.unwrap_or_default();
    let timelines = chosen.into_iter().filter_map(|(subject, incident)| {
        let steps = timeline(&context.overview, subject, &events);
        (!steps.is_empty()).then_some((incident, steps))
    });
    for (incident, steps) in timelines.take(MAX_TIMELINES_SHOWN) {
        incident.timeline = steps;
    }
}

fn key_figures(overview: &ClusterOverview) -> Section {
    let callers = &overview.callers;
    // If the condition is unknown, the counts are missing, or are of an earlier time.
    let known = (callers.condition() != v1::CallerCondition::Unknown).then_some(callers);
    let lost_calls = known.and_then(|known| known.lost_license);
    let went_without = known.and_then(|known| known.went_without);
    let window = describe_caller_window(callers);
    let recent = |cell: Cell| cell.with_detail(window.clone());
    let harmed = |calls: Option<v1::CallCount>| {
        let is_current = overview.leaderless.is_none();
        recent(
            calls
                .map(|it| calls_cell(v1::CallCount { is_exact: it.is_exact && is_current, ..it }))
                .into(),
        )
    };
    let features = || overview.features.values();
    let reported = |number: u64| Cell::from(number).exact_if(overview.has_exact_use());
    let checkouts = sum(overview.status.sites.iter().map(|site| site.checkouts));
    let in_use = reported(sum(features().map(|feature| feature.in_use)));
    let entitled = sum(features().map(|feature| feature.entitled));
    let facts = Block::Facts(vec![
        ("Running checkouts", reported(checkouts).with_detail("now")),
        ("Units in use", in_use.with_detail(format!("of {entitled} in active sets"))),
        ("Checkouts granted", recent(known.map(|known| known.granted).into())),
        ("Lost calls", harmed(lost_calls)),
        ("Went without", harmed(went_without)),
    ]);
    Section::new("Key figures", [facts]).bare()
}

/// The page "Features" has all features, and all columns.
fn free_license_blocks(context: &PageContext) -> Vec<Block> {
    let features = features::by_scarcity(context);
    let rows = features.iter().take(MAX_FEATURES_SHOWN).map(|(name, units)| {
        let [entitled, in_use, free] = features::unit_cells(context, units);
        [feature_cell(name), entitled, in_use, free]
    });
    let table = Table::new(
        "features",
        &[Text("Tightest features"), MinorNumber("Entitled"), Number("In use"), Number("Free")],
        rows,
    );
    let mut blocks = vec![Block::Table(table.with_empty_text("No entitlement is installed."))];
    if features.len() > MAX_FEATURES_SHOWN {
        blocks.push(Block::Buttons(vec![Button::link(
            format!("All {} features", features.len()),
            "/features",
        )]));
    }
    blocks
}

/// Reads only the largest features, so that the cost does not grow with their number.
async fn last_hour_blocks(context: &PageContext) -> Result<Vec<Block>, Status> {
    let mut features = Vec::from_iter(&context.overview.features);
    features.sort_by_key(|(_, units)| Reverse(units.entitled));
    let scope = if features.len() > FEW_FEATURES {
        format!("the {FEW_FEATURES} largest features")
    } else {
        "all features".to_owned()
    };
    let names =
        Vec::from_iter(features.into_iter().take(FEW_FEATURES).map(|(name, _)| name.clone()));
    let history =
        FeatureHistory::fetch_steps(context, &names, LAST_HOUR, 60, HistoryDetail::Unspecified)
            .await?;
    let rows = history.total_rows();
    let events = history.fetch_marked_events(context, &[]).await?;
    let source = ChartSource { rows: &rows, ..history.chart_source(context, &scope) };
    let chart = (!rows.is_empty()).then(|| Block::Chart(source.total_chart(&events)));
    Ok(chart.into_iter().chain([Block::command("status")]).collect())
}

fn sum(numbers: impl Iterator<Item = u64>) -> u64 {
    numbers.fold(0, u64::saturating_add)
}
