//! The commands of the vendor's staff. They parse options, call the [`Office`], and print its
//! results. They work directly on the database, even while the server runs.

pub(crate) mod certify;
mod clusters;
pub(crate) mod console;
mod events;
pub(crate) mod keys;
mod listing;
mod overview;
mod people;
mod place_order;
mod sales;
pub(crate) mod setup;
mod statements;
mod tokens;
mod usage;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::{Args, Subcommand};
use leasehold_help::script::Code;
use leasehold_office::file;
use leasehold_office::operations::Office;
use leasehold_office::store::{ChangeTrail, VendorDatabase, jobs};

use self::clusters::ClusterCommand;
use self::console::{Conduct, Console, warn};
use self::sales::{CustomerCommand, InstallationCommand, OrderCommand};
use self::statements::StatementCommand;

/// The folder with the vendor's database and keys.
#[derive(Args)]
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
    /// A PostgreSQL database to use instead of SQLite: `postgres://USER@HOST/NAME`. By default, the
    /// URL in the file DIR/database-url, if there is one.
    #[arg(
        long,
        global = true,
        value_name = "URL",
        env = "LICENSE_NODE_DATABASE",
        hide_env_values = true
    )]
    pub(crate) database: Option<String>,
    #[arg(skip)]
    pub(crate) trail: Option<Arc<ChangeTrail>>,
}

impl LicenseNodeDir {
    pub(crate) fn keys_path(&self) -> PathBuf {
        self.dir.join("keys")
    }

    /// Creates the folder if it is missing. Only the system account that runs this program may
    /// enter it, because it holds customers' data and keys.
    fn create(&self) -> anyhow::Result<()> {
        file::make_private_folder(&self.dir)
    }

    pub(crate) async fn open_store(&self) -> anyhow::Result<VendorDatabase> {
        VendorDatabase::open(&self.dir, self.database.as_deref()).await
    }

    /// Opens the database, runs `work`, and closes the database even if that fails.
    async fn with_office<T>(
        &self,
        work: impl AsyncFnOnce(&Office) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let mut store = self.open_store().await?;
        store.trail.clone_from(&self.trail);
        let office = Office { store, actor: current_user(), submission: None };
        let result = work(&office).await;
        office.store.close().await;
        result
    }
}

/// The author of a command's events. Staff run commands with `sudo -u license-node`.
fn current_user() -> String {
    let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
    let name = ["SUDO_USER", "USER"].into_iter().find_map(variable);
    name.unwrap_or_else(|| format!("uid {}", rustix::process::getuid().as_raw()))
}

#[derive(Subcommand)]
pub(crate) enum OfficeCommand {
    /// Adds and lists customers, and whom to call there if a cluster sends no reports.
    #[command(subcommand)]
    Customer(CustomerCommand),
    /// Adds, shows and lists installations. An installation is what a customer runs as one cluster.
    #[command(subcommand)]
    Installation(InstallationCommand),
    /// Places and lists orders. A connected cluster gets the changes within an hour.
    #[command(subcommand)]
    Order(OrderCommand),
    /// Makes an activation code, and shows it this one time. It enrolls one cluster, once.
    Code(sales::CodeOptions),
    /// Lists clusters, prints their reports, retires clusters and clears their flags.
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Writes the newest entitlement of an installation to a file, to be installed by hand.
    Export(clusters::ExportOptions),
    /// Answers a report that you got as a file, from a cluster without a connection.
    Exchange(clusters::ExchangeOptions),
    /// Lists the usage that clusters have reported, as it is billed.
    Usage(usage::UsageOptions),
    /// Closes months for billing, and prints their statements.
    #[command(subcommand)]
    Statement(StatementCommand),
    /// Lists who changed what, and the notices on which you must act.
    #[command(subcommand)]
    Event(events::EventCommand),
    /// Adds, lists and revokes the tokens with which your systems use the HTTP API.
    #[command(subcommand)]
    Token(tokens::TokenCommand),
    /// Adds, lists and removes the people who may use the pages.
    #[command(subcommand)]
    Person(people::PersonCommand),
    /// Prints a one-time link that signs a person in to the pages.
    Link(people::LinkOptions),
    /// Lists clusters that have sent no report for a week. Exit code 3: there are some.
    Silent(listing::ListOptions),
    /// Copies the database, as it is now, to a file. The keys are not in it: copy their folder.
    Backup {
        /// The new file, or `-` for standard output. Or a folder, which then keeps one backup of
        /// this database for each day of the month.
        to: PathBuf,
    },
}

