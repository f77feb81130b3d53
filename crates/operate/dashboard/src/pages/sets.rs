//! The page "License sets and failover".
//!
//! A license set is a bundle of licenses that the customer has bought. A *backup set* stays on
//! standby until a site that it covers has an outage, or an operator activates it. The time from an
//! activation until the set is on standby again is an *episode*. At its end the set is *draining*:
//! it grants nothing new, but phone calls still use some of its units.

pub(super) use leasehold_display::set_state_cell as state_cell;
use leasehold_display::{BackupSetsView, burst_table, is_site_fenced, periods_table, sets_table};
use leasehold_pages::{Block, Cell, Column, FormField, Input, Page, Section};
use leasehold_wire::v1::{self, SetState};
use tonic::Status;

use super::PageContext;
use super::what_if::what_if_blocks;
use crate::changes::OperatorAction;
use crate::view::result_section;

pub(super) async fn page(context: &PageContext) -> Page {
    let periods = periods_table(context.overview.failover.episodes.iter().rev());
    let sections = [
        Section::new(
            "Backup sets",
            [backup_sets_table(context), Block::command("failover status")],
        ),
        result_section("If a site fails", site_failure_blocks(context).await),
        result_section("All sets", all_sets_blocks(context).await),
        Section::new(
            "When backup sets were in use",
            [Block::Table(periods.apply_query(&context.query))],
        ),
    ];
    Page::new("License sets and failover", sections)
}

fn backup_sets_table(context: &PageContext) -> Block {
    let overview = &context.overview;
    let view = BackupSetsView {
        failover: &overview.failover,
        node_name: &|id| overview.node_name(id),
        is_site_fenced: &|site| is_site_fenced(&overview.status, site),
    };
    let buttons = overview.failover.sets.iter().map(|set| {
        let action = match set.state() {
            SetState::Active => OperatorAction::StandDown { set: set.name.clone() },
            SetState::Standby | SetState::Draining | SetState::Unspecified => {
                OperatorAction::activate(&set.name)
            }
        };
        Cell::buttons([context.action_button(&action)])
    });
    let mut table = view.table();
    table.insert_column(table.labels().count(), Column::Text("Change"), buttons);
    Block::Table(table.apply_query(&context.query))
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
    let mut blocks = vec![Block::Table(sets_table(&sets).apply_query(&context.query))];
    let burst = burst_table(sets.into_iter().flat_map(|set| set.burst_use));
    if !burst.rows.is_empty() {
        let note = "The vendor bills this use above the bought units. To limit it, run `leasehold set place SET --limit UNITS`.";
        blocks.extend([Block::Table(burst.apply_query(&context.query)), Block::Note(note.into())]);
    }
    blocks.push(Block::command("set list"));
    Ok(blocks)
}
