//! Opens a node's persistent state at startup: the data directory, and Raft on top of it.

use std::sync::Arc;

use leasehold_clock::Clock;
use leasehold_consensus::{
    Consensus, ConsensusConfig, ConsensusStartError, DirectoryIdentity, Peer, RaftStores,
};
use leasehold_grantor::GrantorConfig;
use leasehold_ledger::command::{Announcement, Provenance};
use leasehold_ledger::id::{Incarnation, ProcessId, SiteName};
use leasehold_node::actors::grantor::{GrantorIdentity, RecordDisk, RecordLeaseOpened};
use leasehold_node::config::NodeConfig;
use leasehold_node::member::MemberParts;
use leasehold_node::peers::Dialer;
use leasehold_node::purpose::Purpose;
use leasehold_node::random::random;
use leasehold_node::recovery::prepare_start;
use leasehold_storage::{DataDirectory, MembershipStore};
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;

use super::clones::require_original;
use super::listeners::Listeners;
use super::{StartError, StartMode, StartOptions, StatedOrigin};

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
        StartMode::Production(options) => (options.origin.open_directory(config)?, options),
        StartMode::Development(..) => {
            (open_development_directory(config)?, StartOptions::default())
        }
    };
    let purpose = purpose_of(mode, &directory);
    let former_processes = directory.record_process(process)?;
    let clock = Clock::Steady;
    let consensus_config = ConsensusConfig { skip: options.skip, ..consensus_config(config) };
    let consensus = start_consensus(consensus_config, &mut directory, &clock, &dialer).await?;
    let peer = local_peer(config, directory.incarnation());
    let checked = check_record(&peer, purpose, options.origin, &consensus, &dialer).await;
    if checked.is_err() && options.origin == StatedOrigin::Moved {
        directory.revoke_move()?;
    }
    let site = checked?;
    let provenance = options.origin.provenance(&directory);
    let lost_checkout_ttl_ms = match provenance {
        Provenance::Restored => {
            Some(options.origin.confirm_restore(&mut directory, &consensus).await?)
        }
        Provenance::InPlace | Provenance::Moved => None,
    };
    let has_stale_start_flag = directory.ignored_flag().is_some();
    let record_disk = RecordDisk::open(&directory).map_err(StartError::AutonomyRecord)?;
    let directory = Arc::new(Mutex::new(directory));
    let identity = GrantorIdentity {
        config: GrantorConfig { node, site, max_units_per_client: config.engines.units_max() },
        is_witness: config.node.is_witness,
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
    let announcement =
        Announcement { has_stale_start_flag, ..config.announcement(process, provenance) };
    Ok(OpenedState { member_parts, directory, announcement })
}

/// Checks the configuration against the cluster's record of this node, and returns the node's site.
/// The recorded site counts, because the ledger gives the node only that site's units.
async fn check_record(
    configured: &Peer,
    purpose: Purpose,
    origin: StatedOrigin,
    consensus: &Consensus,
    dialer: &Dialer,
) -> Result<SiteName, StartError> {
    // The members are known only once the Raft core has answered.
    consensus.ping_core().await;
    let status = consensus.status();
    let recorded = status.member(consensus.node()).unwrap_or(configured);
    if purpose == Purpose::Production
        && let Err(error) = require_original(recorded, configured, origin, consensus, dialer).await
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
        StartMode::Development(..) => {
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

fn open_development_directory(config: &NodeConfig) -> Result<DataDirectory, StartError> {
    let incarnation = Incarnation(random()?);
    Ok(DataDirectory::open_for_development(&config.node.data_dir, config.node.id(), incarnation)?)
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
