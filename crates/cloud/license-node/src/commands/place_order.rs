//! `license-node order place`: reads the order from options and a file, prints its preview, asks for
//! confirmation on a terminal, and places it. No transaction is open while a person reads.

use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::{bail, ensure};
use clap::Args;
use leasehold_help::script::{Code, say};
use leasehold_office::contracts::issuer::OrderChange;
use leasehold_office::contracts::renewals::RenewalOfAll;
use leasehold_office::contracts::sets_file::SetsFile;
use leasehold_office::file;
use leasehold_office::operations::Office;
use leasehold_office::operations::delivery::Delivery;
use leasehold_office::operations::orders::{OrderConditions, OrderRequest, PlacedOrder};
use leasehold_office::text::{escape_unprintable, name_key};
use leasehold_types::entitlement::Date;
use leasehold_types::limits::ENTITLEMENT_BYTES_MAX;
use leasehold_types::names::{FeatureId, SetName};

use super::console::{Console, confirm};

#[derive(Args)]
pub(crate) struct OrderOptions {
    /// The installation's number, as `license-node installation list` shows it.
    installation: i64,
    /// The order's number in your books. Each number can be used once.
    #[arg(long, value_name = "TEXT")]
    reference: String,
    /// A file with whole license sets, as in deploy/entitlement.example.toml. Each is added, or
    /// replaces the set with the same name. Several sets with one name are the periods of a contract.
    #[arg(long, value_name = "FILE")]
    sets: Option<PathBuf>,
    /// More units of a feature, or fewer: `production:asr.tier1=+20`. May be repeated.
    #[arg(long, value_name = "SET:FEATURE=±UNITS", value_parser = parse_units_change, allow_hyphen_values = true)]
    units: Vec<OrderChange>,
    /// A set whose dates `--contract-end` and `--maintenance-until` change. May be repeated.
    #[arg(long, value_name = "SET", group = "renewal")]
    renew: Vec<SetName>,
    /// Renews all running contracts, including backup and burst sets. No date moves back.
    #[arg(long, group = "renewal")]
    renew_all: bool,
    /// Also renews this contract, although it has ended, has a gap, or another one follows it. May be repeated.
    #[arg(long, value_name = "SET", requires = "renew_all", conflicts_with = "renew")]
    also: Vec<SetName>,
    /// Leaves this contract as it is, such as a trial. May be repeated.
    #[arg(long, value_name = "SET", requires = "renew_all", conflicts_with = "renew")]
    except: Vec<SetName>,
    /// The last day on which the renewed sets grant licenses.
    #[arg(long, value_name = "YYYY-MM-DD", requires = "renewal")]
    contract_end: Option<Date>,
    /// The last day of software maintenance for the renewed sets. Engines that are built later
    /// get no licenses from these sets.
    #[arg(long, value_name = "YYYY-MM-DD", requires = "renewal")]
    maintenance_until: Option<Date>,
    /// Removes a set. May be repeated.
    #[arg(long, value_name = "SET")]
    remove: Vec<SetName>,
    /// Takes back the earlier order with this reference.
    #[arg(long, value_name = "REFERENCE")]
    undo: Option<String>,
    /// Ends the installation, for a customer who leaves: removes all sets, and voids all codes.
    #[arg(long)]
    end: bool,
    /// How many days the cluster may go without contact to the vendor, 60 or more.
    #[arg(long, value_name = "DAYS")]
    contact_days: Option<u32>,
    /// Doesn't ask before the order is placed. Only a terminal is asked.
    #[arg(long)]
    yes: bool,
    /// Places the order unasked even if it takes units away.
    #[arg(long)]
    accept_losses: bool,
}

