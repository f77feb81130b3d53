//! Restores a backup into the data directory that a node's configuration names.

use leasehold_clock::Clock;
use leasehold_consensus::{Backup, ConsensusStartError, RaftStores};
use leasehold_ledger::command::OperatorOrder;
use leasehold_ledger::id::ShortText;
use leasehold_node::certificates::Certificates;
use leasehold_node::config::NodeConfig;
use leasehold_node::peers::Dialer;
use leasehold_node::recovery::{RecoveryError, RestoreOptions, require_cluster_gone, restore};

use super::state::local_peer;
use super::{StartError, StatedOrigin};

/// Checks that no node of the backup's cluster answers the node of `config`. This writes nothing.
/// Returns the addresses that gave no answer.
///
/// # Errors
/// One does, or the node's certificate can't be used to ask.
pub async fn check_restore(
    backup: &Backup,
    config: &NodeConfig,
) -> Result<Vec<String>, StartError> {
    let dialer = Dialer::Network(Certificates::read_only(config).peer_connector(config)?);
    let listed = config.cluster.as_ref().map_or(&[][..], |cluster| &cluster.members);
    Ok(require_cluster_gone(backup, config.node.id(), listed, &dialer).await?)
}

/// Whether the secret of `config` lacks a step of a rotation that the cluster had at the time of `backup`.
///
/// # Errors
/// The secret can't be read.
pub fn has_older_secret(backup: &Backup, config: &NodeConfig) -> Result<bool, StartError> {
    let mut certificates = Certificates::read_only(config);
    certificates.peer_connector(config)?;
    let report = certificates.access_report(&leasehold_transport::ClientRegistry::default());
    Ok(leasehold_node::backups::is_behind(report, backup))
}

/// Makes the node of `config` the only member of the cluster in `backup`. The node must not run.
///
/// # Errors
/// The directory is in use, is not empty or can't be written, or the node's id must not be used.
pub async fn restore_backup(
    backup: Backup,
    config: &NodeConfig,
    longest_checkout_ms: u64,
    is_rehearsal: bool,
    reason: ShortText,
) -> Result<(), StartError> {
    let mut directory = StatedOrigin::InPlace.open_directory(config)?;
    // The node would grant these units, although the restored ledger counts them as free.
    if !matches!(directory.autonomy_store().load(), Ok(None)) {
        return Err(RecoveryError::NotEmpty.into());
    }
    let stores = RaftStores::open(&directory).map_err(ConsensusStartError::from)?;
    let by = ShortText::from_text_lossy("`leasehold backup restore`");
    let options = RestoreOptions {
        peer: local_peer(config, directory.incarnation()),
        longest_checkout_ms,
        is_rehearsal,
        order: OperatorOrder { by, reason },
        wall_ms: Clock::Steady.wall_ms(),
    };
    Ok(restore(backup, &mut directory, &stores, options).await?)
}
