//! `license-node installation show`: prints what support needs to know of one installation.

use std::io::Write;

use clap::Args;
use leasehold_office::calendar::timestamp;
use leasehold_office::notices::silence::Silence;
use leasehold_office::operations::Office;
use leasehold_office::operations::overview::InstallationOverview;
use leasehold_office::sign::write_set;
use leasehold_office::store::codes::CodeRecord;
use leasehold_office::text::{days, escape_unprintable, join};
use leasehold_types::entitlement::LicenseSet;
use serde::Serialize;

use crate::json::overview_json;

#[derive(Args)]
pub(crate) struct ShowOptions {
    /// The installation's number, the id of its cluster, or a part of the customer's name.
    installation: String,
    /// Prints JSON, for scripts.
    #[arg(long)]
    json: bool,
    /// Prints the license sets as a file for `order place --sets`.
    #[arg(long, conflicts_with = "json")]
    toml: bool,
}

pub(super) async fn show(
    office: &Office,
    options: &ShowOptions,
    out: &mut impl Write,
) -> anyhow::Result<()> {
    let id = office.find_installation(&options.installation).await?;
    let overview = office.overview(id).await?;
    if options.json {
        writeln!(out, "{:#}", overview_json(&overview))?;
    } else if options.toml {
        write!(out, "{}", to_sets_file(&overview)?)?;
    } else {
        write_text(&overview, out)?;
    }
    Ok(())
}

fn write_text(overview: &InstallationOverview, out: &mut impl Write) -> anyhow::Result<()> {
    let InstallationOverview { installation, sets, clusters, valid_codes, .. } = overview;
    let problems = overview.problems();
    if problems.is_empty() {
        writeln!(out, "no problem is known")?;
    }
    for problem in problems {
        writeln!(out, "problem: {problem}")?;
    }
    writeln!(out)?;
    let mut field = |label: &str, text: &str| match text {
        "" => Ok(()),
        _ => writeln!(out, "{label:<14}{}", escape_unprintable(text)),
    };
    field("installation", &format!("{}, {}", installation.id, installation.name))?;
    field("customer", &installation.customer)?;
    field("contact", &installation.contact)?;
    if let Some(legacy) = &installation.legacy {
        field("legacy", &format!("{legacy}: any change requires migration"))?;
    }
    for (Silence { cluster, left_days, .. }, flags) in clusters {
        let state = if cluster.is_retired { "retired" } else { "enrolled" };
        field("cluster", &format!("{}, {state}", cluster.id))?;
        let mut last_report = timestamp(cluster.last_report_at).to_string();
        if !cluster.is_retired && !cluster.last_via.is_empty() {
            let left = days((*left_days).max(0));
            last_report += &format!(" by {}, {left} left without contact", cluster.last_via);
        }
        field("  last report", &last_report)?;
        field("  nodes", &cluster.versions)?;
        field("  engines", &cluster.engine_versions)?;
        field("  flags", &join(flags.iter().map(|flag| flag.as_str())))?;
    }
    for (label, is_spare) in [("code", false), ("spare code", true)] {
        let text = match valid_codes.iter().find(|code| code.is_spare == is_spare) {
            Some(CodeRecord { expires_at: Some(time), .. }) => format!("valid until {time}"),
            Some(CodeRecord { made_at: Some(time), .. }) => format!("made {time}"),
            _ => "none".to_owned(),
        };
        field(label, &text)?;
    }
    if installation.serial > 0 {
        field("entitlement", &format!("{}, issued {}", installation.serial, installation.issued))?;
    }
    for set in sets {
        write_set(set, out)?;
    }
    if !overview.recent_events.is_empty() {
        writeln!(out, "\nrecent events")?;
    }
    for event in &overview.recent_events {
        writeln!(out, "  {}  {}: {}", event.time, escape_unprintable(&event.actor), event.summary)?;
    }
    Ok(())
}

/// The periods of a contract have the same name in this file, as in an order.
fn to_sets_file(overview: &InstallationOverview) -> anyhow::Result<String> {
    #[derive(Serialize)]
    struct SetsFile<'a> {
        customer: &'a str,
        #[serde(with = "leasehold_office::contracts::written_sets")]
        sets: Vec<LicenseSet>,
    }
    let sets =
        overview.sets.iter().map(|set| LicenseSet { name: set.contract_name(), ..set.clone() });
    let file = SetsFile { customer: &overview.installation.customer, sets: sets.collect() };
    Ok(toml::to_string(&file)?)
}
