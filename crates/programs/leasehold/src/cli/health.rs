//! `leasehold health`: whether a node answers engines, and which sites this machine reaches.

use clap::Args;
use leasehold_client::{Client, SiteCheck, SiteReach};
use leasehold_display::format_list;
use serde::Serialize;

use super::engine::{EngineOptions, list_nodes};
use super::{Failure, Output};

#[derive(Debug, Args)]
pub(super) struct HealthOptions {
    /// Fails if a site does not answer. Run this on an engine's machine, with the engine's settings.
    #[arg(long)]
    all_sites: bool,
    #[command(flatten)]
    connection: EngineOptions,
}

#[derive(Debug, Serialize)]
struct HealthOutput {
    address: String,
    /// The nodes of this cluster that serve engines, as far as the answering node knows.
    nodes: Vec<EngineNode>,
    sites: Vec<SiteRow>,
}

#[derive(Debug, Serialize)]
struct EngineNode {
    address: String,
    site: String,
}

#[derive(Debug, Serialize)]
struct SiteRow {
    site: String,
    /// `answers`, `no_answer` or `not_checked`.
    reach: String,
    detail: String,
}

pub(super) async fn run(options: &HealthOptions, output: Output) -> Result<(), Failure> {
    let mut config = options.connection.client_config().await?;
    let (answering, nodes) = list_nodes(&config).await?;
    // The first address decides which cluster a client uses.
    config.endpoints.sort_by_key(|node| node.host_and_port() != answering.address());
    let client = Client::connect(&config).map_err(anyhow::Error::from)?;
    let sites =
        client.check_sites().await.map_err(|error| Failure::unreachable(error.to_string()))?;
    let silent = sites.iter().filter(|check| check.reach == SiteReach::NoAnswer);
    let silent = format_list(silent.map(|check| &check.site));
    let nodes = nodes.into_iter().map(|node| EngineNode { address: node.address, site: node.site });
    let row = |check: &SiteCheck| SiteRow {
        site: check.site.clone(),
        reach: check.reach.name().to_lowercase(),
        detail: check.detail.clone(),
    };
    let health = HealthOutput {
        address: answering.address().to_owned(),
        nodes: nodes.collect(),
        sites: sites.iter().map(row).collect(),
    };
    output.print(&health, |health| nodes_text(health) + &sites_text(&sites))?;
    if options.all_sites && !silent.is_empty() {
        return Err(Failure::unreachable(format!(
            "engines on this machine can't fail over to {silent}"
        )));
    }
    Ok(())
}

fn nodes_text(health: &HealthOutput) -> String {
    let nodes = health.nodes.iter().map(|node| format!("  {} ({})\n", node.address, node.site));
    let heading = if health.nodes.is_empty() {
        "no node serves engines yet"
    } else {
        "engines are served at"
    };
    format!("{} answers; {heading}\n{}", health.address, nodes.collect::<String>())
}

fn sites_text(sites: &[SiteCheck]) -> String {
    if sites.len() > 1 && sites.iter().all(|check| check.reach == SiteReach::Answers) {
        return format!("all {} sites answer this machine\n", sites.len());
    }
    let lines = sites.iter().filter_map(|SiteCheck { site, reach, detail, .. }| match reach {
        SiteReach::Answers => None,
        SiteReach::NoAnswer => {
            Some(format!("site {site} does not answer this machine: {detail}\n"))
        }
        SiteReach::NotChecked => Some(format!("site {site} is not checked: {detail}\n")),
    });
    lines.collect()
}
