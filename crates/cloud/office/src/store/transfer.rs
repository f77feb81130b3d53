//! `license-node move`: takes the data from SQLite to PostgreSQL, or back. Wherever the program is
//! killed, exactly one of the databases serves afterward, with all the data.
//!
//! 1. Take the source's write lock, and keep it until step 4.
//! 2. Copy all tables into a target that is out of service: PostgreSQL behind a `Fence`, or a SQLite
//!    file with a temporary name.
//! 3. Write the *intent*, a file with PostgreSQL's URL.
//! 4. Fence the source. **This is the commit point.**
//! 5. Open the target, point the folder to it, and delete the intent.
//!
//! Each process that finds an intent calls `settle`. That repeats step 5 if the source is fenced,
//! and otherwise only deletes the intent.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use sqlx::Connection as _;

use super::backup::{export_to_file, preserve_previous_database};
use super::copy::copy_all;
use super::fences::{self, Fence};
use super::identity::path_with_suffix;
use super::location::{self, Location, sqlite_path, url_path};
use super::postgres::PostgresUrl;
use super::{SERVER_ACTOR, VendorDatabase, events, key_sets, sqlite};
use crate::event::Activity;
use crate::vault::Vault;
use crate::{file, keys};

pub(super) const INTENT_TO_POSTGRES: &str = "moving-to-postgres";
pub(super) const INTENT_TO_SQLITE: &str = "moving-to-sqlite";

pub struct MoveSummary {
    pub target: Location,
    /// `None` if the data was there already.
    pub rows: Option<u64>,
}

/// Moves the database of `folder` and `url` to PostgreSQL, or with `None` to the folder's SQLite file.
pub async fn move_database(
    folder: &Path,
    url: Option<&str>,
    keys_folder: &Path,
    to: Option<PostgresUrl>,
    actor: &str,
) -> anyhow::Result<MoveSummary> {
    let _lock = location::lock_exclusive(folder)?;
    settle(folder).await?;
    let from = Location::resolve(folder, url)?;
    let target = to.map_or_else(|| Location::Sqlite(sqlite_path(folder)), Location::Postgres);
    let source = VendorDatabase::connect_in_service(from.clone()).await?;
    let copied = async {
        if from.to_string() == target.to_string() {
            return Ok(None);
        }
        // This stores the key set in a database of an earlier release.
        Vault::open(keys_folder, &source).await?;
        copy_and_fence(folder, &source, &target, actor).await.map(Some)
    };
    let rows = copied.await;
    source.close().await;
    let rows = rows?;
    settle(folder).await?;
    Ok(MoveSummary { target, rows })
}

/// Steps 1 to 4. Returns the number of rows.
async fn copy_and_fence(
    folder: &Path,
    source: &VendorDatabase,
    target: &Location,
    actor: &str,
) -> anyhow::Result<u64> {
    let move_id = hex::encode(keys::random_bytes()?);
    let mut from = source.write(actor).await?;
    events::record(&mut from, None, &Activity::DatabaseMoved { to: target.to_string() }).await?;
    let (rows, intent, url) = match (&source.location, target) {
        (Location::Sqlite(_), Location::Postgres(url)) => {
            let database = VendorDatabase::connect(target.clone(), true).await?;
            let mut to = database.write_despite_fence(actor).await?;
            let is_abandoned = matches!(fences::find(&mut to).await?, Some((Fence::Arriving, _)));
            let is_empty = key_sets::active(&mut to).await?.is_none();
            ensure!(is_empty || is_abandoned, "{url} is not empty: create a new database");
            let rows = copy_all(&mut from, &mut to).await?;
            fences::set(&mut to, Fence::Arriving, &move_id).await?;
            to.commit().await?;
            database.close().await;
            (rows, INTENT_TO_POSTGRES, url)
        }
        (Location::Postgres(url), Location::Sqlite(path)) => {
            ensure!(!path.exists(), "{target} exists already: take it out of the folder");
            // The copy has this fence too, and so the id of the move.
            fences::set(&mut from, Fence::Arriving, &move_id).await?;
            let rows = export_to_file(&mut from, &arriving_path(folder)).await?;
            fences::remove(&mut from).await?;
            file::give_to_folder_owner(&arriving_path(folder))?;
            (rows, INTENT_TO_SQLITE, url)
        }
        (Location::Postgres(_), Location::Postgres(_))
        | (Location::Sqlite(_), Location::Sqlite(_)) => {
            bail!("the data is in {}: move it with `--to sqlite` first", source.location)
        }
    };
    location::write_url(&folder.join(intent), url)?;
    fences::set(&mut from, Fence::Moved, &move_id).await?;
    from.commit().await?;
    Ok(rows)
}

