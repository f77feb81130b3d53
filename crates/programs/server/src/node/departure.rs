//! The last steps of a removed node: it hands over its usage, prepares its data directory for a
//! successor, and tells the operator what is left to do.

use leasehold_ledger::usage::journal::Journal;
use leasehold_node::config::{IdSource, NodeConfig};
use leasehold_node::membership::{Departure, Membership};
use leasehold_node::removal_signal::Removal;
use leasehold_storage::{DataDirectory, ReportSpool, StoredJournal};

const RESTART: &str = "Restart it, and it joins again under a new id";
const JOIN_AGAIN: &str = "To use the machine again, start it with a new id and an empty data directory. \
     Without node.id, a node with cluster.secret_file chooses the id itself";

/// Returns the advice for the operator. `have_actors_stopped`: otherwise the node may still grant or
/// count, so it must confirm nothing.
pub(super) async fn depart(
    removal: Removal,
    have_actors_stopped: bool,
    membership: &Membership,
    config: &NodeConfig,
    directory: &DataDirectory,
) -> String {
    let stored = directory.usage_store().load();
    let journal = match &stored {
        StoredJournal::Value(bytes) => Journal::from_bytes(bytes),
        StoredJournal::Empty | StoredJournal::Damaged => None,
    };
    let is_damaged = journal.is_none() && !matches!(stored, StoredJournal::Empty);
    let journal = journal.filter(|journal| !journal.is_empty());
    let spool = directory.usage_store().spool();
    let has_usage = journal.is_some() || !spool.list().is_ok_and(|batches| batches.is_empty());
    // The cluster frees the unlimited units of a node that leaves, so no restart may find them.
    let departure = if have_actors_stopped && directory.autonomy_store().close().is_ok() {
        leave_with_spool(membership, removal, journal.as_ref(), &spool).await
    } else {
        None
    };
    let Some(Departure { may_return, usage_refusal }) = departure else {
        let path = directory.path().display();
        let salvage = has_usage.then(|| {
            format!("It has unbilled usage: first run `leasehold usage salvage {path}`. ")
        });
        return salvage.unwrap_or_default() + JOIN_AGAIN;
    };
    let usage = match usage_refusal.or(is_damaged.then(|| "the journal is damaged".to_owned())) {
        Some(reason) => format!(
            "The cluster lacks some of its usage, because {reason}: keep a copy of the data directory, and tell \
             the vendor"
        ),
        None => "The cluster has its usage".to_owned(),
    };
    // Without the marker, the long way still works.
    let can_return = may_return && chooses_own_id(config) && directory.mark_removed().is_ok();
    let keys =
        config.backup_dir.as_ref().map_or_default(|folder| format!(" and in {}", folder.display()));
    format!(
        "{usage}. The cluster's keys stay in its data directory{keys}. {}",
        if can_return { RESTART } else { JOIN_AGAIN }
    )
}

/// Repeats the request, which is idempotent, with each batch of spooled reports.
async fn leave_with_spool(
    membership: &Membership,
    removal: Removal,
    journal: Option<&Journal>,
    spool: &ReportSpool,
) -> Option<Departure> {
    let mut departure = membership.leave(removal, journal).await?;
    for number in spool.list().ok()? {
        let refusal = match spool.read(number).ok()?.as_deref().and_then(Journal::from_bytes) {
            Some(batch) => membership.leave(removal, Some(&batch)).await?.usage_refusal,
            None => Some(format!("{} is damaged", spool.path(number).display())),
        };
        departure.usage_refusal = departure.usage_refusal.or(refusal);
    }
    Some(departure)
}

/// Whether the node gets a new id, and a certificate for it, with an empty data directory.
fn chooses_own_id(config: &NodeConfig) -> bool {
    let certificate_files = config.peers.as_ref().and_then(|peers| peers.tls()?.files());
    config.cluster.is_some()
        && config.node.id_source != IdSource::Configuration
        && certificate_files.is_none()
}
