//! Where the database is: the SQLite file in the License Node's folder, or at a PostgreSQL server.

use std::fmt;
use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};

use anyhow::bail;
use rustix::fs::Access;

use super::postgres::PostgresUrl;
use super::transfer::{INTENT_TO_POSTGRES, INTENT_TO_SQLITE};
use crate::file;

const URL_FILE_BYTES_MAX: usize = 16 * 1_024;

#[derive(Clone, Debug)]
pub enum Location {
    Sqlite(PathBuf),
    Postgres(PostgresUrl),
}

impl Location {
    /// Takes the first of: `url`, the URL in the folder's file `database-url`, the SQLite file.
    pub fn resolve(folder: &Path, url: Option<&str>) -> anyhow::Result<Self> {
        let url_path = url_path(folder);
        Ok(match url.filter(|url| !url.is_empty()) {
            Some(url) => Self::Postgres(url.parse()?),
            None if url_path.exists() => Self::Postgres(read_url(&url_path)?),
            None => Self::Sqlite(sqlite_path(folder)),
        })
    }

    /// Whether a database that a command may connect to has its own file of CAs. `target` is that of
    /// a move. A URL that can't be used is reported when it is needed.
    pub fn any_has_own_roots(folder: &Path, url: Option<&str>, target: Option<&str>) -> bool {
        let of_moves =
            [INTENT_TO_POSTGRES, INTENT_TO_SQLITE].map(|name| read_url(&folder.join(name)));
        let mut others = of_moves.into_iter().chain(target.map(str::parse)).flatten();
        matches!(Self::resolve(folder, url), Ok(Self::Postgres(url)) if url.has_own_roots())
            || others.any(|url| url.has_own_roots())
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Sqlite(path) => path.display().fmt(f),
            Self::Postgres(url) => url.fmt(f),
        }
    }
}

pub(super) fn sqlite_path(folder: &Path) -> PathBuf {
    folder.join("license-node.db")
}

pub fn url_path(folder: &Path) -> PathBuf {
    folder.join("database-url")
}

pub(super) fn read_url(path: &Path) -> anyhow::Result<PostgresUrl> {
    file::check_ownership(file::parent_folder(path), &[path], Access::READ_OK)?;
    let url = file::read_text(path, URL_FILE_BYTES_MAX)?.parse();
    url.map_err(|error: anyhow::Error| error.context(path.display().to_string()))
}

/// Writes a URL durably, for the folder's owner only, because it may have a password.
pub(super) fn write_url(path: &Path, url: &PostgresUrl) -> anyhow::Result<()> {
    file::replace_with_mode(path, format!("{}\n", url.with_password()).as_bytes(), 0o600)?;
    file::give_to_folder_owner(path)?;
    file::sync_parent_folder(path)
}

/// Marks the folder's database as in use, until the returned file is closed. With PostgreSQL, a
/// command that needs no keys needs no folder either.
pub(super) fn lock_shared(folder: &Path) -> anyhow::Result<Option<File>> {
    if !folder.exists() {
        return Ok(None);
    }
    let lock = open_folder(folder)?;
    match lock.try_lock_shared() {
        Err(TryLockError::WouldBlock) => bail!(
            "the database of {} is being restored or moved: try again in a minute",
            folder.display()
        ),
        // Some network file systems have no locks. There, only the operator can make sure that no
        // database in use is replaced.
        Ok(()) | Err(TryLockError::Error(_)) => Ok(Some(lock)),
    }
}

/// Fails if another process uses the folder, and keeps others out until the file is closed.
pub(super) fn lock_exclusive(folder: &Path) -> anyhow::Result<File> {
    let lock = open_folder(folder)?;
    if let Err(TryLockError::WouldBlock) = lock.try_lock() {
        bail!("{} is in use: stop `license-node serve`, then try again", folder.display());
    }
    Ok(lock)
}

fn open_folder(folder: &Path) -> anyhow::Result<File> {
    file::check_ownership(folder, &[folder], Access::READ_OK)?;
    file::open_parent_folder(&sqlite_path(folder))
}
