//! Routes a URL to its dashboard page, and provides the helpers that all pages share.
//!
//! Each page is a function that gets a [`PageContext`], calls the admin API, and returns a [`Page`]
//! of sections and blocks. The server calls [`render`] for a normal request, and the module `live`
//! calls it for each update of an open page.

mod denials;
mod diagnostics;
mod engines;
mod events;
mod features;
mod home;
mod nodes;
mod sets;
mod settings;
mod usage;
mod vendor;

use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::tz::TimeZone;
use leasehold_display::{
    INEXACT_COUNT_NOTE, format_distinct_minute, format_list, history_lost_calls,
    history_went_without, to_sentence,
};
use leasehold_pages::{
    Block, Button, Cell, Form, FormField, Page, PageQuery, Table, Tone, build_url,
};
use leasehold_proto::v1;
use leasehold_transport::Role;
use tonic::Status;

use crate::DashboardBackend;
use crate::api::InProcessApi;
use crate::changes::OperatorAction;
use crate::overview::ClusterOverview;
use crate::server::SignedInUser;
use crate::sessions::Session;
use crate::view::{history_chart, seconds_cell};

/// The path and title of each page in the menu.
pub(crate) const MENU: [(&str, &str); 11] = [
    ("/", "Overview"),
    ("/features", "Features"),
    ("/nodes", "Sites and nodes"),
    ("/sets", "License sets"),
    ("/engines", "Engines"),
    ("/denials", "Denials"),
    ("/usage", "Usage"),
    ("/events", "Events and audit"),
    ("/diagnostics", "Diagnostics"),
    ("/vendor", "Vendor"),
    ("/settings", "Settings"),
];

const DAY_S: u64 = 86_400;
/// The freshness note for a section whose data was fetched from all nodes for this render. "The
/// time above" is the time in the page's headline.
const JUST_FETCHED_TEXT: &str = "The nodes were asked for this at the time above.";

/// Builds the page that the URL asks for. Returns `None` if there is no such page.
pub(crate) async fn render(context: &PageContext) -> Option<Page> {
    // The futures are boxed because they are large: each holds the responses of several requests.
    Some(match context.query.path.as_str() {
        "/" => Box::pin(home::page(context)).await,
        "/features" => Box::pin(features::list_page(context)).await,
        "/feature" => Box::pin(features::detail_page(context)).await?,
        "/nodes" => nodes::list_page(context),
        "/node" => Box::pin(nodes::detail_page(context)).await?,
        "/sets" => Box::pin(sets::page(context)).await,
        "/engines" => Box::pin(engines::page(context)).await,
        "/denials" => Box::pin(denials::page(context)).await,
        "/usage" => Box::pin(usage::page(context)).await,
        "/events" => Box::pin(events::page(context)).await,
        "/diagnostics" => Box::pin(diagnostics::page(context)).await,
        "/vendor" => Box::pin(vendor::page(context)).await,
        "/settings" => Box::pin(settings::page(context)).await,
        _ => return None,
    })
}

/// The input of a page: the user's session and API client, the URL, and the cluster's state.
pub(crate) struct PageContext {
    pub(crate) api: InProcessApi,
    pub(crate) session: Arc<Session>,
    pub(crate) query: PageQuery,
    pub(crate) overview: Arc<ClusterOverview>,
    required_role: fn(&str) -> Role,
}

/// The time series of license units in use, by feature.
#[derive(Default)]
struct FeatureHistory {
    rows: BTreeMap<String, Vec<v1::HistoryRow>>,
    /// The times in which no node could grant a license, the oldest first.
    outages: Vec<v1::HistoryOutage>,
    time_zone: Option<TimeZone>,
}

impl PageContext {
    pub(crate) fn new(
        backend: &DashboardBackend,
        user: &SignedInUser,
        query: PageQuery,
        overview: Arc<ClusterOverview>,
    ) -> Self {
        let api = user.api.clone();
        let session = Arc::clone(&user.session);
        Self { api, session, query, overview, required_role: backend.required_role }
    }

    /// Returns the role that an API method requires, if the user lacks it. This only decides what a
    /// page offers: the API checks the role in any case.
    pub(crate) fn missing_role(&self, method: &str) -> Option<Role> {
        let required = (self.required_role)(&format!("/leasehold.v1.{method}"));
        (self.session.user.role() < required).then_some(required)
    }

    /// The button that leads to the preview of an action.
    pub(crate) fn action_button(&self, action: &OperatorAction) -> Button {
        let label = action.label(&self.overview) + "…";
        Button {
            label,
            href: action.preview_url(),
            missing_role: self.missing_role(action.rpc_method()).map(Role::as_str),
        }
    }

    /// A form that is posted to the path `action`, with the session's CSRF token.
    pub(crate) fn post_form(&self, action: &str, fields: Vec<FormField>, submit: &str) -> Form {
        let action = action.to_owned();
        let token = Some(self.session.csrf_token.clone());
        Form { action, token, fields, submit: submit.to_owned(), hidden: Vec::new() }
    }

    /// A GET form that reloads this page with other query fields.
    fn query_form(&self, fields: Vec<FormField>, submit: &str) -> Block {
        let action = self.query.path.clone();
        let submit = submit.to_owned();
        Block::Form(Form { action, fields, submit, ..Form::default() })
    }

