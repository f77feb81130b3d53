//! `license-node init | keys | restore | move`: the commands that create or replace files in the
//! data folder of the vendor's server (the License Node). The folder holds the SQLite database and
//! the keys. Customers' clusters trust one *root key*, which signs the *key set*: the versioned
//! list of the server's other public keys.
//!
//! This file defines the options and prints the next steps for the operator. The work is done in
//! [`leasehold_office::vault`] (keys) and [`leasehold_office::store::backup`] (database).

use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::ensure;
use clap::Subcommand;
use leasehold_office::store::backup::{self, DatabaseRestoreSummary};
use leasehold_office::store::location::{Location, url_path};
use leasehold_office::store::transfer::{self, MoveSummary};
use leasehold_office::store::{VendorDatabase, suspension};
use leasehold_office::vault::{Vault, files};

use super::console::Console;
use super::keys::{self, KeysCommand, RotateOptions};
use super::{LicenseNodeDir, current_user};

#[derive(Subcommand)]
pub(crate) enum SetupCommand {
    /// Makes the database and the keys of a new License Node.
    Init {
        /// Your own root key, which signs key sets. Without this option, a new key is made.
        #[arg(long, value_name = "FILE")]
        root: Option<PathBuf>,
        /// Also makes a new, empty database if only the keys exist.
        #[arg(long)]
        if_needed: bool,
    },
    /// Changes the License Node's keys, while the root key stays on a machine without a network.
    #[command(subcommand)]
    Keys(KeysCommand),
    /// Does the three steps of `keys` at once, with the root key on this machine.
    RotateKeys(RotateOptions),
    /// Replaces the database by a backup, after checking it. Stop `serve` first. The database of
    /// before is kept.
    Restore {
        /// The file that `license-node backup` wrote, or `-` for standard input.
        from: PathBuf,
    },
    /// Says that the database went back in time without `restore`, such as by a failover to an
    /// asynchronous replica or a volume snapshot. It then takes the same precautions.
    Restored {
        /// Says instead that you have repeated the lost revocations and imported the lost
        /// statements. The API and the pages then work again, and months can be closed.
        #[arg(long)]
        confirm: bool,
    },
    /// Moves all data from SQLite to an empty PostgreSQL database, or back. Stop `serve` first.
    Move {
        /// The URL of the PostgreSQL database, or `sqlite`.
        #[arg(long, value_name = "URL")]
        to: String,
    },
}

pub(crate) async fn run(
    folder: &LicenseNodeDir,
    command: &SetupCommand,
    out: &mut Console,
) -> anyhow::Result<()> {
    match command {
        SetupCommand::Init { root, if_needed } => {
            init(folder, root.as_deref(), *if_needed, out).await
        }
        SetupCommand::Keys(command) => keys::run(folder, command, out).await,
        SetupCommand::RotateKeys(options) => keys::rotate(folder, options, out).await,
        SetupCommand::Restore { from } => restore(folder, from, out).await,
        SetupCommand::Restored { confirm: true } => {
            folder
                .with_office(async |office| {
                    suspension::end(office.store.write(&office.actor).await?).await
                })
                .await?;
            Ok(writeln!(out, "the API and the pages work again")?)
        }
        SetupCommand::Restored { confirm: false } => {
            let summary = folder.with_office(async |office| {
                let mut transaction = office.store.write(&office.actor).await?;
                suspension::begin(&mut transaction).await?;
                backup::prepare_for_lost_changes(transaction).await
            });
            write_restore_summary(folder, summary.await?, out)
        }
        SetupCommand::Move { to } => move_database(folder, to, out).await,
    }
}

async fn move_database(folder: &LicenseNodeDir, to: &str, out: &mut Console) -> anyhow::Result<()> {
    let to = (!to.eq_ignore_ascii_case("sqlite")).then(|| to.parse()).transpose()?;
    let url = folder.database.as_deref();
    let MoveSummary { target, rows } =
        transfer::move_database(&folder.dir, url, &folder.keys_path(), to, &current_user()).await?;
    match rows {
        Some(rows) => writeln!(out, "moved {rows} rows to {target}, and compared them")?,
        None => {
            out.set_differs(false);
            return Ok(writeln!(out, "the data is in {target} already")?);
        }
    }
    let next_step = match target {
        Location::Postgres(_) => {
            format!("for another server, copy {} and the keys", url_path(&folder.dir).display())
        }
        Location::Sqlite(_) => "remove any --database or LICENSE_NODE_DATABASE".to_owned(),
    };
    Ok(writeln!(
        out,
        "the former database is out of service. Start `license-node serve`; {next_step}"
    )?)
}

