//! The confirmation page of an operator action, such as fencing a node (ending its lease to grant
//! licenses) or draining a site (stopping new grants in one data center).
//!
//! It explains the action, shows a dry run of its effects on this cluster, and asks for a reason.
//! Its form is posted to [`super::perform`]. If that fails, the page is shown again with the error.
//!
//! A *license set* is a bundle of licenses, with a number of units for each feature. A *call* is a
//! phone call that uses such units.

use leasehold_display::format_count;
use leasehold_pages::Column::{Number, Text};
use leasehold_pages::{Block, Button, Cell, Form, FormField, Input, Page, Section, Table, Tone};
use leasehold_wire::v1;
use tonic::Status;

use super::{OperatorAction, decode_upload};
use crate::pages::people::revocation_blocks;
use crate::pages::{PageContext, or_dash};
use crate::view::seconds_cell;

const HOUR_MS: u64 = 3_600_000;

/// Builds the page. `failure` is the error of the previous attempt, if there was one.
pub(crate) async fn page(context: &PageContext, failure: Option<Status>) -> Page {
    let Some(action) = OperatorAction::from_query(&context.query) else {
        return Page::failure("No such change", "This address names no change.", "Use the menu.");
    };
    let failure_block =
        |status: &Status| Block::notice(Tone::Bad, context.sentence(status.message()));
    let mut sections: Vec<Section> = failure
        .map(|status| Section::new("Not done", [failure_block(&status)]))
        .into_iter()
        .collect();
    let cancel_button = Block::Buttons(vec![Button::link("Cancel", action.result_page())]);
    let mut blocks = vec![Block::text(describe_action(&action))];
    let effects = Box::pin(preview_effects(context, &action)).await;
    // Without a leader, the dry run fails with `Unavailable`. The operator may then proceed without
    // a preview. Any other error of the dry run blocks the action.
    let may_proceed =
        effects.as_ref().err().is_none_or(|status| status.code() == tonic::Code::Unavailable);
    blocks.extend(effects.unwrap_or_else(|status| vec![failure_block(&status)]));
    sections.push(Section::new("What it will do", blocks));
    sections.push(match context.missing_role(action.rpc_method()) {
        _ if !may_proceed => Section::new("This is not possible now", [cancel_button]),
        Some(role) => {
            let text = format!("This change needs the role {}.", role.as_str());
            Section::new("You may not do this", [Block::text(text), cancel_button])
        }
        None => Section::new(
            "Confirm",
            [Block::Form(confirmation_form(context, &action)), cancel_button],
        ),
    });
    Page::new(action.label(&context.overview), sections)
}

fn confirmation_form(context: &PageContext, action: &OperatorAction) -> Form {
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
    Form {
        hidden: action.form_fields(),
        ..context.post_form("/change", fields, &action.label(&context.overview))
    }
}

fn describe_action(action: &OperatorAction) -> &'static str {
    match action {
        OperatorAction::Fence { powered_off: false, .. } => {
            "The node's lease ends. It grants and renews nothing until you unfence it, and keeps its \
             vote."
        }
        OperatorAction::Fence { powered_off: true, .. } => {
            "You confirm that the machine is off. Its lease ends, and its units become free for its calls \
             at once. If the machine runs after all, units may be used twice. Units with an unlimited \
             autonomy stay with the node."
        }
        OperatorAction::Unfence { .. } => "The node gets a new lease, and grants licenses again.",
        OperatorAction::Remove { .. } => {
            "The node leaves the cluster for good, with its vote. Its id is never used again."
        }
        OperatorAction::StepDown { .. } => {
            "Another voter becomes the leader, within about a second. The node keeps its vote and keeps \
             granting licenses. No call is affected."
        }
        OperatorAction::Drain { .. } => {
            "The site grants nothing new. Running calls continue, and engines ask other sites. Backup \
             sets that cover the site become active, unless only operators activate them."
        }
        OperatorAction::Resume { .. } => "The site grants licenses again.",
        OperatorAction::Activate { .. } => {
            "The backup set grants its units. The vendor learns what was used of them."
        }
        OperatorAction::StandDown { .. } => {
            "The backup set grants nothing new, and ignores the outages in progress. Its calls continue, \
             and move to production units as these become free."
        }
        OperatorAction::Install { .. } => {
            "This entitlement replaces the one in force. No running call loses its units."
        }
        OperatorAction::SyncWithVendor => {
            "The leader sends a report to the vendor now. The page Vendor shows its content."
        }
        OperatorAction::AcknowledgeOutages { .. } => {
            "This outage and all earlier ones leave the overview and the status, for all operators. \
             They stay in the history."
        }
        OperatorAction::EndSession { .. } => {
            "The link stops working, and its browser is signed out. If it invited an administrator, \
             their own invitations end too. A certificate and its invitations stay valid."
        }
    }
}

/// What the action would do to this cluster at this moment.
async fn preview_effects(
    context: &PageContext,
    action: &OperatorAction,
) -> Result<Vec<Block>, Status> {
    if let OperatorAction::AcknowledgeOutages { up_to } = action {
        return open_outage_blocks(context, *up_to).await;
    }
    if let OperatorAction::EndSession { number } = action {
        return revocation_blocks(context, *number).await;
    }
    let preview = if let OperatorAction::Install { file } = action {
        let request = v1::PreviewEntitlementRequest { entitlement: decode_upload(file)?.into() };
        let response = context.api.admin().preview_entitlement(request).await?.into_inner();
        response.preview.map(|preview| v1::Preview { warnings: response.warnings, ..preview })
    } else {
        let Some(change) = action.change(String::new(), 0) else { return Ok(Vec::new()) };
        let request = v1::PreviewChangeRequest { change: Some(change) };
        context.api.failover().preview_change(request).await?.into_inner().preview
    };
    Ok(preview_blocks(context, &preview.unwrap_or_default()))
}

/// The same result that a command's `--dry-run` prints.
fn preview_blocks(context: &PageContext, preview: &v1::Preview) -> Vec<Block> {
    let tone = if preview.is_harmful { Tone::Bad } else { Tone::Plain };
    let mut blocks = vec![Block::notice(tone, context.sentence(&preview.verdict))];
    blocks.extend(warning_blocks(context, &preview.warnings));
    if !preview.capacities.is_empty() {
        let rows = preview.capacities.iter().map(|row| {
            let tone = if row.after < row.before { Tone::Warn } else { Tone::Plain };
            [
                (&row.site).into(),
                (&row.feature).into(),
                row.before.into(),
                Cell::from(row.after).with_tone(tone),
            ]
        });
        let headers = [Text("Site"), Text("Feature"), Number("Units now"), Number("Afterwards")];
        blocks.push(preview_table(context, Table::new("capacities", &headers, rows)));
    }
    if !preview.differences.is_empty() {
        let rows = preview.differences.iter().map(|row| {
            [
                (&row.subject).into(),
                (&row.property).into(),
                or_dash(&row.before),
                or_dash(&row.after),
            ]
        });
        blocks.push(preview_table(
            context,
            Table::new(
                "differences",
                &[Text("Of"), Text("What"), Text("Now"), Text("Afterwards")],
                rows,
            ),
        ));
    }
    if preview.omitted > 0 {
        blocks.push(Block::Note(format!("{} more rows are omitted.", preview.omitted)));
    }
    blocks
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

pub(crate) fn warning_blocks(
    context: &PageContext,
    texts: &[String],
) -> impl Iterator<Item = Block> {
    texts.iter().map(|text| Block::notice(Tone::Warn, context.sentence(text)))
}
