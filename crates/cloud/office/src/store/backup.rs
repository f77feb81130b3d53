//! Backup and restore of the vendor's database. A backup is a SQLite file, also for PostgreSQL.
//!
//! Both prepare a temporary file and then rename it, or copy it in one transaction.
//! So wherever the program is killed, the backup
//! or the restored database is either complete or absent.
//!
//! A restored database is missing everything that happened after the backup. So a restore voids the
//! unused activation codes, except for spare codes. It also skips ahead in
//! the serial numbers of entitlements (signed lists of licenses), so that a new entitlement doesn't
//! reuse the serial of a lost one.

use std::fs::{self, File, OpenOptions};
use std::io::{self, IsTerminal as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use jiff::Timestamp;
use sha2::{Digest as _, Sha256};
use sqlx::Connection as _;

use super::copy::copy_all;
use super::identity::{self, path_with_suffix};
use super::location::{self, Location, sqlite_path};
use super::sqlite::{self, open_without_wal};
use super::{
    Connection, VendorDatabase, WriteTransaction, codes, events, fences, key_sets, migrations,
    serials, statements, suspension, transfer,
};
use crate::calendar::{Month, timestamp};
use crate::event::Activity;
use crate::{file, vault};

/// The files that SQLite keeps next to a database.
const SIDE_FILES: [&str; 3] = ["-wal", "-shm", "-journal"];

/// What the operator must know after a restore.
pub struct DatabaseRestoreSummary {
    /// Where the replaced database is preserved, if there was one.
    pub previous_database: Option<PathBuf>,
    /// The order number (`reference`) and time of the newest order in the backup. Later orders are
    /// missing.
    pub newest_order: Option<(String, Timestamp)>,
    pub newest_statement: Option<Month>,
    /// See [`suspension`].
    pub is_suspended: bool,
    /// The installations (customers' accounts, one for each cluster) whose unused activation code
    /// was voided.
    pub installations_with_voided_code: Vec<i64>,
    /// Whether the folder `keys` belongs to another License Node than the backup.
    pub has_other_root: bool,
}

impl VendorDatabase {
    /// Writes a consistent snapshot of the database to a new file, or to today's file in a
    /// folder. Returns the file.
    pub async fn back_up(&self, to: &Path) -> anyhow::Result<PathBuf> {
        if to.is_dir() {
            let day = Timestamp::now().strftime("day-%d").to_string();
            let path = to.join(format!("{day}-{}.db", self.backup_id().await?));
            self.write_backup(&path).await?;
            file::give_to_folder_owner(&path)?;
            add_second_name(&path, &to.join(format!("{day}.db")))?;
            return Ok(path);
        }
        ensure!(!to.exists(), "{} exists already: choose another file", to.display());
        self.write_backup(to).await?;
        Ok(to.to_owned())
    }

    /// Writes a backup to a pipe or standard output. SQLite needs a file for it, in `scratch_folder`.
    pub async fn stream_backup(&self, to: &Path, scratch_folder: &Path) -> anyhow::Result<()> {
        let is_screen = leasehold_host::is_standard_output(to) && io::stdout().is_terminal();
        ensure!(!is_screen, "a backup is no text: name a file, or add a pipe");
        let path = scratch_folder.join(format!("backup-{}.db", std::process::id()));
        self.write_backup(&path).await?;
        let mut backup = File::open(&path)?;
        fs::remove_file(path)?;
        let mut stream = leasehold_host::open_stream(to)?;
        let result = io::copy(&mut backup, &mut stream).and_then(|_| stream.flush());
        result.with_context(|| format!("{} can't be written", to.display()))
    }

    /// The id in a name such as `day-07-5f3a9c1e.db`.
    ///
    /// It comes from the first event. So it survives moves and restores, but differs in a
    /// newly created database, even with the same keys. A database from before version 0.3
    /// may have customers, but no event yet.
    async fn backup_id(&self) -> anyhow::Result<String> {
        let query = sqlx::query_scalar(
            "SELECT coalesce((SELECT key || happened_at FROM events ORDER BY number LIMIT 1), \
             (SELECT name FROM customers ORDER BY id LIMIT 1), '')",
        );
        let origin: String = query.fetch_one(&mut *self.read().await?).await?;
        Ok(hex::encode(&Sha256::digest(origin)[..4]))
    }

    /// The file gets the name `to` only when it is complete.
    async fn write_backup(&self, to: &Path) -> anyhow::Result<()> {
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
        if let Location::Postgres(_) = self.location {
            return export_to_file(&mut *self.read().await?, partial_path).await.map(drop);
        }
        // The file is created here, so that no other user of this machine can read it. SQLite
        // accepts a file that exists if it is empty.
        file::write_new(partial_path, b"", 0o600)?;
        let name = partial_path.to_str().context("the name of the file must be UTF-8")?;
        sqlx::query("VACUUM INTO $1").bind(name).execute(&self.writer).await?;
        let mut copy = open_without_wal(partial_path).await?;
        // A distinct id lets `identity` detect a backup that was copied over the database by hand.
        identity::assign_new_id(&mut copy).await?;
        copy.close().await?;
        Ok(File::open(partial_path)?.sync_all()?)
    }
}

/// Writes the content of PostgreSQL to a new SQLite file, and returns the number of rows.
pub(super) async fn export_to_file(source: &mut Connection, path: &Path) -> anyhow::Result<u64> {
    remove_with_side_files(path);
    file::write_new(path, b"", 0o600)?;
    let mut copy = open_without_wal(path).await?;
    migrations::run(&mut copy).await?;
    identity::assign_new_id(&mut copy).await?;
    let mut transaction = copy.begin().await?;
    let rows = copy_all(source, &mut transaction).await?;
    transaction.commit().await?;
    copy.close().await?;
    Ok(rows)
}

/// Replaces the database by the backup `from`. The replaced data is preserved in `folder`.
pub async fn restore(
    folder: &Path,
    url: Option<&str>,
    keys_folder: &Path,
    from: &Path,
    actor: &str,
) -> anyhow::Result<DatabaseRestoreSummary> {
    let _lock = location::lock_exclusive(folder)?;
    transfer::settle(folder).await?;
    let location = Location::resolve(folder, url)?;
    let path = sqlite_path(folder);
    let is_same_file = fs::canonicalize(&path)
        .is_ok_and(|canonical| fs::canonicalize(from).ok() == Some(canonical));
    ensure!(!is_same_file, "{} is the database itself: name a backup", from.display());
    if let Location::Postgres(url) = &location {
        url.check_no_server_runs().await?;
    }
    let staged_path = path_with_suffix(&path, ".restoring");
    let restored = async {
        let summary = stage_backup(&staged_path, &location, keys_folder, from, actor).await?;
        // After a needless `init`, there is nothing to lose, and the right keys may follow.
        ensure!(
            !(summary.has_other_root && has_customers(&location).await.unwrap_or(false)),
            "{} is the backup of another License Node, with another root key than {}: choose \
             another file. To replace this License Node and its customers, first move its keys \
             away, and copy the backup's keys there",
            from.display(),
            keys_folder.display()
        );
        let previous_database = match location {
            Location::Sqlite(_) => replace_file(&path, &staged_path).await?,
            Location::Postgres(_) => replace_tables(location, &path, &staged_path, actor).await?,
        };
        Ok(DatabaseRestoreSummary { previous_database, ..summary })
    };
    let summary = restored.await;
    remove_with_side_files(&staged_path);
    summary
}

/// Makes `name` a hard link to a backup, for scripts that don't know the id. Some network file systems
/// need a copy.
fn add_second_name(backup: &Path, name: &Path) -> anyhow::Result<()> {
    let partial_path = path_with_suffix(name, ".part");
    file::remove_best_effort(&partial_path);
    fs::hard_link(backup, &partial_path)
        .or_else(|_| fs::copy(backup, &partial_path).map(drop))
        .and_then(|()| fs::rename(&partial_path, name))
        .with_context(|| format!("{} can't be written", name.display()))
}

/// Fails if the database is lost or damaged.
async fn has_customers(location: &Location) -> anyhow::Result<bool> {
    let database = VendorDatabase::connect(location.clone(), false).await?;
    let query = sqlx::query("SELECT id FROM customers LIMIT 1");
    let customer = query.fetch_optional(&database.writer).await;
    database.close().await;
    Ok(customer?.is_some())
}

/// Returns where the replaced database is preserved.
async fn replace_file(path: &Path, staged_path: &Path) -> anyhow::Result<Option<PathBuf>> {
    file::give_to_folder_owner(staged_path)?;
    let previous_database = preserve_previous_database(path).await?;
    fs::rename(staged_path, path)
        .with_context(|| format!("{} can't be replaced", path.display()))?;
    file::sync_parent_folder(path)?;
    Ok(previous_database)
}

/// Like [`replace_file`], for PostgreSQL. The replaced data is preserved next to `path`.
async fn replace_tables(
    location: Location,
    path: &Path,
    staged_path: &Path,
    actor: &str,
) -> anyhow::Result<Option<PathBuf>> {
    let database = VendorDatabase::connect(location, true).await?;
    let previous_database = database.has_data().await?.then(|| preserved_path(path)).transpose()?;
    let mut transaction = database.write(actor).await?;
    if let Some(previous_database) = &previous_database {
        let partial_path = path_with_suffix(path, ".part");
        export_to_file(&mut transaction, &partial_path).await?;
        file::give_to_folder_owner(&partial_path)?;
        fs::rename(partial_path, previous_database)?;
        file::sync_parent_folder(path)?;
    }
    let mut staged = open_without_wal(staged_path).await?;
    copy_all(&mut staged, &mut transaction).await?;
    staged.close().await?;
    transaction.commit().await?;
    database.close().await;
    Ok(previous_database)
}

/// Copies the backup `from` to `staged_path`, checks it, and prepares it for use.
async fn stage_backup(
    staged_path: &Path,
    replaced: &Location,
    keys_folder: &Path,
    from: &Path,
    actor: &str,
) -> anyhow::Result<DatabaseRestoreSummary> {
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
    migrations::run(&mut copy).await.with_context(invalid_backup)?;
    let has_other_root = vault::has_other_root(keys_folder, &key_sets::all(&mut copy).await?);
    // The file that a move has left behind is a backup, too.
    fences::remove(&mut copy).await?;
    identity::assign_new_id(&mut copy).await?;
    copy.close().await?;

    let pool = sqlite::pool_options(1).connect_lazy_with(sqlite::options(staged_path)?);
    let begin = async || {
        anyhow::Ok(WriteTransaction {
            summaries: Vec::new(),
            trail: None,
            transaction: pool.begin().await?,
            actor: actor.into(),
        })
    };
    let is_carried_over = suspension::carry_over(replaced, begin().await?).await.is_ok();
    let mut transaction = begin().await?;
    if !is_carried_over {
        suspension::begin(&mut transaction).await?;
    }
    let summary = prepare_for_lost_changes(transaction).await;
    pool.close().await;
    File::open(staged_path)?.sync_all()?;
    Ok(DatabaseRestoreSummary { has_other_root, ..summary? })
}

/// Protects a restored database against what may have happened after the backup.
pub async fn prepare_for_lost_changes(
    mut transaction: WriteTransaction,
) -> anyhow::Result<DatabaseRestoreSummary> {
    events::record(&mut transaction, None, &Activity::DatabaseRestored {}).await?;
    let summary = protect_against_lost_changes(&mut transaction).await?;
    transaction.commit().await?;
    Ok(summary)
}

/// Call this just after the event that names the cause.
pub(super) async fn protect_against_lost_changes(
    transaction: &mut WriteTransaction,
) -> anyhow::Result<DatabaseRestoreSummary> {
    super::lineage::skip_numbers(transaction).await?;
    let query = sqlx::query_as("SELECT reference, placed_at FROM orders ORDER BY id DESC LIMIT 1");
    let newest_order: Option<(String, i64)> = query.fetch_optional(&mut **transaction).await?;
    let summary = DatabaseRestoreSummary {
        previous_database: None,
        has_other_root: false,
        newest_order: newest_order.map(|(reference, at)| (reference, timestamp(at))),
        newest_statement: statements::newest_month(transaction).await?,
        is_suspended: suspension::is_suspended(transaction).await?,
        // A code that is unused in the backup may have been used since. If it stayed valid, anyone
        // who has stolen it could use it a second time.
        installations_with_voided_code: codes::void_ordinary(transaction).await?,
    };
    serials::skip_ahead(transaction).await?;
    super::people::end_all_sign_ins(transaction).await?;

    Ok(summary)
}

/// Preserves the database at `path` as `PATH.before-TIME-N`, and returns that name. It uses a hard
/// link if possible, so that the database also stays at `path` until it is replaced.
pub(super) async fn preserve_previous_database(path: &Path) -> anyhow::Result<Option<PathBuf>> {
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
    let preserved_path = preserved_path(path)?;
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

fn preserved_path(path: &Path) -> anyhow::Result<PathBuf> {
    let timestamp = Timestamp::now().strftime("%Y-%m-%dT%H-%M-%S");
    let mut names =
        (1..).map(|number| path_with_suffix(path, &format!(".before-{timestamp}-{number}")));
    names.find(|name| !name.exists()).context("no name is free")
}

/// Whether SQLite has failed because another program has locked the database.
fn is_busy(error: &anyhow::Error) -> bool {
    const SQLITE_BUSY: &str = "5";
    let error = error.downcast_ref().and_then(sqlx::Error::as_database_error);
    error.and_then(|error| error.code()).is_some_and(|code| code == SQLITE_BUSY)
}

/// Copies a file so that no other user of this machine can read the copy.
fn copy_private(from: &Path, to: &Path) -> anyhow::Result<()> {
    let mut source = leasehold_host::open_input(from)
        .with_context(|| format!("{} can't be read", from.display()))?;
    let copy = OpenOptions::new().write(true).create_new(true).mode(0o600).open(to);
    let copy_result = copy.and_then(|mut copy| io::copy(&mut source, &mut copy));
    copy_result.with_context(|| format!("{} can't be written", to.display()))?;
    Ok(())
}

fn remove_with_side_files(path: &Path) {
    file::remove_best_effort(path);
    for suffix in SIDE_FILES {
        file::remove_best_effort(&path_with_suffix(path, suffix));
    }
}