async fn restore(folder: &LicenseNodeDir, from: &Path, out: &mut Console) -> anyhow::Result<()> {
    folder.create()?;
    let url = folder.database.as_deref();
    let summary =
        backup::restore(&folder.dir, url, &folder.keys_path(), from, &current_user()).await?;
    writeln!(out, "restored {} from {}", Location::resolve(&folder.dir, url)?, from.display())?;
    write_restore_summary(folder, summary, out)
}

/// Tells the operator what is left to do.
fn write_restore_summary(
    folder: &LicenseNodeDir,
    summary: DatabaseRestoreSummary,
    out: &mut impl Write,
) -> anyhow::Result<()> {
    let DatabaseRestoreSummary {
        previous_database,
        newest_order,
        newest_statement,
        is_suspended,
        installations_with_voided_code,
        has_other_root,
    } = summary;
    if let Some(previous_database) = previous_database {
        writeln!(out, "the replaced database is now {}", previous_database.display())?;
    }
    match newest_order {
        Some((reference, placed_at)) => {
            writeln!(out, "its newest order is {reference}, of {placed_at}")?;
        }
        None => writeln!(out, "it has no orders")?,
    }
    if is_suspended {
        let newest = newest_statement.map_or_else(|| "none".to_owned(), String::from);
        writeln!(
            out,
            "the API and the pages are suspended, and no month can be closed, until you have done this:\n  \
             1. repeat what was revoked since: see `token list` and `person list`, and replace changed spare codes\n  \
             2. repeat each later `cluster rehearsal`, and `statement import` each later statement (the newest here: {newest})\n  \
             3. run `license-node restored --confirm`"
        )?;
    } else {
        writeln!(
            out,
            "revocations, spare codes, rehearsals and statements are as before the restore. Add newer tokens and people again"
        )?;
    }
    for installation in installations_with_voided_code {
        writeln!(
            out,
            "the activation code of installation {installation} is void, because it may have been \
             used since: make another one with `license-node code {installation}`"
        )?;
    }
    let keys_folder = folder.keys_path();
    if !keys_folder.exists() {
        writeln!(out, "the keys are missing: copy their folder to {}", keys_folder.display())?;
    } else if has_other_root {
        writeln!(
            out,
            "{} has another root key: replace it by the backup's keys",
            keys_folder.display()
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
    if_needed: bool,
    out: &mut Console,
) -> anyhow::Result<()> {
    let keys_folder = folder.keys_path();
    files::check_ownership(&keys_folder)?;
    let had_keys = files::key_set_path(&keys_folder).exists();
    let is_ready = had_keys && folder.open_store().await.is_ok();
    out.set_differs(!is_ready);
    ensure!(
        if_needed || is_ready || !had_keys,
        "{} exists already: choose another --dir, or run `license-node restore` if only the database is lost",
        keys_folder.display()
    );
    ensure!(
        had_keys || !files::has_signing_key(&keys_folder),
        "{} has keys, but no key-set.json: copy the whole folder back, or move it away if no \
         cluster trusts these keys",
        keys_folder.display()
    );
    let root_key = root.map(leasehold_office::keys::read_private).transpose()?;
    folder.create()?;
    let store = VendorDatabase::create(&folder.dir, folder.database.as_deref()).await?;
    let had_data = store.has_data().await?;
    if !had_keys {
        ensure!(
            !had_data,
            "{} has data already: copy its keys to {}, or choose another database",
            store.location(),
            keys_folder.display()
        );
        files::create(&keys_folder, root_key)?;
    }
    // This stores the first key set.
    Vault::open(&keys_folder, &store).await?;
    store.close().await;
    if had_keys {
        let state = if had_data { "ready" } else { "ready; the database is new and empty" };
        return Ok(writeln!(out, "the database and the keys are {state}")?);
    }
    writeln!(out, "made {}", folder.dir.display())?;
    if root.is_none() {
        let [private, public] = files::root_paths(&keys_folder);
        writeln!(
            out,
            "give {} to your customers, for `leasehold setup --trust`",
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
