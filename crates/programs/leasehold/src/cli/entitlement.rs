//! `leasehold entitlement`: installs or shows the *entitlement*, a document that the vendor signs.
//! It lists the customer's *license sets*: bundles with a number of units for each feature.
//! `install` also prints a diff against the entitlement that is installed.

use std::io::Read as _;
use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::{Args, Subcommand};
use leasehold_types::entitlement::key_id;
use leasehold_types::file_text;
use leasehold_types::limits::ENTITLEMENT_BYTES_MAX;
use leasehold_wire::v1;
use serde::Serialize;

use super::admin::AdminOptions;
use super::leaderless::LeaderCheck;
use super::preview::{DRY_RUN_LINE, PreviewOutput};
use super::print::{Effect, hex, print_risks};
use super::set::LicenseSetOutput;
use super::{AdminTarget, Failure, Output, set};

#[derive(Debug, Subcommand)]
pub(super) enum EntitlementCommand {
    /// Installs an entitlement. Its serial must be higher than that of the one in force.
    Install(InstallOptions),
    /// Shows the entitlement in force.
    Show(AdminOptions),
}

#[derive(Debug, Args)]
pub(super) struct InstallOptions {
    /// The entitlement as the vendor delivered it.
    file: PathBuf,
    /// Why, for the event log: at most 200 bytes.
    #[arg(long, value_name = "TEXT", default_value = "")]
    reason: String,
    /// Installs the entitlement even if it allows less time without contact to the vendor than has
    /// passed. The cluster then grants nothing new until the vendor answers.
    #[arg(long)]
    force: bool,
    /// Changes nothing, and shows what the entitlement would change.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    connection: AdminOptions,
}

#[derive(Debug, Serialize)]
struct InstallOutput {
    serial: u64,
    /// The license sets that differ from those before. `null` if the node gave no preview.
    changes: Option<Vec<SetChange>>,
    /// What an operator should know about the change.
    warnings: Vec<String>,
    /// Only in a dry run.
    #[serde(skip_serializing_if = "Option::is_none")]
    preview: Option<PreviewOutput>,
}

#[derive(Debug, Serialize)]
struct EntitlementOutput {
    serial: u64,
    cluster: String,
    customer: String,
    issued: String,
    /// The cluster grants nothing new after this many days without a reply from the vendor.
    contact_days: u32,
    /// The name of the key with which the vendor signed the entitlement.
    signed_by: String,
    sets: Vec<LicenseSetOutput>,
}

pub(super) async fn run(command: EntitlementCommand, output: Output) -> Result<(), Failure> {
    match command {
        EntitlementCommand::Install(options) => {
            let (effect, installed) = install(options).await?;
            output.print_change(effect, &installed, InstallOutput::text)
        }
        EntitlementCommand::Show(connection) => show(&connection.target().await?, output).await,
    }
}

/// Prints the node's warnings about the entitlement to standard error, and then installs it. With
/// `--dry-run`, installs nothing.
///
/// # Errors
/// If the cluster rejects the entitlement.
async fn install(options: InstallOptions) -> Result<(Effect, InstallOutput), Failure> {
    let InstallOptions { file, reason, force, dry_run, connection } = options;
    let entitlement = read_entitlement_file(&file)?;
    let target = connection.target().await?;
    let request = v1::PreviewEntitlementRequest { entitlement: entitlement.clone().into() };
    let preview = if dry_run {
        Some(target.call(target.client().preview_entitlement(request)).await?)
    } else {
        // What makes the preview fail also makes the installation fail, which reports it and
        // leaves an entry in the audit trail.
        target.call(target.client().preview_entitlement(request)).await.ok()
    };
    let mut serial = 0;
    let mut changes = None;
    let mut warnings = Vec::new();
    let mut outcome = v1::Preview::default();
    if let Some(preview) = preview {
        print_risks(&preview.warnings);
        serial = preview.serial;
        outcome = preview.preview.unwrap_or_default();
        warnings = preview.warnings;
        changes = Some(diff_sets(preview.before, preview.after));
    }
    if dry_run {
        let preview = PreviewOutput::from(outcome);
        return Ok((
            preview.effect(),
            InstallOutput { serial, changes, warnings, preview: Some(preview) },
        ));
    }
    print_risks(&Vec::from_iter(outcome.is_harmful.then_some(outcome.verdict)));
    let request = v1::InstallEntitlementRequest { entitlement: entitlement.into(), reason, force };
    let v1::InstallEntitlementResponse { serial, was_so } =
        target.call(target.client().install_entitlement(request)).await?;
    Ok((Effect::of(!was_so), InstallOutput { serial, changes, warnings, preview: None }))
}

