//! Detects a write-ahead log (WAL) that belongs to another SQLite database. Suppose the server
//! crashes and leaves its WAL behind, and an operator then copies a backup over the database file.
//! SQLite would apply the stale WAL to the backup, and corrupt it. `VendorDatabase` runs this check
//! each time before it opens the database.
//!
//! Each database has a random id in its first page (`PRAGMA user_version`), and each backup gets a
//! new one. The `.identity` file next to the database records the id of the database that was last
//! in use. If the two ids differ and a WAL exists, the WAL belongs to another database.
//!
//! While this process has a database open, only SQLite may open its file. Closing any descriptor of
//! a file drops all POSIX locks that the process has on it. Other programs would then consider the
//! database unused, and delete its WAL.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use anyhow::bail;
use sqlx::AssertSqlSafe;

use super::Connection;
use crate::{file, keys};

/// Where SQLite stores the value that `PRAGMA user_version` sets: bytes 60 to 63 of the file.
const USER_VERSION_OFFSET: usize = 60;

/// Fails if the WAL next to the database belongs to another one. Returns the id in the database
/// file, if it has one. Call this only before SQLite opens the database.
pub(super) fn check_wal_matches(path: &Path) -> anyhow::Result<Option<u32>> {
    let wal = path_with_suffix(path, "-wal");
    let has_wal = wal.metadata().is_ok_and(|wal| wal.len() > 0);
    let id = read_database_id(path);
    // If one of the ids can't be read, there is no evidence of a mismatch.
    let ids_match =
        read_recorded_id(path).zip(id).is_none_or(|(recorded_id, id)| id == recorded_id);
    if !has_wal || ids_match {
        return Ok(id.filter(|id| *id != 0));
    }
    bail!(
        "{} was replaced by a copy, and {} belongs to the database before: copy with `license-node \
         restore FILE`, or delete {} if you don't need what was stored since the copy was made",
        path.display(),
        wal.display(),
        wal.display()
    );
}

/// Writes the id of the database in use to the `.identity` file. `existing_id` is the result of
/// [`check_wal_matches`]. A database without an id gets one first.
pub(super) async fn record_id(
    path: &Path,
    existing_id: Option<u32>,
    connection: &mut Connection,
) -> anyhow::Result<()> {
    let id = match existing_id {
        Some(id) => Some(id),
        None => assign_id(connection).await?,
    };
    if let Some(id) = id
        && read_recorded_id(path) != Some(id)
    {
        file::replace_with_mode(&id_file_path(path), format!("{id}\n").as_bytes(), 0o600)?;
        file::give_to_folder_owner(&id_file_path(path))?;
    }
    Ok(())
}

/// Gives the database an id, and returns it. Returns `None` if another program blocks the
/// checkpoint, because the id may then not be in the database file yet.
async fn assign_id(connection: &mut Connection) -> anyhow::Result<Option<u32>> {
    sqlx::query(AssertSqlSafe(new_id_statement()?)).execute(&mut *connection).await?;
    // The id is only in the WAL until a checkpoint writes it to the database file.
    let is_busy: i64 =
        sqlx::query_scalar("PRAGMA wal_checkpoint(TRUNCATE)").fetch_one(&mut *connection).await?;
    let id: i64 = sqlx::query_scalar("PRAGMA user_version").fetch_one(&mut *connection).await?;
    Ok((is_busy == 0).then_some(id.try_into()?))
}

/// Gives a copy of a database its own id.
pub(super) async fn assign_new_id(copy: &mut Connection) -> anyhow::Result<()> {
    sqlx::query(AssertSqlSafe(new_id_statement()?)).execute(copy).await?;
    Ok(())
}

/// Returns the SQL statement that sets a new random id.
fn new_id_statement() -> anyhow::Result<String> {
    let [first, second, third, fourth, ..] = keys::random_bytes()?;
    // The id must be positive: SQLite takes a signed number, and zero means that there is no id.
    let id = i32::from_be_bytes([first & 0x7f, second, third, fourth]).max(1);
    Ok(format!("PRAGMA user_version = {id}"))
}

/// Reads the id directly from the database file, because SQLite would also read the WAL.
fn read_database_id(path: &Path) -> Option<u32> {
    let mut header = [0; USER_VERSION_OFFSET + 4];
    File::open(path).and_then(|mut file| file.read_exact(&mut header)).ok()?;
    header[USER_VERSION_OFFSET..].try_into().ok().map(u32::from_be_bytes)
}

fn read_recorded_id(path: &Path) -> Option<u32> {
    std::fs::read_to_string(id_file_path(path)).ok()?.trim().parse().ok()
}

pub(super) fn id_file_path(path: &Path) -> PathBuf {
    path.with_extension("identity")
}

/// Returns the path of a file next to a database, such as `license-node.db-wal`.
pub(super) fn path_with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::store::VendorDatabase;

    /// Without the lock, a query with `sqlite3` deletes the write-ahead log of a running server.
    #[tokio::test]
    async fn a_new_or_existing_database_stays_locked_while_it_is_open_and_backed_up() {
        let temp_dir = tempfile::tempdir().unwrap();
        let path = temp_dir.path().canonicalize().unwrap().join("license-node.db");
        let store = VendorDatabase::create(temp_dir.path(), None).await.unwrap();
        assert!(is_locked(&path));
        store.close().await;
        assert_eq!(read_recorded_id(&path), Some(read_database_id(&path).unwrap()));
        let store = VendorDatabase::open(temp_dir.path(), None).await.unwrap();
        store.back_up(&temp_dir.path().join("backup.db")).await.unwrap();
        assert!(is_locked(&path));
    }

    /// Whether this process has a POSIX lock on the file.
    fn is_locked(path: &Path) -> bool {
        let descriptors = fs::read_dir("/proc/self/fd").unwrap().flatten();
        let mut descriptors_of_file =
            descriptors.filter(|fd| fs::read_link(fd.path()).is_ok_and(|target| target == path));
        descriptors_of_file.any(|fd| {
            let info_path = Path::new("/proc/self/fdinfo").join(fd.file_name());
            fs::read_to_string(info_path).unwrap().contains("POSIX")
        })
    }
}
