//! The page that shows what a change will do, and asks for a reason.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use leasehold_proto::v1::{self, Departure};
use tonic::Status;

use super::{Change, decoded};
use crate::pages::Context;
use crate::view::{
    Block, Button, Cell, Field, Form, Input, Page, ROWS_PER_PAGE, Section, Table, Tone,
};
use crate::words::{count, duration, listed, sentence};

/// `failure` is why the last attempt to make the change did not succeed.
pub(crate) async fn page(context: &Context, failure: Option<Status>) -> Page {
    let Some(change) = Change::of(&context.query) else {
        return Page::failure("No such change", "This address names no change.", "Use the menu.");
    };
    let mut sections: Vec<Section> =
        failure.map(|it| Section::of("Not done", Err(it))).into_iter().collect();
    let back = Block::Buttons(vec![Button::link("Cancel", change.next())]);
    let mut blocks = vec![Block::text(what_it_does(&change))];
    let effects = Box::pin(effects(context, &change)).await;
    // Without a leader there is no forecast, but the operator may still know what to do.
    let may_go_on = effects.as_ref().err().is_none_or(|it| it.code() == tonic::Code::Unavailable);
    blocks.extend(effects.unwrap_or_else(|status| vec![Block::failure(&status)]));
    sections.push(Section::new("What it will do", blocks));
    sections.push(match context.lacks(change.method()) {
        _ if !may_go_on => Section::new("This is not possible now", [back]),
        Some(role) => {
            let text = format!("This change needs a certificate with the role {}.", role.as_str());
            Section::new("You may not do this", [Block::text(text), back])
        }
        None => Section::new("Confirm", [Block::Form(form(context, &change)), back]),
    });
    Page::new(change.label(&context.overview), sections)
}

fn form(context: &Context, change: &Change) -> Form {
    let typed = |name| context.query.text(name);
    let mut fields =
        vec![Field::new("reason", "Reason, for the audit trail", typed("reason"), Input::Required)];
    if matches!(change, Change::Drain { .. } | Change::Activate { .. }) {
        let hours =
            [1, 4, 24].map(|hours| ((hours * 3_600_000_u64).to_string(), count(hours, "hour")));
        let choices = hours.into_iter().chain([("0".to_owned(), "until I end it".to_owned())]);
        fields.push(Field::new(
            "for_ms",
            "For how long",
            typed("for_ms"),
            Input::Choice(choices.collect()),
        ));
    }
    if let Some(name) = change.name_to_type(&context.overview) {
        fields.push(Field::new("confirm", format!("Type {name} to confirm"), "", Input::Required));
    }
    Form {
        hidden: change.fields(),
        ..context.form("/change", fields, &change.label(&context.overview))
    }
}

fn what_it_does(change: &Change) -> &'static str {
    match change {
        Change::Fence { powered_off: false, .. } => {
            "The node's lease ends. It grants and renews nothing until you unfence it, and keeps its \
             vote. Its calls move to other nodes."
        }
        Change::Fence { powered_off: true, .. } => {
            "You confirm that the machine is off. Its lease ends, and its calls can move to other nodes \
             at once. If the machine runs after all, units may be used twice."
        }
        Change::Unfence { .. } => "The node gets a new lease, and grants licenses again.",
        Change::Remove { .. } => {
            "The node leaves the cluster for good, with its vote. Its id is never used again. Its calls \
             move to other nodes."
        }
        Change::StepDown { .. } => {
            "Another voter becomes the leader, within about a second. The node keeps its vote and keeps \
             granting licenses. No call is affected."
        }
        Change::Drain { .. } => {
            "The site grants nothing new. Running calls continue, and new ones use other sites. Backup \
             sets that cover the site become active, unless only operators activate them."
        }
        Change::Resume { .. } => "The site grants licenses again.",
        Change::Activate { .. } => {
            "The backup set grants its units. The vendor learns what was used of them."
        }
        Change::StandDown { .. } => {
            "The backup set grants nothing new, and ignores the outages in progress. Its calls continue, \
             and move to production units as these become free."
        }
        Change::Install { .. } => {
            "This entitlement replaces the one in force. No running call loses its units."
        }
        Change::AskVendor => {
            "The leader sends a report to the vendor now. The page Vendor shows its content."
        }
        Change::EndSession { .. } => {
            "The browser of this session is signed out. Its certificate stays valid."
        }
    }
}

