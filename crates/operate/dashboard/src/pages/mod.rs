//! Routes a URL to its dashboard page, and provides the helpers that all pages share.
//!
//! Each page is a function that gets a [`PageContext`], calls the admin API, and returns a [`Page`]
//! of sections and blocks. The server calls [`render`] for a normal request, and the module `live`
//! calls it for each update of an open page.

mod capacity;
mod clients;
mod denials;
mod diagnostics;
mod engines;
mod events;
mod features;
mod history;
mod home;
pub(crate) mod nodes;
pub(crate) mod people;
mod report;
mod sets;
mod settings;
mod tenants;
mod time_range;
mod usage;
mod vendor;
mod what_if;

use std::sync::Arc;

pub(crate) use capacity::csv as capacity_csv;
use leasehold_display::{Operation, format_list, or_dash, quote_for_shell};
use leasehold_health::ClusterOverview;
use leasehold_pages::{
    Block, Button, Cell, Form, FormField, Icon, Input, MenuGroup, Page, PageQuery, Tone, build_url,
};
use leasehold_sessions::Session;
use leasehold_transport::Role;
use leasehold_wire::v1;
use tonic::Status;

use crate::api::InProcessApi;
use crate::authentication::SignedInUser;
use crate::changes::OperatorAction;

pub(crate) const MENU: [MenuGroup; 4] = [
    MenuGroup { heading: "", links: &[("/", "Overview", Icon::Tiles)] },
    MenuGroup {
        heading: "Licenses",
        links: &[
            ("/features", "Features", Icon::Tag),
            ("/tenants", "Tenants", Icon::Buildings),
            ("/engines", "Engines", Icon::Chip),
            ("/denials", "Denials", Icon::Denied),
            ("/usage", "Usage", Icon::Trend),
            ("/capacity", "Capacity", Icon::Bars),
        ],
    },
    MenuGroup {
        heading: "Cluster",
        links: &[
            ("/nodes", "Sites and nodes", Icon::Servers),
            ("/sets", "License sets", Icon::Layers),
            ("/diagnostics", "Diagnostics", Icon::Pulse),
            ("/events", "Events and audit", Icon::Clock),
        ],
    },
    MenuGroup {
        heading: "Administration",
        links: &[
            ("/vendor", "Vendor", Icon::Cloud),
            ("/people", "People", Icon::People),
            ("/settings", "Settings", Icon::Sliders),
        ],
    },
];

/// This many choices take about 10 kB.
const MAX_FEATURE_CHOICES: usize = 300;
/// The freshness note for a section whose data was fetched from all nodes for this render. "The
/// time above" is the time in the page's headline.
const JUST_FETCHED_TEXT: &str = "The nodes were asked at the time above.";

