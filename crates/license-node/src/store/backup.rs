//! Copies the database to a file, and replaces it by such a copy.
//!
//! Wherever the program is killed, the copy or the replacement is complete, or there is none. A restored
//! database lacks everything after the backup. So activation codes from before the restore stop
//! working, and new entitlements get serials that no forgotten one has.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, chown};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use jiff::Timestamp;
use sqlx::sqlite::{SqliteConnectOptions, SqliteJournalMode, SqliteSynchronous};
use sqlx::{Connection as _, Row, SqliteConnection};

use super::identity::{self, path_with_suffix};
use super::{VendorDatabase, migrations, now_s};
use crate::file;

/// The files that SQLite keeps next to a database.
const SIDE_FILES: [&str; 3] = ["-wal", "-shm", "-journal"];

/// What the person who restores a database must know.
pub(crate) struct DatabaseRestoreSummary {
    /// Where the database of before is kept, if there was one.
    pub(crate) previous_database: Option<PathBuf>,
    /// The newest order in the backup, and when it was placed. Later ones are missing.
    pub(crate) newest_order: Option<(String, Timestamp)>,
    /// The installations whose unused activation code is void.
    pub(crate) installations_with_voided_code: Vec<i64>,
}

impl VendorDatabase {
    /// Copies the database as it is now to a file that must not exist. The file has its name only
    /// when it is complete.
    pub(crate) async fn back_up(&self, to: &Path) -> anyhow::Result<()> {
        ensure!(!to.exists(), "{} exists already: choose another file", to.display());
        let part = path_with_suffix(to, ".part");
        file::remove_best_effort(&part);
        let copied = self.copy_to(&part).await.and_then(|()| Ok(fs::rename(&part, to)?));
        copied.with_context(|| {
            file::remove_best_effort(&part);
            format!("{} can't be written", to.display())
        })?;
        file::sync_parent_folder(to)
    }

    async fn copy_to(&self, part: &Path) -> anyhow::Result<()> {
        // The file is created here, so that no other user of this machine can read it. SQLite
        // accepts a file that exists if it is empty.
        file::write_new(part, b"", 0o600)?;
        let name = part.to_str().context("the name of the file must be UTF-8")?;
        sqlx::query("VACUUM INTO $1").bind(name).execute(&self.pool).await?;
        let mut copy = open_without_wal(part).await?;
        identity::assign_new_id(&mut copy).await?;
        copy.close().await?;
        Ok(File::open(part)?.sync_all()?)
    }
}

/// Replaces the database at `path` by the backup `from`. The database of before is kept.
pub(crate) async fn restore(path: &Path, from: &Path) -> anyhow::Result<DatabaseRestoreSummary> {
    let is_same = fs::canonicalize(path).is_ok_and(|it| fs::canonicalize(from).ok() == Some(it));
    ensure!(!is_same, "{} is the database itself: name a backup", from.display());
    let folder = file::open_parent_folder(path)?;
    if let Err(TryLockError::WouldBlock) = folder.try_lock() {
        bail!("{} is in use: stop `license-node serve`, then try again", path.display());
    }
    let fresh = path_with_suffix(path, ".restoring");
    let prepared = stage_backup(&fresh, from).await;
    let (newest_order, without_code) = prepared.inspect_err(|_| remove_with_side_files(&fresh))?;
    // An administrator may run this, and the server may run as another user.
    let owner = folder.metadata()?;
    chown(&fresh, Some(owner.uid()), Some(owner.gid()))
        .with_context(|| format!("{} can't be given to its user", fresh.display()))?;
    let former =
        preserve_previous_database(path).await.inspect_err(|_| remove_with_side_files(&fresh))?;
    fs::rename(&fresh, path).with_context(|| format!("{} can't be replaced", path.display()))?;
    file::sync_parent_folder(path)?;
    Ok(DatabaseRestoreSummary {
        previous_database: former,
        newest_order,
        installations_with_voided_code: without_code,
    })
}

/// Copies the backup `from` to `fresh`, checks it, and prepares it for use. Returns the newest order
/// in it, and the installations that need a new activation code.
async fn stage_backup(
    fresh: &Path,
    from: &Path,
) -> anyhow::Result<(Option<(String, Timestamp)>, Vec<i64>)> {
    remove_with_side_files(fresh);
    copy_private(from, fresh)?;
    // A copy that was made without `license-node backup` may need its write-ahead log.
    let log = path_with_suffix(from, "-wal");
    if log.exists() {
        copy_private(&log, &path_with_suffix(fresh, "-wal"))?;
    }
    let no_backup = || format!("{} is no backup of this program, or is damaged", from.display());
    let mut copy = open_without_wal(fresh).await.with_context(no_backup)?;
    let checked: String = sqlx::query_scalar("PRAGMA integrity_check")
        .fetch_one(&mut copy)
        .await
        .with_context(no_backup)?;
    ensure!(checked == "ok", "{}: {checked}", no_backup());
    let tables = "SELECT count(*) FROM sqlite_master WHERE name IN ('installations', 'orders')";
    let tables: i64 =
        sqlx::query_scalar(tables).fetch_one(&mut copy).await.with_context(no_backup)?;
    ensure!(tables == 2, no_backup());
    migrations().run(&mut copy).await.with_context(no_backup)?;
    let newest = "SELECT reference, placed_at FROM orders ORDER BY id DESC LIMIT 1";
    let newest = sqlx::query(newest).fetch_optional(&mut copy).await?;
    let newest = newest.map(|row| {
        let placed_at = Timestamp::from_second(row.try_get("placed_at")?)?;
        anyhow::Ok((row.try_get("reference")?, placed_at))
    });
    let without_code = void_codes_and_skip_serials(&mut copy).await?;
    identity::assign_new_id(&mut copy).await?;
    copy.close().await?;
    File::open(fresh)?.sync_all()?;
    Ok((newest.transpose()?, without_code))
}

