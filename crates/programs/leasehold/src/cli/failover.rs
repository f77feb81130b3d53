//! `leasehold failover`: shows which sites (data centers) are down, activates backup sets or
//! returns them to standby, and simulates the loss of a site or a node (`what-if`).
//!
//! A *backup set* is a set of licenses that stays on standby until a site that it covers has an
//! outage, or an operator activates it. An *outage* also includes the time in which an operator has
//! *drained* the site, so that it grants nothing new. A *checkout* is a grant of license units for
//! one phone call.

use std::time::Duration;

use clap::{Args, Subcommand};
use leasehold_display::Column::{Number, Text};
use leasehold_display::{
    BackupSetsView, Cell, describe_drain, describe_recovery, format_duration, format_rows,
    format_table, periods_table, set_state_name,
};
use leasehold_wire::v1;
use leasehold_wire::v1::preview_change_request::Change;
use serde::Serialize;

use super::admin::AdminOptions;
use super::leaderless::{LeaderCheck, LeaderlessStatus};
use super::members::node_name;
use super::print::{Effect, write_stdout};
use super::what_if::{self, WhatIfOptions};
use super::{Exit, Failure, Output, preview, timespan};

#[derive(Debug, Subcommand)]
pub(super) enum FailoverCommand {
    /// Shows the sites, the backup sets, and when backup sets were active.
    Status(StatusOptions),
    /// Activates a backup set.
    Activate(ActivateOptions),
    /// Returns a backup set to standby: cancels a manual activation, and ignores the outages in
    /// progress.
    StandDown(StandDownOptions),
    /// Says whether you can stop a site or a node now. Exit code 5: callers would suffer.
    WhatIf(WhatIfOptions),
}

#[derive(Debug, Args)]
pub(super) struct StatusOptions {
    /// Shows the status again each second, until Ctrl-C.
    #[arg(long)]
    watch: bool,
    #[command(flatten)]
    connection: AdminOptions,
}

#[derive(Debug, Args)]
pub(super) struct ActivateOptions {
    /// The set's name.
    set: String,
    /// Why, for the event log: at most 200 bytes.
    #[arg(long, value_name = "TEXT")]
    reason: String,
    /// For how long the set is active. Without this option: until `failover stand-down`.
    #[arg(long = "for", value_name = "TIME", value_parser = timespan::parse)]
    for_ms: Option<u64>,
    /// Records the activation as an exercise, unless a site has an outage.
    #[arg(long)]
    drill: bool,
    /// Changes nothing, and shows what the sites could grant afterwards.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    connection: AdminOptions,
}

#[derive(Debug, Args)]
pub(super) struct StandDownOptions {
    /// The set's name.
    set: String,
    /// Why, for the event log: at most 200 bytes.
    #[arg(long, value_name = "TEXT")]
    reason: String,
    /// Changes nothing, and shows what the sites could grant afterwards.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    connection: AdminOptions,
}

/// Clears the terminal and moves to its top, before the status is shown again.
const CLEAR_SCREEN: &str = "\x1b[2J\x1b[H";
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// The status of sites and backup sets.
#[derive(Debug, Serialize)]
pub(super) struct FailoverStatus {
    sites: Vec<FailoverSiteRow>,
    sets: Vec<BackupSetRow>,
    episodes: Vec<EpisodeRow>,
    #[serde(skip)]
    response: v1::ShowFailoverResponse,
}

#[derive(Debug, Serialize)]
struct FailoverSiteRow {
    name: String,
    /// `up`, `down` or `drained`. `recovering`: the site is healthy again, but its outage is not
    /// over yet. `withholding`: a node there is isolated, restarts, or was fenced (shut out by an
    /// operator) or replaced, and other nodes can't use its units yet.
    state: &'static str,
    /// The time since the site last changed between healthy and unhealthy.
    for_ms: u64,
    /// The number of the outage in progress, if there is one.
    outage: Option<u64>,
    note: String,
}

