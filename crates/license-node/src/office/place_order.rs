//! `license-node order place`: changes the license sets (named bundles of licenses) of a customer's
//! installation, which is the vendor's record of one cluster. There are three steps:
//!
//! 1. Compute the new sets with [`crate::issuer`], and print what the customer gains and loses.
//! 2. On a terminal, ask for confirmation. No transaction is open during this step.
//! 3. Compute the sets again in a new transaction, and store the order. The cluster gets its new
//!    entitlement, the signed list of its sets, in the reply to its next report.

use std::collections::BTreeSet;
use std::io::{IsTerminal as _, Write};
use std::path::{Path, PathBuf};

use anyhow::{bail, ensure};
use clap::Args;
use leasehold_types::entitlement::{Date, LicenseSet};
use leasehold_types::limits::CONTACT_DAYS_MIN;
use leasehold_types::names::{FeatureId, SetName};
use serde::Deserialize;

use super::listing::escape_control_chars;
use crate::effects::{describe_other_changes, new_features, unit_changes};
use crate::issuer::{self, OrderChange};
use crate::store::{VendorDatabase, WriteTransaction, sales};
use crate::{draft, file};

#[derive(Args)]
pub(crate) struct OrderOptions {
    /// The installation's number, as `license-node installation list` shows it.
    installation: i64,
    /// The order's number in your books. Each number can be used once.
    #[arg(long, value_name = "TEXT")]
    reference: String,
    /// A file with whole license sets, as in deploy/entitlement.example.toml. Each is added, or
    /// replaces the set with the same name.
    #[arg(long, value_name = "FILE")]
    sets: Option<PathBuf>,
    /// More units of a feature, or fewer: `production:asr.tier1=+20`. May be repeated.
    #[arg(long, value_name = "SET:FEATURE=±UNITS", value_parser = parse_units_change, allow_hyphen_values = true)]
    units: Vec<OrderChange>,
    /// A set whose dates `--contract-end` and `--maintenance-until` change. May be repeated.
    #[arg(long, value_name = "SET")]
    renew: Vec<SetName>,
    /// The last day on which the sets of `--renew` grant licenses.
    #[arg(long, value_name = "YYYY-MM-DD", requires = "renew")]
    contract_end: Option<Date>,
    /// The last day of software maintenance for the sets of `--renew`. Engines that are built later
    /// get no licenses from these sets.
    #[arg(long, value_name = "YYYY-MM-DD", requires = "renew")]
    maintenance_until: Option<Date>,
    /// Removes a set. May be repeated.
    #[arg(long, value_name = "SET")]
    remove: Vec<SetName>,
    /// How many days the cluster may go without contact to the vendor, 60 or more.
    #[arg(long, value_name = "DAYS")]
    contact_days: Option<u32>,
    /// Shows what the order would change, and changes nothing.
    #[arg(long)]
    dry_run: bool,
    /// Doesn't ask before the order is placed. Only a terminal is asked.
    #[arg(long)]
    yes: bool,
}

/// The content of the `--sets` file. The file may describe a whole entitlement, but an order uses
/// only its license sets.
#[derive(Deserialize)]
struct SetsFile {
    sets: Vec<LicenseSet>,
}

/// The TOML keys of an entitlement that this program fills in itself. They are ignored in a
/// `--sets` file without a warning.
const GENERATED_KEYS: [&str; 4] = ["cluster", "serial", "issued", "customer"];

/// The license sets of an installation before and after an order that is not stored yet.
struct OrderPlan {
    installation: sales::Installation,
    changes: Vec<OrderChange>,
    before: Vec<LicenseSet>,
    after: Vec<LicenseSet>,
    today: Date,
}

