//! The sales commands of the vendor's CLI: `license-node customer | installation | order | code`.
//!
//! A customer has installations, each of which runs as one cluster. Orders change the licenses of
//! an installation. An activation code is a one-time secret with which a cluster enrolls for an
//! installation.

use std::io::Write;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use leasehold_help::script::{Code, say};
use leasehold_office::calendar::timestamp;
use leasehold_office::contracts::issuer::OrderChange;
use leasehold_office::operations::Office;
use leasehold_office::store::codes::{CodeKind, DEFAULT_VALID_DAYS};
use leasehold_office::store::sales::CustomerKey;
use leasehold_office::text::{join, quoted};
use leasehold_types::entitlement::Date;

use super::console::{Console, warn};
use super::listing::Listing;
use super::overview::{self, ShowOptions};
use super::place_order::{self, OrderOptions};

#[derive(Subcommand)]
pub(crate) enum CustomerCommand {
    /// Adds a customer, or changes whom to call there.
    Keep {
        /// The customer's name, as entitlements show it.
        name: String,
        /// Whom to call, and how.
        #[arg(long, value_name = "TEXT")]
        contact: String,
    },
    /// Changes a customer's name. Clusters show it after the next order.
    Rename {
        /// The current name.
        from: String,
        /// The new name.
        to: String,
    },
    /// Lists the customers.
    List {
        /// Prints JSON, for scripts.
        #[arg(long)]
        json: bool,
    },
}

#[derive(Subcommand)]
pub(crate) enum InstallationCommand {
    /// Adds an installation, and prints its number. Orders and activation codes need the number.
    Add {
        /// The customer's name, as `license-node customer list` shows it.
        #[arg(long, value_name = "NAME")]
        customer: String,
        /// The customer's name for the installation.
        #[arg(default_value = "main")]
        name: String,
        /// Records an installation of your former licensing system, with its reference there. It
        /// lives on unchanged, and any order for it requires migration.
        #[arg(long, value_name = "REFERENCE", requires = "sets")]
        legacy: Option<String>,
        /// The licenses that the legacy installation has, as for `order place --sets`.
        #[arg(long, value_name = "FILE", requires = "legacy")]
        sets: Option<PathBuf>,
    },
    /// Moves an installation to another customer, or renames it. Closed statements stay as they are.
    Change {
        /// The installation's number, as `license-node installation list` shows it.
        installation: i64,
        /// The new customer's name.
        #[arg(long, value_name = "NAME", required_unless_present = "name")]
        customer: Option<String>,
        /// The installation's new name.
        #[arg(long)]
        name: Option<String>,
    },
    /// Answers a support call: what is wrong, what the customer has, and when the cluster reported.
    Show(ShowOptions),
    /// Lists the installations, each with its cluster.
    List {
        /// Only the legacy installations that have not migrated yet.
        #[arg(long)]
        legacy: bool,
        /// Prints JSON, for scripts.
        #[arg(long)]
        json: bool,
    },
}

#[derive(Subcommand)]
pub(crate) enum OrderCommand {
    /// Places an order: sets from a file, more units, later dates.
    Place(Box<OrderOptions>),
    /// Lists the orders of an installation.
    List {
        /// The installation's number, as `license-node installation list` shows it.
        installation: i64,
        /// Prints JSON, for scripts.
        #[arg(long)]
        json: bool,
    },
}

#[derive(Args)]
pub(crate) struct CodeOptions {
    /// The installation's number, as `license-node installation list` shows it.
    installation: i64,
    /// For how many days the code is valid.
    #[arg(long, value_name = "DAYS", default_value_t = DEFAULT_VALID_DAYS)]
    days: u16,
    /// Makes the spare code, with which the customer can replace a lost cluster without you. It
    /// doesn't expire, and only a new spare code replaces it.
    #[arg(long, conflicts_with = "days")]
    spare: bool,
}

pub(super) async fn run_customer_command(
    office: &Office,
    command: &CustomerCommand,
    out: &mut Console,
) -> anyhow::Result<()> {
    match command {
        CustomerCommand::Keep { name, contact } => {
            let (id, name) = &office.save_customer(name, contact).await?;
            out.set_field("customer", *id);
            writeln!(out, "customer {id}: {name}")?;
            warn_of(office.duplicate_warning(name).await?);
        }
        CustomerCommand::Rename { from, to } => {
            office.rename_customer(from, to).await?;
            writeln!(out, "renamed {} to {}", quoted(from), quoted(to))?;
            warn_of(office.duplicate_warning(to).await?);
        }
        CustomerCommand::List { json } => {
            let mut listing = Listing::new(&["customer", "contact"], *json, out);
            for (name, contact) in office.customers().await? {
                listing.add_row([name.into(), contact.into()])?;
            }
            listing.finish()?;
        }
    }
    Ok(())
}

