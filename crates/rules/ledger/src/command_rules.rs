//! From which format level on each command may be used, and who may propose it.

use crate::cloud::command::CloudCommand;
use crate::command::{AllocationAction, Command, MemberChange};
use crate::id::NodeId;
use crate::policy::EngineFilter;
use crate::usage::{EngineReport, Segment, UsageCounter};
use crate::{HolderStep, Level, TenantCommand, is_default};

/// Who may ask the leader to commit a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Proposer {
    /// Only the leader. It acts on its own observations, or on an operator's order about a member.
    Leader,
    /// The node that the command is about.
    Node(NodeId),
    /// Any member, because operators may ask any node.
    AnyNode,
}

/// When a command may be proposed, and by which node: see [`Command::rules`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommandRules {
    /// The format level from which every member understands the command and all its fields. In a
    /// ledger below that level, no node proposes or applies the command.
    pub level: Level,
    pub proposer: Proposer,
    /// Whether the command may come with an [`OperatorOrder`](super::command::OperatorOrder), because operators decide it.
    pub allows_order: bool,
}

impl Command {
    /// The rules for this command. Nodes check them before they propose or apply it.
    #[must_use]
    pub fn rules(&self) -> CommandRules {
        use Proposer::{AnyNode, Leader, Node};
        // Each arm is (lowest format level, who may propose, whether an operator may order it).
        let (level, proposer, allows_order) = match self {
            Self::Bootstrap(_)
            | Self::Admit { .. }
            | Self::Fence { .. }
            | Self::Unfence { .. }
            | Self::Remove { .. } => (1, Leader, true),
            Self::OpenLease { .. }
            | Self::Heartbeat { .. }
            | Self::Freeze { .. }
            | Self::Allocate { .. }
            | Self::ConfirmLeaseEnd { .. }
            | Self::Unfreeze { .. }
            | Self::RotateReceiptKey { .. }
            | Self::RetireKeys { .. }
            | Self::SetDay { .. }
            | Self::FinishTimingsChange { .. } => (1, Leader, false),
            // Parser version N was introduced with format level N.
            Self::InstallEntitlement { parser, .. } => (*parser, AnyNode, true),
            Self::Place { placement, .. } if placement.limit.is_some() => (4, AnyNode, true),
            Self::SetTimings { .. }
            | Self::Place { .. }
            | Self::Activate { .. }
            | Self::StandDown { .. }
            | Self::DrainSite { .. }
            | Self::ResumeSite { .. } => (1, AnyNode, true),
            Self::Reopen { .. } | Self::RecordOutage(_) => (3, Leader, false),
            Self::AcknowledgeOutages { .. } => (3, AnyNode, true),
            Self::SignIn(_) => (3, AnyNode, false),
            Self::Tenants(command) => command.rules(),
            Self::Holder { node, step } => step.rules(*node),
            Self::Operate { actions, .. } => {
                (actions.iter().map(AllocationAction::level).max().unwrap_or(1), Leader, false)
            }
            Self::RaiseLevel { .. } => (1, AnyNode, false),
            Self::CloseLease { node, .. } => (1, Node(*node), false),
            Self::ListCalls { node, .. } | Self::RecordConfiguration { node, .. } => {
                (4, Node(*node), false)
            }
            Self::ConfirmStopped { .. } | Self::RecordBackup => (4, AnyNode, false),
            Self::RevokeCertificate { .. } => (4, AnyNode, true),
            Self::AggregateUsage { node, segment } => (segment.level(), Node(*node), false),
            Self::Suspect { .. } | Self::CountActivation { .. } | Self::SetMorning { .. } => {
                (6, Leader, false)
            }
            Self::SetTwoSites(_) => (6, AnyNode, true),
            Self::CountBurstUse { .. } => (4, Leader, false),
            Self::CountReports { node, reports } => {
                (reports.iter().map(EngineReport::level).max().unwrap_or(2), Node(*node), false)
            }
            Self::Announce { node, announcement } => {
                let level = if announcement.has_stale_start_flag { 2 } else { 1 };
                (level, Node(*node), false)
            }
            Self::RecordMemberChange { node, change } => change.rules(*node),
            Self::Cloud(command) => command.rules(),
            // `Ordered` has the rules of the command that it wraps, but can't be nested.
            Self::Ordered { command, .. } => {
                return CommandRules { allows_order: false, ..command.rules() };
            }
        };
        CommandRules { level: Level(level), proposer, allows_order }
    }
}