pub(super) async fn place(
    office: &Office,
    options: &OrderOptions,
    out: &mut Console,
) -> anyhow::Result<()> {
    let mut stderr = std::io::stderr();
    let request = options.to_request()?;
    let orders = office.orders(options.installation).await?;
    if orders.iter().any(|order| name_key(&order.reference) == name_key(&request.reference)) {
        // This fails unless the request only repeats that order.
        let conditions =
            OrderConditions { fingerprint: None, accepts_losses: false, may_repeat: true };
        let PlacedOrder { serial, warnings, .. } =
            office.place_order(options.installation, &request, conditions).await?;
        out.set_field("serial", serial);
        warnings.iter().for_each(|warning| say(Code::Risk, warning));
        return Ok(writeln!(
            out,
            "entitlement {serial}: unchanged, because this order was placed before"
        )?);
    }
    let preview = office.preview_order(options.installation, &request).await?;
    let lines = Vec::from_iter(preview.lines.iter().map(ToString::to_string));
    out.set_field("preview", lines.clone());
    for line in lines.iter().filter(|_| !out.is_json) {
        writeln!(stderr, "{}", escape_unprintable(line))?;
    }
    if out.is_dry_run() {
        out.set_differs(true);
        return Ok(writeln!(out, "nothing was changed, because of --dry-run")?);
    }
    let needs_confirmation = out.can_ask() && !options.yes;
    if needs_confirmation {
        ensure!(confirm("Place this order?")?, "the order was not placed");
    }
    let fingerprint = needs_confirmation.then_some(preview.fingerprint.as_str());
    let accepts_losses = needs_confirmation || options.accept_losses;
    let conditions = OrderConditions { fingerprint, accepts_losses, may_repeat: false };
    let PlacedOrder { serial, delivery, .. } =
        office.place_order(options.installation, &request, conditions).await?;
    out.set_field("serial", serial);
    writeln!(out, "entitlement {serial}: {delivery}")?;
    if let Delivery::Migration(Some(code)) = &delivery {
        out.set_field("code", code.to_string());
        writeln!(out, "{code}")?;
    }
    Ok(())
}

impl OrderOptions {
    /// Turns the options into an order. They apply in this sequence: `--sets`, `--units`, `--renew`,
    /// `--remove`.
    fn to_request(&self) -> anyhow::Result<OrderRequest> {
        let mut request = read_request(&self.reference, self.sets.as_deref(), self.contact_days)?;
        let changes = &mut request.changes;
        changes.extend(self.undo.clone().map(OrderChange::Undo));
        changes.extend(self.end.then_some(OrderChange::End));
        let renews = self.renew_all || !self.renew.is_empty();
        if renews && self.contract_end.or(self.maintenance_until).is_none() {
            bail!("--renew moves dates: add --contract-end, --maintenance-until or both");
        }
        let changes_no_set =
            changes.is_empty() && self.units.is_empty() && !renews && self.remove.is_empty();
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
        changes.extend(self.renew_all.then_some(OrderChange::RenewAll(RenewalOfAll {
            contract_end: self.contract_end,
            maintenance_until: self.maintenance_until,
            also: self.also.iter().cloned().collect(),
            except: self.except.iter().cloned().collect(),
        })));
        changes.extend(self.remove.iter().cloned().map(OrderChange::Remove));
        Ok(request)
    }
}

/// Returns an order for the sets in a `--sets` file.
pub(super) fn read_request(
    reference: &str,
    sets_path: Option<&Path>,
    contact_days: Option<u32>,
) -> anyhow::Result<OrderRequest> {
    let file = sets_path.map(|path| read_sets(path, contact_days.is_some())).transpose()?;
    let SetsFile { customer, sets, .. } = file.unwrap_or_default();
    let changes = sets.into_iter().map(OrderChange::Put).collect();
    Ok(OrderRequest { reference: reference.to_owned(), changes, contact_days, customer })
}

/// Reads a `--sets` file, and warns about top-level keys that have no effect.
fn read_sets(path: &Path, has_contact_days_option: bool) -> anyhow::Result<SetsFile> {
    let file = SetsFile::parse(path, &file::read_text(path, ENTITLEMENT_BYTES_MAX)?)?;
    let lacks_option = file.contact_days.is_some() && !has_contact_days_option;
    let of_days = lacks_option.then_some("contact_days has no effect: give --contact-days");
    for warning in file.warnings.iter().map(String::as_str).chain(of_days) {
        say(Code::Configuration, &format!("{}: {warning}", path.display()));
    }
    Ok(file)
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
