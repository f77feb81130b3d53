//! License sets, and how backup sets replace a site that fails.

use leasehold_display::{format_duration, format_list, format_rough_duration};
use leasehold_proto::v1::{self, SetKind, SetState};
use tonic::Status;

use super::{PageContext, or_dash};
use crate::changes::OperatorAction;
use crate::changes::preview::what_if_blocks;
use crate::view::{Block, Cell, FormField, Input, Page, Section, Table, Tone};

pub(super) async fn page(context: &PageContext) -> Page {
    let sections = [
        Section::new(
            "Backup sets",
            [backup_sets_table(context), Block::command("failover status")],
        ),
        Section::from_result("If a site fails", site_failure_blocks(context).await),
        Section::from_result("All sets", all_sets_blocks(context).await),
        Section::new("When backup sets were in use", [episodes_table(context)]),
    ];
    Page::new("License sets and failover", sections)
}

pub(super) fn state_cell(kind: SetKind, state: SetState) -> Cell {
    let (text, tone) = match state {
        SetState::Active if kind == SetKind::Backup => ("active", Tone::Warn),
        SetState::Active => ("active", Tone::Good),
        SetState::Draining => ("draining", Tone::Warn),
        SetState::Standby | SetState::Unspecified => ("on standby", Tone::Plain),
    };
    Cell::from(text).with_tone(tone)
}

fn backup_sets_table(context: &PageContext) -> Block {
    let rows = context.overview.failover.sets.iter().map(|set| {
        let change = match set.state() {
            SetState::Active => OperatorAction::StandDown { set: set.name.clone() },
            SetState::Standby | SetState::Draining | SetState::Unspecified => {
                OperatorAction::activate(&set.name)
            }
        };
        [
            (&set.name).into(),
            state_cell(SetKind::Backup, set.state()),
            format_list(&set.covers).into(),
            explain_state(set).into(),
            Cell::buttons([context.action_button(&change)]),
        ]
    });
    let table = Table::new(
        "backups",
        &["Set", "State", "Covers", "Why, and what comes next", "Change"],
        rows,
    );
    Block::Table(
        table.with_empty_text("The entitlement has no backup set.").apply_query(&context.query),
    )
}

fn explain_state(set: &v1::BackupSet) -> String {
    let cause = |cause: &v1::Cause| match (&*cause.site, &set.word) {
        ("", word) => {
            let by = word
                .as_ref()
                .map(|it| format!(" by {} ({})", it.by, it.reason))
                .unwrap_or_default();
            let ends =
                cause.ends_in_ms.map(|ms| format!(", for {} more", format_rough_duration(ms)));
            format!("activated{by}{}", ends.unwrap_or_default())
        }
        (site, _) => format!("site {site} has an outage"),
    };
    match (set.state(), &set.next) {
        (SetState::Active, _) => format_list(set.causes.iter().map(cause)),
        (_, Some(next)) => {
            format!(
                "becomes active in {}, because of site {}",
                format_rough_duration(next.in_ms),
                next.site
            )
        }
        (SetState::Draining, None) => {
            "grants nothing new, and waits for its calls to move".to_owned()
        }
        (_, None) if set.manual => "only an operator activates it".to_owned(),
        (_, None) => "an outage of a site that it covers activates it".to_owned(),
    }
}

async fn site_failure_blocks(context: &PageContext) -> Result<Vec<Block>, Status> {
    let site = context.query.text("site");
    let sites = context.overview.status.sites.iter().map(|it| (it.name.clone(), it.name.clone()));
    let field = FormField::new("site", "Site", site, Input::Choice(sites.collect()));
    let mut blocks = vec![context.query_form(vec![field], "Show what would be left")];
    if !site.is_empty() {
        let request = v1::WhatIfRequest { site: site.to_owned(), ..v1::WhatIfRequest::default() };
        let answer = context.api.failover().what_if(request).await?.into_inner();
        blocks.extend(what_if_blocks(&answer));
    }
    Ok(blocks)
}

async fn all_sets_blocks(context: &PageContext) -> Result<Vec<Block>, Status> {
    let sets = context.api.admin().list_sets(v1::ListSetsRequest {}).await?.into_inner().sets;
    let rows = sets.iter().map(|set| {
        let kind = if set.kind() == SetKind::Backup { "backup" } else { "production" };
        let features = set.features.iter().map(|it| format!("{} {}", it.units, it.feature));
        [
            (&set.name).into(),
            kind.into(),
            state_cell(set.kind(), set.state()),
            or_dash(&set.home),
            Some(set.autonomy_ms)
                .filter(|ms| *ms > 0)
                .map(|ms| Cell::with_sort_key(format_duration(ms), ms))
                .into(),
            (&set.contract_end).into(),
            (&set.maintenance_until).into(),
            format_list(features).into(),
        ]
    });
    let heads =
        ["Set", "Kind", "State", "Home", "#Autonomy", "Contract ends", "Maintenance ends", "Units"];
    let table = Table::new("sets", &heads, rows).with_empty_text("No entitlement is installed.");
    Ok(vec![Block::Table(table.apply_query(&context.query)), Block::command("set list")])
}

fn episodes_table(context: &PageContext) -> Block {
    let rows = context.overview.failover.episodes.iter().rev().map(|it| {
        let lasts = format_duration(it.for_ms) + if it.ended { "" } else { " until now" };
        [
            (&it.set).into(),
            Cell::with_sort_key(
                format!("{} ago", format_rough_duration(it.began_ms_ago)),
                it.began_ms_ago,
            ),
            Cell::with_sort_key(lasts, it.for_ms),
            if it.drill { "yes" } else { "no" }.into(),
            or_dash(&format_list(it.peak.iter().map(|it| format!("{} {}", it.units, it.feature)))),
        ]
    });
    let table = Table::new("periods", &["Set", "#Began", "#Lasted", "Drill", "Most units"], rows);
    Block::Table(table.with_empty_text("No backup set was in use yet.").apply_query(&context.query))
}
