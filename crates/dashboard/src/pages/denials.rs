//! What a checkout would be told now, and the last checkouts that were denied.

use leasehold_display::{
    describe_expectation, describe_obstacle, describe_reason, format_duration, format_enum_name,
    format_list, format_time, to_sentence,
};
use leasehold_proto::v1::{self, DeniedCaller};
use tonic::Status;

use super::{JUST_FETCHED_TEXT, PageContext, or_dash};
use crate::view::{Block, Cell, Concern, FormField, Input, Page, Section, Table, Tone};

/// Each node sends this many, so more would cost much in a large cluster.
const MAX_DENIALS_SHOWN: u32 = 100;

pub(super) async fn page(context: &PageContext) -> Page {
    let text = |name| context.query.text(name);
    let fields = vec![
        FormField::new("feature", "Feature", text("feature"), Input::Required),
        FormField::new("units", "Units (1 if empty)", text("units"), Input::Optional),
        FormField::new("site", "Site (all if empty)", text("site"), Input::Optional),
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

async fn explain_blocks(context: &PageContext) -> Result<Vec<Block>, Status> {
    let text = |name| context.query.text(name).to_owned();
    if !text("units").is_empty() && context.query.number("units") == 0 {
        return Err(Status::invalid_argument("the units must be a whole number above 0"));
    }
    let (feature, site, units) = (text("feature"), text("site"), context.query.number("units"));
    let request = v1::ExplainRequest { feature, site, units, ..v1::ExplainRequest::default() };
    let answer = context.api.engines().explain(request).await?.into_inner();
    let rows = answer.sites.iter().flat_map(|site| {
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
    let heads = ["Site", "Set", "#Entitled", "#In use", "#Free", "#Frozen", "Serves the engine"];
    let sets = Table::new("sets", &heads, rows).with_empty_text("No license set has this feature.");
    let blocks = [
        Block::Concerns(answer.sites.iter().map(site_verdict).collect()),
        Block::Table(sets.apply_query(&context.query)),
        // The API has accepted the name, so it has nothing that a shell would interpret.
        Block::command(format!("explain {}", text("feature"))),
    ];
    Ok(context.silent_nodes_notice(&answer.silent_nodes).into_iter().chain(blocks).collect())
}

fn site_verdict(outlook: &v1::SiteOutlook) -> Concern {
    let site = &outlook.site;
    if outlook.node_id == 0 {
        return Concern::new(
            Tone::Warn,
            format!("At {site}, no node answers."),
            "Its engines ask other sites.",
        );
    }
    if outlook.granted {
        return Concern::new(Tone::Good, format!("At {site}, the checkout is granted."), "");
    }
    let (name, meaning) = (reason_name(outlook.reason()), describe_reason(outlook.reason()));
    let expected = describe_expectation(outlook).map(|text| to_sentence(&text)).unwrap_or_default();
    Concern::new(
        Tone::Bad,
        format!("At {site}, the checkout is denied as {name}: {meaning}."),
        expected,
    )
}

async fn denial_blocks(context: &PageContext) -> Result<Vec<Block>, Status> {
    let feature = context.query.text("feature").to_owned();
    let request = v1::ListDenialsRequest { feature, limit: MAX_DENIALS_SHOWN };
    let answer = context.api.engines().list_denials(request).await?.into_inner();
    let callers = |caller| {
        Cell::from(answer.denials.iter().filter(|it| it.caller() == caller).count() as u64)
    };
    let sums = Block::Facts(vec![
        ("Denials in this list", (answer.denials.len() as u64).into()),
        ("Went without", callers(DeniedCaller::WentWithout).warn_if_any()),
        ("Got it soon after", callers(DeniedCaller::GotItLater)),
    ]);
    let heads = ["Time", "Client", "Wanted", "Reason", "#In use then", "Node", "The caller"];
    let table = Table::new(
        "denials",
        &heads,
        answer.denials.iter().rev().map(|it| denial_row(context, it)),
    );
    let table = table
        .with_empty_text("The nodes know of no such denial since they started.")
        .apply_query(&context.query);
    let blocks = [sums, Block::Table(table), Block::command("denials")];
    Ok(context.silent_nodes_notice(&answer.silent_nodes).into_iter().chain(blocks).collect())
}

fn denial_row(context: &PageContext, denied: &v1::DeniedCheckout) -> [Cell; 7] {
    let times = if denied.times > 1 { format!(" ({} times)", denied.times) } else { String::new() };
    let in_use = format!("{} of {}", denied.units_in_use, denied.units_entitled);
    let caller = format_enum_name(denied.caller().as_str_name(), "DENIED_CALLER_");
    let caller = match denied.caller() {
        DeniedCaller::GotItLater => {
            format!("got it {} later", format_duration(denied.got_it_after_ms)).into()
        }
        DeniedCaller::WentWithout => Cell::from(caller).with_tone(Tone::Bad),
        DeniedCaller::Undecided | DeniedCaller::AskedElsewhere | DeniedCaller::Unspecified => {
            caller.into()
        }
    };
    [
        format_time(denied.unix_ms).into(),
        or_dash(&denied.client),
        format_list(denied.wanted.iter().map(|it| format!("{} {}", it.units, it.feature))).into(),
        (reason_name(denied.reason()).to_owned() + &times).into(),
        (denied.units_entitled > 0).then_some(in_use).into(),
        context.node_cell(denied.node_id),
        caller,
    ]
}

fn reason_name(reason: v1::Reason) -> &'static str {
    reason.as_str_name().trim_start_matches("REASON_")
}
