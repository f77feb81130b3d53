//! The catalog of faults that a chaos run can inject, and the preconditions of each.
//!
//! The run picks its next fault among those for which [`ChaosFault::is_possible`] holds, and
//! `processes.rs` injects it. The `Display` texts name the faults in the results, and
//! `leasehold-chaos --named` matches against them. Engines are the SDK clients that generate the
//! load.

use std::fmt;

use super::ChaosPlan;
use crate::denials::DenialBound;
use crate::settings::NetworkMode;
use crate::surroundings::DependencyFault;

/// One kind of fault. The node, the duration and the strength are random.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ChaosFault {
    NodeKilled,
    LeaderKilled,
    AllNodesKilled,
    NodePaused,
    LeaderPaused,
    AllNodesPaused,
    NodeCutOff,
    /// The other nodes receive nothing from one node.
    NodeOutboundCut,
    /// One node receives nothing from the others.
    NodeInboundCut,
    LeaderCutOff,
    /// A node and the engines of its site reach only each other.
    SiteCutOff,
    EnginesCutOff,
    EnginesCutOffOneWay,
    ConnectionsReset,
    SlowNetwork,
    DiskFull,
    DiskStalled,
    DiskSlow,
    AllDisksSlow,
    LeaderDiskHangs,
    DiskFailing,
    LogTruncated,
    LogBitFlipped,
    SnapshotBitFlipped,
    DiskEmptied,
    RollingRestart,
    NodeAdded,
    NodeRemoved,
    LeaderRemoved,
    /// The leader is killed while a dependency of all nodes, such as DNS or syslog, is broken.
    FailoverWhile(DependencyFault),
}

impl ChaosFault {
    /// Every kind of fault.
    pub fn all() -> impl Iterator<Item = Self> {
        Self::NODE_FAULTS.into_iter().chain(DependencyFault::ALL.map(Self::FailoverWhile))
    }

    /// Every kind except [`ChaosFault::FailoverWhile`].
    const NODE_FAULTS: [Self; 29] = [
        Self::NodeKilled,
        Self::LeaderKilled,
        Self::AllNodesKilled,
        Self::NodePaused,
        Self::LeaderPaused,
        Self::AllNodesPaused,
        Self::NodeCutOff,
        Self::NodeOutboundCut,
        Self::NodeInboundCut,
        Self::LeaderCutOff,
        Self::SiteCutOff,
        Self::EnginesCutOff,
        Self::EnginesCutOffOneWay,
        Self::ConnectionsReset,
        Self::SlowNetwork,
        Self::DiskFull,
        Self::DiskStalled,
        Self::DiskSlow,
        Self::AllDisksSlow,
        Self::LeaderDiskHangs,
        Self::DiskFailing,
        Self::LogTruncated,
        Self::LogBitFlipped,
        Self::SnapshotBitFlipped,
        Self::DiskEmptied,
        Self::RollingRestart,
        Self::NodeAdded,
        Self::NodeRemoved,
        Self::LeaderRemoved,
    ];

    /// Whether a run of `plan` can inject this fault while the cluster has `member_count` members.
    #[must_use]
    pub fn is_possible(self, plan: &ChaosPlan, member_count: usize) -> bool {
        // The breakable dependencies are set up only for the first three nodes.
        if plan.has_dependencies && self.may_need_a_new_node() {
            return false;
        }
        match self {
            Self::FailoverWhile(_) => plan.has_dependencies,
            Self::NodeCutOff
            | Self::NodeOutboundCut
            | Self::NodeInboundCut
            | Self::LeaderCutOff
            | Self::EnginesCutOff
            | Self::EnginesCutOffOneWay => plan.network_mode != NetworkMode::Direct,
            // A packet filter can't tell the sites of engines apart, because they share one address.
            Self::SiteCutOff | Self::ConnectionsReset | Self::SlowNetwork => {
                plan.network_mode == NetworkMode::Mesh
            }
            Self::DiskFull | Self::DiskStalled | Self::DiskSlow | Self::DiskFailing => {
                plan.has_disks
            }
            // Nodes with breakable dependencies have another launcher, which delays no syncs.
            Self::AllDisksSlow | Self::LeaderDiskHangs => !plan.has_dependencies,
            Self::NodeAdded => member_count < MAX_MEMBERS,
            Self::NodeRemoved | Self::LeaderRemoved => member_count > MIN_MEMBERS,
            Self::NodeKilled
            | Self::LeaderKilled
            | Self::AllNodesKilled
            | Self::NodePaused
            | Self::LeaderPaused
            | Self::AllNodesPaused
            | Self::LogTruncated
            | Self::LogBitFlipped
            | Self::SnapshotBitFlipped
            | Self::DiskEmptied
            | Self::RollingRestart => true,
        }
    }

