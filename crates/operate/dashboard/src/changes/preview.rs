//! The confirmation page of an operator action, such as fencing a node (ending its lease to grant
//! licenses) or draining a site (stopping new grants in one data center).
//!
//! It explains the action, shows a dry run of its effects on this cluster, and asks for a reason.
//! Its form is posted to [`super::perform`]. If that fails, the page is shown again with the error.
//!
//! A *license set* is a bundle of licenses, with a number of units for each feature. A *call* is a
//! phone call that uses such units.

use leasehold_display::{
    describe_drain, describe_omitted_rows, format_count, preview_tables, to_sentence,
};
use leasehold_pages::Column::{Number, Text};
use leasehold_pages::{Block, Button, Form, FormField, Input, Page, Section, Table, Tone};
use leasehold_wire::v1;
use tonic::Status;

use super::{OperatorAction, decode_upload};
use crate::pages::PageContext;
use crate::pages::people::revocation_blocks;
use crate::view::{failure_block, seconds_cell};

const HOUR_MS: u64 = 3_600_000;
/// The fields in which the form keeps what its preview has shown.
const SEEN_ORDER: &str = "seen_order";
const SEEN_HARM: &str = "seen_harm";

/// Builds the page. `failure` is the error of the previous attempt, if there was one.
pub(crate) async fn page(context: &PageContext, failure: Option<Status>) -> Page {
    let Some(action) = OperatorAction::from_query(&context.query) else {
        return Page::failure("No such change", "This address names no change.", "Use the menu.");
    };
    let mut sections: Vec<Section> = failure
        .map(|status| Section::new("Not done", [failure_block(&status)]))
        .into_iter()
        .collect();
    let cancel_button =
        Block::Buttons(vec![Button::link("Cancel", action.description().result_page)]);
    let mut blocks = vec![Block::text(action.description().explanation)];
    let effects = Box::pin(preview_effects(context, &action)).await;
    // Without a leader, the dry run fails with `Unavailable`. The operator may then proceed without
    // a preview. Any other error of the dry run blocks the action.
    let may_proceed =
        effects.as_ref().err().is_none_or(|status| status.code() == tonic::Code::Unavailable);
    let (effects, is_harmful) =
        effects.unwrap_or_else(|status| (vec![failure_block(&status)], false));
    blocks.extend(effects);
    sections.push(Section::new("What it will do", blocks));
    sections.push(match context.missing_role(action.operation()) {
        _ if !may_proceed => Section::new("This is not possible now", [cancel_button]),
        Some(role) => {
            let text = format!("This change needs the role {}.", role.as_str());
            Section::new("You may not do this", [Block::text(text), cancel_button])
        }
        None => Section::new(
            "Confirm",
            [Block::Form(confirmation_form(context, &action, is_harmful)), cancel_button],
        ),
    });
    Page::new(action.label(&context.overview), sections)
}

fn confirmation_form(context: &PageContext, action: &OperatorAction, is_harmful: bool) -> Form {
    // After a failed attempt, the form keeps what the user has entered.
    let entered_text = |name| context.query.text(name);
    let mut fields = vec![FormField::new(
        "reason",
        "Reason, for the audit trail",
        entered_text("reason"),
        Input::Required,
    )];
    if matches!(action, OperatorAction::Drain { .. } | OperatorAction::Activate { .. }) {
        let durations =
            [1, 4, 24].map(|hours| ((hours * HOUR_MS).to_string(), format_count(hours, "hour")));
        let choices = durations.into_iter().chain([("0".to_owned(), "until I end it".to_owned())]);
        fields.push(FormField::new(
            "for_ms",
            "For how long",
            entered_text("for_ms"),
            Input::Choice(choices.collect()),
        ));
    }
    if let Some(name) = action.confirmation_name(&context.overview) {
        fields.push(FormField::new(
            "confirm",
            format!("Type {name} to confirm"),
            "",
            Input::Required,
        ));
    }
    let mut hidden = action.form_fields();
    hidden.push((SEEN_ORDER.to_owned(), action.ended_order(&context.overview).to_string()));
    hidden.extend(is_harmful.then(|| (SEEN_HARM.to_owned(), "yes".to_owned())));
    Form { hidden, ..context.post_form("/change", fields, &action.label(&context.overview)) }
}

