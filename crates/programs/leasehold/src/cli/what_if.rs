//! `leasehold failover what-if`: says whether a site or a node can stop, and what would be left. `site drain` prints
//! the same warnings.

use std::cmp::Reverse;
use std::time::{Duration, Instant};

use clap::Args;
use leasehold_display::{format_count, format_duration};
use leasehold_health::{Grade, UNCHECKED_REACH_NOTE, stop_verdict};
use leasehold_wire::v1;
use serde::Serialize;

use super::admin::AdminOptions;
use super::leaderless::LeaderCheck;
use super::members::node_name;
use super::node::NodeArgument;
use super::print::{Code, print_notice, print_risks};
use super::status::VerdictOutput;
use super::{AdminTarget, Exit, Failure, Output, timespan};

#[derive(Debug, Args)]
pub(super) struct WhatIfOptions {
    /// The site's name.
    #[arg(required_unless_present = "node")]
    site: Option<String>,
    /// Shows what would be left without this node, not without a site.
    #[arg(long, value_name = "NODE", conflicts_with = "site")]
    node: Option<NodeArgument>,
    /// Waits up to this long, such as 10m, until the stop is safe.
    #[arg(long, value_name = "TIME", value_parser = timespan::parse)]
    wait: Option<u64>,
    #[command(flatten)]
    connection: AdminOptions,
}

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Of more features, those that would lack the most are shown.
const MAX_FEATURES: usize = 10;