/// Builds the page that the URL asks for. Returns `None` if there is no such page.
pub(crate) async fn render(context: &PageContext) -> Option<Page> {
    // The futures are boxed because they are large: each holds the responses of several requests.
    Some(match context.query.path.as_str() {
        "/" => Box::pin(home::page(context)).await,
        "/features" => Box::pin(features::list_page(context)).await,
        "/feature" => Box::pin(features::detail_page(context)).await?,
        "/tenants" => Box::pin(tenants::page(context)).await,
        "/tenant" => Box::pin(tenants::detail::page(context)).await?,
        "/nodes" => nodes::list_page(context),
        "/node" => Box::pin(nodes::detail_page(context)).await?,
        "/sets" => Box::pin(sets::page(context)).await,
        "/engines" => Box::pin(engines::page(context)).await,
        "/denials" => Box::pin(denials::page(context)).await,
        "/usage" => Box::pin(usage::page(context)).await,
        "/capacity" => Box::pin(capacity::page(context)).await,
        "/events" => Box::pin(events::page(context)).await,
        "/diagnostics" => Box::pin(diagnostics::page(context)).await,
        "/vendor" => Box::pin(vendor::page(context)).await,
        "/people" => Box::pin(people::page(context)).await,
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
}

impl PageContext {
    pub(crate) fn new(
        user: &SignedInUser,
        query: PageQuery,
        overview: Arc<ClusterOverview>,
    ) -> Self {
        let api = user.api.clone();
        let session = Arc::clone(&user.session);
        Self { api, session, query, overview }
    }

    /// Returns the role that an operation requires, if the user lacks it. This only decides what a
    /// page offers: the API checks the role in any case.
    pub(crate) fn missing_role(&self, operation: Operation) -> Option<Role> {
        Some(operation.role()).filter(|required| self.session.user.role() < *required)
    }

    /// The button that leads to the preview of an action.
    pub(crate) fn action_button(&self, action: &OperatorAction) -> Button {
        let label = action.label(&self.overview) + "…";
        let mut button = Button::link(label, action.preview_url());
        button.missing_role = self.missing_role(action.operation()).map(Role::as_str);
        if action.confirmation_name(&self.overview).is_some() { button.dangerous() } else { button }
    }

    /// A form that is posted to the path `action`, with the session's CSRF token.
    pub(crate) fn post_form(&self, action: &str, fields: Vec<FormField>, submit: &str) -> Form {
        let action = action.to_owned();
        let token = Some(self.session.csrf_token.clone());
        Form { action, token, fields, submit: submit.to_owned(), hidden: Vec::new() }
    }

    /// The query field `feature`, with the features as choices. If there are too many, it offers
    /// the first ones that contain the submitted text.
    fn feature_field(&self, label: &str) -> FormField {
        let text = self.query.text("feature");
        let features = &self.overview.features;
        let all_fit = features.len() <= MAX_FEATURE_CHOICES;
        let choices = features.keys().filter(|name| all_fit || name.contains(text));
        let choices = choices.take(MAX_FEATURE_CHOICES).cloned().collect();
        FormField::new("feature", label, text, Input::Suggested(choices))
    }

    /// The query field `site`, which is empty for all sites.
    fn site_field(&self) -> FormField {
        let sites = self.overview.status.sites.iter();
        let sites = sites.map(|site| (site.name.clone(), site.name.clone()));
        let choices = [(String::new(), "all sites".to_owned())].into_iter().chain(sites);
        FormField::new("site", "Site", self.query.text("site"), Input::Choice(choices.collect()))
    }

    /// The query field `tenant`, which a cluster without a policy does not need.
    fn tenant_field(&self) -> Option<FormField> {
        let text = self.query.text("tenant");
        (self.overview.status.has_policy || !text.is_empty())
            .then(|| FormField::new("tenant", "Tenant", text, Input::Optional))
    }

    /// A GET form that reloads this page with other query fields.
    fn query_form(&self, fields: Vec<FormField>, submit: &str) -> Block {
        let action = self.query.path.clone();
        let submit = submit.to_owned();
        Block::Form(Form { action, fields, submit, ..Form::default() })
    }

    /// A command that asks what the page's query asks. `fields` have the names of its options.
    fn command(&self, name: &str, fields: &[&str]) -> String {
        command_for_query(name, fields, &self.query)
    }

    pub(crate) fn drain_of(&self, site: &str) -> Option<&v1::SiteDrain> {
        self.overview.failover.sites.iter().find(|record| record.name == site)?.drain.as_ref()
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
        Cell::time_ms(self.overview.format_time(unix_ms), unix_ms)
    }

    fn node_cell(&self, id: u64) -> Cell {
        Cell::from(self.overview.node_name(id)).with_link(node_url(id))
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

/// The feature is each command's argument. Empty fields are left out.
fn command_for_query(name: &str, fields: &[&str], query: &PageQuery) -> String {
    let words = fields.iter().filter(|field| !query.text(field).is_empty()).map(|field| {
        let value = query.text(field);
        let word = quote_for_shell(value);
        match *field {
            "feature" => format!(" {word}"),
            _ if value.starts_with('-') => format!(" --{field}={word}"),
            _ => format!(" --{field} {word}"),
        }
    });
    std::iter::once(name.to_owned()).chain(words).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_asks_the_same_question_as_its_page() {
        let query = PageQuery::parse("/", b"feature=cpa&units=5&site=&client=-a+b&other=1");
        let command = command_for_query("explain", &["feature", "units", "site", "client"], &query);
        assert_eq!(command, "explain cpa --units 5 --client='-a b'");
    }
}
