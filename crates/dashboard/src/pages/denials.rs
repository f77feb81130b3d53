//! The page "Denials and explain". It has a dry run of a checkout (an engine's request for license
//! units) at each site, and the list of recently denied checkouts. The commands `leasehold explain`
//! and `leasehold denials` show the same.

use leasehold_display::{
    describe_denied_caller, describe_expectation, describe_obstacle, describe_reason, format_list,
    format_repeated_reason, reason_name, to_sentence,
};
use leasehold_proto::v1::{self, DeniedCaller};
use tonic::Status;

use super::{JUST_FETCHED_TEXT, PageContext, or_dash};
use crate::view::{Block, Cell, Concern, FormField, Input, Page, Section, Table, Tone};

/// Each node returns up to this many denials, so a higher limit is expensive in a large cluster.
const MAX_DENIALS_SHOWN: u32 = 100;

pub(super) async fn page(context: &PageContext) -> Page {
    let text = |name| context.query.text(name);
    let fields = vec![
        FormField::new("feature", "Feature", text("feature"), Input::Required),
        FormField::new("units", "Units (1 if empty)", text("units"), Input::Optional),
        FormField::new("site", "Site (all if empty)", text("site"), Input::Optional),
        FormField::new("client", "Client (a new one if empty)", text("client"), Input::Optional),
    ];
    let mut blocks = vec![context.query_form(fields, "Explain")];
    if !text("feature").is_empty() {
        blocks.extend(
            explain_blocks(context).await.unwrap_or_else(|status| vec![Block::failure(&status)]),
        );
    }
    let sections = [
        Section::new("What would a checkout be told now?", blocks).with_age(JUST_FETCHED_TEXT),
        Section::from_result("Last denials", denial_blocks(context).await)
            .with_age(JUST_FETCHED_TEXT),
    ];
    Page::new("Denials and explain", sections)
}

/// Performs the dry run. Shows the result for each site, and the units of each license set (a
/// bundle of licenses) that has the feature.
async fn explain_blocks(context: &PageContext) -> Result<Vec<Block>, Status> {
    let text = |name| context.query.text(name).to_owned();
    if !text("units").is_empty() && context.query.number("units") == 0 {
        return Err(Status::invalid_argument("the units must be a whole number above 0"));
    }
    let request = v1::ExplainRequest {
        feature: text("feature"),
        site: text("site"),
        client: text("client"),
        units: context.query.number("units"),
        ..v1::ExplainRequest::default()
    };
    let response = context.api.engines().explain(request).await?.into_inner();
    let rows = response.sites.iter().flat_map(|site| {
        site.sets.iter().map(|set| {
            [
                Cell::from(&site.site),
                (&set.set).into(),
                set.units_entitled.into(),
                set.units_in_use.into(),
                set.units_free.into(),
                set.units_frozen.into(),
                describe_obstacle(set.obstacle()).into(),
            ]
        })
    });
    // `#` marks a numeric column. Frozen units belonged to a failed node, and are not free yet.
    let headers = ["Site", "Set", "#Entitled", "#In use", "#Free", "#Frozen", "Serves the engine"];
    let sets =
        Table::new("sets", &headers, rows).with_empty_text("No license set has this feature.");
    let blocks = [
        Block::Concerns(response.sites.iter().map(site_verdict).collect()),
        Block::Table(sets.apply_query(&context.query)),
        // Users copy this command into a shell. It needs no quoting, because the API has validated
        // the feature name.
        Block::command(format!("explain {}", text("feature"))),
    ];
    Ok(context.silent_nodes_notice(&response.silent_nodes).into_iter().chain(blocks).collect())
}

/// The result of the dry run at one site. Its `node_id` is 0 if no node of the site has answered.
fn site_verdict(dry_run: &v1::SiteOutlook) -> Concern {
    let site = &dry_run.site;
    if dry_run.node_id == 0 {
        return Concern::new(
            Tone::Warn,
            format!("At {site}, no node answers."),
            "Its engines ask other sites.",
        );
    }
    if dry_run.granted {
        return Concern::new(Tone::Good, format!("At {site}, the checkout is granted."), "");
    }
    let name = reason_name(dry_run.reason());
    let meaning = describe_reason(dry_run.reason());
    let expected = describe_expectation(dry_run).map(|text| to_sentence(&text)).unwrap_or_default();
    Concern::new(
        Tone::Bad,
        format!("At {site}, the checkout is denied as {name}: {meaning}."),
        expected,
    )
}

async fn denial_blocks(context: &PageContext) -> Result<Vec<Block>, Status> {
    let feature = context.query.text("feature").to_owned();
    let request = v1::ListDenialsRequest { feature, limit: MAX_DENIALS_SHOWN };
    let response = context.api.engines().list_denials(request).await?.into_inner();
    let count_callers = |caller| {
        Cell::from(response.denials.iter().filter(|denied| denied.caller() == caller).count() as u64)
    };
    let sums = Block::Facts(vec![
        ("Denials in this list", (response.denials.len() as u64).into()),
        ("Went without", count_callers(DeniedCaller::WentWithout).warn_if_any()),
        ("Got it soon after", count_callers(DeniedCaller::GotItLater)),
    ]);
    let headers = ["Time", "Client", "Wanted", "Reason", "#In use then", "Node", "The caller"];
    let table = Table::new(
        "denials",
        &headers,
        response.denials.iter().rev().map(|denied| denial_row(context, denied)),
    );
    let table = table
        .with_empty_text("The nodes know of no such denial since they started.")
        .apply_query(&context.query);
    let blocks = [sums, Block::Table(table), Block::command("denials")];
    Ok(context.silent_nodes_notice(&response.silent_nodes).into_iter().chain(blocks).collect())
}

fn denial_row(context: &PageContext, denied: &v1::DeniedCheckout) -> [Cell; 7] {
    let requested = denied.wanted.iter().map(|item| format!("{} {}", item.units, item.feature));
    let in_use = format!("{} of {}", denied.units_in_use, denied.units_entitled);
    let outcome = describe_denied_caller(denied.caller(), Some(denied.got_it_after_ms));
    let tone = if denied.caller() == DeniedCaller::WentWithout { Tone::Bad } else { Tone::Plain };
    [
        context.time_cell(denied.unix_ms),
        or_dash(&denied.client),
        format_list(requested).into(),
        format_repeated_reason(denied.reason(), denied.times).into(),
        (denied.units_entitled > 0).then_some(in_use).into(),
        context.node_cell(denied.node_id),
        Cell::from(outcome).with_tone(tone),
    ]
}
