//! Where a node's data directory comes from, and what the node must do about that before it serves.
//!
//! | the operator states | the directory | the node |
//! |---|---|---|
//! | nothing | is in place | starts |
//! | `--moved` | was moved here | starts, unless the original still answers |
//! | either flag, as at the last start | is in place | starts, and warns of the flag |
//! | `--restored` | was restored | must be its cluster's only member, and grants nothing until the checkouts that it has forgotten have expired |
//! | anything | was restored, and has had no lease since | does the same, so that a restart can't skip the wait |
//! | `--restored --rehearsal` | is a restored copy | does the same, and never contacts the vendor |

use leasehold_consensus::{Consensus, ConsensusStatus};
use leasehold_ledger::command::Provenance;
use leasehold_ledger::id::Incarnation;
use leasehold_ledger::time::LOST_CHECKOUT_TTL_MS;
use leasehold_node::config::NodeConfig;
use leasehold_node::random::random;
use leasehold_storage::{DataDirectory, DirectoryOpenOptions, RecoveryFlag};

use super::StartError;

/// What the operator states about the data directory, for this one start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StatedOrigin {
    #[default]
    InPlace,
    /// Its old location will never be used again.
    Moved,
    /// It was set back to an earlier state.
    Restored {
        /// The longest TTL that checkouts have had since that state. `None`: the default.
        longest_checkout_ms: Option<u64>,
        /// The original still runs elsewhere.
        is_rehearsal: bool,
    },
}

impl StatedOrigin {
    pub(super) fn open_directory(self, config: &NodeConfig) -> Result<DataDirectory, StartError> {
        let options = DirectoryOpenOptions {
            node: config.node.id(),
            incarnation: Incarnation(random()?),
            was_moved: self == Self::Moved,
            was_restored: matches!(self, Self::Restored { .. }),
            is_rehearsal: matches!(self, Self::Restored { is_rehearsal: true, .. }),
        };
        let directory = DataDirectory::open(&config.node.data_dir, options)?;
        match (directory.ignored_flag(), self) {
            (Some(flag), _) => tracing::warn!(
                "this start ignores `{0}`, because an earlier start has applied it: remove it from the start \
                 command. If it is true again, stop the node now, and delete the file `{1}` in its data directory",
                flag.name(),
                flag.marker_file()
            ),
            (None, Self::Moved) => tracing::warn!(
                "`--moved`: the operator states that the data directory was moved here, that its \
                 former place is out of use for good, and that no earlier state was restored"
            ),
            (None, Self::InPlace | Self::Restored { .. }) => {}
        }
        Ok(directory)
    }

    pub(super) fn provenance(self, directory: &DataDirectory) -> Provenance {
        match self {
            _ if directory.is_restored() => Provenance::Restored,
            Self::Moved if directory.ignored_flag() != Some(RecoveryFlag::Moved) => {
                Provenance::Moved
            }
            Self::InPlace | Self::Moved | Self::Restored { .. } => Provenance::InPlace,
        }
    }

    /// Checks and records a restore. Returns how long a checkout that was granted after the backup may last.
    pub(super) async fn confirm_restore(
        self,
        directory: &mut DataDirectory,
        consensus: &Consensus,
    ) -> Result<u64, StartError> {
        require_only_member(consensus).await?;
        let stated_ms = match self {
            Self::Restored { longest_checkout_ms, .. } => {
                longest_checkout_ms.or(Some(LOST_CHECKOUT_TTL_MS))
            }
            Self::InPlace | Self::Moved => None,
        };
        // The directory remembers the longest time that any start has stated.
        let longest_ms = directory.confirm_restored(stated_ms)?.unwrap_or(LOST_CHECKOUT_TTL_MS);
        tracing::warn!(
            "the data directory was restored: the node grants nothing for {} s, or for as long as a \
             checkout lasts by the timings in the backup. If checkouts have lasted longer since the \
             backup, stop the node now, and start it with `--restored --longest-checkout TIME`",
            longest_ms.div_ceil(1_000)
        );
        Ok(longest_ms)
    }
}

/// A restored node has forgotten its votes, so it must not vote together with others. Since the backup, a
/// learner may have been promoted, and a node without a cluster may have joined one.
async fn require_only_member(consensus: &Consensus) -> Result<(), StartError> {
    // This waits for the Raft core, without which `status` lists no members.
    let is_initialized = consensus.is_initialized().await.is_ok();
    let ConsensusStatus { voters, learners, .. } = consensus.status();
    let members: Vec<u64> = voters.keys().chain(learners.keys()).map(|member| member.0).collect();
    // The last condition rejects a node that is only a learner: its cluster has other members.
    if is_initialized && members == [consensus.node().0] && learners.is_empty() {
        return Ok(());
    }
    consensus.shutdown().await;
    Err(StartError::RestoredWithOtherMembers { members })
}