impl InstallOutput {
    fn text(&self) -> String {
        let changes = self.changes.as_ref().map(|changes| changes_text(changes));
        let changes = changes.unwrap_or_default();
        if let Some(preview) = &self.preview {
            return format!("{}{changes}{DRY_RUN_LINE}", preview.text());
        }
        format!("entitlement {} is in force\n{changes}", self.serial)
    }
}

async fn show(target: &AdminTarget, output: Output) -> Result<(), Failure> {
    let leader_check = LeaderCheck::fetch(target).await?;
    let response =
        target.call(target.client().show_entitlement(v1::ShowEntitlementRequest {})).await?;
    let key = <[u8; 32]>::try_from(&response.signed_by[..]).ok();
    let in_force = EntitlementOutput {
        serial: response.serial,
        cluster: hex(&response.cluster_id),
        customer: response.customer,
        issued: response.issued,
        contact_days: response.contact_days,
        signed_by: key.map_or("-".to_owned(), |key| key_id(&key)),
        sets: response.sets.iter().cloned().map(LicenseSetOutput::from).collect(),
    };
    leader_check.print(output, &in_force, |in_force| text(in_force) + &set::text(&response.sets))
}

fn text(entitlement: &EntitlementOutput) -> String {
    format!(
        "serial     {}, issued {}\n\
         customer   {}\n\
         cluster    {}\n\
         signed by  key {}\n\
         contact    {}\n\
         \n",
        entitlement.serial,
        entitlement.issued,
        entitlement.customer,
        entitlement.cluster,
        entitlement.signed_by,
        leasehold_types::entitlement::describe_contact(entitlement.contact_days),
    )
}

/// Reads the file. Rejects a file that is empty or larger than any entitlement, before anything is
/// sent to the node.
fn read_entitlement_file(path: &Path) -> anyhow::Result<Vec<u8>> {
    let unreadable = || format!("{} can't be read", path.display());
    let mut bytes = Vec::new();
    leasehold_host::open_input(path)
        .and_then(|file| file.take(ENTITLEMENT_BYTES_MAX as u64 + 1).read_to_end(&mut bytes))
        .with_context(unreadable)?;
    anyhow::ensure!(
        (1..=ENTITLEMENT_BYTES_MAX).contains(&bytes.len()),
        "{} is {}: an entitlement has 1 to {ENTITLEMENT_BYTES_MAX} bytes; give the vendor's file as it \
         was delivered. For a license of an older system, see docs/start/migration.md",
        path.display(),
        if bytes.is_empty() { "empty" } else { "too large" }
    );
    // An editor may have saved the file with a byte order mark, or in UTF-16.
    Ok(file_text::decode(&bytes).map_or(bytes, String::into_bytes))
}

/// A license set that an entitlement adds, changes or removes.
#[derive(Debug, Serialize)]
struct SetChange {
    set: String,
    /// `null` if the set is new.
    before: Option<LicenseSetOutput>,
    /// `null` if the set is removed.
    after: Option<LicenseSetOutput>,
}

fn diff_sets(old_sets: Vec<v1::LicenseSet>, new_sets: Vec<v1::LicenseSet>) -> Vec<SetChange> {
    let find =
        |sets: &[v1::LicenseSet], name: &str| sets.iter().find(|set| set.name == name).cloned();
    let removed = old_sets.iter().filter(|set| find(&new_sets, &set.name).is_none());
    let names = new_sets.iter().chain(removed).map(|set| set.name.clone());
    let changes = names.filter_map(|name| {
        let before = find(&old_sets, &name);
        let after = find(&new_sets, &name);
        if before.as_ref().map(entitled_fields_only) == after.as_ref().map(entitled_fields_only) {
            return None;
        }
        Some(SetChange {
            set: name,
            before: before.map(LicenseSetOutput::from),
            after: after.map(LicenseSetOutput::from),
        })
    });
    changes.collect()
}

/// Prepares a set for the comparison of two entitlements. Clears its runtime state, the operators'
/// override of which sites may use it (`placement`), and the author of that override (`placed`).
fn entitled_fields_only(set: &v1::LicenseSet) -> v1::LicenseSet {
    v1::LicenseSet {
        state: v1::SetState::Unspecified.into(),
        contract_phase: v1::ContractPhase::Unspecified.into(),
        placement: None,
        placed: None,
        ..set.clone()
    }
}

