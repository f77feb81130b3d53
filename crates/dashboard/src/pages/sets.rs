//! License sets, and how backup sets replace a site that fails.

use leasehold_proto::v1::{self, SetKind, SetState};
use tonic::Status;

use super::{Context, or_dash};
use crate::changes::Change;
use crate::changes::preview::consequences;
use crate::view::{Block, Cell, Field, Input, Page, Section, Table, Tone};
use crate::words::{duration, listed, roughly};

pub(super) async fn page(context: &Context) -> Page {
    let sections = [
        Section::new("Backup sets", [backups(context), Block::command("failover status")]),
        Section::of("If a site fails", what_if(context).await),
        Section::of("All sets", all(context).await),
        Section::new("When backup sets were in use", [episodes(context)]),
    ];
    Page::new("License sets and failover", sections)
}

pub(super) fn state(kind: SetKind, state: SetState) -> Cell {
    let (text, tone) = match state {
        SetState::Active if kind == SetKind::Backup => ("active", Tone::Warn),
        SetState::Active => ("active", Tone::Good),
        SetState::Draining => ("draining", Tone::Warn),
        SetState::Standby | SetState::Unspecified => ("on standby", Tone::Plain),
    };
    Cell::from(text).toned(tone)
}

fn backups(context: &Context) -> Block {
    let rows = context.overview.failover.sets.iter().map(|set| {
        let change = match set.state() {
            SetState::Active => Change::StandDown { set: set.name.clone() },
            SetState::Standby | SetState::Draining | SetState::Unspecified => {
                Change::activate(&set.name)
            }
        };
        [
            (&set.name).into(),
            state(SetKind::Backup, set.state()),
            listed(&set.covers).into(),
            why(set).into(),
            Cell::buttons([context.button(&change)]),
        ]
    });
    let table = Table::new(
        "backups",
        &["Set", "State", "Covers", "Why, and what comes next", "Change"],
        rows,
    );
    Block::Table(table.or("The entitlement has no backup set.").arranged(&context.query))
}

fn why(set: &v1::BackupSet) -> String {
    let cause = |cause: &v1::Cause| match (&*cause.site, &set.word) {
        ("", word) => {
            let by = word
                .as_ref()
                .map(|it| format!(" by {} ({})", it.by, it.reason))
                .unwrap_or_default();
            let ends = cause.ends_in_ms.map(|ms| format!(", for {} more", roughly(ms)));
            format!("activated{by}{}", ends.unwrap_or_default())
        }
        (site, _) => format!("site {site} has an outage"),
    };
    match (set.state(), &set.next) {
        (SetState::Active, _) => listed(set.causes.iter().map(cause)),
        (_, Some(next)) => {
            format!("becomes active in {}, because of site {}", roughly(next.in_ms), next.site)
        }
        (SetState::Draining, None) => {
            "grants nothing new, and waits for its calls to move".to_owned()
        }
        (_, None) if set.manual => "only an operator activates it".to_owned(),
        (_, None) => "an outage of a site that it covers activates it".to_owned(),
    }
}

async fn what_if(context: &Context) -> Result<Vec<Block>, Status> {
    let site = context.query.text("site");
    let sites = context.overview.status.sites.iter().map(|it| (it.name.clone(), it.name.clone()));
    let field = Field::new("site", "Site", site, Input::Choice(sites.collect()));
    let mut blocks = vec![context.question(vec![field], "Show what would be left")];
    if !site.is_empty() {
        let request = v1::WhatIfRequest { site: site.to_owned(), ..v1::WhatIfRequest::default() };
        let answer = context.api.failover().what_if(request).await?.into_inner();
        blocks.extend(consequences(&answer));
    }
    Ok(blocks)
}

async fn all(context: &Context) -> Result<Vec<Block>, Status> {
    let sets = context.api.admin().list_sets(v1::ListSetsRequest {}).await?.into_inner().sets;
    let rows = sets.iter().map(|set| {
        let kind = if set.kind() == SetKind::Backup { "backup" } else { "production" };
        let features = set.features.iter().map(|it| format!("{} {}", it.units, it.feature));
        [
            (&set.name).into(),
            kind.into(),
            state(set.kind(), set.state()),
            or_dash(&set.home),
            Some(set.autonomy_ms)
                .filter(|ms| *ms > 0)
                .map(|ms| Cell::sorted(duration(ms), ms))
                .into(),
            (&set.contract_end).into(),
            (&set.maintenance_until).into(),
            listed(features).into(),
        ]
    });
    let heads =
        ["Set", "Kind", "State", "Home", "#Autonomy", "Contract ends", "Maintenance ends", "Units"];
    let table = Table::new("sets", &heads, rows).or("No entitlement is installed.");
    Ok(vec![Block::Table(table.arranged(&context.query)), Block::command("set list")])
}

fn episodes(context: &Context) -> Block {
    let rows = context.overview.failover.episodes.iter().rev().map(|it| {
        let lasts = duration(it.for_ms) + if it.ended { "" } else { " until now" };
        [
            (&it.set).into(),
            Cell::sorted(format!("{} ago", roughly(it.began_ms_ago)), it.began_ms_ago),
            Cell::sorted(lasts, it.for_ms),
            if it.drill { "yes" } else { "no" }.into(),
            or_dash(&listed(it.peak.iter().map(|it| format!("{} {}", it.units, it.feature)))),
        ]
    });
    let table = Table::new("periods", &["Set", "#Began", "#Lasted", "Drill", "Most units"], rows);
    Block::Table(table.or("No backup set was in use yet.").arranged(&context.query))
}