pub(super) async fn run_installation_command(
    office: &Office,
    command: &InstallationCommand,
    out: &mut Console,
) -> anyhow::Result<()> {
    match command {
        InstallationCommand::Add { customer, name, legacy, sets } => {
            let read = |reference| place_order::read_request(reference, sets.as_deref(), None);
            let legacy = legacy.as_deref().map(read).transpose()?;
            warn_of(office.feature_warnings(legacy.as_ref()).await?);
            let id = office.add_installation(customer, name, legacy.as_ref()).await?;
            out.set_field("installation", id);
            Ok(writeln!(out, "installation {id}")?)
        }
        InstallationCommand::Change { installation, customer, name } => {
            let changed = office
                .change_installation(
                    *installation,
                    customer.as_deref().map(CustomerKey::Name),
                    name.as_deref(),
                )
                .await?;
            Ok(writeln!(
                out,
                "installation {installation} is {} of {}",
                quoted(&changed.name),
                quoted(&changed.customer)
            )?)
        }
        InstallationCommand::Show(options) => overview::show(office, options, out).await,
        InstallationCommand::List { legacy, json } => {
            let headers =
                ["installation", "customer", "name", "contact", "serial", "cluster", "legacy"];
            let mut listing = Listing::new(&headers, *json, out);
            let installations = office.installations().await?.into_iter();
            for installation in installations.filter(|each| !legacy || each.legacy.is_some()) {
                listing.add_row([
                    installation.id.into(),
                    installation.customer.into(),
                    installation.name.into(),
                    installation.contact.into(),
                    installation.serial.into(),
                    installation.cluster.map(|cluster| cluster.to_string()).into(),
                    installation.legacy.into(),
                ])?;
            }
            listing.finish()
        }
    }
}

pub(super) async fn run_order_command(
    office: &Office,
    command: &OrderCommand,
    out: &mut Console,
) -> anyhow::Result<()> {
    match command {
        OrderCommand::Place(options) => place_order::place(office, options, out).await,
        OrderCommand::List { installation, json } => {
            // Only JSON has the last column.
            let headers = ["serial", "placed_at", "reference", "description", "changes"];
            let mut listing = Listing::new(&headers[..4 + usize::from(*json)], *json, out);
            for order in office.orders(*installation).await? {
                listing.add_row([
                    order.serial.into(),
                    timestamp(order.placed_at).to_string().into(),
                    order.reference.as_str().into(),
                    order.describe()?.into(),
                    join(order.changes.iter().map(describe_change)).into(),
                ])?;
            }
            listing.finish()
        }
    }
}

fn warn_of(warnings: impl IntoIterator<Item = String>) {
    warnings.into_iter().for_each(|text| warn(Code::Risk, &text));
}

/// The field `changes` of `order list --json`, whose words scripts may rely on.
fn describe_change(change: &OrderChange) -> String {
    let dates = |contract_end: &Option<Date>, maintenance_until: &Option<Date>| -> String {
        let labeled = |label, date: &Option<Date>| date.map(|date| format!(" {label} {date}"));
        let dates =
            [labeled("until", contract_end), labeled("maintained until", maintenance_until)];
        dates.into_iter().flatten().collect()
    };
    match change {
        OrderChange::Put(set) => format!("set {} as given", set.name),
        OrderChange::Undo(reference) => format!("undoes {reference}"),
        OrderChange::End => "ends the installation".to_owned(),
        OrderChange::Remove(set) => format!("without set {set}"),
        OrderChange::Units { set, feature, delta } => format!("{delta:+} {feature} in {set}"),
        OrderChange::Renew { set, contract_end, maintenance_until } => {
            format!("{set}{}", dates(contract_end, maintenance_until))
        }
        OrderChange::RenewAll(renewal) => {
            format!("all sets{}", dates(&renewal.contract_end, &renewal.maintenance_until))
        }
    }
}

/// Prints a new activation code. Warnings go to standard error, so scripts get only the code.
pub(super) async fn create_activation_code(
    office: &Office,
    options: &CodeOptions,
    out: &mut Console,
) -> anyhow::Result<()> {
    let CodeOptions { installation: id, days: valid_days, spare } = *options;
    let kind = if spare { CodeKind::Spare } else { CodeKind::Ordinary { valid_days } };
    let issued = office.issue_code(id, kind).await?;
    writeln!(out, "{}", issued.code)?;
    out.set_field("code", issued.code.to_string());
    if issued.voids_earlier_code {
        say(Code::Risk, &format!("the earlier {}code is void", if spare { "spare " } else { "" }));
    }
    if !spare && let Some(cluster) = issued.endangered_cluster {
        warn_of([format!(
            "cluster {} runs {} of {}, and last reported at {}. If another cluster enrolls \
             with this code, the running one is retired and will stop granting. For a test \
             lab, add an installation",
            cluster.id,
            quoted(&issued.installation.name),
            quoted(&issued.installation.customer),
            timestamp(cluster.last_report_at)
        )]);
    }
    if !spare && !issued.had_spare_code {
        say(
            Code::Note,
            &format!("also give the customer a spare code: `license-node code {id} --spare`"),
        );
    }
    Ok(())
}
