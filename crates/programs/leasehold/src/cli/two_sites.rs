//! `leasehold cluster two-sites`: lets two data centers fail over without a quorum.

use std::collections::BTreeMap;

use clap::Args;
use leasehold_display::{Cell, Column, format_rows};
use leasehold_wire::v1;
use serde::Serialize;

use super::admin::AdminOptions;
use super::preview::PreviewOutput;
use super::print::Effect;
use super::{Failure, Output};

#[derive(Debug, Args)]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag of the command")]
pub(super) struct TwoSitesOptions {
    /// The site that has the production sets. The other one gets the backup sets.
    #[arg(long, value_name = "SITE", required_unless_present = "decline", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    production: Option<String>,
    /// You state that no node's disk is ever cloned, or set back to a snapshot. That would grant units twice.
    #[arg(long)]
    disks_never_cloned: bool,
    /// Accepts that no backup set covers the production site yet.
    #[arg(long)]
    force: bool,
    /// Accepts that the loss of a site may stop all licenses. This also undoes the failover.
    #[arg(long, conflicts_with_all = ["production", "disks_never_cloned", "force"])]
    decline: bool,
    /// Shows the result, and changes nothing.
    #[arg(long)]
    dry_run: bool,
    /// Why, for the event log: at most 200 bytes.
    #[arg(long, value_name = "TEXT", default_value = "")]
    reason: String,
    #[command(flatten)]
    connection: AdminOptions,
}

#[derive(Debug, Serialize)]
struct TwoSitesOutput {
    #[serde(skip_serializing_if = "Option::is_none")]
    preview: Option<PreviewOutput>,
    /// For each set that is granted without a quorum: its home site.
    homes: BTreeMap<String, String>,
    soft_caps: bool,
}

pub(super) async fn run(options: TwoSitesOptions, output: Output) -> Result<(), Failure> {
    let TwoSitesOptions {
        production,
        disks_never_cloned,
        force,
        decline,
        dry_run,
        reason,
        connection,
    } = options;
    let target = connection.target().await?;
    let production_site = production.unwrap_or_default();
    let request =
        v1::SetTwoSitesRequest { production_site, disks_never_cloned, force, reason, dry_run };
    let response = target.call(target.failover().set_two_sites(request)).await?;
    let result = TwoSitesOutput {
        preview: response.preview.map(PreviewOutput::from),
        homes: response.homes.into_iter().collect(),
        soft_caps: response.has_soft_caps,
    };
    let caps = match (result.soft_caps, decline) {
        (false, _) => "",
        (true, false) => {
            "tenants' caps are soft in this layout: without a quorum, each node counts only its own calls\n"
        }
        (true, true) => {
            "tenants' caps stay soft: to make them strict, apply the policy without `soft_caps`\n"
        }
    };
    let verdict = match (dry_run, decline) {
        (true, _) => "nothing was changed: this was a dry run",
        (false, true) => {
            "the failover is declined: without a quorum, a site grants only sets that you have placed"
        }
        (false, false) => {
            "each site now grants its sets without a quorum, and so it will with later sets"
        }
    };
    output.print_change(Effect::new(!response.was_so, dry_run), &result, |result| {
        let preview = result.preview.as_ref().map_or_default(PreviewOutput::text);
        let rows = result.homes.iter().map(|(set, home)| [set, home].map(Cell::from));
        let homes = format_rows(&[Column::Text("Set"), Column::Text("Home")], rows);
        if result.homes.is_empty() {
            format!("{preview}{caps}{verdict}\n")
        } else {
            format!("{preview}{homes}\n{caps}{verdict}\n")
        }
    })
}
