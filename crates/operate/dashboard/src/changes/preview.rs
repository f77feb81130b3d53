//! The confirmation page of an operator action, such as fencing a node (ending its lease to grant
//! licenses) or draining a site (stopping new grants in one data center).
//!
//! It explains the action, shows a dry run of its effects on this cluster, and asks for a reason.
//! Its form is posted to [`super::perform`]. If that fails, the page is shown again with the error.
//!
//! A *license set* is a bundle of licenses, with a number of units for each feature. A *call* is a
//! phone call that uses such units.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use leasehold_display::{format_count, format_duration, format_list};
use leasehold_pages::{
    Block, Button, Cell, Form, FormField, Input, Page, ROWS_PER_PAGE, Section, Table, Tone,
};
use leasehold_wire::v1::{self, Departure};
use tonic::Status;

use super::{OperatorAction, decode_upload};
use crate::pages::PageContext;
use crate::pages::people::revocation_blocks;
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
             vote. Its calls move to other nodes."
        }
        OperatorAction::Fence { powered_off: true, .. } => {
            "You confirm that the machine is off. Its lease ends, and its calls can move to other nodes \
             at once. If the machine runs after all, units may be used twice. Units with an unlimited \
             autonomy stay with the node."
        }
        OperatorAction::Unfence { .. } => "The node gets a new lease, and grants licenses again.",
        OperatorAction::Remove { .. } => {
            "The node leaves the cluster for good, with its vote. Its id is never used again. Its calls \
             move to other nodes."
        }
        OperatorAction::StepDown { .. } => {
            "Another voter becomes the leader, within about a second. The node keeps its vote and keeps \
             granting licenses. No call is affected."
        }
        OperatorAction::Drain { .. } => {
            "The site grants nothing new. Running calls continue, and new ones use other sites. Backup \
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
    // Asks what would be left without one site or one node. The request names one of the two, and
    // has `""` or 0 for the other. `Departure::Unspecified` simulates an ordinary failure.
    let simulate_loss = |site: &str, node_id: u64, departure: Departure| {
        let request =
            v1::WhatIfRequest { site: site.to_owned(), node_id, departure: departure.into() };
        async move {
            let response = context.api.failover().what_if(request).await?;
            Ok::<_, Status>(what_if_blocks(context, response.get_ref()))
        }
    };
    match action {
        OperatorAction::Fence { node, .. } => simulate_loss("", *node, Departure::Fenced).await,
        OperatorAction::Remove { node } => simulate_loss("", *node, Departure::Removed).await,
        OperatorAction::Drain { site } => {
            let introduction = Block::text("If the site's nodes stopped while these calls run:");
            let loss_blocks = simulate_loss(site, 0, Departure::Unspecified).await?;
            let access_changes = preview_drain(context, site).await?;
            Ok([access_changes, introduction].into_iter().chain(loss_blocks).collect())
        }
        OperatorAction::Activate { set } | OperatorAction::StandDown { set } => {
            set_units_blocks(context, set)
        }
        OperatorAction::Install { file } => {
            let request =
                v1::PreviewEntitlementRequest { entitlement: decode_upload(file)?.into() };
            let response = context.api.admin().preview_entitlement(request).await?;
            Ok(entitlement_diff_blocks(context, response.get_ref()))
        }
        OperatorAction::AcknowledgeOutages { up_to } => open_outage_blocks(context, *up_to).await,
        OperatorAction::Unfence { .. }
        | OperatorAction::StepDown { .. }
        | OperatorAction::Resume { .. }
        | OperatorAction::SyncWithVendor => Ok(Vec::new()),
        OperatorAction::EndSession { number } => revocation_blocks(context, *number).await,
    }
}

