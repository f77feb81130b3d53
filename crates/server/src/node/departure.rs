//! The last steps of a removed node: it hands over its usage, prepares its data directory for a
//! successor, and tells the operator what is left to do.

use leasehold_core::usage::journal::Journal;
use leasehold_node::config::{IdSource, NodeConfig};
use leasehold_node::membership::{Departure, Membership};
use leasehold_node::removal_signal::Removal;
use leasehold_storage::{DataDirectory, StoredJournal};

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
    let journal = match directory.usage_store().load() {
        StoredJournal::Value(bytes) => {
            Journal::from_bytes(&bytes).filter(|journal| !journal.is_empty())
        }
        StoredJournal::Empty | StoredJournal::Damaged => None,
    };
    let departure = if have_actors_stopped {
        membership.leave(removal, journal.as_ref()).await
    } else {
        Departure::Unconfirmed
    };
    match departure {
        Departure::Complete { may_return: true } if chooses_own_id(config) => match directory
            .mark_removed()
        {
            Ok(()) => "The cluster has its usage. Restart it, and it joins again under a new id"
                .to_owned(),
            Err(error) => format!("The cluster has its usage, but {error}. {JOIN_AGAIN}"),
        },
        Departure::Complete { .. } => format!("The cluster has its usage. {JOIN_AGAIN}"),
        Departure::UsageRefused { reason } => format!(
            "The cluster can't take its unbilled usage, because {reason}. Keep a copy of the data directory, and \
             tell the vendor. {JOIN_AGAIN}"
        ),
        Departure::Unconfirmed if journal.is_some() => format!(
            "It has unbilled usage: first run `leasehold usage salvage {}`. {JOIN_AGAIN}",
            directory.path().display()
        ),
        Departure::Unconfirmed => JOIN_AGAIN.to_owned(),
    }
}

/// Whether the node gets a new id, and a certificate for it, with an empty data directory.
fn chooses_own_id(config: &NodeConfig) -> bool {
    let certificate_files = config.peers.as_ref().and_then(|peers| peers.tls()?.files());
    config.cluster.is_some()
        && config.node.id_source != IdSource::Configuration
        && certificate_files.is_none()
}
