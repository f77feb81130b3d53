//! Notices a database that was copied over another one whose write-ahead log is still there. SQLite
//! would apply that log to the copy, and damage it.
//!
//! Each database has a number in its first page, and each backup gets another one. A file beside the
//! database holds the number of the database that was last in use.
//!
//! While this process has a database open, only SQLite may open its file. Closing any descriptor of a
//! file drops all POSIX locks that the process has on it. Other programs would then take the database
//! for unused, and delete its write-ahead log.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use anyhow::bail;
use sqlx::sqlite::SqlitePool;
use sqlx::{AssertSqlSafe, SqliteConnection};

use crate::{file, keys};

/// Where SQLite keeps the number that `PRAGMA user_version` sets: bytes 60 to 63 of the file.
const USER_VERSION_OFFSET: usize = 60;

/// Refuses a database with the write-ahead log of another one. Returns the number in the database's
/// file, if it has one. Call this only before SQLite opens the database.
pub(super) fn check_wal_matches(path: &Path) -> anyhow::Result<Option<u32>> {
    let log = path_with_suffix(path, "-wal");
    let has_log = log.metadata().is_ok_and(|log| log.len() > 0);
    let number = read_database_id(path);
    let is_same = read_recorded_id(path).zip(number).is_none_or(|(noted, number)| number == noted);
    if !has_log || is_same {
        return Ok(number.filter(|number| *number != 0));
    }
    bail!(
        "{} was replaced by a copy, and {} belongs to the database before: copy with `license-node \
         restore FILE`, or delete {} if you don't need what was stored since the copy was made",
        path.display(),
        log.display(),
        log.display()
    );
}

/// Notes the number of the database in use, which [`check_wal_matches`] has `found`. A database without a number
/// gets one first.
pub(super) async fn record_id(
    path: &Path,
    found: Option<u32>,
    pool: &SqlitePool,
) -> anyhow::Result<()> {
    let number = match found {
        Some(number) => Some(number),
        None => assign_id(pool).await?,
    };
    match number.filter(|number| read_recorded_id(path) != Some(*number)) {
        Some(number) => {
            file::replace_with_mode(&id_file_path(path), format!("{number}\n").as_bytes(), 0o600)
        }
        None => Ok(()),
    }
}

/// Returns the new number, or `None` if another program keeps it from reaching the database's file.
async fn assign_id(pool: &SqlitePool) -> anyhow::Result<Option<u32>> {
    sqlx::query(AssertSqlSafe(new_id_statement()?)).execute(pool).await?;
    // Until the write-ahead log is written back, the file has no number.
    let is_busy: bool =
        sqlx::query_scalar("PRAGMA wal_checkpoint(TRUNCATE)").fetch_one(pool).await?;
    let number = sqlx::query_scalar("PRAGMA user_version").fetch_one(pool).await?;
    Ok((!is_busy).then_some(number))
}

/// Gives a copy a number of its own.
pub(super) async fn assign_new_id(copy: &mut SqliteConnection) -> anyhow::Result<()> {
    sqlx::query(AssertSqlSafe(new_id_statement()?)).execute(copy).await?;
    Ok(())
}

fn new_id_statement() -> anyhow::Result<String> {
    let [first, second, third, fourth, ..] = keys::random_bytes()?;
    // SQLite takes a signed number. Zero means that there is none.
    let number = i32::from_be_bytes([first & 0x7f, second, third, fourth]).max(1);
    Ok(format!("PRAGMA user_version = {number}"))
}

/// Returns the number in the database's file, without SQLite, which would read the write-ahead log.
fn read_database_id(path: &Path) -> Option<u32> {
    let mut head = [0; USER_VERSION_OFFSET + 4];
    File::open(path).and_then(|mut file| file.read_exact(&mut head)).ok()?;
    head[USER_VERSION_OFFSET..].try_into().ok().map(u32::from_be_bytes)
}

fn read_recorded_id(path: &Path) -> Option<u32> {
    std::fs::read_to_string(id_file_path(path)).ok()?.trim().parse().ok()
}

pub(super) fn id_file_path(path: &Path) -> PathBuf {
    path.with_extension("identity")
}

/// Returns the path of a file next to a database, such as `license-node.db-wal`.
pub(super) fn path_with_suffix(path: &Path, ending: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(ending);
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
        let home = tempfile::tempdir().unwrap();
        let path = home.path().canonicalize().unwrap().join("test.db");
        let store = VendorDatabase::create(&path).await.unwrap();
        assert!(is_locked(&path));
        store.close().await;
        assert_eq!(read_recorded_id(&path), Some(read_database_id(&path).unwrap()));
        let store = VendorDatabase::open(&path).await.unwrap();
        store.back_up(&home.path().join("backup.db")).await.unwrap();
        assert!(is_locked(&path));
    }

    /// Whether this process has a POSIX lock on the file.
    fn is_locked(path: &Path) -> bool {
        let open = fs::read_dir("/proc/self/fd").unwrap().flatten();
        let mut of_file = open.filter(|it| fs::read_link(it.path()).is_ok_and(|to| to == path));
        of_file.any(|it| {
            let about = Path::new("/proc/self/fdinfo").join(it.file_name());
            fs::read_to_string(about).unwrap().contains("POSIX")
        })
    }
}