    /// Fetches the use of `features` in the last `last_s` seconds, with one row for each `step`.
    /// `HistoryStep::Unspecified` gives one row for the whole time.
    async fn fetch_history<'a>(
        &self,
        features: impl Iterator<Item = &'a str>,
        last_s: u64,
        step: v1::HistoryStep,
    ) -> Result<FeatureHistory, Status> {
        // The request has a field for a single `feature`, and `more_features` for a list.
        let more_features: Vec<String> = features.map(str::to_owned).collect();
        if more_features.is_empty() {
            return Ok(FeatureHistory::default());
        }
        let request = v1::ShowHistoryRequest {
            more_features,
            last_s,
            step: step.into(),
            ..Default::default()
        };
        Ok(self.api.history().show_history(request).await?.into_inner().into())
    }

    /// The event log, the newest event first.
    async fn fetch_events(&self) -> Result<Vec<v1::Event>, Status> {
        // `since: 0` asks for all events that the cluster keeps.
        let request = v1::EventsRequest { since: 0, follow: false };
        let mut stream = self.api.admin().events(request).await?.into_inner();
        let mut events = Vec::new();
        while let Some(response) = stream.message().await? {
            events.extend(response.event);
        }
        events.reverse();
        Ok(events)
    }

    /// Some requests collect data from all nodes. Returns a warning if any `nodes` did not answer.
    fn silent_nodes_notice(&self, nodes: &[u64]) -> Option<Block> {
        let names = format_list(nodes.iter().map(|id| self.overview.node_name(*id)));
        let text = format!("These nodes did not answer, so their part is missing: {names}.");
        (!nodes.is_empty()).then(|| Block::notice(Tone::Warn, text))
    }

    pub(crate) fn time_cell(&self, unix_ms: i64) -> Cell {
        Cell::time(self.overview.format_time(unix_ms), unix_ms)
    }

    fn node_cell(&self, id: u64) -> Cell {
        Cell::from(self.overview.node_name(id)).with_link(node_url(id))
    }
}

impl From<v1::ShowHistoryResponse> for FeatureHistory {
    fn from(response: v1::ShowHistoryResponse) -> Self {
        let mut rows: BTreeMap<String, Vec<v1::HistoryRow>> = BTreeMap::new();
        for row in response.rows {
            rows.entry(row.feature.clone()).or_default().push(row);
        }
        Self { rows, outages: response.outages, time_zone: TimeZone::get(&response.time_zone).ok() }
    }
}

impl FeatureHistory {
    fn feature_rows(&self, feature: &str) -> Vec<&v1::HistoryRow> {
        self.rows.get(feature).into_iter().flatten().collect()
    }

    /// A time in the time zone of the node's configuration.
    fn format_time(&self, unix_s: i64) -> String {
        format_distinct_minute(unix_s, self.time_zone.as_ref().unwrap_or(&TimeZone::UTC))
    }

    fn time_cell(&self, unix_s: i64) -> Cell {
        Cell::time(self.format_time(unix_s), unix_s)
    }

    fn freshness_text(&self) -> String {
        // Without features, no history was fetched, so there are no times and no zone.
        let zone = self.time_zone.as_ref().and_then(TimeZone::iana_name);
        let zone = zone.map(|name| format!(" Times are in {name}.")).unwrap_or_default();
        format!("Updated every 2 s, up to the time above.{zone}")
    }

    /// The counts of lost calls and of callers who went without, in all rows.
    fn call_counts(&self) -> impl Iterator<Item = v1::CallCount> {
        let rows = self.rows.values().flatten();
        rows.flat_map(|row| [history_lost_calls(row), history_went_without(row)]).flatten()
    }

    /// The outages, the newest first. Returns `None` if there are none.
    fn outages_table(&self, context: &PageContext) -> Option<Block> {
        let rows = self.outages.iter().rev().map(|outage| {
            [
                context.time_cell(outage.from_unix_s.saturating_mul(1_000)),
                seconds_cell(outage.until_unix_s.abs_diff(outage.from_unix_s)).warn_if_any(),
            ]
        });
        let table = Table::new("outages", &["Outage from", "#No service"], rows);
        (!self.outages.is_empty()).then(|| Block::Table(table.apply_query(&context.query)))
    }

    fn chart(&self, context: &PageContext, feature: &str) -> Block {
        let availability = context.overview.features.get(feature);
        let entitled = availability.map_or(0, |availability| availability.entitled);
        let title = format!("{feature} in use");
        Block::Chart(history_chart(title, &self.feature_rows(feature), entitled, |unix_s| {
            self.format_time(unix_s)
        }))
    }
}

pub(crate) fn feature_url(name: &str) -> String {
    build_url("/feature", &[("name", name)])
}

pub(crate) fn node_url(id: u64) -> String {
    format!("/node?id={id}")
}

fn feature_cell(name: &str) -> Cell {
    Cell::from(name).with_link(feature_url(name))
}

/// Explains the `?`, if one of the counts has it.
fn inexact_count_note(counts: impl IntoIterator<Item = v1::CallCount>) -> Option<Block> {
    let has_inexact = counts.into_iter().any(|count| !count.is_exact);
    has_inexact.then(|| Block::Note(to_sentence(INEXACT_COUNT_NOTE)))
}

/// A text, or a dash if it is empty.
fn or_dash(text: &str) -> Cell {
    Some(text).filter(|text| !text.is_empty()).into()
}