pub(super) fn is_unsettled(folder: &Path) -> bool {
    [INTENT_TO_POSTGRES, INTENT_TO_SQLITE].iter().any(|name| folder.join(name).exists())
}

/// Completes or abandons a move that has left its intent. The caller has the folder's exclusive lock.
pub(super) async fn settle(folder: &Path) -> anyhow::Result<()> {
    for name in [INTENT_TO_POSTGRES, INTENT_TO_SQLITE] {
        let intent = folder.join(name);
        if !intent.exists() {
            continue;
        }
        let url = location::read_url(&intent)?;
        let settled = match name {
            INTENT_TO_POSTGRES => settle_in_postgres(folder, url).await,
            _ => settle_in_sqlite(folder, url).await,
        };
        settled.context("the move of the database can't be completed")?;
        file::sync_parent_folder(&intent)?;
        fs::remove_file(&intent).with_context(|| format!("cannot delete {}", intent.display()))?;
    }
    Ok(())
}

async fn settle_in_postgres(folder: &Path, url: PostgresUrl) -> anyhow::Result<()> {
    let path = sqlite_path(folder);
    // The file is taken away last.
    if !path.exists() {
        return Ok(());
    }
    let Some(move_id) = committed_move(Location::Sqlite(path.clone())).await? else {
        return Ok(());
    };
    let target = VendorDatabase::connect(Location::Postgres(url.clone()), false).await?;
    let mut transaction = target.write_despite_fence(SERVER_ACTOR).await?;
    open_target(&mut transaction, move_id).await?;
    transaction.commit().await?;
    target.close().await;
    location::write_url(&url_path(folder), &url)?;
    preserve_previous_database(&path).await?;
    file::remove_best_effort(&path);
    Ok(())
}

async fn settle_in_sqlite(folder: &Path, url: PostgresUrl) -> anyhow::Result<()> {
    let Some(move_id) = committed_move(Location::Postgres(url)).await? else { return Ok(()) };
    let arriving = arriving_path(folder);
    if arriving.exists() {
        let mut target = sqlite::open_without_wal(&arriving).await?;
        open_target(&mut target, move_id).await?;
        target.close().await?;
        fs::rename(&arriving, sqlite_path(folder))?;
    }
    file::remove_best_effort(&url_path(folder));
    Ok(())
}

/// Returns the id of the move that has fenced `source`. It waits for the write lock, because the
/// commit of a killed process may still be in flight.
async fn committed_move(source: Location) -> anyhow::Result<Option<String>> {
    let source = VendorDatabase::connect(source, false).await?;
    let fence = fences::find(&mut *source.write_despite_fence(SERVER_ACTOR).await?).await?;
    source.close().await;
    Ok(fence.map(|(_, move_id)| move_id))
}

async fn open_target(target: &mut super::Connection, move_id: String) -> anyhow::Result<()> {
    let is_ours =
        fences::find(target).await?.is_none_or(|fence| fence == (Fence::Arriving, move_id));
    ensure!(is_ours, "another move has used one of the two databases meanwhile");
    fences::remove(target).await
}

fn arriving_path(folder: &Path) -> PathBuf {
    path_with_suffix(&sqlite_path(folder), ".arriving")
}