fn changes_text(changes: &[SetChange]) -> String {
    if changes.is_empty() {
        return "no license set changes\n".to_owned();
    }
    changes.iter().map(|change| change.text() + "\n").collect()
}

impl SetChange {
    fn text(&self) -> String {
        let name = &self.set;
        match (&self.before, &self.after) {
            (Some(before), Some(after)) => {
                format!("set {name} changes: {}", describe_changes(before, after).join("; "))
            }
            (None, Some(after)) => format!("set {name} is new: {}", describe_set(after)),
            (Some(before), None) => format!("set {name} is removed: {}", describe_set(before)),
            (None, None) => String::new(),
        }
    }
}

fn describe_set(set: &LicenseSetOutput) -> String {
    let features = set.features.iter().map(|entry| format!(" {}={}", entry.feature, entry.units));
    let features: String = features.collect();
    format!("{}, contract {} to {},{features}", set.kind, set.contract_start, set.contract_end)
}

/// One text for each property or feature that differs, such as `cpa 200 → 500 units`.
fn describe_changes(before: &LicenseSetOutput, after: &LicenseSetOutput) -> Vec<String> {
    // The home is the site that a set is meant for. A set without one is "floating". `covers` lists
    // the sites whose outage activates a backup set.
    let site = |home: &Option<String>| home.clone().unwrap_or_else(|| "floating".to_owned());
    let properties = |set: &LicenseSetOutput| {
        [
            ("kind", set.kind.to_owned()),
            ("contract", format!("{} to {}", set.contract_start, set.contract_end)),
            ("maintenance until", set.maintenance_until.clone()),
            ("home", site(&set.home)),
            ("covers", set.covers.join(", ")),
        ]
    };
    let properties =
        properties(before).into_iter().zip(properties(after)).filter(|(old, new)| old != new);
    let properties = properties.map(|((name, old), (_, new))| format!("{name} {old} → {new}"));
    let units = |set: &LicenseSetOutput, feature: &str| {
        set.features.iter().find(|entry| entry.feature == feature).map_or(0, |entry| entry.units)
    };
    let added = after.features.iter().filter(|entry| units(before, &entry.feature) == 0);
    let features = before.features.iter().chain(added).map(|entry| &entry.feature);
    let features = features.filter_map(|feature| {
        let old = units(before, feature);
        let new = units(after, feature);
        (old != new).then(|| format!("{feature} {old} → {new} units"))
    });
    properties.chain(features).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(name: &str, end: &str, features: &[(&str, u64)]) -> v1::LicenseSet {
        let line = |(feature, units): &(&str, u64)| v1::SetFeature {
            feature: (*feature).to_owned(),
            units: *units,
        };
        v1::LicenseSet {
            name: name.to_owned(),
            kind: v1::SetKind::Production.into(),
            contract_start: "2026-01-01".to_owned(),
            contract_end: end.to_owned(),
            maintenance_until: "2027-12-31".to_owned(),
            features: features.iter().map(line).collect(),
            ..v1::LicenseSet::default()
        }
    }

    #[test]
    fn the_changes_of_an_entitlement_are_one_line_for_each_set() {
        let before = vec![
            set("main", "2026-12-31", &[("cpa", 200), ("tts.emma", 10)]),
            set("old", "2026-12-31", &[("cpa", 5)]),
            set("same", "2026-12-31", &[("cpa", 1)]),
        ];
        let same = v1::LicenseSet { state: v1::SetState::Active.into(), ..before[2].clone() };
        let after = vec![
            set("main", "2027-12-31", &[("cpa", 500), ("asr.tier1", 7)]),
            same,
            set("new", "2027-12-31", &[("cpa", 5)]),
        ];
        assert_eq!(
            changes_text(&diff_sets(before.clone(), after)),
            "set main changes: contract 2026-01-01 to 2026-12-31 → 2026-01-01 to 2027-12-31; cpa 200 → 500 units; \
             tts.emma 10 → 0 units; asr.tier1 0 → 7 units\n\
             set new is new: production, contract 2026-01-01 to 2027-12-31, cpa=5\n\
             set old is removed: production, contract 2026-01-01 to 2026-12-31, cpa=5\n"
        );
        assert_eq!(changes_text(&diff_sets(before.clone(), before)), "no license set changes\n");
    }
}
