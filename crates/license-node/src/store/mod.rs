//! The data access layer of `license-node`: one SQLite database in WAL mode, shared by the vendor's
//! server and the staff's commands. This file opens it, runs the migrations, and begins
//! transactions. The submodules hold the queries.
//!
//! | file | content |
//! |---|---|
//! | `*.sql` | the migrations that create the tables |
//! | [`backup`] | backups and restores |
//! | [`identity`] | detects a database that was copied over another one |
//! | [`sales`] | customers, their installations and orders |
//! | [`serials`] | which entitlements have left this database, and which it has lost |
//! | [`codes`] | activation codes |
//! | [`clusters`], [`flags`] | customers' clusters, their reports and their problems |
//! | [`series`] | the sequences of reports of one cluster, and which of them are billed |
//! | [`usage`], [`statements`] | what clusters have used, and what was billed |
//! | [`events`] | the audit trail and the queue of notices |
//! | [`key_sets`] | the signed lists of the vendor's public keys |
//! | [`unknown_clusters`] | clusters that report without being enrolled |
//! | [`jobs`] | jobs that only one of several server instances runs |
//!
//! Changes that belong together are one transaction, and nothing is cached in memory between two
//! transactions. So several processes may use one database. No table holds private keys or
//! activation codes.
//!
//! Queries that only read take a [`Connection`], so they run in both kinds of transactions. Queries
//! that write take a [`WriteTransaction`], and record the event of their change in it.
//!
//! While no process uses the database, it is one file. After a process was killed, SQLite's
//! write-ahead log remains next to it. If a backup is then copied over the database file, that log
//! would corrupt the backup. [`identity`] detects this case.

pub(crate) mod backup;
pub(crate) mod clusters;
pub(crate) mod codes;
pub(crate) mod events;
pub(crate) mod flags;
mod identity;
pub(crate) mod jobs;
pub(crate) mod key_sets;
pub(crate) mod sales;
pub(crate) mod serials;
pub(crate) mod series;
pub(crate) mod statements;
pub(crate) mod unknown_clusters;
pub(crate) mod usage;

use std::fs::{File, TryLockError};
use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use sqlx::migrate::{Migration, MigrationType, Migrator};
use sqlx::sqlite::{
    SqliteConnectOptions, SqliteJournalMode, SqlitePool, SqlitePoolOptions, SqliteSynchronous,
};
use sqlx::{SqlSafeStr, Sqlite, Transaction};

use crate::file;

pub(crate) type Connection = sqlx::SqliteConnection;
type Row = sqlx::sqlite::SqliteRow;

/// A consistent view of the database. It delays no writer, however long it lasts.
pub(crate) type Snapshot = Transaction<'static, Sqlite>;

/// The actor of changes that the program makes by itself, or because of a report.
pub(crate) const SERVER_ACTOR: &str = "server";

/// A transaction that may write. Other programs can only read until it ends.
pub(crate) struct WriteTransaction {
    transaction: Transaction<'static, Sqlite>,
    /// Who makes the changes, for their events.
    actor: String,
}

impl WriteTransaction {
    pub(crate) async fn commit(self) -> anyhow::Result<()> {
        Ok(self.transaction.commit().await?)
    }
}

impl Deref for WriteTransaction {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        &self.transaction
    }
}

impl DerefMut for WriteTransaction {
    fn deref_mut(&mut self) -> &mut Connection {
        &mut self.transaction
    }
}

#[derive(Clone, Debug)]
pub(crate) struct VendorDatabase {
    writer: SqlitePool,
    readers: SqlitePool,
    path: PathBuf,
    /// Locked while the database is in use, so that `restore` does not replace it.
    _folder_lock: Arc<File>,
}

/// How long to wait while another program writes. Each write takes some milliseconds.
const BUSY_TIMEOUT: Duration = Duration::from_secs(5);
/// One connection, because SQLite allows one writer at a time. Tasks then wait in the pool's queue
/// instead of in SQLite's retry loop.
const WRITERS: u32 = 1;
/// A server's two background tasks leave one connection for reports.
const READERS: u32 = 3;
/// How long to wait in the pool's queue. Even with `BUSY_TIMEOUT` added, this is well below the
/// 30 s timeout of an HTTP request. So if another program locks the database, the transaction fails
/// first, and the server can still tell the cluster to retry.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(15);

impl VendorDatabase {
    /// Creates the database, which must not exist yet.
    pub(crate) async fn create(path: &Path) -> anyhow::Result<Self> {
        if path.exists() {
            bail!("{} exists already: choose another --dir", path.display());
        }
        let folder_lock = lock_folder_shared(path)?;
        // SQLite accepts an empty file, and gives its own files the permissions of the database.
        file::write_new(path, b"", 0o600)?;
        Self::connect(path, folder_lock).await
    }

    /// Opens the database and brings its tables up to date.
    pub(crate) async fn open(path: &Path) -> anyhow::Result<Self> {
        if !path.exists() {
            bail!("{} does not exist: run `license-node init` first", path.display());
        }
        restrict_database_files(path);
        Self::connect(path, lock_folder_shared(path)?).await
    }

