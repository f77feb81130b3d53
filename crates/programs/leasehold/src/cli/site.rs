//! `leasehold site`: drains a site (a data center) before maintenance, and resumes it afterwards.
//! A drained site grants no new licenses, but its running *checkouts* (the licenses of phone calls
//! in progress) continue. Once they have all ended, you can stop the site without losing a call.

use std::time::Duration;

use clap::{Args, Subcommand};
use leasehold_wire::v1;
use leasehold_wire::v1::preview_change_request::Change;
use serde::Serialize;

use super::admin::AdminOptions;
use super::print::{Code, Effect, print_notice};
use super::what_if::warn_of_loss;
use super::{AdminTarget, Failure, Output, preview, status, timespan};

#[derive(Debug, Subcommand)]
pub(super) enum SiteCommand {
    /// Makes a site grant nothing new. Its running checkouts continue, and new ones go to other
    /// sites.
    Drain(DrainOptions),
    /// Lets a drained site grant licenses again.
    Resume(ResumeOptions),
}

#[derive(Debug, Args)]
pub(super) struct DrainOptions {
    /// The site's name.
    site: String,
    /// Why, for the event log: at most 200 bytes.
    #[arg(long, value_name = "TEXT")]
    reason: String,
    /// For how long the site is drained. Without this option: until `site resume`. A later end extends a drain.
    #[arg(long = "for", value_name = "TIME", value_parser = timespan::parse)]
    for_ms: Option<u64>,
    /// Waits until no checkout runs at the site.
    #[arg(long, conflicts_with = "dry_run")]
    wait: bool,
    /// Changes nothing, and shows what the sites could grant afterwards.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    connection: AdminOptions,
}

#[derive(Debug, Args)]
pub(super) struct ResumeOptions {
    /// The site's name.
    site: String,
    /// Why, for the event log: at most 200 bytes.
    #[arg(long, value_name = "TEXT", default_value = "")]
    reason: String,
    /// Changes nothing, and shows what the sites could grant afterwards.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    connection: AdminOptions,
}

#[derive(Debug, Serialize)]
struct SiteChangeOutput {
    site: String,
    change: &'static str,
}

/// How often `--wait` asks for the status.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(super) async fn run(command: SiteCommand, output: Output) -> Result<(), Failure> {
    // `text` is for people. `change` goes into the JSON output. Scripts match on it, so its values
    // must stay the same. In them, "lends" means "grants".
    let mut end = String::new();
    let (site, was_so, change, text) = match command {
        SiteCommand::Drain(options) => {
            let DrainOptions { site, reason, for_ms, wait, dry_run, connection } = options;
            let target = connection.target().await?;
            // 0 means no time limit.
            let for_ms = for_ms.unwrap_or(0);
            // Operators drain a site in order to stop it, so warn of what stopping it would cost.
            let what_if = v1::WhatIfRequest { site: site.clone(), ..v1::WhatIfRequest::default() };
            warn_of_loss(&target, what_if).await;
            let request = v1::DrainSiteRequest { site: site.clone(), for_ms, reason, dry_run };
            if !dry_run {
                preview::warn(&target, Change::DrainSite(request.clone())).await;
            }
            let response = target.call(target.failover().drain_site(request)).await?;
            if dry_run {
                return preview::print(response.preview, Some(response.changes), output);
            }
            if wait {
                wait_until_empty(&target, &site).await?;
            }
            let unchanged = "unchanged: it is drained already";
            let was_unchanged = response.was_so;
            if was_unchanged {
                (site, true, unchanged, unchanged)
            } else {
                if for_ms > 0 {
                    end = format!(" for {}", leasehold_display::format_duration(for_ms));
                }
                (site, false, "lends nothing new", "grants nothing new")
            }
        }
        SiteCommand::Resume(ResumeOptions { site, reason, dry_run, connection }) => {
            let target = connection.target().await?;
            let request = v1::ResumeSiteRequest { site: site.clone(), reason };
            if dry_run {
                return preview::dry_run(&target, Change::ResumeSite(request), output).await;
            }
            let was_unchanged = target.call(target.failover().resume_site(request)).await?.was_so;
            let unchanged = "unchanged: it is not drained";
            if was_unchanged {
                (site, true, unchanged, unchanged)
            } else {
                (site, false, "lends again", "grants units again")
            }
        }
    };
    output.print_change(Effect::of(!was_so), &SiteChangeOutput { site, change }, |changed| {
        format!("site {} {text}{end}\n", changed.site)
    })
}

/// Waits until no checkout runs at the site. Prints the number of checkouts whenever it changes.
async fn wait_until_empty(target: &AdminTarget, site: &str) -> Result<(), Failure> {
    let mut last_printed = None;
    loop {
        let status = status::fetch(target).await?;
        let site_status = status.sites.iter().find(|candidate| candidate.name == site);
        let running = site_status.map_or(0, |site_status| site_status.checkouts);
        // The number covers all nodes only if `cluster_wide` is set. Otherwise, a node that has not
        // reported may still have checkouts.
        if running == 0 && status.cluster_wide {
            return Ok(());
        }
        if last_printed.replace(running) != Some(running) {
            print_notice(Code::Note, &format!("{running} checkouts run at site {site}"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
