//! The data access layer of `license-node`: one database, shared by the vendor's servers and the
//! staff's commands. This file opens it and begins transactions. The submodules hold the queries,
//! which run on SQLite and PostgreSQL alike, and so use only `i64`, text and bytes.
//!
//! | file | content |
//! |---|---|
//! | [`location`], `sqlite`, `postgres` | where the database is, and how to connect |
//! | `migrations`, `*.sql` | the tables |
//! | [`backup`], [`transfer`], `copy`, `fences` | backups, restores and moves |
//! | [`suspension`] | revocations and closed months that a restore would undo |
//! | `identity` | detects a database that was copied over another one |
//! | `lineage` | detects a promoted replica, and skips the numbers of lost rows |
//! | `owners` | moves of installations between customers |
//! | [`sales`] | customers, their installations and orders |
//! | `serials` | which entitlements have left this database, and which it has lost |
//! | [`codes`] | activation codes |
//! | [`clusters`], [`flags`] | customers' clusters and their problems |
//! | `reports` | the archive of reports and replies |
//! | [`series`] | the sequences of reports of one cluster, and which of them are billed |
//! | [`usage`], [`statements`] | what clusters have used, and what was billed |
//! | [`events`] | the audit trail and the queue of notices |
//! | [`key_sets`] | the signed lists of the vendor's public keys |
//! | [`unknown_clusters`] | clusters that report without being enrolled |
//! | [`people`], [`search`] | who may use the pages, and the lists on them |
//! | [`jobs`] | jobs that only one of several server instances runs |
//!
//! Changes that belong together are one transaction, and nothing is cached in memory between two
//! transactions. So several processes may use one database. No table holds private keys or
//! activation codes.
//!
//! Queries that only read take a [`Connection`], so they run in both kinds of transactions. Queries
//! that write take a [`WriteTransaction`], and record the event of their change in it.

pub mod backup;
pub mod clusters;
pub mod codes;
mod copy;
pub(crate) mod deliveries;
pub mod events;
mod fences;
pub mod flags;
mod identity;
pub mod jobs;
pub mod key_sets;
mod lineage;
pub mod location;
mod migrations;
pub(crate) mod names;
pub(crate) mod owners;
pub mod people;
mod postgres;
mod postgres_tls;
pub(crate) mod reports;
pub mod sales;
pub mod search;
pub(crate) mod serials;
pub mod series;
pub(crate) mod set_usage;
mod sqlite;
pub mod statements;
pub mod suspension;
pub mod tokens;
pub mod transfer;
pub mod unknown_clusters;
pub mod usage;

use std::fs::File;
use std::ops::{Deref, DerefMut};
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, ensure};
use sqlx::{Any, AnyPool, Transaction};

use self::location::Location;
use crate::file;

pub type Connection = sqlx::AnyConnection;
type Row = sqlx::any::AnyRow;

/// A consistent view of the database. It delays no writer, however long it lasts.
pub(crate) type Snapshot = Transaction<'static, Any>;

/// The actor of changes that the program makes by itself, or because of a report.
pub const SERVER_ACTOR: &str = "server";

/// A transaction that may write. Other programs can only read until it ends.
pub struct WriteTransaction {
    transaction: Transaction<'static, Any>,
    /// Who makes the changes, for their events.
    actor: String,
    /// The summaries of this transaction's events.
    summaries: Vec<String>,
    trail: Option<Arc<ChangeTrail>>,
}

impl WriteTransaction {
    /// In a dry run, this rolls back.
    pub async fn commit(self) -> anyhow::Result<()> {
        let Some(trail) = self.trail else { return Ok(self.transaction.commit().await?) };
        if trail.is_dry_run {
            self.transaction.rollback().await?;
        } else {
            self.transaction.commit().await?;
        }
        if self.actor != SERVER_ACTOR {
            trail.summaries.lock().unwrap_or_else(PoisonError::into_inner).extend(self.summaries);
        }
        Ok(())
    }
}

