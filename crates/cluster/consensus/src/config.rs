//! Raft settings of one node: heartbeat interval, election timeouts, snapshots and log retention.
//!
//! `Consensus::start` validates a [`ConsensusConfig`] and translates it into openraft's own config.
//! The comments in `to_openraft` explain each openraft option that we set.

use std::time::Duration;

use leasehold_ledger::SupportedLevels;
use leasehold_ledger::id::NodeId;
use openraft::SnapshotPolicy;

use crate::recovery::Participation;
use crate::skip::EntrySkip;

/// Settings of one node's consensus.
#[derive(Clone, Debug)]
pub struct ConsensusConfig {
    pub node: NodeId,
    /// The leader's heartbeat interval. It is also the timeout of a heartbeat, so it must be longer
    /// than a round trip. An AppendEntries with entries waits for the peer's disk, and may take
    /// several times `election_max_ms`.
    pub heartbeat_ms: u64,
    /// The lower bound of the randomized election timeout.
    pub election_min_ms: u64,
    /// The upper bound of the randomized election timeout. After a message from the leader, a
    /// follower also rejects other candidates for this long.
    pub election_max_ms: u64,
    /// Log entries between two snapshots.
    pub snapshot_after_entries: u64,
    /// How many entries stay in the log although a snapshot contains them. A peer that was down for
    /// a while catches up from these entries, and needs no snapshot.
    pub retained_entries: u64,
    /// The longest that one write or fsync may take before the node exits.
    pub disk_stall_timeout: Duration,
    /// The log entry whose commands this node ignores, because applying them would crash it.
    /// Operators name it with `--skip-entry`.
    pub skip: Option<EntrySkip>,
    /// The format versions of the replicated state that this build can apply. Simulations change
    /// them to run a cluster of mixed versions.
    pub levels: SupportedLevels,
    pub participation: Participation,
}

impl ConsensusConfig {
    /// The settings of a production node.
    #[must_use]
    pub fn new(node: NodeId) -> Self {
        Self {
            node,
            heartbeat_ms: 200,
            election_min_ms: 750,
            election_max_ms: 1_000,
            snapshot_after_entries: 20_000,
            retained_entries: RETAINED_ENTRIES,
            disk_stall_timeout: Duration::from_secs(10),
            skip: None,
            levels: SupportedLevels::THIS_BUILD,
            participation: Participation::Full,
        }
    }

    /// Validates the settings and builds openraft's config from them.
    pub(crate) fn to_openraft(&self) -> Result<openraft::Config, InvalidConsensusConfig> {
        if self.heartbeat_ms == 0 || 2 * self.heartbeat_ms > self.election_min_ms {
            return Err(InvalidConsensusConfig::Heartbeat {
                heartbeat_ms: self.heartbeat_ms,
                max_ms: self.election_min_ms / 2,
            });
        }
        if self.election_min_ms >= self.election_max_ms {
            return Err(InvalidConsensusConfig::Election {
                min_ms: self.election_min_ms,
                max_ms: self.election_max_ms,
            });
        }
        if self.snapshot_after_entries == 0 {
            return Err(InvalidConsensusConfig::Snapshot);
        }
        let config = openraft::Config {
            cluster_name: "leasehold".to_owned(),
            heartbeat_interval: self.heartbeat_ms,
            election_timeout_min: self.election_min_ms,
            election_timeout_max: self.election_max_ms,
            // After a recovery, the watchdog turns elections on.
            enable_elect: self.participation == Participation::Full,
            // With pre-vote, a node that returns after a partition can't depose a leader that still
            // has its quorum.
            enable_pre_vote: Some(true),
            // A leader that restarts waits like any other voter. Otherwise it would start an
            // election at once, without a pre-vote, and even if a recovery has sealed it.
            enable_leader_restore: Some(false),
            // A leader that has lost its quorum alternates between pausing and sending, each for
            // this long. Suppose a one-way partition lets only the leader's messages
            // through. The leader can commit nothing, but without the pauses its followers would
            // never elect another leader.
            //
            // openraft requires at least this value. After one `election_max_ms` without a
            // heartbeat, followers may vote for another node. After a second one, they have asked
            // for votes.
            quorum_loss_probe_interval: Some(2 * self.election_max_ms),
            // If a follower's disk was rolled back, the leader resends the lost entries. Without
            // this setting, openraft may stop the leader instead, which leaves even fewer copies of
            // these entries.
            allow_log_reversion: Some(true),
            install_snapshot_timeout: SNAPSHOT_TIMEOUT_MS,
            snapshot_policy: SnapshotPolicy::LogsSinceLast(self.snapshot_after_entries),
            max_in_snapshot_log_to_keep: self.retained_entries,
            purge_batch_size: PURGE_BATCH,
            ..openraft::Config::default()
        };
        config.validate().map_err(|error| InvalidConsensusConfig::Other(error.to_string()))
    }
}

/// Enough for more than a day, because an otherwise idle cluster writes one entry a second, which
/// renews the nodes' leases.
const RETAINED_ENTRIES: u64 = 100_000;
/// How long a snapshot may make no progress. That includes its installation at the peer.
const SNAPSHOT_TIMEOUT_MS: u64 = 60_000;
/// openraft purges the log only when it can delete at least this many entries.
const PURGE_BATCH: u64 = 256;

/// Settings that can't work together.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidConsensusConfig {
    #[error(
        "heartbeat_ms = {heartbeat_ms} is out of range: expected 1 to {max_ms}, half of \
         election_min_ms, or one lost heartbeat would start an election"
    )]
    Heartbeat { heartbeat_ms: u64, max_ms: u64 },
    #[error(
        "election_min_ms = {min_ms} must be below election_max_ms = {max_ms}: nodes that wait \
         equally long split the vote"
    )]
    Election { min_ms: u64, max_ms: u64 },
    #[error("snapshot_after_entries = 0 is out of range: expected 1 or more")]
    Snapshot,
    #[error("consensus settings refused: {0}")]
    Other(String),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_defaults_are_valid_and_avoid_openrafts_traps() {
        let config = ConsensusConfig::new(NodeId(1)).to_openraft().unwrap();
        assert!(config.max_in_snapshot_log_to_keep >= 100_000);
        assert_eq!(config.enable_pre_vote, Some(true));
        assert_eq!(config.enable_leader_restore, Some(false));
    }

    #[test]
    fn invalid_settings_are_rejected() {
        let valid = ConsensusConfig::new(NodeId(1));
        let invalid = [
            ConsensusConfig { heartbeat_ms: 0, ..valid.clone() },
            ConsensusConfig { heartbeat_ms: 400, ..valid.clone() },
            ConsensusConfig { election_min_ms: 1_000, ..valid.clone() },
            ConsensusConfig { snapshot_after_entries: 0, ..valid },
        ];
        for config in invalid {
            assert!(config.to_openraft().is_err(), "{config:?}");
        }
    }
}
