//! The dashboard's home page. It shows the key figures, the picture of the cluster, the incidents that
//! need an operator, and the features that are closest to running out of license units.

use leasehold_display::{describe_caller_window, format_rough_duration};
use leasehold_pages::incident::{Incident, Incidents};
use leasehold_pages::{Block, Cell, Page, Section};
use leasehold_wire::v1;

use super::{PageContext, features};
use crate::incidents::{self, Subject};
use crate::overview::ClusterOverview;
use crate::view::calls_cell;
use crate::{callers, concerns, map};

/// More incidents would hide the rest of the page. The worst ones come first.
const MAX_INCIDENTS_SHOWN: usize = 20;
const MAX_TIMELINES_SHOWN: usize = 5;
const MAX_FEATURES_SHOWN: usize = 8;

pub(super) async fn page(context: &PageContext) -> Page {
    let overview = &context.overview;
    let most_utilized = features::most_utilized_table(context, MAX_FEATURES_SHOWN).await;
    let mut sections = vec![key_figures(overview)];
    if !overview.status.sites.is_empty() {
        sections.push(Section::new("Cluster", [Block::Map(map::draw(overview))]));
    }
    sections.extend([
        Section::new("Needs you", incident_blocks(context).await).bare(),
        Section::new("Tightest features", [most_utilized]),
        Section::new("More figures", [more_figures(overview), Block::command("status")]),
    ]);
    Page::new("Overview", sections)
}

async fn incident_blocks(context: &PageContext) -> Vec<Block> {
    let mut found = incidents::group(concerns::collect_all(context));
    let omitted = found.len().saturating_sub(MAX_INCIDENTS_SHOWN);
    found.truncate(MAX_INCIDENTS_SHOWN);
    add_timelines(context, &mut found).await;
    // Other incidents must not push an outage off the page.
    let outages = callers::outage_concerns(context).into_iter().map(Incident::from);
    let cards = found.into_iter().map(|(_, incident)| incident).chain(outages).collect();
    let mut blocks = vec![Block::Incidents(Incidents { cards })];
    if omitted > 0 {
        blocks.push(Block::text(format!("There are {omitted} more. See the other pages.")));
    }
    blocks
}

/// Sites get theirs first, because a failed site often explains the other incidents.
async fn add_timelines(context: &PageContext, found: &mut [(Subject, Incident)]) {
    let mut chosen: Vec<_> = found.iter_mut().filter(|(it, _)| *it != Subject::Other).collect();
    if chosen.is_empty() {
        return;
    }
    chosen.sort_by_key(|(subject, _)| !matches!(subject, Subject::Site(_)));
    // Without the events, a card still has its cause and its advice.
    let events = context.fetch_events().await.unwrap_or_default();
    let timelines = chosen.into_iter().filter_map(|(subject, incident)| {
        let steps = incidents::timeline(&context.overview, subject, &events);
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
    // The tile says that it is not exact, because a footnote would move the picture when a node fails.
    let harmed = |calls: Option<v1::CallCount>| match calls {
        Some(calls) if !calls.is_exact => {
            let cell = if calls.count == 0 { "none seen".into() } else { calls_cell(calls) };
            cell.with_detail(format!("not exact, {window}"))
        }
        Some(_) | None => recent(calls.map(calls_cell).into()),
    };
    let features = || overview.features.values();
    let mark = if overview.has_exact_use() { "" } else { "?" };
    let reported = |number: u64| Cell::from(format!("{number}{mark}"));
    let checkouts = sum(overview.status.sites.iter().map(|site| site.checkouts));
    let scope = if mark.is_empty() { "now" } else { "not all nodes have reported" };
    let in_use = reported(sum(features().map(|feature| feature.in_use)));
    let entitled = sum(features().map(|feature| feature.entitled));
    let facts = Block::Facts(vec![
        ("Running checkouts", reported(checkouts).with_detail(scope)),
        ("Units in use", in_use.with_detail(format!("of {entitled} in active sets"))),
        ("Checkouts granted", recent(known.map(|known| known.granted).into())),
        ("Lost calls", harmed(lost_calls)),
        ("Went without", harmed(went_without)),
    ]);
    Section::new("Key figures", [facts]).bare()
}

fn more_figures(overview: &ClusterOverview) -> Block {
    let features = || overview.features.values();
    let live_nodes = overview.nodes().filter(|node| node.lease() == v1::LeaseState::Live).count();
    let cloud = &overview.cloud;
    // The cluster stops granting licenses if it can't reach the vendor for too long. This deadline
    // applies only after the first entitlement (the vendor's list of licenses) is installed.
    let has_contact_deadline =
        !matches!(cloud.contact(), v1::ContactState::NotCounted | v1::ContactState::Unspecified);
    let contact_time_left = has_contact_deadline.then(|| {
        format_rough_duration(cloud.contact_limit_ms.saturating_sub(cloud.contact_age_ms))
    });
    Block::Facts(vec![
        (
            "Units waited for",
            Cell::from(sum(features().map(|feature| feature.waiting))).warn_if_any(),
        ),
        // Frozen units belonged to a failed node, and are not free yet.
        ("Units frozen", Cell::from(sum(features().map(|feature| feature.frozen))).warn_if_any()),
        ("Live nodes", format!("{live_nodes} of {}", overview.nodes().count()).into()),
        ("Time left to reach the vendor", contact_time_left.into()),
    ])
}

fn sum(numbers: impl Iterator<Item = u64>) -> u64 {
    numbers.fold(0, u64::saturating_add)
}
