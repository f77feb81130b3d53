//! `license-node usage`: lists what clusters have reported, as it is billed.

use std::io::Write;

use clap::Args;
use leasehold_office::calendar::Month;
use leasehold_office::operations::Office;
use leasehold_office::store::usage::{UsageDetail, UsageRow};
use leasehold_types::exchange::{BackupUse, ReportedHolder};
use leasehold_types::names::ClusterId;

use super::listing::Listing;

#[derive(Args)]
pub(crate) struct UsageOptions {
    /// How often backup sets were needed, and for how long.
    #[arg(long)]
    backup_sets: bool,
    /// What was used on each day, by the customers' calendars. The day is empty if it is not known.
    /// Clusters of version 0.1 don't report it.
    #[arg(long, conflicts_with = "backup_sets")]
    by_day: bool,
    /// Only the days of this month.
    #[arg(long, value_name = "YYYY-MM", requires = "by_day")]
    month: Option<Month>,
    /// Only the clusters of this customer.
    #[arg(long, value_name = "NAME")]
    customer: Option<String>,
    /// Prints JSON, for scripts.
    #[arg(long)]
    json: bool,
}

pub(super) async fn list(
    office: &Office,
    options: &UsageOptions,
    out: &mut impl Write,
) -> anyhow::Result<()> {
    if options.backup_sets {
        list_backup_sets(office, options, out).await?;
        // Scripts expect one array. They get the holders from the API.
        return if options.json { Ok(()) } else { list_holders(office, options, out).await };
    }
    let detail = match options.month {
        Some(month) => UsageDetail::DaysOf(month),
        None if options.by_day => UsageDetail::AllDays,
        None => UsageDetail::Totals,
    };
    let mut headers =
        vec!["cluster", "day", "feature", "kind", "recognitions", "syntheses", "cpa_results"];
    headers.extend(["burst_seconds", "burst_peak_sum"]);
    headers.retain(|header| options.by_day || *header != "day");
    let mut listing = Listing::new(&headers, options.json, out);
    let print = |cluster: ClusterId, rows: Vec<UsageRow>| {
        let cluster = cluster.to_string();
        rows.into_iter().try_for_each(|UsageRow { day, usage, burst_seconds, burst_peak_sum }| {
            let first_cells =
                [cluster.as_str().into()].into_iter().chain(options.by_day.then(|| day.into()));
            listing.add_row(first_cells.chain([
                usage.feature.as_str().into(),
                usage.kind.to_string().into(),
                usage.recognitions.into(),
                usage.syntheses.into(),
                usage.cpa_results.into(),
                burst_seconds.into(),
                burst_peak_sum.into(),
            ]))
        })
    };
    office.for_each_usage(options.customer.as_deref(), detail, print).await?;
    listing.finish()
}

/// Lists how often each backup set was activated. `drills` are the activations that were exercises.
async fn list_backup_sets(
    office: &Office,
    options: &UsageOptions,
    out: &mut impl Write,
) -> anyhow::Result<()> {
    let headers = ["cluster", "set", "activations", "drills", "active_seconds"];
    let mut listing = Listing::new(&headers, options.json, out);
    let print = |cluster: ClusterId, backup_use: BackupUse| {
        listing.add_row([
            cluster.to_string().into(),
            backup_use.set.to_string().into(),
            backup_use.activations.into(),
            backup_use.drills.into(),
            backup_use.active_seconds.into(),
        ])
    };
    office.for_each_backup_use(options.customer.as_deref(), print).await?;
    listing.finish()
}

async fn list_holders(
    office: &Office,
    options: &UsageOptions,
    out: &mut impl Write,
) -> anyhow::Result<()> {
    let holders = office.holders(options.customer.as_deref()).await?;
    if holders.is_empty() {
        return Ok(());
    }
    writeln!(out, "\nNodes with an unlimited autonomy, which may grant while they are silent:")?;
    let mut listing =
        Listing::new(&["cluster", "node", "silent_seconds", "declared_gone"], false, out);
    for (cluster, ReportedHolder { node, silent_seconds, gone }) in holders {
        let gone = if gone { "yes" } else { "no" };
        listing.add_row([
            cluster.to_string().into(),
            node.into(),
            silent_seconds.into(),
            gone.into(),
        ])?;
    }
    listing.finish()
}
