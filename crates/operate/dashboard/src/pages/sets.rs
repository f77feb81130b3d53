//! The page "License sets and failover".
//!
//! A license set is a bundle of licenses that the customer has bought. A *backup set* stays on
//! standby until a site that it covers has an outage, or an operator activates it. The time from an
//! activation until the set is on standby again is an *episode*. At its end the set is *draining*:
//! it grants nothing new, but phone calls still use some of its units.

use leasehold_display::{
    UNLIMITED_AUTONOMY_MS, describe_burst_limit, describe_drain, format_duration, format_list,
    format_rough_duration, is_site_fenced, outside_term_name, set_kind_label, set_state_label,
};
use leasehold_pages::Column::{MinorText, Number, Text};
use leasehold_pages::{Block, Cell, FormField, Input, Page, Section, Table, Tone};
use leasehold_wire::v1::{self, SetKind, SetState};
use tonic::Status;

use super::what_if::what_if_blocks;
use super::{PageContext, or_dash};
use crate::changes::OperatorAction;
use crate::view::{result_section, time_ago_cell};

pub(super) async fn page(context: &PageContext) -> Page {
    let sections = [
        Section::new(
            "Backup sets",
            [backup_sets_table(context), Block::command("failover status")],
        ),
        result_section("If a site fails", site_failure_blocks(context).await),
        result_section("All sets", all_sets_blocks(context).await),
        Section::new("When backup sets were in use", [episodes_table(context)]),
    ];
    Page::new("License sets and failover", sections)
}

pub(super) fn state_cell(kind: SetKind, state: SetState) -> Cell {
    let tone = match state {
        // An active backup set gets a warning, because it is on standby in normal operation.
        SetState::Active if kind == SetKind::Backup => Tone::Warn,
        SetState::Active => Tone::Good,
        SetState::Draining => Tone::Warn,
        SetState::Standby | SetState::Unspecified => Tone::Plain,
    };
    Cell::pill(set_state_label(state), tone)
}

fn backup_sets_table(context: &PageContext) -> Block {
    let rows = context.overview.failover.sets.iter().map(|set| {
        let action = match set.state() {
            SetState::Active => OperatorAction::StandDown { set: set.name.clone() },
            SetState::Standby | SetState::Draining | SetState::Unspecified => {
                OperatorAction::activate(&set.name)
            }
        };
        [
            (&set.name).into(),
            state_cell(SetKind::Backup, set.state()),
            format_list(&set.covers).into(),
            explain_state(context, set).into(),
            Cell::buttons([context.action_button(&action)]),
        ]
    });
    let table = Table::new(
        "backups",
        &[
            Text("Set"),
            Text("State"),
            MinorText("Covers"),
            Text("Why, and what comes next"),
            Text("Change"),
        ],
        rows,
    );
    Block::Table(
        table.with_empty_text("The entitlement has no backup set.").apply_query(&context.query),
    )
}

/// Why a backup set is in its present state, or what would activate it.
fn explain_state(context: &PageContext, set: &v1::BackupSet) -> String {
    // `set.word` is the operator's override: who last changed the set's state, and why.
    let describe_cause = |cause: &v1::Cause| match (&*cause.site, &set.word) {
        ("", _) if cause.isolated_node != 0 => {
            let node = context.overview.node_name(cause.isolated_node);
            format!("{node} has activated it without a leader")
        }
        // Any other cause without a site is an operator's override.
        ("", operator_override) => {
            let by = operator_override
                .as_ref()
                .map(|details| format!(" by {} ({})", details.by, details.reason))
                .unwrap_or_default();
            let ends =
                cause.ends_in_ms.map(|ms| format!(", for {} more", format_rough_duration(ms)));
            format!("activated{by}{}", ends.unwrap_or_default())
        }
        (site, _) if let Some(drain) = context.drain_of(site) => {
            format!("site {site} is {}", describe_drain(drain))
        }
        (site, _) if is_site_fenced(&context.overview.status, site) => {
            format!("the nodes of site {site} are fenced")
        }
        (site, _) => format!("site {site} has an outage"),
    };
    // `set.next` is the pending automatic activation, if there is one.
    match (set.state(), &set.next) {
        (SetState::Active, _) => format_list(set.causes.iter().map(describe_cause)),
        (_, Some(activation)) => {
            format!(
                "becomes active in {}, because of site {}",
                format_rough_duration(activation.in_ms),
                activation.site
            )
        }
        (SetState::Draining, None) => {
            "grants nothing new, and waits for its calls to move".to_owned()
        }
        (_, None) if set.manual => "only an operator activates it".to_owned(),
        (_, None) => "an outage of a site that it covers activates it".to_owned(),
    }
}

