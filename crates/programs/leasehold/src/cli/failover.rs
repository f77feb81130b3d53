//! `leasehold failover`: shows which sites (data centers) are down, activates backup sets or
//! returns them to standby, and simulates the loss of a site or a node (`what-if`).
//!
//! A *backup set* is a set of licenses that stays on standby until a site that it covers has an
//! outage, or an operator activates it. An *outage* also includes the time in which an operator has
//! *drained* the site, so that it grants nothing new. A *checkout* is a grant of license units for
//! one phone call.

use std::time::Duration;

use clap::{Args, Subcommand};
use leasehold_display::{
    format_duration, format_timestamp, new_table, render_table, set_state_name,
};
use leasehold_wire::v1;
use leasehold_wire::v1::preview_change_request::Change;
use serde::Serialize;

use super::admin::AdminOptions;
use super::leaderless::{LeaderCheck, LeaderlessStatus};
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

/// Who made an override, when and why. An override is an operator's lasting decision, such as
/// draining a site or activating a backup set. The API's fields for it are named `word`.
#[derive(Debug, Serialize)]
pub(super) struct OverrideOutput {
    by: String,
    reason: String,
    /// RFC 3339, by the leader's clock. `null` if the time is not known.
    at: Option<String>,
}

/// The status of sites and backup sets.
#[derive(Debug, Serialize)]
pub(super) struct FailoverStatus {
    sites: Vec<FailoverSiteRow>,
    sets: Vec<BackupSetRow>,
    episodes: Vec<EpisodeRow>,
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
    #[serde(rename = "notes")]
    remarks: Vec<String>,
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

impl OverrideOutput {
    /// Returns a text such as `by anna since 2026-12-19T03:00:00Z: a new switch`.
    pub(super) fn text(&self) -> String {
        let Self { by, reason, at } = self;
        let at = at.as_ref().map(|at| format!(" since {at}")).unwrap_or_default();
        let reason = if reason.is_empty() { String::new() } else { format!(": {reason}") };
        format!("by {by}{at}{reason}")
    }
}

impl From<v1::Override> for OverrideOutput {
    fn from(operator_override: v1::Override) -> Self {
        let at = format_timestamp(operator_override.unix_ms);
        Self { by: operator_override.by, reason: operator_override.reason, at }
    }
}

impl From<v1::ShowFailoverResponse> for FailoverStatus {
    fn from(response: v1::ShowFailoverResponse) -> Self {
        Self {
            sites: response.sites.into_iter().map(FailoverSiteRow::from).collect(),
            sets: response.sets.into_iter().map(BackupSetRow::from).collect(),
            episodes: response.episodes.into_iter().map(EpisodeRow::from).collect(),
        }
    }
}

impl From<v1::SiteRecord> for FailoverSiteRow {
    fn from(site: v1::SiteRecord) -> Self {
        let v1::SiteRecord { name, up, well: is_healthy, for_ms, outage, drain } = site;
        let ends_in_ms = outage.as_ref().and_then(|outage| outage.ends_in_ms);
        let (state, note) = match (drain, ends_in_ms) {
            (Some(drain), _) => ("drained", drain_text(drain)),
            (None, _) if !up => ("down", String::new()),
            (None, _) if !is_healthy => {
                let note = "a silent, failed, restarting or fenced node keeps units";
                ("withholding", note.to_owned())
            }
            (None, Some(ms)) => {
                ("recovering", format!("its outage is over in {}", format_duration(ms)))
            }
            (None, None) => ("up", String::new()),
        };
        Self { name, state, for_ms, outage: outage.map(|outage| outage.number), note }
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

fn drain_text(drain: v1::SiteDrain) -> String {
    let operator_override = drain.word.map(OverrideOutput::from);
    let override_text = operator_override.as_ref().map(OverrideOutput::text).unwrap_or_default();
    let end = drain
        .ends_in_ms
        .map(|ms| format!(", for {} more", format_duration(ms)))
        .unwrap_or_default();
    // A drain is suspended while no other site is up.
    let suspended =
        if drain.suspended { "; still grants units, because no other site is up" } else { "" };
    format!("{override_text}{end}{suspended}")
}

impl From<v1::BackupSet> for BackupSetRow {
    fn from(set: v1::BackupSet) -> Self {
        let state = set_state_name(set.state());
        let mut remarks: Vec<String> = set.causes.iter().map(cause_text).collect();
        if set.state() == v1::SetState::Draining {
            remarks.push("waits until its calls have ended or got production units".to_owned());
        }
        if let Some(v1::Activation { site, in_ms }) = set.next {
            let delay = format_duration(in_ms);
            remarks.push(format!("becomes active for {site} in {delay} unless {site} recovers"));
        }
        // `silenced` lists the sites whose current outage does not activate the set, because an
        // operator has returned the set to standby.
        if !set.silenced.is_empty() {
            remarks.push(format!("ignores the outage of {}", set.silenced.join(", ")));
        }
        if let Some(operator_override) = set.word {
            remarks.push(format!("last order {}", OverrideOutput::from(operator_override).text()));
        }
        if set.manual {
            remarks.push("only operators activate it".to_owned());
        }
        if set.too_late_for_running {
            remarks.push("becomes active too late for running calls".to_owned());
        }
        Self { name: set.name, state, covers: set.covers, remarks }
    }
}

/// Says why a backup set is active. A cause with a site is that site's outage. A cause without a
/// site or a node is a manual activation.
fn cause_text(cause: &v1::Cause) -> String {
    if cause.isolated_node > 0 {
        return format!("activated by node {} in its isolation", cause.isolated_node);
    }
    if !cause.site.is_empty() {
        return format!("active for {}", cause.site);
    }
    let end = cause
        .ends_in_ms
        .map(|ms| format!(", for {} more", format_duration(ms)))
        .unwrap_or_default();
    format!("active by an operator's order{end}")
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
    let mut sites = new_table(&["SITE", "STATE", "FOR", "NOTE"], &["FOR"]);
    for site in &status.sites {
        sites.add_row([
            site.name.clone(),
            site.state.to_owned(),
            if site.for_ms == 0 { "-".to_owned() } else { format_duration(site.for_ms) },
            site.note.clone(),
        ]);
    }
    let mut sets = new_table(&["SET", "STATE", "COVERS", "NOTE"], &[]);
    for set in &status.sets {
        let state = set.state.to_owned();
        sets.add_row([set.name.clone(), state, set.covers.join(", "), set.remarks.join("; ")]);
    }
    let mut episodes =
        new_table(&["EPISODE", "SET", "BEGAN", "LASTED", "PEAK UNITS"], &["EPISODE"]);
    for episode in &status.episodes {
        episodes.add_row([
            episode.number.to_string(),
            episode.set.clone() + if episode.drill { ", an exercise" } else { "" },
            format!("{} ago", format_duration(episode.began_ms_ago)),
            format_duration(episode.for_ms) + if episode.ended { "" } else { " so far" },
            if episode.peak.is_empty() { "-".to_owned() } else { episode.peak.join(" ") },
        ]);
    }
    let mut text = render_table(&sites);
    if status.sets.is_empty() {
        text.push_str(
            "\nno backup sets: if a site fails, its calls can use only units that are free \
             elsewhere, until its own units are released\n",
        );
    } else {
        text.extend(["\n", &render_table(&sets)]);
    }
    if !status.episodes.is_empty() {
        text.extend(["\n", &render_table(&episodes)]);
    }
    text
}