#[derive(Debug, Serialize)]
struct BackupSetRow {
    name: String,
    state: &'static str,
    covers: Vec<String>,
    notes: Vec<String>,
}

/// One use of a backup set: from its activation until it is on standby again.
#[derive(Debug, Serialize)]
struct EpisodeRow {
    number: u64,
    set: String,
    began_ms_ago: u64,
    for_ms: u64,
    ended: bool,
    /// Whether an operator activated the set only for a test, while no site was down.
    drill: bool,
    /// The most units that were granted at a time, by feature.
    peak: Vec<String>,
}

#[derive(Debug, Serialize)]
struct FailoverChangeOutput {
    set: String,
    change: &'static str,
}

pub(super) async fn run(command: FailoverCommand, output: Output) -> Result<(), Failure> {
    match command {
        FailoverCommand::Status(options) => show(&options, output).await,
        FailoverCommand::Activate(ActivateOptions {
            set,
            reason,
            for_ms,
            drill,
            dry_run,
            connection,
        }) => {
            let target = connection.target().await?;
            // 0 means no time limit.
            let for_ms = for_ms.unwrap_or(0);
            let request = v1::ActivateSetRequest { set: set.clone(), for_ms, reason, drill };
            if dry_run {
                return preview::dry_run(&target, Change::ActivateSet(request), output).await;
            }
            if target.call(target.failover().activate_set(request)).await?.was_so {
                return print_change(
                    output,
                    false,
                    set,
                    "lends",
                    "unchanged: it is active already",
                );
            }
            print_change(output, true, set, "lends", "is active")
        }
        FailoverCommand::StandDown(StandDownOptions { set, reason, dry_run, connection }) => {
            let target = connection.target().await?;
            let request = v1::StandDownSetRequest { set: set.clone(), reason };
            if dry_run {
                return preview::dry_run(&target, Change::StandDownSet(request), output).await;
            }
            preview::warn(&target, Change::StandDownSet(request.clone())).await;
            if target.call(target.failover().stand_down_set(request)).await?.was_so {
                let unchanged =
                    "unchanged: it is on standby already, and a later outage activates it";
                return print_change(output, false, set, unchanged, unchanged);
            }
            print_change(output, true, set, "lends nothing new", "grants nothing new")
        }
        FailoverCommand::WhatIf(options) => what_if::show(options, output).await,
    }
}

async fn show(options: &StatusOptions, output: Output) -> Result<(), Failure> {
    let target = options.connection.target().await?;
    loop {
        if options.watch && output == Output::Table {
            write_stdout(CLEAR_SCREEN)?;
        }
        let leader_check = LeaderCheck::fetch(&target).await?;
        let response =
            target.call(target.failover().show_failover(v1::ShowFailoverRequest {})).await?;
        let mut status = FailoverStatus::from(response);
        if let Some(leaderless) = &leader_check.leaderless {
            status.correct_without_leader(leaderless);
        }
        let printed = leader_check.print(output, &status, text);
        // `print` reports a missing leader as `Unreachable`. `--watch` continues in that case.
        let can_continue =
            printed.as_ref().err().is_none_or(|failure| failure.exit() == Exit::Unreachable);
        if !options.watch || !can_continue {
            return printed;
        }
        tokio::time::sleep(WATCH_INTERVAL).await;
    }
}

/// Prints what a command has changed: `change` in JSON, and `text` for people. Scripts match on the
/// values of `change`, so they must stay the same. In them, "lends" means "grants".
fn print_change(
    output: Output,
    changed: bool,
    set: String,
    change: &'static str,
    text: &'static str,
) -> Result<(), Failure> {
    output.print_change(Effect::of(changed), &FailoverChangeOutput { set, change }, |changed| {
        format!("set {} {text}\n", changed.set)
    })
}