/// A form to pick a site, and a dry run of that site's failure.
async fn site_failure_blocks(context: &PageContext) -> Result<Vec<Block>, Status> {
    let selected_site = context.query.text("site");
    let sites =
        context.overview.status.sites.iter().map(|site| (site.name.clone(), site.name.clone()));
    let field = FormField::new("site", "Site", selected_site, Input::Choice(sites.collect()));
    let mut blocks = vec![context.query_form(vec![field], "Show what would be left")];
    if !selected_site.is_empty() {
        let request =
            v1::WhatIfRequest { site: selected_site.to_owned(), ..v1::WhatIfRequest::default() };
        let response = context.api.failover().what_if(request).await?.into_inner();
        blocks.extend(what_if_blocks(context, selected_site, &response));
    }
    Ok(blocks)
}

async fn all_sets_blocks(context: &PageContext) -> Result<Vec<Block>, Status> {
    let sets = context.api.admin().list_sets(v1::ListSetsRequest {}).await?.into_inner().sets;
    let rows = sets.iter().map(|set| {
        let features =
            set.features.iter().map(|entry| format!("{} {}", entry.units, entry.feature));
        [
            (&set.name).into(),
            set_kind_label(set.kind()).into(),
            match outside_term_name(set) {
                Some(name) => Cell::pill(name, Tone::Plain),
                None => state_cell(set.kind(), set.state()),
            },
            or_dash(&set.home),
            Some(set.autonomy_ms)
                .filter(|ms| *ms > 0)
                .map(|ms| match ms {
                    UNLIMITED_AUTONOMY_MS => Cell::with_sort_key("unlimited".to_owned(), ms),
                    _ => Cell::with_sort_key(format_duration(ms), ms),
                })
                .into(),
            (&set.contract_end).into(),
            (&set.maintenance_until).into(),
            format_list(features).into(),
        ]
    });
    // The home is the site that a set is meant for. The autonomy is how
    // long that site may keep granting the set's units while it is isolated.
    let headers = [
        Text("Set"),
        Text("Kind"),
        Text("State"),
        Text("Home"),
        Number("Autonomy"),
        Text("Contract ends"),
        Text("Maintenance ends"),
        Text("Units"),
    ];
    let table = Table::new("sets", &headers, rows).with_empty_text("No entitlement is installed.");
    let mut blocks = vec![Block::Table(table.apply_query(&context.query))];
    if sets.iter().any(|set| set.kind() == SetKind::Burst) {
        blocks.extend(burst_blocks(context, &sets));
    }
    blocks.push(Block::command("set list"));
    Ok(blocks)
}

fn burst_blocks(context: &PageContext, sets: &[v1::LicenseSet]) -> [Block; 2] {
    let rows = sets.iter().flat_map(|set| {
        set.burst_use.iter().map(|used| {
            [
                (&set.name).into(),
                or_dash(&set.limit.map(describe_burst_limit).unwrap_or_default()),
                (&used.feature).into(),
                used.unit_seconds.into(),
                used.peak.into(),
            ]
        })
    });
    let table = Table::new(
        "burst",
        &[
            Text("Burst set"),
            Text("Limit"),
            Text("Feature"),
            Number("Unit-seconds this month"),
            Number("Peak"),
        ],
        rows,
    );
    let note = "The vendor bills this use above the bought units. To limit it, run `leasehold set place SET --limit UNITS`.";
    [Block::Table(table.apply_query(&context.query)), Block::Note(note.into())]
}

fn episodes_table(context: &PageContext) -> Block {
    let rows = context.overview.failover.episodes.iter().rev().map(|episode| {
        let duration =
            format_duration(episode.for_ms) + if episode.ended { "" } else { " until now" };
        let peak_units =
            episode.peak.iter().map(|entry| format!("{} {}", entry.units, entry.feature));
        [
            (&episode.set).into(),
            time_ago_cell(episode.began_ms_ago),
            Cell::with_sort_key(duration, episode.for_ms),
            if episode.drill { "yes" } else { "no" }.into(),
            or_dash(&format_list(peak_units)),
        ]
    });
    let table = Table::new(
        "periods",
        &[Text("Set"), Number("Began"), Number("Lasted"), Text("Drill"), Text("Most units")],
        rows,
    );
    Block::Table(
        table.with_empty_text("No leader has recorded such a time.").apply_query(&context.query),
    )
}
