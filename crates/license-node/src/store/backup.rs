//! Backup and restore of the vendor's SQLite database, for `license-node backup | restore`.
//!
//! Both prepare a temporary file and then rename it. So wherever the program is killed, the backup
//! or the restored database is either complete or absent.
//!
//! A restored database is missing everything that happened after the backup. So a restore voids the
//! unused activation codes (one-time secrets with which clusters enroll). It also skips ahead in
//! the serial numbers of entitlements (signed lists of licenses), so that a new entitlement doesn't
//! reuse the serial of a lost one.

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

/// What the operator must know after a restore.
pub(crate) struct DatabaseRestoreSummary {
    /// Where the replaced database is preserved, if there was one.
    pub(crate) previous_database: Option<PathBuf>,
    /// The order number (`reference`) and time of the newest order in the backup. Later orders are
    /// missing.
    pub(crate) newest_order: Option<(String, Timestamp)>,
    /// The installations (customers' accounts, one for each cluster) whose unused activation code
    /// was voided.
    pub(crate) installations_with_voided_code: Vec<i64>,
}

impl VendorDatabase {
    /// Writes a consistent snapshot of the database to `to`, which must not exist. The file gets
    /// that name only when it is complete.
    pub(crate) async fn back_up(&self, to: &Path) -> anyhow::Result<()> {
        ensure!(!to.exists(), "{} exists already: choose another file", to.display());
        let partial_path = path_with_suffix(to, ".part");
        file::remove_best_effort(&partial_path);
        let copy_result =
            self.copy_to(&partial_path).await.and_then(|()| Ok(fs::rename(&partial_path, to)?));
        copy_result.with_context(|| {
            file::remove_best_effort(&partial_path);
            format!("{} can't be written", to.display())
        })?;
        file::sync_parent_folder(to)
    }

    async fn copy_to(&self, partial_path: &Path) -> anyhow::Result<()> {
        // The file is created here, so that no other user of this machine can read it. SQLite
        // accepts a file that exists if it is empty.
        file::write_new(partial_path, b"", 0o600)?;
        let name = partial_path.to_str().context("the name of the file must be UTF-8")?;
        sqlx::query("VACUUM INTO $1").bind(name).execute(&self.pool).await?;
        let mut copy = open_without_wal(partial_path).await?;
        // A distinct id lets `identity` detect a backup that was copied over the database by hand.
        identity::assign_new_id(&mut copy).await?;
        copy.close().await?;
        Ok(File::open(partial_path)?.sync_all()?)
    }
}

/// Replaces the database at `path` by the backup `from`. The replaced database is preserved under
/// another name.
pub(crate) async fn restore(path: &Path, from: &Path) -> anyhow::Result<DatabaseRestoreSummary> {
    let is_same_file = fs::canonicalize(path)
        .is_ok_and(|canonical| fs::canonicalize(from).ok() == Some(canonical));
    ensure!(!is_same_file, "{} is the database itself: name a backup", from.display());
    // Each `license-node` process that uses the database holds a shared lock on the database's
    // folder. So the exclusive lock is only available if no such process runs.
    let folder = file::open_parent_folder(path)?;
    if let Err(TryLockError::WouldBlock) = folder.try_lock() {
        bail!("{} is in use: stop `license-node serve`, then try again", path.display());
    }
    let staged_path = path_with_suffix(path, ".restoring");
    let staging_result = stage_backup(&staged_path, from).await;
    let (newest_order, installations_with_voided_code) =
        staging_result.inspect_err(|_| remove_with_side_files(&staged_path))?;
    // An administrator may run this, and the server may run as another user.
    let owner = folder.metadata()?;
    chown(&staged_path, Some(owner.uid()), Some(owner.gid()))
        .with_context(|| format!("{} can't be given to its user", staged_path.display()))?;
    let previous_database = preserve_previous_database(path)
        .await
        .inspect_err(|_| remove_with_side_files(&staged_path))?;
    fs::rename(&staged_path, path)
        .with_context(|| format!("{} can't be replaced", path.display()))?;
    file::sync_parent_folder(path)?;
    Ok(DatabaseRestoreSummary { previous_database, newest_order, installations_with_voided_code })
}

/// Copies the backup `from` to `staged_path`, checks it, and prepares it for use. Returns the
/// newest order in it, and the installations that need a new activation code.
async fn stage_backup(
    staged_path: &Path,
    from: &Path,
) -> anyhow::Result<(Option<(String, Timestamp)>, Vec<i64>)> {
    remove_with_side_files(staged_path);
    copy_private(from, staged_path)?;
    // A copy that was made without `license-node backup` may need its write-ahead log.
    let wal_path = path_with_suffix(from, "-wal");
    if wal_path.exists() {
        copy_private(&wal_path, &path_with_suffix(staged_path, "-wal"))?;
    }
    let invalid_backup =
        || format!("{} is no backup of this program, or is damaged", from.display());
    let mut copy = open_without_wal(staged_path).await.with_context(invalid_backup)?;
    let integrity: String = sqlx::query_scalar("PRAGMA integrity_check")
        .fetch_one(&mut copy)
        .await
        .with_context(invalid_backup)?;
    ensure!(integrity == "ok", "{}: {integrity}", invalid_backup());
    // An intact SQLite file may still be the database of another program.
    let count_tables =
        "SELECT count(*) FROM sqlite_master WHERE name IN ('installations', 'orders')";
    let table_count: i64 =
        sqlx::query_scalar(count_tables).fetch_one(&mut copy).await.with_context(invalid_backup)?;
    ensure!(table_count == 2, invalid_backup());
    migrations().run(&mut copy).await.with_context(invalid_backup)?;
    let select_newest = "SELECT reference, placed_at FROM orders ORDER BY id DESC LIMIT 1";
    let newest_row = sqlx::query(select_newest).fetch_optional(&mut copy).await?;
    let newest_order = newest_row.map(|row| {
        let placed_at = Timestamp::from_second(row.try_get("placed_at")?)?;
        anyhow::Ok((row.try_get("reference")?, placed_at))
    });
    let installations_with_voided_code = void_codes_and_skip_serials(&mut copy).await?;
    identity::assign_new_id(&mut copy).await?;
    copy.close().await?;
    File::open(staged_path)?.sync_all()?;
    Ok((newest_order.transpose()?, installations_with_voided_code))
}