/// Stops an action whose preview is out of date: it has become harmful, or it would end a newer drain or activation.
/// Other figures may change, because they must not block an emergency.
pub(super) async fn check_again(
    context: &PageContext,
    action: &OperatorAction,
) -> Result<(), Status> {
    let order = action.ended_order(&context.overview);
    if order != 0 && order != context.query.number(SEEN_ORDER) {
        return Err(Status::aborted(
            "since your preview, another drain or activation has begun: check it, and confirm again",
        ));
    }
    if !context.query.has(SEEN_HARM)
        && let Ok(Some(v1::Preview { is_harmful: true, .. })) = fetch_preview(context, action).await
    {
        return Err(Status::aborted(
            "since your preview, this change has become harmful: read the new one, and confirm again",
        ));
    }
    Ok(())
}

/// Returns `None` for an action that changes no unit.
async fn fetch_preview(
    context: &PageContext,
    action: &OperatorAction,
) -> Result<Option<v1::Preview>, Status> {
    if let OperatorAction::Install { file } = action {
        let request = v1::PreviewEntitlementRequest { entitlement: decode_upload(file)?.into() };
        return Ok(context.api.admin().preview_entitlement(request).await?.into_inner().preview);
    }
    let Some(change) = action.change(String::new(), 0) else { return Ok(None) };
    let request = v1::PreviewChangeRequest { change: Some(change) };
    Ok(context.api.failover().preview_change(request).await?.into_inner().preview)
}

/// What the action would do to this cluster at this moment, and whether that is harmful.
async fn preview_effects(
    context: &PageContext,
    action: &OperatorAction,
) -> Result<(Vec<Block>, bool), Status> {
    if let OperatorAction::AcknowledgeOutages { up_to } = action {
        return Ok((open_outage_blocks(context, *up_to).await?, false));
    }
    if let OperatorAction::EndSession { number } = action {
        return Ok((revocation_blocks(context, *number).await?, false));
    }
    if *action == OperatorAction::SyncWithVendor && context.overview.cloud.report_under_way > 0 {
        let text = "An earlier report has no reply yet. The cluster first sends it again, and then a second one with \
                    the usage since. The page Vendor shows both.";
        return Ok((vec![Block::text(text)], false));
    }
    let Some(preview) = fetch_preview(context, action).await? else {
        return Ok((Vec::new(), false));
    };
    let tone = if preview.is_harmful { Tone::Bad } else { Tone::Plain };
    let mut blocks = vec![Block::notice(tone, &preview.verdict)];
    if let OperatorAction::Drain { site } | OperatorAction::Resume { site } = action {
        let drain = context.drain_of(site).map(describe_drain);
        blocks.extend(drain.map(|drain| Block::text(format!("Site {site} is {drain}."))));
    }
    blocks.extend(warning_blocks(&preview.warnings));
    blocks.extend(preview_tables(&preview).map(|table| {
        // No link can repeat an upload, so its tables are neither sorted nor paged.
        let is_upload = matches!(action, OperatorAction::Install { .. });
        if is_upload { Block::Table(table) } else { preview_table(context, table) }
    }));
    blocks.extend(describe_omitted_rows(&preview).map(Block::Note));
    Ok((blocks, preview.is_harmful))
}

/// Shows the outages up to the number `up_to` that are not acknowledged yet.
async fn open_outage_blocks(context: &PageContext, up_to: u64) -> Result<Vec<Block>, Status> {
    let response = context.api.admin().list_outages(v1::ListOutagesRequest {}).await?;
    let outages = response.into_inner().outages;
    if !outages.iter().any(|outage| outage.number == up_to) {
        return Err(Status::not_found(format!("there is no outage {up_to}")));
    }
    let open = outages.iter().filter(|outage| outage.number <= up_to && !outage.is_acknowledged);
    let rows = open.rev().map(|outage| {
        [
            outage.number.into(),
            context.time_cell(outage.from_unix_s.saturating_mul(1_000)),
            seconds_cell(outage.until_unix_s.abs_diff(outage.from_unix_s)),
        ]
    });
    let table = Table::new("outages", &[Text("Outage"), Text("From"), Number("No service")], rows)
        .with_empty_text("These outages are acknowledged already.");
    Ok(vec![preview_table(context, table)])
}

/// After a failed attempt, the query is the posted form. Its CSRF token must not get into the links
/// that sort a table.
fn preview_table(context: &PageContext, table: Table) -> Block {
    let mut query = context.query.clone();
    query.set("token", String::new());
    Block::Table(table.apply_query(&query))
}

pub(crate) fn warning_blocks(texts: &[String]) -> impl Iterator<Item = Block> {
    texts.iter().map(|text| Block::notice(Tone::Warn, to_sentence(text)))
}
