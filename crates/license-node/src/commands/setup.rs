//! `license-node init | keys | restore`: the commands that create or replace files in the
//! data folder of the vendor's server (the License Node). The folder holds the SQLite database and
//! the keys. Customers' clusters trust one *root key*, which signs the *key set*: the versioned
//! list of the server's other public keys.
//!
//! This file defines the options and prints the next steps for the operator. The work is done in
//! [`crate::vault`] (keys) and [`crate::store::backup`] (database).

use std::io::Write;
use std::path::{Path, PathBuf};

use clap::Subcommand;

use super::keys::{self, KeysCommand, RotateOptions};
use super::{LicenseNodeDir, current_user};
use crate::store::VendorDatabase;
use crate::store::backup::{self, DatabaseRestoreSummary};
use crate::vault::{Vault, files};

#[derive(Subcommand)]
pub(crate) enum SetupCommand {
    /// Makes the database and the keys of a new License Node.
    Init {
        /// Your own root key, which signs key sets. Without this option, a new key is made.
        #[arg(long, value_name = "FILE")]
        root: Option<PathBuf>,
    },
    /// Changes the License Node's keys, while the root key stays on a machine without a network.
    #[command(subcommand)]
    Keys(KeysCommand),
    /// Does the three steps of `keys` at once, with the root key on this machine.
    RotateKeys(RotateOptions),
    /// Replaces the database by a backup, after checking it. Stop `serve` first. The database of
    /// before is kept.
    Restore {
        /// The file that `license-node backup` wrote.
        from: PathBuf,
    },
}

pub(crate) async fn run(
    folder: &LicenseNodeDir,
    command: &SetupCommand,
    out: &mut impl Write,
) -> anyhow::Result<()> {
    match command {
        SetupCommand::Init { root } => init(folder, root.as_deref(), out).await,
        SetupCommand::Keys(command) => keys::run(folder, command, out).await,
        SetupCommand::RotateKeys(options) => keys::rotate(folder, options, out).await,
        SetupCommand::Restore { from } => restore(folder, from, out).await,
    }
}

/// Restores the database from the backup `from`, and tells the operator what is left to do.
async fn restore(folder: &LicenseNodeDir, from: &Path, out: &mut impl Write) -> anyhow::Result<()> {
    folder.create()?;
    let DatabaseRestoreSummary {
        previous_database,
        newest_order,
        newest_statement,
        installations_with_voided_code,
    } = backup::restore(&folder.database_path(), from, &current_user()).await?;
    writeln!(out, "restored {} from {}", folder.database_path().display(), from.display())?;
    if let Some(previous_database) = previous_database {
        writeln!(out, "the database of before is now {}", previous_database.display())?;
    }
    match newest_order {
        Some((reference, placed_at)) => {
            writeln!(out, "its newest order is {reference}, of {placed_at}")?;
        }
        None => writeln!(out, "it has no orders")?,
    }
    let newest_statement = newest_statement.map_or_else(
        || "it has no statements".to_owned(),
        |month| format!("its newest statement is {month}"),
    );
    writeln!(
        out,
        "{newest_statement}: if you have closed a month since, run `license-node statement import`, \
         or its usage is billed again"
    )?;
    writeln!(out, "spare codes are as in the backup: replace those that were made or used since")?;
    for installation in installations_with_voided_code {
        writeln!(
            out,
            "the activation code of installation {installation} is void, because it may have been \
             used since: make another one with `license-node code {installation}`"
        )?;
    }
    if !folder.keys_path().exists() {
        writeln!(
            out,
            "the keys are missing: copy their folder to {}",
            folder.keys_path().display()
        )?;
    }
    // A cluster sends its entitlement (the signed list of its licenses) back to a restored server.
    // The server stores the orders that it had lost as one order, named `all until entitlement …`.
    writeln!(
        out,
        "now start `license-node serve`. Clusters will show what they were sold since the backup. \
         After two days, look at `cluster list`, `cluster unknown` and `order list`, and enter what \
         is missing. An order `all until entitlement …` has all that its cluster was sold until then"
    )?;
    Ok(())
}

/// Creates the keys and an empty database. Without `root`, it also generates the root key.
async fn init(
    folder: &LicenseNodeDir,
    root: Option<&Path>,
    out: &mut impl Write,
) -> anyhow::Result<()> {
    let database_path = folder.database_path();
    anyhow::ensure!(
        !database_path.exists(),
        "{} exists already: choose another --dir",
        database_path.display()
    );
    folder.create()?;
    let keys_folder = folder.keys_path();
    files::create(&keys_folder, root)?;
    let store = VendorDatabase::create(&database_path).await?;
    // This stores the first key set.
    Vault::open(&keys_folder, &store).await?;
    store.close().await;
    writeln!(out, "made {}", folder.dir.display())?;
    if root.is_none() {
        let [private, public] = files::root_paths(&keys_folder);
        writeln!(
            out,
            "clusters trust {}: `cluster.trust`, or `leasehold cluster init --trust`",
            public.display()
        )?;
        writeln!(
            out,
            "move {} to a machine without a network: it signs key sets, and nothing else",
            private.display()
        )?;
    }
    Ok(())
}
