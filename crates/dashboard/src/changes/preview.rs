//! The page that shows what a change will do, and asks for a reason.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use leasehold_display::{format_count, format_duration, format_list, to_sentence};
use leasehold_proto::v1::{self, Departure};
use tonic::Status;

use super::{OperatorAction, decode_upload};
use crate::pages::PageContext;
use crate::view::{
    Block, Button, Cell, Form, FormField, Input, Page, ROWS_PER_PAGE, Section, Table, Tone,
};

/// `failure` is why the last attempt to make the change did not succeed.
pub(crate) async fn page(context: &PageContext, failure: Option<Status>) -> Page {
    let Some(change) = OperatorAction::from_query(&context.query) else {
        return Page::failure("No such change", "This address names no change.", "Use the menu.");
    };
    let mut sections: Vec<Section> =
        failure.map(|it| Section::from_result("Not done", Err(it))).into_iter().collect();
    let back = Block::Buttons(vec![Button::link("Cancel", change.result_page())]);
    let mut blocks = vec![Block::text(describe_action(&change))];
    let effects = Box::pin(preview_effects(context, &change)).await;
    // Without a leader there is no forecast, but the operator may still know what to do.
    let may_go_on = effects.as_ref().err().is_none_or(|it| it.code() == tonic::Code::Unavailable);
    blocks.extend(effects.unwrap_or_else(|status| vec![Block::failure(&status)]));
    sections.push(Section::new("What it will do", blocks));
    sections.push(match context.missing_role(change.rpc_method()) {
        _ if !may_go_on => Section::new("This is not possible now", [back]),
        Some(role) => {
            let text = format!("This change needs a certificate with the role {}.", role.as_str());
            Section::new("You may not do this", [Block::text(text), back])
        }
        None => Section::new("Confirm", [Block::Form(confirmation_form(context, &change)), back]),
    });
    Page::new(change.label(&context.overview), sections)
}

fn confirmation_form(context: &PageContext, change: &OperatorAction) -> Form {
    let typed = |name| context.query.text(name);
    let mut fields = vec![FormField::new(
        "reason",
        "Reason, for the audit trail",
        typed("reason"),
        Input::Required,
    )];
    if matches!(change, OperatorAction::Drain { .. } | OperatorAction::Activate { .. }) {
        let hours = [1, 4, 24]
            .map(|hours| ((hours * 3_600_000_u64).to_string(), format_count(hours, "hour")));
        let choices = hours.into_iter().chain([("0".to_owned(), "until I end it".to_owned())]);
        fields.push(FormField::new(
            "for_ms",
            "For how long",
            typed("for_ms"),
            Input::Choice(choices.collect()),
        ));
    }
    if let Some(name) = change.confirmation_name(&context.overview) {
        fields.push(FormField::new(
            "confirm",
            format!("Type {name} to confirm"),
            "",
            Input::Required,
        ));
    }
    Form {
        hidden: change.form_fields(),
        ..context.post_form("/change", fields, &change.label(&context.overview))
    }
}

fn describe_action(change: &OperatorAction) -> &'static str {
    match change {
        OperatorAction::Fence { powered_off: false, .. } => {
            "The node's lease ends. It grants and renews nothing until you unfence it, and keeps its \
             vote. Its calls move to other nodes."
        }
        OperatorAction::Fence { powered_off: true, .. } => {
            "You confirm that the machine is off. Its lease ends, and its calls can move to other nodes \
             at once. If the machine runs after all, units may be used twice."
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
        OperatorAction::EndSession { .. } => {
            "The browser of this session is signed out. Its certificate stays valid."
        }
    }
}

/// What the change would mean for this cluster at this moment.
async fn preview_effects(
    context: &PageContext,
    change: &OperatorAction,
) -> Result<Vec<Block>, Status> {
    let without = |site: &str, node_id: u64, departure: Departure| {
        let request =
            v1::WhatIfRequest { site: site.to_owned(), node_id, departure: departure.into() };
        async move {
            Ok::<_, Status>(what_if_blocks(
                context.api.failover().what_if(request).await?.get_ref(),
            ))
        }
    };
    match change {
        OperatorAction::Fence { node, .. } => without("", *node, Departure::Fenced).await,
        OperatorAction::Remove { node } => without("", *node, Departure::Removed).await,
        OperatorAction::Drain { site } => {
            let stopped = Block::text("If the site's nodes stopped while these calls run:");
            let left = without(site, 0, Departure::Unspecified).await?;
            Ok(preview_drain(context, change, site)
                .await?
                .into_iter()
                .chain([stopped])
                .chain(left)
                .collect())
        }
        OperatorAction::Activate { set } | OperatorAction::StandDown { set } => {
            set_units_blocks(context, set)
        }
        OperatorAction::Install { file } => {
            let request =
                v1::PreviewEntitlementRequest { entitlement: decode_upload(file)?.into() };
            Ok(entitlement_diff_blocks(
                context.api.admin().preview_entitlement(request).await?.get_ref(),
            ))
        }
        OperatorAction::Unfence { .. }
        | OperatorAction::StepDown { .. }
        | OperatorAction::Resume { .. }
        | OperatorAction::SyncWithVendor
        | OperatorAction::EndSession { .. } => Ok(Vec::new()),
    }
}

