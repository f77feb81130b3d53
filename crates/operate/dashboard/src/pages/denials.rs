//! The page "Denials and explain". It lists the last calls that lost their license and the last
//! denied callers, and has a dry run of a checkout (an engine's request for license units) at each
//! site. The commands `leasehold denials` and `leasehold explain` show the same.

use leasehold_display::{
    DenialTotals, cause_advice, describe_causes, describe_denied_caller, describe_denied_units,
    describe_dry_run_denial, describe_dry_run_tenant, describe_expectation, describe_last_answer,
    describe_obstacle, format_list, is_intended_denial, is_lost_call, reason_name, to_sentence,
};
use leasehold_pages::Column::{MinorNumber, MinorText, Number, Text};
use leasehold_pages::{Block, Cell, ConcernView, FormField, Input, Page, Section, Table, Tone};
use leasehold_wire::v1::{self, DeniedCaller};
use tonic::Status;

use super::tenants::with_tenant_column;
use super::{JUST_FETCHED_TEXT, PageContext, or_dash};
use crate::view::{calls_cell, failure_block, result_section};

/// Each node returns up to this many denials, so a higher limit is expensive in a large cluster.
const MAX_DENIALS_SHOWN: u32 = 100;

pub(super) async fn page(context: &PageContext) -> Page {
    let text = |name| context.query.text(name);
    let mut fields = vec![
        context.feature_field("Feature"),
        FormField::new("units", "Units (1 if empty)", text("units"), Input::Optional),
        context.site_field(),
        FormField::new("client", "Client (a new one if empty)", text("client"), Input::Optional),
    ];
    fields.extend(context.tenant_field());
    let mut blocks = vec![context.query_form(fields, "Explain")];
    if text("feature").is_empty() {
        blocks.push(Block::Note("Choose a feature. The dry run takes no units.".to_owned()));
    } else {
        blocks.extend(
            explain_blocks(context).await.unwrap_or_else(|status| vec![failure_block(&status)]),
        );
    }
    let explanation = Section::new("What would a checkout be told now?", blocks);
    let lists = list_sections(context).await;
    let mut sections =
        lists.unwrap_or_else(|status| vec![result_section("Last denials", Err(status))]);
    // A user who has asked for an explanation should not have to scroll past the lists. The form
    // also shows what they are filtered by.
    let is_unfiltered = text("feature").is_empty() && text("tenant").is_empty();
    let position = if is_unfiltered { sections.len() } else { 0 };
    sections.insert(position, explanation);
    let sections = sections.into_iter().map(|section| section.with_age(JUST_FETCHED_TEXT));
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
        tenant: text("tenant"),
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
    // Frozen units belonged to a failed node, and are not free yet.
    let headers = [
        Text("Site"),
        Text("Set"),
        MinorNumber("Entitled"),
        MinorNumber("In use"),
        Number("Free"),
        MinorNumber("Frozen"),
        Text("Serves the engine"),
    ];
    let sets =
        Table::new("sets", &headers, rows).with_empty_text("No license set has this feature.");
    let mut blocks = Vec::from_iter(context.silent_nodes_notice(&response.silent_nodes));
    blocks.push(Block::Concerns(response.sites.iter().map(site_verdict).collect()));
    let about_tenant = response.sites.iter().find_map(describe_dry_run_tenant);
    blocks.extend(about_tenant.map(|text| Block::text(to_sentence(&text))));
    let command = context.command("explain", &["feature", "units", "site", "client", "tenant"]);
    blocks.extend([Block::Table(sets.apply_query(&context.query)), Block::command(command)]);
    Ok(blocks)
}

/// The result of the dry run at one site. Its `node_id` is 0 if no node of the site has answered.
fn site_verdict(dry_run: &v1::SiteOutlook) -> ConcernView {
    let site = &dry_run.site;
    if dry_run.node_id == 0 {
        return ConcernView::new(
            Tone::Warn,
            format!("At {site}, no node answers."),
            "Its engines ask other sites.",
        );
    }
    if dry_run.granted {
        return ConcernView::new(
            Tone::Good,
            format!("At {site}, the checkout is granted."),
            to_sentence(&dry_run.rejection),
        );
    }
    if dry_run.reason() == v1::Reason::Unspecified && !dry_run.rejection.is_empty() {
        return ConcernView::new(
            Tone::Bad,
            format!("At {site}, {}.", dry_run.rejection),
            "Give them a new one.",
        );
    }
    let name = reason_name(dry_run.reason());
    let meaning = describe_dry_run_denial(dry_run);
    let expected = describe_expectation(dry_run).map(|text| to_sentence(&text)).unwrap_or_default();
    ConcernView::new(
        Tone::Bad,
        format!("At {site}, the checkout is denied as {name}: {meaning}."),
        format!("{expected} {}", cause_advice(dry_run.cause())).trim(),
    )
}