pub(super) async fn show(options: WhatIfOptions, output: Output) -> Result<(), Failure> {
    let target = options.connection.target().await?;
    let deadline = Instant::now() + Duration::from_millis(options.wait.unwrap_or(0));
    let mut last_obstacle = String::new();
    let result = loop {
        let result = ask(&target, &options).await;
        let obstacle = match &result {
            Ok(answer) if answer.verdict.grade == Grade::Bad => answer.verdict.text.clone(),
            Err(failure) if failure.exit() == Exit::Unreachable => failure.to_string(),
            Ok(_) | Err(_) => break result,
        };
        if Instant::now() >= deadline {
            break result;
        }
        if obstacle != last_obstacle {
            print_notice(Code::Note, &format!("waiting: {obstacle}"));
            last_obstacle = obstacle;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    let answer = match result {
        Ok(answer) => answer,
        Err(failure) => {
            // This names the voters that are missing.
            LeaderCheck::fetch(&target).await?;
            return Err(failure);
        }
    };
    LeaderCheck::default()
        .print(output, &answer, |answer| format!("{}{UNCHECKED_REACH_NOTE}\n", answer.text()))?;
    if answer.verdict.grade == Grade::Bad { Err(Failure::silent(Exit::Unsafe)) } else { Ok(()) }
}

async fn ask(target: &AdminTarget, options: &WhatIfOptions) -> Result<WhatIfOutput, Failure> {
    let node_id = match &options.node {
        Some(node) => node.resolve_id(target).await?,
        None => 0,
    };
    let site = options.site.clone().unwrap_or_default();
    let request = v1::WhatIfRequest { site, node_id, ..v1::WhatIfRequest::default() };
    let response = target.call(target.failover().what_if(request.clone())).await?;
    Ok(WhatIfOutput::from_response(request, response))
}

/// What would remain if a site or a node stopped. `backup_in_ms` and `frozen_for_ms` are measured
/// from that moment.
#[derive(Debug, Serialize)]
pub(super) struct WhatIfOutput {
    verdict: VerdictOutput,
    /// The features that no node could grant.
    lost_features: Vec<String>,
    /// Other nodes that are being stopped. They count as lost.
    stopping_nodes: Vec<u64>,
    /// `null` if one node would stop.
    site: Option<String>,
    /// `null` if a whole site would stop.
    node: Option<u64>,
    /// The most severe warning first.
    warnings: Vec<String>,
    /// How many voters would answer, and how many are needed.
    votes_left: u32,
    votes_needed: u32,
    /// How many client connections would move to other nodes.
    connections_moving: u64,
    /// How many more connections the other nodes can accept.
    connections_free: Option<u64>,
    /// Whether all nodes that may grant licenses have reported their use.
    complete: bool,
    /// The longest delay until backup sets become active.
    backup_in_ms: u64,
    /// The delay until other nodes can use the units that the site or the node held.
    frozen_for_ms: u64,
    features: Vec<FeatureLossRow>,
}

/// The effect on one feature, in units.
#[derive(Debug, Serialize)]
struct FeatureLossRow {
    feature: String,
    /// In running checkouts at the site or the node.
    running: u64,
    /// Available to other nodes at once.
    free: u64,
    /// In backup sets that would become active by themselves.
    backup: u64,
    /// Held by the site or the node. Others could use them after `frozen_for_ms`.
    frozen: u64,
    /// What `free` and `backup` can't replace. Without a quorum, that includes calls at other nodes.
    uncovered: u64,
    /// Held by the site or the node with an autonomy, which has to end first.
    withheld: u64,
}

/// How long a command waits for the what-if check, before it proceeds without the warnings.
const LOSS_WARNING_TIMEOUT: Duration = Duration::from_secs(2);

/// Asks what would be left without a site, and writes warnings to standard error. This is
/// best effort: the command proceeds in any case, so errors are ignored.
pub(super) async fn warn_of_loss(target: &AdminTarget, request: v1::WhatIfRequest) {
    let result =
        tokio::time::timeout(LOSS_WARNING_TIMEOUT, target.failover().what_if(request.clone()))
            .await;
    if let Ok(Ok(response)) = result {
        let condition = format!("if you then stop site {}", request.site);
        let warnings = WhatIfOutput::from_response(request, response.into_inner()).all_warnings();
        print_risks(&Vec::from_iter(warnings.iter().map(|text| format!("{condition}: {text}"))));
    }
}

impl WhatIfOutput {
    pub(super) fn from_response(request: v1::WhatIfRequest, response: v1::WhatIfResponse) -> Self {
        let stopped = match request.node_id {
            0 => format!("site {}", request.site),
            node => format!("node {}", node_name(node)),
        };
        let verdict = VerdictOutput::from(stop_verdict(&stopped, &response, node_name));
        let features = response.losses.into_iter().map(|loss| {
            let v1::Loss { feature, running, free, backup, frozen, uncovered, withheld } = loss;
            FeatureLossRow { feature, running, free, backup, frozen, uncovered, withheld }
        });
        Self {
            verdict,
            lost_features: response.lost_features,
            stopping_nodes: response.stopping_nodes,
            site: Some(request.site).filter(|site| !site.is_empty()),
            node: Some(request.node_id).filter(|node| *node > 0),
            warnings: response.warnings,
            votes_left: response.votes_left,
            votes_needed: response.votes_needed,
            connections_moving: response.connections_moving,
            connections_free: response.connections_free,
            complete: response.complete,
            backup_in_ms: response.backup_in_ms,
            frozen_for_ms: response.frozen_for_ms,
            features: features.collect(),
        }
    }

    /// Returns the verdict, the warnings, and then one sentence for each feature.
    pub(super) fn text(&self) -> String {
        let mut losses = Vec::from_iter(self.relevant_losses());
        losses.sort_by_key(|loss| Reverse((loss.uncovered, loss.running)));
        let omitted = losses.split_off(losses.len().min(MAX_FEATURES));
        let more = omitted.first().map(|worst| {
            let covered = if worst.uncovered == 0 { ", all covered" } else { "" };
            format!(
                "Omitted: {}{covered}. `--output json` has all.",
                format_count(omitted.len() as u64, "feature")
            )
        });
        let features = losses.into_iter().map(|loss| self.describe_loss(loss));
        let rows = self.warnings.iter().cloned().chain(features).chain(more);
        let mut text = self.verdict.line() + &rows.map(|row| row + "\n").collect::<String>();
        if !self.complete && self.votes_left >= self.votes_needed {
            text.push_str("some nodes have not reported their use yet: ask again in a second\n");
        }
        text
    }

    /// Returns the node's warnings, and one more for each feature that would lack units.
    pub(super) fn all_warnings(&self) -> Vec<String> {
        let uncovered = self.relevant_losses().filter(|loss| loss.uncovered > 0);
        let uncovered = uncovered.take(MAX_FEATURES).map(|loss| self.describe_loss(loss));
        self.warnings.iter().cloned().chain(uncovered).collect()
    }

    /// The losses that are worth printing. If nothing would be granted, no feature is called covered.
    fn relevant_losses(&self) -> impl Iterator<Item = &FeatureLossRow> {
        let keeps_quorum = self.votes_left >= self.votes_needed;
        let has_units = self.features.iter().any(|loss| loss.free > 0 || loss.backup > 0);
        self.features.iter().filter(move |loss| keeps_quorum || has_units || loss.uncovered > 0)
    }

    fn describe_loss(&self, loss: &FeatureLossRow) -> String {
        let backup_in = format_duration(self.backup_in_ms);
        let FeatureLossRow { feature, running, free, backup, frozen, uncovered, withheld } = loss;
        let verdict = match uncovered {
            0 => "covered".to_owned(),
            units if units <= frozen => format!("{units} NOT COVERED until those are free"),
            units => format!("{units} NOT COVERED"),
        };
        let frozen = match frozen {
            0 => String::new(),
            units => format!(", {units} after {}", format_duration(self.frozen_for_ms)),
        };
        let withheld = match withheld {
            0 => String::new(),
            units => format!("; {units} stay unavailable"),
        };
        let backup = match backup {
            0 => String::new(),
            units => format!(", {units} of backup sets after {backup_in}"),
        };
        let lost = match (&self.site, self.node) {
            (Some(site), _) => site.clone(),
            (None, node) => format!("node {}", node_name(node.unwrap_or_default())),
        };
        let running =
            if *running == 1 { "1 unit is".to_owned() } else { format!("{running} units are") };
        format!(
            "{feature}: {running} in use at {lost}; elsewhere {free} are free at once{backup}\
             {frozen}: {verdict}{withheld}"
        )
    }
}