/// What would be left without a site or a node.
pub(crate) fn what_if_blocks(answer: &v1::WhatIfResponse) -> Vec<Block> {
    let mut losses: Vec<_> = answer.losses.iter().filter(|loss| loss.running > 0).collect();
    losses.sort_by_key(|loss| Reverse((loss.uncovered, loss.running)));
    let sum =
        |of: fn(&v1::Loss) -> u64| losses.iter().map(|it| of(it)).fold(0, u64::saturating_add);
    let has_majority = answer.votes_left >= answer.votes_needed;
    let votes = format!("{} ({} needed)", answer.votes_left, answer.votes_needed);
    let facts = Block::Facts(vec![
        (
            "Votes left",
            Cell::from(votes).with_tone(if has_majority { Tone::Good } else { Tone::Bad }),
        ),
        ("Units in calls that must move", sum(|it| it.running).into()),
        ("Of these, not covered elsewhere", Cell::from(sum(|it| it.uncovered)).warn_if_any()),
        ("Its other units are free after", format_duration(answer.frozen_for_ms).into()),
    ]);
    let rows = losses.iter().take(ROWS_PER_PAGE).map(|it| {
        let uncovered = Cell::from(it.uncovered).warn_if_any();
        [(&it.feature).into(), it.running.into(), it.free.into(), it.backup.into(), uncovered]
    });
    let heads = ["Feature", "#In calls", "#Free elsewhere", "#In backup sets", "#Not covered"];
    let table = Table::new("losses", &heads, rows).with_empty_text("No call runs there.");
    warning_blocks(&answer.warnings).chain([facts, Block::Table(table)]).collect()
}

/// Which sites would gain or lose a license set. `None`: this person may not try the drain.
async fn preview_drain(
    context: &PageContext,
    change: &OperatorAction,
    site: &str,
) -> Result<Option<Block>, Status> {
    if context.missing_role(change.rpc_method()).is_some() {
        return Ok(None);
    }
    let request =
        v1::DrainSiteRequest { site: site.to_owned(), dry_run: true, ..Default::default() };
    let changes = context.api.failover().drain_site(request).await?.into_inner().changes;
    let rows = changes.iter().map(|it| {
        [(&it.site).into(), (&it.set).into(), if it.may_draw { "yes" } else { "no" }.into()]
    });
    let table = Table::new("changes", &["Site", "License set", "May use it afterwards"], rows);
    Ok(Some(Block::Table(
        table.with_empty_text("No site gains or loses a license set.").apply_query(&context.query),
    )))
}

fn set_units_blocks(context: &PageContext, set: &str) -> Result<Vec<Block>, Status> {
    let pools = || context.overview.status.pools.iter().filter(|pool| pool.set == set);
    if pools().next().is_none() {
        return Err(Status::not_found("the entitlement has no such set"));
    }
    let in_use = pools().map(|pool| pool.in_use).fold(0, u64::saturating_add);
    let units = format_list(pools().map(|pool| format!("{} {}", pool.entitled, pool.feature)));
    Ok(vec![Block::Facts(vec![("Units of the set", units.into()), ("In use now", in_use.into())])])
}

/// How an entitlement differs from the one in force.
fn entitlement_diff_blocks(answer: &v1::PreviewEntitlementResponse) -> Vec<Block> {
    let mut values: BTreeMap<(&str, String), [Option<String>; 2]> = BTreeMap::new();
    for (side, sets) in [&answer.before, &answer.after].into_iter().enumerate() {
        for set in sets {
            let days = [
                ("contract starts", &set.contract_start),
                ("contract ends", &set.contract_end),
                ("maintenance ends", &set.maintenance_until),
            ];
            let days = days.map(|(what, day)| (what.to_owned(), day.clone()));
            let units = set
                .features
                .iter()
                .map(|it| (format!("units of {}", it.feature), it.units.to_string()));
            for (what, value) in days.into_iter().chain(units) {
                values.entry((&set.name, what)).or_default()[side] = Some(value);
            }
        }
    }
    let changed = values.into_iter().filter(|(_, [before, after])| before != after);
    let rows = changed.map(|((set, what), [before, after])| {
        [set.into(), what.into(), before.into(), after.into()]
    });
    let table = Table::new("differences", &["Set", "What", "Now", "Afterwards"], rows);
    let serial = Block::Facts(vec![(
        "Signed by your vendor for this cluster, with serial",
        answer.serial.into(),
    )]);
    warning_blocks(&answer.warnings)
        .chain([serial, Block::Table(table.with_empty_text("No unit and no date changes."))])
        .collect()
}

fn warning_blocks(texts: &[String]) -> impl Iterator<Item = Block> {
    texts.iter().map(|text| Block::notice(Tone::Warn, to_sentence(text)))
}