    async fn connect(path: &Path, folder_lock: File) -> anyhow::Result<Self> {
        let database_id = identity::check_wal_matches(path)?;
        let options = SqliteConnectOptions::new()
            .filename(path)
            .journal_mode(SqliteJournalMode::Wal)
            .synchronous(SqliteSynchronous::Full)
            .foreign_keys(true)
            .busy_timeout(BUSY_TIMEOUT);
        // A connection is never replaced, because a new one needs a thread and three file
        // descriptors, which may not be available then. The pool's health check is off because a
        // request that is canceled during the check would close the connection.
        let pool = |size| {
            SqlitePoolOptions::new()
                .max_connections(size)
                .acquire_timeout(QUEUE_TIMEOUT)
                .idle_timeout(None)
                .max_lifetime(None)
                .test_before_acquire(false)
        };
        let writer = pool(WRITERS).connect_with(options.clone()).await;
        let writer = writer.with_context(|| format!("{} can't be opened", path.display()))?;
        let migration_result = migrations().run(&writer).await;
        migration_result
            .with_context(|| format!("{} is no database of this program", path.display()))?;
        identity::record_id(path, database_id, &writer).await?;
        let readers = pool(READERS).connect_lazy_with(options.pragma("query_only", "ON"));
        Ok(Self { writer, readers, path: path.to_owned(), _folder_lock: Arc::new(folder_lock) })
    }

    /// Closes the database. If no other program has it open, only the database file remains.
    pub(crate) async fn close(self) {
        self.readers.close().await;
        self.writer.close().await;
    }

    pub(crate) async fn read(&self) -> anyhow::Result<Snapshot> {
        let result = self.readers.begin().await;
        result.with_context(|| format!("{} can't be read", self.path.display()))
    }

    /// Begins a transaction. Nothing else can write until it is committed or dropped.
    pub(crate) async fn write(&self, actor: &str) -> anyhow::Result<WriteTransaction> {
        let result = self.writer.begin_with("BEGIN IMMEDIATE").await;
        let transaction =
            result.with_context(|| format!("{} can't be written", self.path.display()))?;
        Ok(WriteTransaction { transaction, actor: actor.to_owned() })
    }
}

/// Makes the database files accessible only to their owner, because an earlier release may have
/// left them readable by other users. This includes SQLite's side files, such as the write-ahead
/// log, and the old databases that `license-node restore` has kept.
fn restrict_database_files(path: &Path) {
    let database_name = path.file_name().unwrap_or_default().as_encoded_bytes();
    // This is best effort: a folder or an entry that can't be read is skipped.
    let entries = std::fs::read_dir(path.with_file_name(".")).into_iter().flatten().flatten();
    for entry in
        entries.filter(|entry| entry.file_name().as_encoded_bytes().starts_with(database_name))
    {
        file::restrict_to_owner(&entry.path());
    }
    file::restrict_to_owner(&identity::id_file_path(path));
}

/// Takes a shared lock on the folder of the database, until the returned file is closed. A restore
/// needs the exclusive lock, so it can't replace a database that is in use.
fn lock_folder_shared(path: &Path) -> anyhow::Result<File> {
    let folder = file::open_parent_folder(path)?;
    match folder.try_lock_shared() {
        Err(TryLockError::WouldBlock) => {
            bail!("{} is being restored: try again in a minute", path.display())
        }
        // Some network file systems have no locks. There, only the operator can make sure that no
        // database in use is replaced.
        Ok(()) | Err(TryLockError::Error(_)) => Ok(folder),
    }
}

/// Returns the migrations, which make the tables or change them. A released migration never
/// changes, not even in its comments, because each database stores its checksum and rejects
/// another text. A later change needs a further migration.
fn migrations() -> Migrator {
    let steps = [
        ("the tables", include_str!("schema.sql")),
        ("usage by day", include_str!("days.sql")),
        // `absences` is the table of the server's downtimes.
        ("restores and absences", include_str!("restores.sql")),
        ("events, statements and key sets", include_str!("office.sql")),
    ];
    // Each migration runs in a transaction.
    let no_tx = false;
    let migration = |(version, (name, sql)): (i64, (&'static str, &'static str))| {
        Migration::new(version, name.into(), MigrationType::Simple, sql.into_sql_str(), no_tx)
    };
    Migrator::with_migrations((1..).zip(steps).map(migration).collect())
}

/// Converts a number for SQL, which has only signed numbers. A number that is too large becomes the
/// maximum. No real value is so large: in seconds, the maximum is 292 billion years.
pub(crate) fn to_sql_integer(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

/// The inverse of [`to_sql_integer`]. A negative number becomes 0.
pub(crate) fn from_sql_integer(number: i64) -> u64 {
    u64::try_from(number).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Waker};

    use super::*;

    #[tokio::test]
    async fn the_connection_outlasts_idle_times_and_canceled_requests() {
        let temp_dir = tempfile::tempdir().unwrap();
        let store = VendorDatabase::create(&temp_dir.path().join("test.db")).await.unwrap();
        let options = store.writer.options();
        assert_eq!((options.get_idle_timeout(), options.get_max_lifetime()), (None, None));
        // A temporary table exists only in this connection, so it is gone if that is replaced.
        sqlx::query("CREATE TEMP TABLE mark (it)").execute(&store.writer).await.unwrap();
        for _ in 0..20 {
            while store.writer.num_idle() == 0 {
                tokio::task::yield_now().await;
            }
            // Cancels a request: polls `write` once, and drops it.
            drop(
                Box::pin(store.write(SERVER_ACTOR))
                    .as_mut()
                    .poll(&mut Context::from_waker(Waker::noop())),
            );
            sqlx::query("SELECT * FROM mark").execute(&store.writer).await.unwrap();
        }
    }
}