pub(super) async fn place(
    store: &VendorDatabase,
    options: &OrderOptions,
    out: &mut impl Write,
) -> anyhow::Result<()> {
    let mut stderr = std::io::stderr();
    let changes = options.collect_changes(&mut stderr)?;
    let mut transaction = store.begin().await?;
    let plan = options.plan(&mut transaction, &changes).await?;
    let existing_features = sales::features(&mut transaction).await?;
    // The transaction holds the database's write lock. If it stayed open while the user reads the
    // plan, the server could not store clusters' reports.
    drop(transaction);
    for line in plan.describe(options.contact_days, &existing_features) {
        writeln!(stderr, "{}", escape_control_chars(&line))?;
    }
    let has_terminal = std::io::stdin().is_terminal() && stderr.is_terminal();
    let needs_confirmation = has_terminal && !options.yes && !options.dry_run;
    if needs_confirmation {
        write!(stderr, "Place this order? [y/N] ")?;
        let mut answer = String::new();
        std::io::stdin().read_line(&mut answer)?;
        let is_confirmed = ["y", "yes"].contains(&answer.trim().to_lowercase().as_str());
        ensure!(is_confirmed, "the order was not placed");
    }
    let mut transaction = store.begin().await?;
    let current_plan = options.plan(&mut transaction, &changes).await?;
    // Another order may have changed the sets between the two transactions. If the user confirmed
    // the first plan, a different plan is rejected. Without a confirmation, the new plan is used,
    // so that scripts can place orders concurrently.
    let is_plan_unchanged = current_plan.before == plan.before && current_plan.after == plan.after;
    ensure!(
        !needs_confirmation || is_plan_unchanged,
        "installation {} has changed meanwhile: place the order again",
        options.installation
    );
    let serial = options.store_order(&mut transaction, &current_plan).await?;
    if options.dry_run {
        // The order has passed all checks. Returning without a commit rolls it back.
        writeln!(out, "nothing was changed, because of --dry-run")?;
        return Ok(());
    }
    transaction.commit().await?;
    let delivery = match plan.installation.cluster {
        Some(cluster) => format!("cluster {cluster} gets it with its next exchange"),
        None => "the cluster that enrolls gets it".to_owned(),
    };
    writeln!(out, "entitlement {serial}: {delivery}")?;
    Ok(())
}

impl OrderPlan {
    /// Returns the lines of the preview: what changes, and which features no customer has yet.
    fn describe(
        &self,
        contact_days: Option<u32>,
        existing_features: &BTreeSet<FeatureId>,
    ) -> Vec<String> {
        let Self { installation, before, after, today, .. } = self;
        let mut lines = vec![format!("{}, {}:", installation.customer, installation.name)];
        let gains_and_losses = unit_changes(before, after, *today);
        lines.extend(gains_and_losses.iter().map(|change| format!("  {change}")));
        lines.extend(
            describe_other_changes(before, after).iter().map(|change| format!("  {change}")),
        );
        if let Some(days) = contact_days.filter(|days| *days != installation.contact_days) {
            let before = installation.contact_days;
            lines.push(format!("  days without contact to the vendor: {before} → {days}"));
        }
        let has_only_heading = lines.len() == 1;
        if has_only_heading {
            lines.push("  nothing changes".to_owned());
        }
        let (likely_typos, new): (Vec<_>, Vec<_>) = new_features(existing_features, after)
            .into_iter()
            .partition(|(_, similar)| !similar.is_empty());
        for (feature, similar) in likely_typos {
            let similar = join_features(&similar);
            lines.push(format!("no customer has the feature {feature} yet. Similar: {similar}"));
        }
        if !new.is_empty() {
            let new: Vec<FeatureId> = new.into_iter().map(|(feature, _)| feature).collect();
            lines.push(format!("features that no customer has yet: {}", join_features(&new)));
        }
        lines
    }
}

fn join_features(features: &[FeatureId]) -> String {
    features.iter().map(FeatureId::as_str).collect::<Vec<_>>().join(", ")
}