/// What the change would mean for this cluster at this moment.
async fn effects(context: &Context, change: &Change) -> Result<Vec<Block>, Status> {
    let without = |site: &str, node_id: u64, departure: Departure| {
        let request =
            v1::WhatIfRequest { site: site.to_owned(), node_id, departure: departure.into() };
        async move {
            Ok::<_, Status>(consequences(context.api.failover().what_if(request).await?.get_ref()))
        }
    };
    match change {
        Change::Fence { node, .. } => without("", *node, Departure::Fenced).await,
        Change::Remove { node } => without("", *node, Departure::Removed).await,
        Change::Drain { site } => {
            let stopped = Block::text("If the site's nodes stopped while these calls run:");
            let left = without(site, 0, Departure::Unspecified).await?;
            Ok(drain(context, change, site)
                .await?
                .into_iter()
                .chain([stopped])
                .chain(left)
                .collect())
        }
        Change::Activate { set } | Change::StandDown { set } => units_of(context, set),
        Change::Install { file } => {
            let request = v1::PreviewEntitlementRequest { entitlement: decoded(file)?.into() };
            Ok(differences(context.api.admin().preview_entitlement(request).await?.get_ref()))
        }
        Change::Unfence { .. }
        | Change::StepDown { .. }
        | Change::Resume { .. }
        | Change::AskVendor
        | Change::EndSession { .. } => Ok(Vec::new()),
    }
}

/// What would be left without a site or a node.
pub(crate) fn consequences(answer: &v1::WhatIfResponse) -> Vec<Block> {
    let mut losses: Vec<_> = answer.losses.iter().filter(|loss| loss.running > 0).collect();
    losses.sort_by_key(|loss| Reverse((loss.uncovered, loss.running)));
    let sum =
        |of: fn(&v1::Loss) -> u64| losses.iter().map(|it| of(it)).fold(0, u64::saturating_add);
    let has_majority = answer.votes_left >= answer.votes_needed;
    let votes = format!("{} ({} needed)", answer.votes_left, answer.votes_needed);
    let facts = Block::Facts(vec![
        ("Votes left", Cell::from(votes).toned(if has_majority { Tone::Good } else { Tone::Bad })),
        ("Units in calls that must move", sum(|it| it.running).into()),
        ("Of these, not covered elsewhere", Cell::from(sum(|it| it.uncovered)).warn_if_any()),
        ("Its other units are free after", duration(answer.frozen_for_ms).into()),
    ]);
    let rows = losses.iter().take(ROWS_PER_PAGE).map(|it| {
        let uncovered = Cell::from(it.uncovered).warn_if_any();
        [(&it.feature).into(), it.running.into(), it.free.into(), it.backup.into(), uncovered]
    });
    let heads = ["Feature", "#In calls", "#Free elsewhere", "#In backup sets", "#Not covered"];
    let table = Table::new("losses", &heads, rows).or("No call runs there.");
    warnings(&answer.warnings).chain([facts, Block::Table(table)]).collect()
}

/// Which sites would gain or lose a license set. `None`: this person may not try the drain.
async fn drain(context: &Context, change: &Change, site: &str) -> Result<Option<Block>, Status> {
    if context.lacks(change.method()).is_some() {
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
        table.or("No site gains or loses a license set.").arranged(&context.query),
    )))
}

fn units_of(context: &Context, set: &str) -> Result<Vec<Block>, Status> {
    let pools = || context.overview.status.pools.iter().filter(|pool| pool.set == set);
    if pools().next().is_none() {
        return Err(Status::not_found("the entitlement has no such set"));
    }
    let in_use = pools().map(|pool| pool.in_use).fold(0, u64::saturating_add);
    let units = listed(pools().map(|pool| format!("{} {}", pool.entitled, pool.feature)));
    Ok(vec![Block::Facts(vec![("Units of the set", units.into()), ("In use now", in_use.into())])])
}

/// How an entitlement differs from the one in force.
fn differences(answer: &v1::PreviewEntitlementResponse) -> Vec<Block> {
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
    warnings(&answer.warnings)
        .chain([serial, Block::Table(table.or("No unit and no date changes."))])
        .collect()
}

fn warnings(texts: &[String]) -> impl Iterator<Item = Block> {
    texts.iter().map(|text| Block::notice(Tone::Warn, sentence(text)))
}
