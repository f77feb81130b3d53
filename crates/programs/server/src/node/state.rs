//! Opens a node's persistent state at startup: the data directory, and Raft on top of it.
//!
//! This is also where the operator's recovery flags take effect:
//!
//! * `--moved` confirms that the directory was moved to this place.
//! * `--restored` confirms that it was restored from a backup. The node has forgotten its votes and
//!   the license checkouts that it granted after that backup. So it must be the cluster's only
//!   member, and it grants nothing until those checkouts have expired.
//! * `--rehearsal` marks a restore as a test. Such a node never contacts the vendor.

use std::sync::Arc;

use leasehold_clock::Clock;
use leasehold_consensus::{
    Consensus, ConsensusConfig, ConsensusStartError, ConsensusStatus, DirectoryIdentity, Peer,
    RaftStores,
};
use leasehold_grantor::GrantorConfig;
use leasehold_ledger::command::{Announcement, Provenance};
use leasehold_ledger::id::{Incarnation, NodeId, ProcessId, SiteName};
use leasehold_ledger::time::LOST_CHECKOUT_TTL_MS;
use leasehold_node::actors::grantor::{GrantorIdentity, RecordDisk, RecordLeaseOpened};
use leasehold_node::config::NodeConfig;
use leasehold_node::member::MemberParts;
use leasehold_node::peers::Dialer;
use leasehold_node::purpose::Purpose;
use leasehold_node::random::random;
use leasehold_node::recovery::prepare_start;
use leasehold_storage::{DataDirectory, DirectoryOpenOptions, MembershipStore, RecoveryFlag};
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;

use super::clones::require_original;
use super::listeners::Listeners;
use super::{StartError, StartMode, StartOptions};

pub(super) struct OpenedState {
    pub(super) member_parts: MemberParts,
    pub(super) directory: Arc<Mutex<DataDirectory>>,
    /// What this node announces to the cluster about this start.
    pub(super) announcement: Announcement,
}

/// Opens the data directory, records in it that this process uses it, and starts the consensus.
pub(super) async fn open_state(
    config: &NodeConfig,
    mode: &StartMode,
    dialer: Dialer,
    listeners: &Listeners,
) -> Result<OpenedState, StartError> {
    let node = config.node.id();
    let process = ProcessId(random()?);
    let formation = config.formation()?;
    let (mut directory, options) = match *mode {
        StartMode::Production(options) => (open_directory(config, options)?, options),
        StartMode::Development(_) => (open_development_directory(config)?, StartOptions::default()),
    };
    let purpose = purpose_of(mode, &directory);
    let former_processes = directory.record_process(process)?;
    let clock = Clock::Steady;
    let consensus_config = ConsensusConfig { skip: options.skip, ..consensus_config(config) };
    let consensus = start_consensus(consensus_config, &mut directory, &clock, &dialer).await?;
    let peer = local_peer(config, directory.incarnation());
    let checked = check_record(&peer, purpose, options, &consensus, &dialer).await;
    if checked.is_err() && options.was_moved {
        directory.revoke_move()?;
    }
    let site = checked?;
    // True if the operator gave `--restored` at this start. It stays true across restarts until the
    // node has opened a lease (the right to grant licenses), so a restart can't skip the wait.
    let was_restored = directory.is_restored();
    if was_restored {
        require_only_member(node, &consensus).await?;
    }
    let lost_checkout_ttl_ms =
        was_restored.then(|| confirm_restored(&mut directory, options)).transpose()?;
    let ignored_flag = directory.ignored_flag();
    // A flag that an earlier start has already applied is ignored.
    let was_moved = options.was_moved && ignored_flag != Some(RecoveryFlag::Moved);
    let provenance = provenance_of(was_restored, was_moved);
    let record_disk = RecordDisk::open(&directory).map_err(StartError::AutonomyRecord)?;
    let directory = Arc::new(Mutex::new(directory));
    let identity = GrantorIdentity {
        config: GrantorConfig { node, site, max_units_per_client: config.engines.units_max() },
        process,
        former_processes,
        lost_checkout_ttl_ms,
        record_lease_opened: lease_opened_recorder(&directory),
        record_disk,
    };
    // The configuration was checked, so the time zone exists.
    let calendar = config.node.calendar().unwrap_or_default();
    let member_parts = MemberParts {
        pseudonyms: listeners.pseudonyms.clone(),
        clients: listeners.clients.clone(),
        peer,
        identity,
        purpose,
        clock,
        calendar,
        consensus,
        dialer,
        directory: directory.clone(),
        formation,
    };
    let announcement = Announcement {
        has_stale_start_flag: ignored_flag.is_some(),
        ..config.announcement(process, provenance)
    };
    Ok(OpenedState { member_parts, directory, announcement })
}