impl OfficeCommand {
    pub(crate) fn conduct(&self) -> Conduct {
        match self {
            Self::Customer(CustomerCommand::List { .. })
            | Self::Installation(InstallationCommand::List { .. } | InstallationCommand::Show(_))
            | Self::Order(OrderCommand::List { .. })
            | Self::Cluster(
                ClusterCommand::List(_)
                | ClusterCommand::Reports { .. }
                | ClusterCommand::Unknown(_)
                | ClusterCommand::Series { .. },
            )
            | Self::Usage(_)
            | Self::Statement(StatementCommand::Show { .. } | StatementCommand::List(_))
            | Self::Event(events::EventCommand::List { .. })
            | Self::Token(tokens::TokenCommand::List(_))
            | Self::Person(people::PersonCommand::List(_))
            | Self::Silent(_) => Conduct::Lists,
            Self::Order(OrderCommand::Place(_)) => Conduct::Previews,
            Self::Statement(StatementCommand::Close { .. }) => Conduct::ClosesMonth,
            Self::Customer(_)
            | Self::Installation(_)
            | Self::Code(_)
            | Self::Cluster(_)
            | Self::Statement(_)
            | Self::Token(_)
            | Self::Person(_)
            | Self::Link(_) => Conduct::ChangesDatabase,
            Self::Event(_) => Conduct::Prints,
            Self::Export(_) | Self::Exchange(_) | Self::Backup { .. } => Conduct::WritesFiles,
        }
    }

    #[allow(clippy::wildcard_enum_match_arm, reason = "few commands write a file")]
    pub(crate) fn output_path(&self) -> Option<&Path> {
        match self {
            Self::Export(options) => Some(&options.out),
            Self::Exchange(options) => Some(&options.out),
            Self::Backup { to } => Some(to),
            _ => None,
        }
    }
}

/// The result of a command that has not failed. It decides the exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OfficeOutcome {
    Done,
    /// The command `silent` has listed at least one cluster that has stopped reporting.
    SilentClustersFound,
}

pub(crate) async fn run(
    folder: &LicenseNodeDir,
    command: &OfficeCommand,
    out: &mut Console,
) -> anyhow::Result<OfficeOutcome> {
    folder.with_office(async |office| dispatch(folder, office, command, out).await).await
}

async fn dispatch(
    folder: &LicenseNodeDir,
    office: &Office,
    command: &OfficeCommand,
    out: &mut Console,
) -> anyhow::Result<OfficeOutcome> {
    match command {
        OfficeCommand::Customer(command) => {
            sales::run_customer_command(office, command, out).await?
        }
        OfficeCommand::Installation(command) => {
            sales::run_installation_command(office, command, out).await?
        }
        OfficeCommand::Order(command) => sales::run_order_command(office, command, out).await?,
        OfficeCommand::Code(options) => sales::create_activation_code(office, options, out).await?,
        OfficeCommand::Cluster(command) => {
            clusters::run_cluster_command(office, command, out).await?
        }
        OfficeCommand::Export(options) => {
            clusters::export_entitlement(folder, office, options, out).await?
        }
        OfficeCommand::Exchange(options) => {
            clusters::answer_report_file(folder, office, options, out).await?;
        }
        OfficeCommand::Usage(options) => usage::list(office, options, out).await?,
        OfficeCommand::Statement(command) => statements::run(office, command, out).await?,
        OfficeCommand::Event(command) => events::run(office, command, out).await?,
        OfficeCommand::Person(command) => people::run(office, command, out).await?,
        OfficeCommand::Link(options) => people::print_link(office, options, out).await?,
        OfficeCommand::Token(command) => tokens::run(office, command, out).await?,
        OfficeCommand::Silent(options) => return clusters::list_silent(office, options, out).await,
        OfficeCommand::Backup { to } => back_up(folder, office, to, out).await?,
    }
    Ok(OfficeOutcome::Done)
}

async fn back_up(
    folder: &LicenseNodeDir,
    office: &Office,
    to: &Path,
    out: &mut Console,
) -> anyhow::Result<()> {
    let path = if leasehold_host::is_stream(to) {
        office.store.stream_backup(to, &folder.dir).await.map(|()| to.to_owned())?
    } else {
        office.store.back_up(&leasehold_host::follow_links(to)?).await?
    };
    let recorded = async {
        let mut transaction = office.store.write(&office.actor).await?;
        jobs::record_backup(&mut transaction).await?;
        transaction.commit().await
    };
    // The backup of a read-only replica, or from a full disk, is still a good one.
    if let Err(error) = recorded.await {
        warn(Code::Incomplete, &format!("the backup's time is not recorded: {error:#}"));
    }
    Ok(writeln!(out, "copied to {}", path.display())?)
}