/// Prepares a restored database for what it has forgotten. Returns the installations that had an
/// unused activation code.
async fn void_codes_and_skip_serials(copy: &mut SqliteConnection) -> anyhow::Result<Vec<i64>> {
    let mut transaction = copy.begin().await?;
    // After the backup, a cluster may have used its code. A thief of that code could use it again.
    let unused =
        "SELECT DISTINCT installation FROM codes WHERE used_by IS NULL AND expires_at > $1";
    let without_code =
        sqlx::query_scalar(unused).bind(now_s()).fetch_all(&mut *transaction).await?;
    sqlx::query("DELETE FROM codes WHERE used_by IS NULL").execute(&mut *transaction).await?;
    // The next serials are above those of forgotten orders. How far is random, because the same
    // backup may be restored again.
    let skipped = "UPDATE installations SET serial = serial + 100 + abs(random() % 1000) \
                   WHERE serial > 0 RETURNING id, serial";
    let before = "SELECT id, serial FROM installations WHERE serial > 0 ORDER BY id";
    let before = sqlx::query(before).fetch_all(&mut *transaction).await?;
    sqlx::query(skipped).fetch_all(&mut *transaction).await?;
    for row in before {
        let (installation, above): (i64, i64) = (row.try_get("id")?, row.try_get("serial")?);
        let noted = "INSERT INTO forgotten_serials (installation, above, below) \
                     SELECT id, $2, serial FROM installations WHERE id = $1";
        sqlx::query(noted).bind(installation).bind(above).execute(&mut *transaction).await?;
    }
    transaction.commit().await?;
    Ok(without_code)
}

/// Keeps the database of before under another name. It also stays in its place until it is
/// replaced.
async fn preserve_previous_database(path: &Path) -> anyhow::Result<Option<PathBuf>> {
    if !path.exists() {
        return Ok(None);
    }
    if identity::check_wal_matches(path).is_ok() {
        // This writes the write-ahead log back. If the database is damaged, the log is kept beside
        // it.
        match open_without_wal(path).await {
            Ok(database) => drop(database.close().await),
            // Programs other than this one don't lock the folder.
            Err(error) if is_busy(&error) => bail!(
                "{} is open in another program, such as sqlite3: close it there, then try again",
                path.display()
            ),
            Err(_) => {}
        }
    }
    let at = Timestamp::now().strftime("%Y-%m-%dT%H-%M-%S");
    let names = (1..).map(|number| path_with_suffix(path, &format!(".before-{at}-{number}")));
    let former = names.into_iter().find(|name| !name.exists()).context("no name is free")?;
    for ending in SIDE_FILES {
        let (from, to) = (path_with_suffix(path, ending), path_with_suffix(&former, ending));
        if from.exists() {
            fs::rename(&from, &to).with_context(|| format!("{} can't be moved", from.display()))?;
        }
    }
    // Not every file system has hard links.
    fs::hard_link(path, &former)
        .or_else(|_| fs::rename(path, &former))
        .with_context(|| format!("{} can't be kept", path.display()))?;
    Ok(Some(former))
}

/// Whether SQLite has failed because another program has locked the database.
fn is_busy(error: &anyhow::Error) -> bool {
    const SQLITE_BUSY: &str = "5";
    let error = error.downcast_ref().and_then(sqlx::Error::as_database_error);
    error.and_then(|error| error.code()).is_some_and(|code| code == SQLITE_BUSY)
}

/// Opens a database without a write-ahead log, so that it is one file.
async fn open_without_wal(path: &Path) -> anyhow::Result<SqliteConnection> {
    let options = SqliteConnectOptions::new()
        .filename(path)
        .journal_mode(SqliteJournalMode::Delete)
        .synchronous(SqliteSynchronous::Extra);
    Ok(SqliteConnection::connect_with(&options).await?)
}

/// Copies a file so that no other user of this machine can read the copy.
fn copy_private(from: &Path, to: &Path) -> anyhow::Result<()> {
    let mut source =
        File::open(from).with_context(|| format!("{} can't be read", from.display()))?;
    let copy = OpenOptions::new().write(true).create_new(true).mode(0o600).open(to);
    let copied = copy.and_then(|mut copy| std::io::copy(&mut source, &mut copy));
    copied.with_context(|| format!("{} can't be written", to.display()))?;
    Ok(())
}

fn remove_with_side_files(path: &Path) {
    file::remove_best_effort(path);
    for ending in SIDE_FILES {
        file::remove_best_effort(&path_with_suffix(path, ending));
    }
}