/// Checks the configuration against the cluster's record of this node, and returns the node's site.
/// The recorded site counts, because the ledger gives the node only that site's units.
async fn check_record(
    configured: &Peer,
    purpose: Purpose,
    options: StartOptions,
    consensus: &Consensus,
    dialer: &Dialer,
) -> Result<SiteName, StartError> {
    // The members are known only once the Raft core has answered.
    consensus.ping_core().await;
    let status = consensus.status();
    let recorded = status.member(consensus.node()).unwrap_or(configured);
    if purpose == Purpose::Production
        && let Err(error) = require_original(recorded, configured, options, consensus, dialer).await
    {
        consensus.shutdown().await;
        return Err(error);
    }
    if recorded.site != configured.site {
        tracing::warn!(
            "node.site is {}, but this node stays in site {}: a node changes its site by joining again",
            configured.site,
            recorded.site
        );
    }
    Ok(recorded.site.clone())
}

/// Completes a recovery that the directory has recorded, and starts Raft.
async fn start_consensus(
    config: ConsensusConfig,
    directory: &mut DataDirectory,
    clock: &Clock,
    dialer: &Dialer,
) -> Result<Consensus, StartError> {
    let stores = RaftStores::open(directory).map_err(ConsensusStartError::from)?;
    let participation = prepare_start(directory, &stores, &config, clock).await?;
    let identity = DirectoryIdentity {
        incarnation: directory.incarnation(),
        membership_state: directory.membership_state(),
    };
    let config = ConsensusConfig { participation, ..config };
    let transport = dialer.clone().transport();
    Ok(Consensus::start_with_stores(config, identity, stores, clock.clone(), transport).await?)
}

/// Returns what the node is for, and logs that unless it is production.
fn purpose_of(mode: &StartMode, directory: &DataDirectory) -> Purpose {
    match mode {
        StartMode::Development(_) => {
            tracing::warn!("this node is for development only: its licenses are trial licenses");
            Purpose::Development
        }
        StartMode::Production(_) if directory.is_rehearsal() => {
            tracing::warn!(
                "this node is a rehearsal of a restore: it never reports to the vendor. To use its \
                 data in production, restore the backup again without `--rehearsal`"
            );
            Purpose::Rehearsal
        }
        StartMode::Production(_) => Purpose::Production,
    }
}

/// Where the data directory comes from. A restore takes precedence over a move.
fn provenance_of(was_restored: bool, was_moved: bool) -> Provenance {
    match (was_restored, was_moved) {
        (true, _) => Provenance::Restored,
        (false, true) => Provenance::Moved,
        (false, false) => Provenance::InPlace,
    }
}

pub(super) fn open_directory(
    config: &NodeConfig,
    options: StartOptions,
) -> Result<DataDirectory, StartError> {
    let StartOptions { was_moved, was_restored, is_rehearsal, .. } = options;
    let incarnation = Incarnation(random()?);
    let open_options = DirectoryOpenOptions {
        node: config.node.id(),
        incarnation,
        was_moved,
        was_restored,
        is_rehearsal,
    };
    let directory = DataDirectory::open(&config.node.data_dir, open_options)?;
    if let Some(flag) = directory.ignored_flag() {
        tracing::warn!(
            "this start ignores `{0}`, because an earlier start has applied it: remove it from the start \
             command",
            flag.name()
        );
    } else if was_moved {
        tracing::warn!(
            "`--moved`: the operator states that the data directory was moved here, that its \
             former place is out of use for good, and that no earlier state was restored"
        );
    }
    Ok(directory)
}