/// Protects a restored database against what may have happened after the backup. Returns the
/// installations that had a valid, unused activation code.
///
/// For example, an installation has serial 7 in the backup, and is advanced to 350. The serials 8
/// to 349 are recorded as lost. If its cluster then reports serial 9, the server knows that orders
/// are missing.
async fn void_codes_and_skip_serials(copy: &mut SqliteConnection) -> anyhow::Result<Vec<i64>> {
    let mut transaction = copy.begin().await?;
    // A code that is unused in the backup may have been used since. If it stayed valid, anyone who
    // has stolen it could use it a second time.
    let select_unused =
        "SELECT DISTINCT installation FROM codes WHERE used_by IS NULL AND expires_at > $1";
    let installations_with_voided_code =
        sqlx::query_scalar(select_unused).bind(now_s()).fetch_all(&mut *transaction).await?;
    sqlx::query("DELETE FROM codes WHERE used_by IS NULL").execute(&mut *transaction).await?;
    // The next serials must be above those of lost orders. The jump is random, because the same
    // backup may be restored twice. With a fixed jump, both restores would issue the same serials.
    let skip_serials = "UPDATE installations SET serial = serial + 100 + abs(random() % 1000) \
                   WHERE serial > 0 RETURNING id, serial";
    let select_serials = "SELECT id, serial FROM installations WHERE serial > 0 ORDER BY id";
    let old_serials = sqlx::query(select_serials).fetch_all(&mut *transaction).await?;
    sqlx::query(skip_serials).fetch_all(&mut *transaction).await?;
    for row in old_serials {
        let installation: i64 = row.try_get("id")?;
        let old_serial: i64 = row.try_get("serial")?;
        // The lost serials lie strictly between the old serial (`above`) and the new one (`below`).
        let record_lost_range = "INSERT INTO forgotten_serials (installation, above, below) \
                     SELECT id, $2, serial FROM installations WHERE id = $1";
        sqlx::query(record_lost_range)
            .bind(installation)
            .bind(old_serial)
            .execute(&mut *transaction)
            .await?;
    }
    transaction.commit().await?;
    Ok(installations_with_voided_code)
}

/// Preserves the database at `path` as `PATH.before-TIME-N`, and returns that name. It uses a hard
/// link if possible, so that the database also stays at `path` until it is replaced.
async fn preserve_previous_database(path: &Path) -> anyhow::Result<Option<PathBuf>> {
    if !path.exists() {
        return Ok(None);
    }
    if identity::check_wal_matches(path).is_ok() {
        // Leaving WAL mode checkpoints the write-ahead log into the database file. If that fails
        // because the database is damaged, the loop below preserves the log as a separate file.
        match open_without_wal(path).await {
            Ok(database) => drop(database.close().await),
            // The lock on the folder doesn't detect this case, because only `license-node` uses it.
            Err(error) if is_busy(&error) => bail!(
                "{} is open in another program, such as sqlite3: close it there, then try again",
                path.display()
            ),
            Err(_) => {}
        }
    }
    let timestamp = Timestamp::now().strftime("%Y-%m-%dT%H-%M-%S");
    let candidates =
        (1..).map(|number| path_with_suffix(path, &format!(".before-{timestamp}-{number}")));
    let preserved_path =
        candidates.into_iter().find(|name| !name.exists()).context("no name is free")?;
    for suffix in SIDE_FILES {
        let from = path_with_suffix(path, suffix);
        let to = path_with_suffix(&preserved_path, suffix);
        if from.exists() {
            fs::rename(&from, &to).with_context(|| format!("{} can't be moved", from.display()))?;
        }
    }
    // Not every file system has hard links.
    fs::hard_link(path, &preserved_path)
        .or_else(|_| fs::rename(path, &preserved_path))
        .with_context(|| format!("{} can't be kept", path.display()))?;
    Ok(Some(preserved_path))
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
    let copy_result = copy.and_then(|mut copy| std::io::copy(&mut source, &mut copy));
    copy_result.with_context(|| format!("{} can't be written", to.display()))?;
    Ok(())
}

fn remove_with_side_files(path: &Path) {
    file::remove_best_effort(path);
    for suffix in SIDE_FILES {
        file::remove_best_effort(&path_with_suffix(path, suffix));
    }
}