impl MemberChange {
    fn rules(&self, node: NodeId) -> (u32, Proposer, bool) {
        match self {
            Self::UsageDropped(_) | Self::JournalSetAside => (1, Proposer::Node(node), true),
            Self::Promoted | Self::AddressChanged { .. } | Self::BecameLeader { .. } => {
                (1, Proposer::Leader, true)
            }
            Self::ClockWrong { .. } | Self::ClockRight => (2, Proposer::Leader, true),
            Self::Renamed { .. } | Self::Stopped | Self::DeclaredGone => {
                (4, Proposer::Leader, false)
            }
            Self::MetOtherGeneration { .. } => (4, Proposer::Node(node), false),
        }
    }
}

impl CloudCommand {
    fn rules(&self) -> (u32, Proposer, bool) {
        match self {
            Self::InstallKeys { parser, .. } | Self::ApplyReply { parser, .. } => {
                (*parser, Proposer::AnyNode, true)
            }
            Self::RecordFailures { .. } => (1, Proposer::Leader, true),
            Self::RecordEngineVersions { .. } => (3, Proposer::AnyNode, false),
            Self::InstallCertificate { .. } => (3, Proposer::AnyNode, true),
            Self::Enroll { .. }
            | Self::PrepareReport { .. }
            | Self::Rekey { .. }
            | Self::RequestExchange
            | Self::SetUrls { .. } => (1, Proposer::AnyNode, true),
        }
    }
}

impl TenantCommand {
    fn rules(&self) -> (u32, Proposer, bool) {
        match self {
            Self::SetPolicy { policy, .. }
                if policy.tenants.values().any(|rules| rules.shared_clients.is_some()) =>
            {
                (6, Proposer::AnyNode, true)
            }
            Self::SetPolicy { policy, .. } if policy.has_soft_caps() => {
                (4, Proposer::AnyNode, true)
            }
            Self::Evict { filter, .. } if filter.engine != EngineFilter::default() => {
                (4, Proposer::AnyNode, true)
            }
            Self::SetPolicy { .. } | Self::Evict { .. } => (3, Proposer::AnyNode, true),
            Self::ConfirmPolicy { .. } | Self::RecordBorrowed { .. } => {
                (3, Proposer::Leader, false)
            }
        }
    }
}

impl HolderStep {
    fn rules(&self, node: NodeId) -> (u32, Proposer, bool) {
        match self {
            Self::Report { .. } => (4, Proposer::Leader, false),
            Self::AnnounceStop { .. } => (4, Proposer::Node(node), false),
            // A removed node can propose nothing itself.
            Self::Surrender { .. } => (4, Proposer::AnyNode, false),
            Self::DeclareGone => (4, Proposer::Leader, true),
        }
    }
}

impl Segment {
    fn level(&self) -> u32 {
        if self.counted.sum().get(UsageCounter::DeniedByFailure) > 0 || !self.by_set.is_empty() {
            4
        } else if !self.by_tenant.is_empty() {
            3
        } else if self.day.is_some() {
            2
        } else {
            1
        }
    }
}

impl EngineReport {
    fn level(&self) -> u32 {
        if !self.by_set.is_empty() {
            4
        } else if !self.by_tenant.is_empty() {
            3
        } else {
            2
        }
    }
}

impl AllocationAction {
    fn level(&self) -> u32 {
        match self {
            Self::Release { .. } | Self::EndCall { .. } => 4,
            Self::Overdraw { .. } => 3,
            Self::Reclaim { tag, .. } | Self::HandOver { tag, .. } if !is_default(tag) => 3,
            Self::Draw { .. }
            | Self::Return { .. }
            | Self::Reclaim { .. }
            | Self::HandOver { .. }
            | Self::Forget { .. }
            | Self::Merge { .. } => 1,
        }
    }
}
