//! The sales commands of the vendor's CLI: `license-node customer | installation | order | code`.
//!
//! A customer has installations, each of which runs as one cluster. Orders change the licenses of
//! an installation. An activation code is a one-time secret with which a cluster enrolls for an
//! installation. The SQL is in [`crate::store::sales`].

use std::io::Write;

use clap::{Args, Subcommand};
use leasehold_types::entitlement::Date;
use leasehold_types::exchange::ActivationCode;

use super::Listing;
use super::place_order::{self, OrderOptions};
use crate::issuer::OrderChange;
use crate::store::{DAY_S, VendorDatabase, now_s, sales};
use crate::{draft, keys};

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
    },
    /// Lists the installations, each with its cluster.
    List {
        /// Prints JSON, for scripts.
        #[arg(long)]
        json: bool,
    },
}

#[derive(Subcommand)]
pub(crate) enum OrderCommand {
    /// Places an order: sets from a file, more units, later dates.
    Place(OrderOptions),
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
    #[arg(long, value_name = "DAYS", default_value_t = 30)]
    days: u16,
}

pub(super) async fn run_customer_command(
    store: &VendorDatabase,
    command: &CustomerCommand,
    out: &mut impl Write,
) -> anyhow::Result<()> {
    let mut transaction = store.begin().await?;
    match command {
        CustomerCommand::Keep { name, contact } => {
            let id = sales::upsert_customer(&mut transaction, name, contact).await?;
            transaction.commit().await?;
            writeln!(out, "customer {id}: {name}")?;
        }
        CustomerCommand::List { json } => {
            let mut listing = Listing::new(&["customer", "contact"]);
            for (name, contact) in sales::customers(&mut transaction).await? {
                listing.add_row([name.into(), contact.into()]);
            }
            // The transaction holds the database's write lock. End it before printing, so that a
            // slow reader of the output can't keep the server from storing clusters' reports.
            drop(transaction);
            listing.write(*json, out)?;
        }
    }
    Ok(())
}

pub(super) async fn run_installation_command(
    store: &VendorDatabase,
    command: &InstallationCommand,
    out: &mut impl Write,
) -> anyhow::Result<()> {
    let mut transaction = store.begin().await?;
    match command {
        InstallationCommand::Add { customer, name } => {
            let id =
                sales::add_installation(&mut transaction, customer, name, draft::today()?).await?;
            transaction.commit().await?;
            writeln!(out, "installation {id}")?;
        }
        InstallationCommand::List { json } => {
            let headers = &["installation", "customer", "name", "contact", "serial", "cluster"];
            let mut listing = Listing::new(headers);
            for installation in sales::installations(&mut transaction).await? {
                let cluster = installation.cluster.map(|cluster| cluster.to_string());
                listing.add_row([
                    installation.id.into(),
                    installation.customer.into(),
                    installation.name.into(),
                    installation.contact.into(),
                    installation.serial.into(),
                    cluster.into(),
                ]);
            }
            drop(transaction);
            listing.write(*json, out)?;
        }
    }
    Ok(())
}

pub(super) async fn run_order_command(
    store: &VendorDatabase,
    command: &OrderCommand,
    out: &mut impl Write,
) -> anyhow::Result<()> {
    let mut transaction = store.begin().await?;
    match command {
        OrderCommand::Place(options) => {
            // `place` uses its own transactions, because it may wait for a confirmation.
            drop(transaction);
            place_order::place(store, options, out).await?;
        }
        OrderCommand::List { installation, json } => {
            let mut listing = Listing::new(&["serial", "placed_at", "reference", "changes"]);
            for order in sales::orders(&mut transaction, *installation).await? {
                let placed_at = jiff::Timestamp::from_second(order.placed_at)?.to_string();
                let changes: Vec<String> = order.changes.iter().map(describe_change).collect();
                let changes = changes.join(", ");
                listing.add_row([
                    order.serial.into(),
                    placed_at.into(),
                    order.reference.into(),
                    changes.into(),
                ]);
            }
            drop(transaction);
            listing.write(*json, out)?;
        }
    }
    Ok(())
}

/// Describes a change in a few words, for `order list`.
fn describe_change(change: &OrderChange) -> String {
    match change {
        OrderChange::Put(set) => format!("set {} as given", set.name),
        OrderChange::Remove(set) => format!("without set {set}"),
        OrderChange::Units { set, feature, delta } => format!("{delta:+} {feature} in {set}"),
        OrderChange::Renew { set, contract_end, maintenance_until } => {
            let labeled = |label, date: &Option<Date>| date.map(|date| format!(" {label} {date}"));
            let dates =
                [labeled("until", contract_end), labeled("maintained until", maintenance_until)];
            format!("{set}{}", dates.into_iter().flatten().collect::<String>())
        }
    }
}

/// Generates an activation code and prints it. The database stores only its digest, so the code
/// can't be shown again.
pub(super) async fn create_activation_code(
    store: &VendorDatabase,
    options: &CodeOptions,
    out: &mut impl Write,
) -> anyhow::Result<()> {
    const CODE_RANDOM_BYTES: usize = 15;
    let mut random = [0; CODE_RANDOM_BYTES];
    random.copy_from_slice(&keys::random_bytes()?[..CODE_RANDOM_BYTES]);
    let code = ActivationCode::from_random_bytes(random);
    let mut transaction = store.begin().await?;
    let installation = sales::installation(&mut transaction, options.installation).await?;
    let expires_at = now_s() + i64::from(options.days) * DAY_S;
    sales::add_code(&mut transaction, &code, installation.id, expires_at).await?;
    transaction.commit().await?;
    writeln!(out, "{code}")?;
    Ok(())
}
