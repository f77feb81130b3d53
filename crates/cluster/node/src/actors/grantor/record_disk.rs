//! Where the grantor's [`AutonomyRecord`] is stored: in the data directory, or in a simulation's memory.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use leasehold_grantor::AutonomyRecord;
use leasehold_host::DependencyHealth;
use leasehold_storage::{AutonomyStore, DataDirectory};
use tokio::task::spawn_blocking;

const RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub struct RecordDisk {
    /// What the previous process has left.
    pub found: Option<AutonomyRecord>,
    pub health: DependencyHealth,
    /// Completes when the record is durable.
    pub save: Arc<dyn Fn(AutonomyRecord) -> BoxFuture<'static, ()> + Send + Sync>,
}

/// A disk that keeps nothing. That is safe, because the record is a lower bound.
impl Default for RecordDisk {
    fn default() -> Self {
        Self {
            found: None,
            health: DependencyHealth::default(),
            save: Arc::new(|_| Box::pin(async {})),
        }
    }
}

impl RecordDisk {
    /// A directory that was restored, or is a rehearsal, never resumes.
    ///
    /// # Errors
    /// A record that must not be used can't be deleted.
    pub fn open(directory: &DataDirectory) -> io::Result<Self> {
        let store = directory.autonomy_store();
        let found = match load(&store) {
            Ok(Some(_)) if directory.is_restored() || directory.is_rehearsal() => {
                store.erase().map(|()| None)?
            }
            Ok(found) => found,
            Err(error) => {
                tracing::error!(%error, "this node can't read the file `autonomy`, so it grants nothing until it reaches a leader: check the disk");
                store.erase().map(|()| None)?
            }
        };
        let health = DependencyHealth::default();
        Ok(Self {
            found,
            health: health.clone(),
            save: Arc::new(move |record| {
                Box::pin(save_with_retries(store.clone(), health.clone(), record))
            }),
        })
    }
}

fn load(store: &AutonomyStore) -> io::Result<Option<AutonomyRecord>> {
    store.load()?.map(|bytes| leasehold_codec::decode(&bytes).map_err(io::Error::other)).transpose()
}

/// A full disk must not end the only node that serves. Meanwhile the grantor gives no units away.
async fn save_with_retries(store: AutonomyStore, health: DependencyHealth, record: AutonomyRecord) {
    let record = Arc::new(record);
    let save = move || {
        let mut bytes = Vec::new();
        leasehold_codec::encode_into(&mut bytes, &*record).map_err(io::Error::other)?;
        store.save(&bytes)
    };
    while let Err(error) =
        spawn_blocking(save.clone()).await.unwrap_or_else(|error| Err(error.into()))
    {
        health.set_failure(Some(error.to_string()));
        tokio::time::sleep(RETRY_DELAY).await;
    }
    health.set_failure(None);
}