/// The totals, the lost calls and the denials.
async fn list_sections(context: &PageContext) -> Result<Vec<Section>, Status> {
    let feature = context.query.text("feature").to_owned();
    let tenant = context.query.text("tenant").to_owned();
    let request = v1::ListDenialsRequest { feature, tenant, limit: MAX_DENIALS_SHOWN };
    let response = context.api.engines().list_denials(request).await?.into_inner();
    let totals = total_blocks(DenialTotals::new(&response, MAX_DENIALS_SHOWN));
    let totals = context.silent_nodes_notice(&response.silent_nodes).into_iter().chain(totals);
    let totals = totals.chain(describe_causes(&response.denials).map(Block::text));

    let (lost, ended): (Vec<_>, Vec<_>) =
        response.lost_calls.iter().rev().partition(|call| is_lost_call(call));
    let rows = response.denials.iter().rev().map(|denied| denial_row(context, denied));
    let headers = [
        Text("Time"),
        Text("Client"),
        MinorText("Address"),
        Text("Wanted"),
        Text("Reason"),
        MinorNumber("In use then"),
        MinorText("Node"),
        Text("The caller"),
    ];
    let tenants = response.denials.iter().rev().map(|denied| &denied.tenant);
    let denials = with_tenant_column(Table::new("denials", &headers, rows), 2, tenants)
        .with_empty_text("The nodes know of no such denial since they started.")
        .apply_query(&context.query);
    let command = Block::command(context.command("denials", &["feature", "tenant"]));
    let mut sections = vec![
        Section::new("Totals of the lists below", totals),
        Section::new("Lost calls", [calls_table(context, "calls", &lost, Tone::Bad)]),
        Section::new("Last denials", [Block::Table(denials), command]),
    ];
    if !ended.is_empty() {
        let note = "A checkout is abandoned if it expires at a healthy node, as after the crash of its engine.";
        sections.push(Section::new(
            "Evicted or abandoned",
            [calls_table(context, "ended", &ended, Tone::Plain), Block::Note(note.to_owned())],
        ));
    }
    Ok(sections)
}

fn calls_table(
    context: &PageContext,
    id: &'static str,
    calls: &[&v1::DeniedCheckout],
    tone: Tone,
) -> Block {
    let rows = calls.iter().map(|call| {
        let [time, client, address, held, reason, _, node, _] = denial_row(context, call);
        [time, client, address, held, reason.with_tone(tone), node]
    });
    let headers = [
        Text("Time"),
        Text("Client"),
        MinorText("Address"),
        Text("Held"),
        Text("Reason"),
        MinorText("Node"),
    ];
    let tenants = calls.iter().map(|call| &call.tenant);
    let table = with_tenant_column(Table::new(id, &headers, rows), 2, tenants)
        .with_empty_text("The nodes know of no such call since they started.");
    Block::Table(table.apply_query(&context.query))
}

fn total_blocks(totals: DenialTotals) -> Vec<Block> {
    let mut facts = vec![
        ("Lost calls", calls_cell(totals.lost_calls)),
        ("Went without", calls_cell(totals.went_without)),
        ("Got it soon after", totals.got_it_later.into()),
        ("Not decided yet", totals.undecided.into()),
        ("Outcome not known", totals.unknown.into()),
    ];
    for (label, count) in [
        ("Denied by policy", totals.denied_by_policy),
        ("Evicted", totals.evicted),
        ("Abandoned", totals.abandoned),
    ] {
        if count > 0 {
            facts.push((label, count.into()));
        }
    }
    let mut blocks = vec![Block::Facts(facts)];
    if totals.is_cut {
        let note = "Older rows may be missing. The page Usage has totals for longer times.";
        blocks.push(Block::Note(note.to_owned()));
    }
    blocks
}

fn denial_row(context: &PageContext, denied: &v1::DeniedCheckout) -> [Cell; 8] {
    let requested = denied.wanted.iter().map(|item| format!("{} {}", item.units, item.feature));
    let outcome = describe_denied_caller(denied.caller(), Some(denied.got_it_after_ms));
    let outcome = if is_intended_denial(denied) && denied.caller() != DeniedCaller::GotItLater {
        Cell::from("denied by policy")
    } else if denied.caller() == DeniedCaller::WentWithout {
        Cell::from(outcome).with_tone(Tone::Bad)
    } else {
        Cell::from(outcome)
    };
    [
        context.time_cell(denied.unix_ms),
        or_dash(&denied.client),
        or_dash(&denied.address),
        format_list(requested).into(),
        describe_last_answer(denied).into(),
        describe_denied_units(denied).into(),
        context.node_cell(denied.node_id),
        outcome,
    ]
}
