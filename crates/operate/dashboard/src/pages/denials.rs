//! The page "Denials and explain". It lists the last calls that lost their license and the last
//! denied callers, and has a dry run of a checkout (an engine's request for license units) at each
//! site. The commands `leasehold denials` and `leasehold explain` show the same.

use leasehold_display::{
    CellFormats, DenialTotals, OLDER_DENIALS_NOTE, denials_table, describe_dry_run_denial,
    describe_dry_run_tenant, describe_expectation, describe_past_causes, dry_run_table,
    ended_calls_table, is_lost_call, reason_name, to_sentence,
};
use leasehold_pages::{Block, Cell, ConcernView, FormField, Input, Page, Section, Tone};
use leasehold_wire::v1;
use tonic::Status;

use super::{JUST_FETCHED_TEXT, PageContext};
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
    let sets = dry_run_table(&response.sites).with_empty_text("No license set has this feature.");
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
    let (tone, what, advice) = match describe_dry_run_denial(dry_run) {
        _ if dry_run.node_id == 0 => {
            (Tone::Warn, "no node answers".to_owned(), "Its engines ask other sites.".to_owned())
        }
        _ if dry_run.granted => {
            (Tone::Good, "the checkout is granted".to_owned(), to_sentence(&dry_run.rejection))
        }
        None => (Tone::Bad, dry_run.rejection.clone(), "Give them a new one.".to_owned()),
        Some(cause) => {
            let reason = reason_name(dry_run.reason());
            let expected =
                describe_expectation(dry_run).map_or_default(|it| to_sentence(&it) + " ");
            let what = format!("the checkout is denied as {reason}: {}", cause.meaning);
            (Tone::Bad, what, expected + cause.advice)
        }
    };
    ConcernView::new(tone, format!("At {}, {what}.", dry_run.site), advice)
}

/// The totals, the lost calls and the denials.
async fn list_sections(context: &PageContext) -> Result<Vec<Section>, Status> {
    let feature = context.query.text("feature").to_owned();
    let tenant = context.query.text("tenant").to_owned();
    let request = v1::ListDenialsRequest { feature, tenant, limit: MAX_DENIALS_SHOWN };
    let response = context.api.engines().list_denials(request).await?.into_inner();
    let (lost, ended): (Vec<_>, Vec<_>) =
        response.lost_calls.iter().rev().partition(|call| is_lost_call(call));
    let calls = |name, calls: &[&v1::DeniedCheckout]| {
        let table = ended_calls_table(name, calls, context)
            .with_empty_text("The nodes know of no such call since they started.");
        Block::Table(table.apply_query(&context.query))
    };
    let denials = denials_table(&Vec::from_iter(response.denials.iter().rev()), context)
        .with_empty_text("The nodes know of no such denial.")
        .apply_query(&context.query);
    let older = Block::Note(to_sentence(OLDER_DENIALS_NOTE));
    let command = Block::command(context.command("denials", &["feature", "tenant"]));
    let mut sections = vec![
        Section::new("Totals of the lists below", total_blocks(context, &response)),
        Section::new("Lost calls", [calls("calls", &lost)]),
        Section::new("Last denials", [Block::Table(denials), older, command]),
    ];
    if !ended.is_empty() {
        let note = "A checkout is abandoned if it expires at a healthy node, as after the crash of its engine.";
        let blocks = [calls("ended", &ended), Block::Note(note.to_owned())];
        sections.push(Section::new("Evicted or abandoned", blocks));
    }
    Ok(sections)
}

fn total_blocks(context: &PageContext, response: &v1::ListDenialsResponse) -> Vec<Block> {
    let totals = DenialTotals::new(response, MAX_DENIALS_SHOWN);
    // Only the first two sums are harm.
    let facts = totals.labeled().into_iter().enumerate().map(|(index, (label, sum))| {
        (label, if index < 2 { calls_cell(sum) } else { sum.count.into() })
    });
    let mut blocks = Vec::from_iter(context.silent_nodes_notice(&response.silent_nodes));
    blocks.push(Block::Facts(facts.collect()));
    if totals.is_cut {
        let note = "Older rows may be missing. The page Usage has totals for longer times.";
        blocks.push(Block::Note(note.to_owned()));
    }
    let causes = describe_past_causes(response, |unix_ms| context.overview.format_time(unix_ms));
    blocks.extend(causes.into_iter().map(Block::text));
    blocks
}

impl CellFormats for PageContext {
    fn time(&self, unix_ms: i64) -> Cell {
        self.time_cell(unix_ms)
    }

    fn node(&self, id: u64) -> Cell {
        self.node_cell(id)
    }
}