/// Shows what would be left without a site or a node: whether a quorum remains, and whether the
/// running calls there would find license units elsewhere.
pub(crate) fn what_if_blocks(context: &PageContext, response: &v1::WhatIfResponse) -> Vec<Block> {
    let mut losses: Vec<_> =
        response.losses.iter().filter(|loss| loss.running > 0 || loss.uncovered > 0).collect();
    losses.sort_by_key(|loss| Reverse((loss.uncovered, loss.running)));
    let sum = |field: fn(&v1::Loss) -> u64| {
        losses.iter().map(|loss| field(loss)).fold(0, u64::saturating_add)
    };
    let withheld = response.losses.iter().map(|loss| loss.withheld).fold(0, u64::saturating_add);
    let has_quorum = response.votes_left >= response.votes_needed;
    let votes = format!("{} ({} needed)", response.votes_left, response.votes_needed);
    let facts = Block::Facts(vec![
        (
            "Votes left",
            Cell::from(votes).with_tone(if has_quorum { Tone::Good } else { Tone::Bad }),
        ),
        ("Units in calls that must move", sum(|loss| loss.running).into()),
        ("Units that calls would lack", Cell::from(sum(|loss| loss.uncovered)).warn_if_any()),
        ("Units that it keeps under an autonomy", withheld.into()),
        ("Its other units are free after", format_duration(response.frozen_for_ms).into()),
    ]);
    let rows = losses.iter().take(ROWS_PER_PAGE).map(|loss| {
        let uncovered = Cell::from(loss.uncovered).warn_if_any();
        [
            (&loss.feature).into(),
            loss.running.into(),
            loss.free.into(),
            loss.backup.into(),
            uncovered,
        ]
    });
    let headers = ["Feature", "#In calls", "#Free elsewhere", "#In backup sets", "#Not covered"];
    let table = Table::new("losses", &headers, rows).with_empty_text("No call runs there.");
    warning_blocks(context, &response.warnings).chain([facts, Block::Table(table)]).collect()
}

/// Shows which sites would gain or lose the use of a license set.
async fn preview_drain(context: &PageContext, site: &str) -> Result<Block, Status> {
    let request =
        v1::DrainSiteRequest { site: site.to_owned(), dry_run: true, ..Default::default() };
    let changes = context.api.failover().drain_site(request).await?.into_inner().changes;
    let rows = changes.iter().map(|change| {
        let may_use = if change.may_draw { "yes" } else { "no" };
        [(&change.site).into(), (&change.set).into(), may_use.into()]
    });
    let table = Table::new("changes", &["Site", "License set", "May use it afterwards"], rows);
    Ok(preview_table(context, table.with_empty_text("No site gains or loses a license set.")))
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
    let table = Table::new("outages", &["Outage", "From", "#No service"], rows)
        .with_empty_text("These outages are acknowledged already.");
    Ok(vec![preview_table(context, table)])
}

/// Shows the units of a license set. The status lists them as *pools*, one for each feature.
fn set_units_blocks(context: &PageContext, set: &str) -> Result<Vec<Block>, Status> {
    let pools = || context.overview.status.pools.iter().filter(|pool| pool.set == set);
    if pools().next().is_none() {
        return Err(Status::not_found("the entitlement has no such set"));
    }
    let in_use = pools().map(|pool| pool.in_use).fold(0, u64::saturating_add);
    let units = format_list(pools().map(|pool| format!("{} {}", pool.entitled, pool.feature)));
    Ok(vec![Block::Facts(vec![("Units of the set", units.into()), ("In use now", in_use.into())])])
}

/// Shows how a new entitlement (the vendor's signed list of license sets) differs from the
/// installed one.
fn entitlement_diff_blocks(
    context: &PageContext,
    response: &v1::PreviewEntitlementResponse,
) -> Vec<Block> {
    // Maps a set's name and one of its properties to the values before and after.
    let mut values: BTreeMap<(&str, String), [Option<String>; 2]> = BTreeMap::new();
    for (before_or_after, sets) in [&response.before, &response.after].into_iter().enumerate() {
        for set in sets {
            let days = [
                ("contract starts", &set.contract_start),
                ("contract ends", &set.contract_end),
                ("maintenance ends", &set.maintenance_until),
            ];
            let days = days.map(|(property, day)| (property.to_owned(), day.clone()));
            let units = set
                .features
                .iter()
                .map(|entry| (format!("units of {}", entry.feature), entry.units.to_string()));
            for (property, value) in days.into_iter().chain(units) {
                values.entry((&set.name, property)).or_default()[before_or_after] = Some(value);
            }
        }
    }
    let changed = values.into_iter().filter(|(_, [before, after])| before != after);
    let rows = changed.map(|((set, property), [before, after])| {
        [set.into(), property.into(), before.into(), after.into()]
    });
    let table = Table::new("differences", &["Set", "What", "Now", "Afterwards"], rows);
    let serial = Block::Facts(vec![(
        "Signed by your vendor for this cluster, with serial",
        response.serial.into(),
    )]);
    warning_blocks(context, &response.warnings)
        .chain([serial, Block::Table(table.with_empty_text("No unit and no date changes."))])
        .collect()
}

/// After a failed attempt, the query is the posted form. Its CSRF token must not get into the links
/// that sort a table.
fn preview_table(context: &PageContext, table: Table) -> Block {
    let mut query = context.query.clone();
    query.set("token", String::new());
    Block::Table(table.apply_query(&query))
}

fn warning_blocks(context: &PageContext, texts: &[String]) -> impl Iterator<Item = Block> {
    texts.iter().map(|text| Block::notice(Tone::Warn, context.sentence(text)))
}