/// What one command has changed, or would change. Each change has an event, so no event means no change.
#[derive(Debug, Default)]
pub struct ChangeTrail {
    pub is_dry_run: bool,
    summaries: Mutex<Vec<String>>,
}

impl ChangeTrail {
    #[must_use]
    pub fn new(is_dry_run: bool) -> Self {
        Self { is_dry_run, summaries: Mutex::default() }
    }

    #[must_use]
    pub fn summaries(&self) -> Vec<String> {
        self.summaries.lock().unwrap_or_else(PoisonError::into_inner).clone()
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
pub struct VendorDatabase {
    /// One connection, because there is one write lock. Tasks wait for it in the pool's queue.
    writer: AnyPool,
    readers: AnyPool,
    location: Location,
    /// Locked while the database is in use, so that `restore` and `move` don't replace it.
    _folder_lock: Option<Arc<File>>,
    /// PostgreSQL has refused to tell its timeline. It would log each further attempt.
    hides_timeline: Arc<AtomicBool>,
    /// Only a command has one.
    pub trail: Option<Arc<ChangeTrail>>,
}

/// A server's three background tasks leave one of these for reports.
const READERS: u32 = 4;
/// See [`with_deadline`]. It is below the 30 s of an HTTP request, so that the server can still
/// tell the sender to retry.
const DEADLINE: Duration = Duration::from_secs(22);

impl VendorDatabase {
    /// Opens the database that [`Location::resolve`] names, and brings its tables up to date.
    pub async fn open(folder: &Path, url: Option<&str>) -> anyhow::Result<Self> {
        let (location, _folder_lock) = locate(folder, url).await?;
        Ok(Self { _folder_lock, ..Self::connect_in_service(location).await? })
    }

    /// Like [`Self::open`], but creates the SQLite file and the tables if they are missing.
    pub async fn create(folder: &Path, url: Option<&str>) -> anyhow::Result<Self> {
        let (location, _folder_lock) = locate(folder, url).await?;
        let database = Self { _folder_lock, ..Self::connect(location, true).await? };
        database.check_in_service().await?;
        Ok(database)
    }

    async fn connect_in_service(location: Location) -> anyhow::Result<Self> {
        let database = Self::connect(location, false).await?;
        database.check_in_service().await?;
        // A move that was killed early leaves empty tables behind.
        let is_ready =
            matches!(database.location, Location::Sqlite(_)) || database.has_data().await?;
        ensure!(is_ready, "{} is empty: {FILL_ADVICE}", database.location);
        Ok(database)
    }

    async fn connect(location: Location, may_create: bool) -> anyhow::Result<Self> {
        let (writer, readers) = match &location {
            Location::Sqlite(path) => {
                if !path.exists() {
                    ensure!(
                        may_create,
                        "{location} does not exist: run `license-node init` first, or `restore` if it is lost"
                    );
                    // SQLite accepts an empty file, and gives its own files the same mode and owner.
                    file::write_new(path, b"", 0o600)?;
                    file::give_to_folder_owner(path)?;
                }
                (sqlite::open_writer(path).await?, sqlite::readers(path, READERS)?)
            }
            Location::Postgres(url) => {
                ensure!(url.migrate(may_create).await?, "{url} is empty: {FILL_ADVICE}");
                (url.pool(1), url.pool(READERS))
            }
        };
        Ok(Self {
            writer,
            readers,
            location,
            _folder_lock: None,
            hides_timeline: Arc::default(),
            trail: None,
        })
    }

    /// Closes the database. If no other program has a SQLite file open, only that file remains.
    pub async fn close(self) {
        self.readers.close().await;
        self.writer.close().await;
    }

    /// Returns the same database with read connections of its own, so that long lists can't take
    /// those that reports need.
    pub fn with_own_readers(&self) -> Self {
        let options = self.readers.connect_options().as_ref().clone();
        Self { readers: self.readers.options().clone().connect_lazy_with(options), ..self.clone() }
    }

    pub fn location(&self) -> &Location {
        &self.location
    }

    pub async fn has_data(&self) -> anyhow::Result<bool> {
        let query =
            sqlx::query("SELECT version FROM key_sets UNION ALL SELECT id FROM customers LIMIT 1");
        Ok(query.fetch_optional(&mut *self.read().await?).await?.is_some())
    }

    /// Fails if the database doesn't answer, or a move has taken it out of service.
    pub async fn check_in_service(&self) -> anyhow::Result<()> {
        let result = fences::check(&mut *self.read().await?).await;
        result.with_context(|| format!("{} can't be used", self.location))
    }

    pub async fn read(&self) -> anyhow::Result<Snapshot> {
        let begin = match self.location {
            Location::Sqlite(_) => sqlite::BEGIN_READ,
            Location::Postgres(_) => postgres::BEGIN_READ,
        };
        let result = self.readers.begin_with(begin).await;
        result.with_context(|| format!("{} can't be read", self.location))
    }

    /// Begins a transaction. Nothing else can write until it is committed or dropped.
    pub async fn write(&self, actor: &str) -> anyhow::Result<WriteTransaction> {
        let mut transaction = self.write_despite_fence(actor).await?;
        let result = fences::check(&mut transaction).await;
        result.with_context(|| format!("{} can't be written", self.location))?;
        Ok(transaction)
    }

    async fn write_despite_fence(&self, actor: &str) -> anyhow::Result<WriteTransaction> {
        let begin = match self.location {
            Location::Sqlite(_) => sqlite::BEGIN_WRITE,
            Location::Postgres(_) => postgres::BEGIN_WRITE,
        };
        let result = self.writer.begin_with(begin).await;
        let transaction = result.with_context(|| format!("{} can't be written", self.location))?;
        Ok(WriteTransaction {
            transaction,
            actor: actor.to_owned(),
            summaries: Vec::new(),
            trail: self.trail.clone(),
        })
    }
}

const FILL_ADVICE: &str =
    "run `license-node init` or `restore` first, or name it only in `move --to`";

/// Returns where the database is, after settling a move that was killed, and the folder's lock.
async fn locate(folder: &Path, url: Option<&str>) -> anyhow::Result<(Location, Option<Arc<File>>)> {
    if transfer::is_unsettled(folder)
        && let Ok(_lock) = location::lock_exclusive(folder)
    {
        transfer::settle(folder).await?;
    }
    let lock = location::lock_shared(folder)?;
    Ok((Location::resolve(folder, url)?, lock.map(Arc::new)))
}

/// Bounds a server's work on the database, because a query to a host that went dark never ends.
pub async fn with_deadline<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    tokio::time::timeout(DEADLINE, work).await.context("the database doesn't answer")?
}

/// Whether the database is away or busy, so that the same request may succeed later.
pub fn is_unavailable(error: &anyhow::Error) -> bool {
    use sqlx::Error::{Io, PoolClosed, PoolTimedOut, Protocol};
    let Some(error) = error.downcast_ref::<sqlx::Error>() else {
        return error.is::<tokio::time::error::Elapsed>() || error.is::<fences::Fence>();
    };
    let Some(error) = error.as_database_error() else {
        return matches!(error, Io(_) | Protocol(_) | PoolTimedOut | PoolClosed);
    };
    let is_sqlite = error.try_downcast_ref::<sqlx::sqlite::SqliteError>().is_some();
    let is_transient = if is_sqlite { sqlite::is_transient } else { postgres::is_transient };
    error.code().is_some_and(|code| is_transient(&code))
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

impl VendorDatabase {
    /// An empty database: in PostgreSQL under `scripts/tools/with-postgres`, and otherwise in `folder`.
    pub async fn for_test(folder: &Path) -> Self {
        let url = std::env::var("LICENSE_NODE_TEST_NEW_DATABASE").ok().map(|program| {
            let output = std::process::Command::new(program).output().expect("a new database");
            String::from_utf8(output.stdout).expect("its URL")
        });
        Self::create(folder, url.as_deref()).await.expect("a new database")
    }
}