fn open_development_directory(config: &NodeConfig) -> Result<DataDirectory, StartError> {
    let incarnation = Incarnation(random()?);
    Ok(DataDirectory::open_for_development(&config.node.data_dir, config.node.id(), incarnation)?)
}

/// Records the restore. Returns how long a checkout that was granted after the backup may last.
fn confirm_restored(
    directory: &mut DataDirectory,
    options: StartOptions,
) -> Result<u64, StartError> {
    let requested_ms = options.longest_checkout_ms.unwrap_or(LOST_CHECKOUT_TTL_MS);
    // The directory remembers the longest time that any start with `--restored` has given. A
    // restart without the flag gives none.
    let longest_ms = directory.confirm_restored(options.was_restored.then_some(requested_ms))?;
    let longest_ms = longest_ms.unwrap_or(LOST_CHECKOUT_TTL_MS);
    tracing::warn!(
        "the data directory was restored: the node grants nothing for {} s, or for as long as a \
         checkout lasts by the timings in the backup. If checkouts have lasted longer since the \
         backup, stop the node now, and start it with `--restored --longest-checkout TIME`",
        longest_ms.div_ceil(1_000)
    );
    Ok(longest_ms)
}

/// Returns the callback with which the grantor (the actor that serves checkouts) records on disk
/// that this process has opened a lease. The grantor runs it in the background, because it waits
/// for the disk.
fn lease_opened_recorder(directory: &Arc<Mutex<DataDirectory>>) -> RecordLeaseOpened {
    let directory = Arc::clone(directory);
    Arc::new(move |process| {
        let directory = Arc::clone(&directory);
        Box::pin(async move {
            let directory = directory.lock_owned().await;
            let recorded = spawn_blocking(move || directory.record_lease_opened(process)).await;
            if let Ok(Err(error)) = recorded {
                tracing::warn!(%error, "this node could not record on its disk that it has a lease: check the disk");
            }
        })
    })
}

/// Requires that a restored node is the only member of its cluster. A restored node has forgotten
/// what it did after the backup, so it must neither grant licenses nor vote together with other
/// nodes. Learners are treated as members, because a learner may have been promoted after the
/// backup. A node that belongs to no cluster is rejected as well, because it may have joined one
/// after the backup.
async fn require_only_member(node: NodeId, consensus: &Consensus) -> Result<(), StartError> {
    // Call `is_initialized` first. It waits for the Raft core, and `status` lists the members only
    // after the core has answered.
    let is_initialized = consensus.is_initialized().await.is_ok();
    let ConsensusStatus { voters, learners, .. } = consensus.status();
    let members: Vec<u64> = voters.keys().chain(learners.keys()).map(|member| member.0).collect();
    // The last condition rejects a node that is only a learner: its cluster has other members.
    if is_initialized && members == [node.0] && learners.is_empty() {
        return Ok(());
    }
    consensus.shutdown().await;
    Err(StartError::RestoredWithOtherMembers { members })
}

fn consensus_config(config: &NodeConfig) -> ConsensusConfig {
    let election_max_ms = config.timings.election_max_ms;
    ConsensusConfig {
        // A follower starts an election when four or five heartbeats are missing.
        heartbeat_ms: election_max_ms / 5,
        election_min_ms: election_max_ms * 3 / 4,
        election_max_ms,
        snapshot_after_entries: config.snapshots.every_entries,
        retained_entries: config.snapshots.keep_entries,
        ..ConsensusConfig::new(config.node.id())
    }
}

pub(super) fn local_peer(config: &NodeConfig, incarnation: Incarnation) -> Peer {
    let address = config.peer_address();
    Peer { address, site: config.node.site.clone(), name: config.node.name(), incarnation }
}