    /// For how long callers may be denied while units are free.
    #[must_use]
    pub(super) fn denial_bound(self) -> DenialBound {
        match self {
            Self::RollingRestart => DenialBound::Never,
            // When a node is added, all engines are replaced, and their callers arrive together.
            Self::AllNodesPaused
            | Self::SlowNetwork
            | Self::DiskSlow
            | Self::AllDisksSlow
            | Self::NodeAdded => DenialBound::WhileItLasts,
            Self::NodeKilled
            | Self::LeaderKilled
            | Self::AllNodesKilled
            | Self::NodePaused
            | Self::LeaderPaused
            | Self::NodeCutOff
            | Self::NodeOutboundCut
            | Self::NodeInboundCut
            | Self::LeaderCutOff
            | Self::SiteCutOff
            | Self::EnginesCutOff
            | Self::EnginesCutOffOneWay
            | Self::ConnectionsReset
            | Self::DiskFull
            | Self::DiskStalled
            | Self::LeaderDiskHangs
            | Self::DiskFailing
            | Self::LogTruncated
            | Self::LogBitFlipped
            | Self::SnapshotBitFlipped
            | Self::DiskEmptied
            | Self::NodeRemoved
            | Self::LeaderRemoved
            | Self::FailoverWhile(_) => DenialBound::UntilCheckoutsExpire,
        }
    }

    /// Whether this fault adds a node, or may destroy a node that a new one then has to replace.
    #[must_use]
    pub(super) fn may_need_a_new_node(self) -> bool {
        match self {
            Self::DiskFull
            | Self::DiskStalled
            | Self::DiskSlow
            | Self::DiskFailing
            | Self::LogTruncated
            | Self::LogBitFlipped
            | Self::SnapshotBitFlipped
            | Self::DiskEmptied
            | Self::NodeAdded => true,
            Self::NodeKilled
            | Self::LeaderKilled
            | Self::AllNodesKilled
            | Self::NodePaused
            | Self::LeaderPaused
            | Self::AllNodesPaused
            | Self::AllDisksSlow
            | Self::LeaderDiskHangs
            | Self::NodeCutOff
            | Self::NodeOutboundCut
            | Self::NodeInboundCut
            | Self::LeaderCutOff
            | Self::SiteCutOff
            | Self::EnginesCutOff
            | Self::EnginesCutOffOneWay
            | Self::ConnectionsReset
            | Self::SlowNetwork
            | Self::RollingRestart
            | Self::NodeRemoved
            | Self::LeaderRemoved
            | Self::FailoverWhile(_) => false,
        }
    }
}

/// With three members, one may be down.
const MIN_MEMBERS: usize = 3;
/// With five members, two may be down.
const MAX_MEMBERS: usize = 5;

impl fmt::Display for ChaosFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NodeKilled => "node killed",
            Self::LeaderKilled => "leader killed",
            Self::AllNodesKilled => "all nodes killed at once",
            Self::NodePaused => "node paused",
            Self::LeaderPaused => "leader paused",
            Self::AllNodesPaused => "all nodes paused at once",
            Self::NodeCutOff => "partition, both ways",
            Self::NodeOutboundCut => "partition, one way: a node is not heard",
            Self::NodeInboundCut => "partition, one way: a node hears nobody",
            Self::LeaderCutOff => "leader cut off",
            Self::SiteCutOff => "site cut off with its engines",
            Self::EnginesCutOff => "engines cut off from a node",
            Self::EnginesCutOffOneWay => "engines cut off from a node, one way",
            Self::ConnectionsReset => "all connections reset",
            Self::SlowNetwork => "slow network",
            Self::DiskFull => "disk full",
            Self::DiskStalled => "disk stalled",
            Self::DiskSlow => "disk slow",
            Self::AllDisksSlow => "all disks slow",
            Self::LeaderDiskHangs => "disk of the leader hangs",
            Self::DiskFailing => "disk failing",
            Self::LogTruncated => "log truncated while the node was down",
            Self::LogBitFlipped => "log damaged while the node was down",
            Self::SnapshotBitFlipped => "snapshot damaged while the node was down",
            Self::DiskEmptied => "node back with an empty disk",
            Self::RollingRestart => "rolling restart",
            Self::NodeAdded => "node added",
            Self::NodeRemoved => "node removed",
            Self::LeaderRemoved => "leader removed",
            Self::FailoverWhile(fault) => return write!(f, "failover while {fault}"),
        })
    }
}