impl OrderOptions {
    /// Turns the options into changes. They apply in this order: `--sets`, `--units`, `--renew`,
    /// `--remove`.
    fn collect_changes(&self, stderr: &mut impl Write) -> anyhow::Result<Vec<OrderChange>> {
        let mut changes = Vec::new();
        if let Some(path) = &self.sets {
            let sets = read_sets(path, self.contact_days.is_some(), stderr)?;
            changes.extend(sets.into_iter().map(OrderChange::Put));
        }
        if !self.renew.is_empty() && self.contract_end.or(self.maintenance_until).is_none() {
            bail!("--renew moves dates: add --contract-end, --maintenance-until or both");
        }
        let changes_no_set = changes.is_empty()
            && self.units.is_empty()
            && self.renew.is_empty()
            && self.remove.is_empty();
        if changes_no_set && self.contact_days.is_none() {
            bail!(
                "the order changes nothing: give --sets, --units, --renew, --remove or --contact-days"
            );
        }
        changes.extend(self.units.iter().cloned());
        changes.extend(self.renew.iter().cloned().map(|set| OrderChange::Renew {
            set,
            contract_end: self.contract_end,
            maintenance_until: self.maintenance_until,
        }));
        changes.extend(self.remove.iter().cloned().map(OrderChange::Remove));
        Ok(changes)
    }

    async fn plan(
        &self,
        transaction: &mut WriteTransaction,
        changes: &[OrderChange],
    ) -> anyhow::Result<OrderPlan> {
        let installation = sales::installation(transaction, self.installation).await?;
        let before = sales::sets(transaction, installation.id).await?;
        let today = draft::today()?;
        let after = issuer::apply_order(&before, changes, today)?;
        Ok(OrderPlan { installation, changes: changes.to_vec(), before, after, today })
    }

    /// Stores the order without committing, and returns the serial number of the new entitlement.
    async fn store_order(
        &self,
        transaction: &mut WriteTransaction,
        plan: &OrderPlan,
    ) -> anyhow::Result<u64> {
        let order = sales::NewOrder {
            reference: &self.reference,
            changes: &plan.changes,
            resulting_sets: &plan.after,
            issued: plan.today,
            contact_days: self.contact_days,
        };
        let installation = &plan.installation;
        let serial = sales::place_order(transaction, installation, order).await?;
        // Rejects the order if the resulting entitlement is invalid. An entitlement needs a cluster
        // id, so an id of zeros is used if the installation has no cluster yet.
        let updated = sales::installation(transaction, self.installation).await?;
        let cluster = installation.cluster.unwrap_or_default();
        sales::entitlement(transaction, &updated, cluster).await?.validate()?;
        Ok(serial)
    }
}

/// Reads the license sets in a `--sets` file, and warns about top-level keys that have no effect.
fn read_sets(
    path: &Path,
    has_contact_days_option: bool,
    stderr: &mut impl Write,
) -> anyhow::Result<Vec<LicenseSet>> {
    let SetsFile { sets } = file::read_toml(path)?;
    let table: toml::Table = file::read_toml(path)?;
    let default_days = toml::Value::from(i64::from(CONTACT_DAYS_MIN));
    for (key, value) in &table {
        let advice = match key.as_str() {
            "sets" => continue,
            name if GENERATED_KEYS.contains(&name) => continue,
            "contact_days" if has_contact_days_option || *value == default_days => continue,
            "contact_days" => "give --contact-days",
            "set" => "license sets begin with [[sets]]",
            _ => "it is unknown",
        };
        let key = escape_control_chars(key);
        writeln!(stderr, "{}: {key} has no effect: {advice}", path.display())?;
    }
    Ok(sets)
}

/// Parses a value of `--units`, such as `production:asr.tier1=+20`.
fn parse_units_change(text: &str) -> Result<OrderChange, String> {
    let expected = "expected SET:FEATURE=±UNITS, such as production:asr.tier1=+20";
    let (set_and_feature, delta) = text.split_once('=').ok_or(expected)?;
    let (set, feature) = set_and_feature.split_once(':').ok_or(expected)?;
    let feature: FeatureId = feature.parse().map_err(|error| format!("{error}"))?;
    let set = set.parse().map_err(|error| format!("{error}"))?;
    Ok(OrderChange::Units { set, feature, delta: delta.parse().map_err(|_| expected)? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sets_of_every_release_can_be_ordered() {
        let releases = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/releases");
        for release in std::fs::read_dir(releases).unwrap() {
            let text = std::fs::read_to_string(release.unwrap().path().join("entitlement.toml"));
            let file: SetsFile = toml::from_str(&text.unwrap()).unwrap();
            assert_eq!(file.sets.len(), 2);
        }
    }
}
