//! The back-office CLI of `license-node`, for the vendor's staff. This file defines the subcommands
//! and dispatches them. They work directly on the SQLite database, even while the server runs.
//!
//! | module | commands |
//! |---|---|
//! | [`orders`], [`place_order`] | customers, their installations, orders, activation codes |
//! | [`reports`] | clusters, the usage that they report, and the exchange of files with them |
//! | [`setup`] | creating the database and the keys, key rotation, restoring a backup |

mod listing;
mod orders;
mod place_order;
mod reports;
pub(crate) mod setup;

use std::io::Write;
use std::path::PathBuf;

use clap::{Args, Subcommand};
pub(crate) use listing::Listing;

use crate::file;
use crate::store::VendorDatabase;

/// The folder with the vendor's database and keys.
#[derive(Args, Debug)]
pub(crate) struct LicenseNodeDir {
    /// The License Node's folder: its database and its keys.
    #[arg(
        long,
        global = true,
        value_name = "DIR",
        env = "LICENSE_NODE_DIR",
        default_value = "/var/lib/license-node"
    )]
    pub(crate) dir: PathBuf,
}

impl LicenseNodeDir {
    pub(crate) fn keys_path(&self) -> PathBuf {
        self.dir.join("keys")
    }

    pub(crate) fn database_path(&self) -> PathBuf {
        self.dir.join("license-node.db")
    }

    /// Creates the folder if it is missing. Only the system account that runs this program may
    /// enter it, because it holds customers' data and keys.
    fn create(&self) -> anyhow::Result<()> {
        file::make_private_folder(&self.dir)
    }

    pub(crate) async fn open_store(&self) -> anyhow::Result<VendorDatabase> {
        VendorDatabase::open(&self.database_path()).await
    }
}

#[derive(Subcommand)]
pub(crate) enum OfficeCommand {
    /// Adds and lists customers, and whom to call there if a cluster sends no reports.
    #[command(subcommand)]
    Customer(orders::CustomerCommand),
    /// Adds and lists installations. An installation is what a customer runs as one cluster.
    #[command(subcommand)]
    Installation(orders::InstallationCommand),
    /// Places and lists orders. The cluster gets the changes in the reply to its next report.
    #[command(subcommand)]
    Order(orders::OrderCommand),
    /// Makes an activation code, and shows it this one time. It enrolls one cluster, once.
    Code(orders::CodeOptions),
    /// Lists clusters, prints their reports, retires clusters and clears their flags.
    #[command(subcommand)]
    Cluster(reports::ClusterCommand),
    /// Writes the newest entitlement of an installation to a file, to be installed by hand.
    Export(reports::ExportOptions),
    /// Answers a report that you got as a file, from a cluster without a connection.
    Exchange(reports::ExchangeOptions),
    /// Lists the usage that clusters have reported, as it is billed.
    Usage(reports::UsageOptions),
    /// Lists clusters that have sent no report for a week. Exit code 3: there are some.
    Silent(reports::ListOptions),
    /// Copies the database, as it is now, to a file. The keys are not in it: copy their folder.
    Backup {
        /// The new file.
        to: PathBuf,
    },
}

/// The result of a command that has not failed. It decides the exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OfficeOutcome {
    Done,
    /// The command `silent` has listed at least one cluster that has stopped reporting.
    SilentClustersFound,
}

/// Opens the database, runs a command, and closes the database even if the command fails.
pub(crate) async fn run(
    folder: &LicenseNodeDir,
    command: &OfficeCommand,
    out: &mut impl Write,
) -> anyhow::Result<OfficeOutcome> {
    let store = folder.open_store().await?;
    let result = dispatch(folder, &store, command, out).await;
    store.close().await;
    result
}

async fn dispatch(
    folder: &LicenseNodeDir,
    store: &VendorDatabase,
    command: &OfficeCommand,
    out: &mut impl Write,
) -> anyhow::Result<OfficeOutcome> {
    match command {
        OfficeCommand::Customer(command) => {
            orders::run_customer_command(store, command, out).await?
        }
        OfficeCommand::Installation(command) => {
            orders::run_installation_command(store, command, out).await?
        }
        OfficeCommand::Order(command) => orders::run_order_command(store, command, out).await?,
        OfficeCommand::Code(options) => orders::create_activation_code(store, options, out).await?,
        OfficeCommand::Cluster(command) => {
            reports::run_cluster_command(store, command, out).await?
        }
        OfficeCommand::Export(options) => {
            reports::export_entitlement(folder, store, options, out).await?
        }
        OfficeCommand::Exchange(options) => {
            reports::answer_report_file(folder, store, options, out).await?;
        }
        OfficeCommand::Usage(options) => reports::list_usage(store, options, out).await?,
        OfficeCommand::Silent(options) => return reports::list_silent(store, options, out).await,
        OfficeCommand::Backup { to } => {
            store.back_up(to).await?;
            writeln!(out, "copied to {}", to.display())?;
        }
    }
    Ok(OfficeOutcome::Done)
}
