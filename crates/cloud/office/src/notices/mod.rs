//! Notices that become due as time passes, and the delivery of all events to the vendor's systems.
//!
//! This needs no leader. Each server looks for [`silence`] and for ending [`contracts`], and derives
//! the same key for the same notice, so only one of them inserts it. [`delivery`] then passes each
//! event to a [`shell`] command.

pub mod contracts;
pub mod delivery;
pub mod shell;
pub mod silence;
pub mod tokens;

use crate::calendar::now_s;
use crate::calendar::today;
use crate::event::Notice;
use crate::store::{SERVER_ACTOR, VendorDatabase, events, sales};

pub struct DueNotice {
    key: String,
    installation: Option<i64>,
    pub notice: Notice,
}

/// Many contracts end on the same day. Between two batches of notices, reports get the write lock.
const NOTICES_PER_TRANSACTION: usize = 100;

/// Records the notices that have become due.
pub async fn record_due(store: &VendorDatabase) -> anyhow::Result<()> {
    let mut snapshot = store.read().await?;
    let silences = silence::find(&mut snapshot, silence::SILENT_AFTER_S).await?;
    let mut due: Vec<_> = silences.iter().filter_map(silence::Silence::due_notice).collect();
    let today = today()?;
    sales::for_each_contract(&mut snapshot, |installation, sets| {
        due.extend(contracts::due_notices(installation, &sets, today));
    })
    .await?;
    let all_tokens = crate::store::tokens::list(&mut snapshot).await?;
    due.extend(all_tokens.iter().filter_map(|token| tokens::due_notice(token, now_s())));
    let mut new = Vec::new();
    for notice in due {
        if !events::exists(&mut snapshot, &notice.key).await? {
            new.push(notice);
        }
    }
    drop(snapshot);
    for batch in new.chunks(NOTICES_PER_TRANSACTION) {
        let mut transaction = store.write(SERVER_ACTOR).await?;
        for DueNotice { key, installation, notice } in batch {
            events::record_once(&mut transaction, key, *installation, notice).await?;
        }
        transaction.commit().await?;
    }
    Ok(())
}
