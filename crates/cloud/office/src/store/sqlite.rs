//! Connections to the SQLite file, which is in WAL mode.
//!
//! While no process uses the database, it is one file. After a process was killed, SQLite's
//! write-ahead log remains next to it. If a backup is then copied over the database file, that log
//! would corrupt the backup. [`identity`] detects this case.

use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use rustix::fs::Access;
use sqlx::any::{AnyConnectOptions, AnyPoolOptions, install_default_drivers};
use sqlx::{AnyPool, ConnectOptions as _};

use super::{Connection, identity, migrations};
use crate::file;

pub(super) const BEGIN_WRITE: &str = "BEGIN IMMEDIATE";
pub(super) const BEGIN_READ: &str = "BEGIN";

/// How long to wait in the pool's queue. sqlx then waits up to 5 s while another program writes.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(15);

/// Opens the file, and brings its tables up to date. The pool has one connection.
pub(super) async fn open_writer(path: &Path) -> anyhow::Result<AnyPool> {
    let folder = file::parent_folder(path);
    let [wal, index] = ["-wal", "-shm"].map(|suffix| identity::path_with_suffix(path, suffix));
    file::check_ownership(folder, &[folder, path, &wal, &index], Access::WRITE_OK)?;
    restrict_database_files(path);
    let database_id = identity::check_wal_matches(path)?;
    let cannot_open = || format!("{} can't be opened", path.display());
    let writer = pool_options(1).connect_with(options(path)?).await.with_context(cannot_open)?;
    let mut connection = writer.acquire().await?;
    let pragmas = sqlx::raw_sql("PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL");
    pragmas.execute(&mut *connection).await.with_context(cannot_open)?;
    let migrated = migrations::run(&mut connection).await;
    migrated.with_context(|| {
        format!("{} can't be upgraded, or is no database of this program", path.display())
    })?;
    identity::record_id(path, database_id, &mut connection).await?;
    Ok(writer)
}

pub(super) fn readers(path: &Path, size: u32) -> anyhow::Result<AnyPool> {
    let pool = pool_options(size).after_connect(|connection, _| {
        Box::pin(async move {
            sqlx::query("PRAGMA query_only = ON").execute(connection).await.map(drop)
        })
    });
    Ok(pool.connect_lazy_with(options(path)?))
}

/// Opens a database without a write-ahead log, so that it is one file.
pub(super) async fn open_without_wal(path: &Path) -> anyhow::Result<Connection> {
    let mut connection = options(path)?.connect().await?;
    // The cache of 64 MB speeds up filling the indexes of a copy.
    let pragmas =
        "PRAGMA journal_mode = DELETE; PRAGMA synchronous = EXTRA; PRAGMA cache_size = -64000";
    sqlx::raw_sql(pragmas).execute(&mut connection).await?;
    Ok(connection)
}

/// Whether an extended result code means that a retry may succeed.
pub(super) fn is_transient(code: &str) -> bool {
    const BUSY_LOCKED_IO_ERROR_FULL: [u32; 4] = [5, 6, 10, 13];
    code.parse().is_ok_and(|code: u32| BUSY_LOCKED_IO_ERROR_FULL.contains(&(code & 0xff)))
}

/// A connection is never replaced, because a new one needs a thread and three file descriptors,
/// which may not be available then. The pool's health check is off because a request that is
/// canceled during the check would close the connection.
pub(super) fn pool_options(size: u32) -> AnyPoolOptions {
    AnyPoolOptions::new()
        .max_connections(size)
        .acquire_timeout(QUEUE_TIMEOUT)
        .idle_timeout(None)
        .max_lifetime(None)
        .test_before_acquire(false)
}

/// `sqlx::Any` takes only a URL. Each byte of the path is escaped, so that none has a meaning.
pub(super) fn options(path: &Path) -> anyhow::Result<AnyConnectOptions> {
    install_default_drivers();
    let bytes = path.as_os_str().as_encoded_bytes().iter();
    let escaped: String = bytes.map(|byte| format!("%{byte:02X}")).collect();
    Ok(format!("sqlite:{escaped}").parse()?)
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

#[cfg(test)]
mod tests {
    use std::task::{Context, Waker};

    use crate::store::{SERVER_ACTOR, VendorDatabase};

    #[tokio::test]
    async fn the_connection_outlasts_idle_times_and_canceled_requests() {
        let temp_dir = tempfile::tempdir().unwrap();
        let store = VendorDatabase::create(temp_dir.path(), None).await.unwrap();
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