fn backup_sets_view(failover: &v1::ShowFailoverResponse) -> BackupSetsView<'_> {
    BackupSetsView {
        failover,
        node_name: &|id| format!("node {}", node_name(id)),
        // The response does not tell a fenced site from one that is down.
        is_site_fenced: &|_| false,
    }
}

impl From<v1::ShowFailoverResponse> for FailoverStatus {
    fn from(response: v1::ShowFailoverResponse) -> Self {
        let sets = response.sets.iter().map(|set| BackupSetRow {
            name: set.name.clone(),
            state: set_state_name(set.state()),
            covers: set.covers.clone(),
            notes: backup_sets_view(&response).notes(set),
        });
        Self {
            sites: response.sites.iter().map(FailoverSiteRow::from).collect(),
            sets: sets.collect(),
            episodes: response.episodes.iter().cloned().map(EpisodeRow::from).collect(),
            response,
        }
    }
}

impl From<&v1::SiteRecord> for FailoverSiteRow {
    fn from(site: &v1::SiteRecord) -> Self {
        let (state, note) = match (&site.drain, describe_recovery(site)) {
            (Some(drain), _) if drain.suspended => {
                let note = "still grants units, because no other site is up";
                ("drained", format!("{}; {note}", describe_drain(drain)))
            }
            (Some(drain), _) => ("drained", describe_drain(drain)),
            (None, _) if !site.up => ("down", String::new()),
            (None, _) if !site.well => {
                let note = "a silent, failed, restarting or fenced node keeps units";
                ("withholding", note.to_owned())
            }
            (None, Some(note)) => ("recovering", note),
            (None, None) => ("up", String::new()),
        };
        let outage = site.outage.as_ref().map(|outage| outage.number);
        Self { name: site.name.clone(), state, for_ms: site.for_ms, outage, note }
    }
}

impl FailoverStatus {
    /// Without a leader, the replicated state of the sites is stale. This corrects it by which
    /// voters answer now: if no voter of a site answers, the site is shown as down.
    pub(super) fn correct_without_leader(&mut self, leaderless: &LeaderlessStatus) {
        for site in &mut self.sites {
            match leaderless.is_site_reachable(&site.name) {
                Some(false) => {
                    if site.state != "down" {
                        // The ledger's time is that of the state before. Only a leader records the failure.
                        site.for_ms = 0;
                    }
                    (site.state, site.note) = ("down", "no node answers".to_owned());
                }
                Some(true) if site.note.is_empty() => {
                    site.note = "its nodes wait for a leader".to_owned();
                }
                Some(true) | None => {}
            }
        }
    }
}

impl From<v1::Episode> for EpisodeRow {
    fn from(episode: v1::Episode) -> Self {
        let v1::Episode { number, set, began_ms_ago, for_ms, ended, peak, drill } = episode;
        let peak = peak.into_iter().map(|entry| format!("{}={}", entry.feature, entry.units));
        Self { number, set, began_ms_ago, for_ms, ended, drill, peak: peak.collect() }
    }
}

/// Omits the numbers of a site's outages, which look like those of `leasehold outage`.
pub(super) fn text(status: &FailoverStatus) -> String {
    if status.sites.is_empty() {
        return "this node knows no sites, because it belongs to no cluster yet: ask a member with --admin\n"
            .to_owned();
    }
    let rows = status.sites.iter().map(|site| {
        let time = (site.for_ms > 0).then(|| format_duration(site.for_ms));
        [Cell::from(&site.name), site.state.into(), time.into(), (&site.note).into()]
    });
    let mut text = format_rows(&[Text("Site"), Text("State"), Number("For"), Text("Note")], rows);
    if status.sets.is_empty() {
        text.push_str(
            "\nno backup sets: if a site fails, its calls can use only units that are free \
             elsewhere, until its own units are released\n",
        );
    } else {
        text.extend(["\n", &format_table(&backup_sets_view(&status.response).table())]);
    }
    if !status.episodes.is_empty() {
        text.extend(["\n", &format_table(&periods_table(status.response.episodes.iter()))]);
    }
    text
}
