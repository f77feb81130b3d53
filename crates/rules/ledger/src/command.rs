//! The commands in Raft log entries. They are the input of the ledger, the state machine that
//! records how many license units each node may grant. Its output is in `outcome.rs`.
//!
//! A *pool* has the units of one licensed feature. A node *draws* units from the pool's *reserve*
//! (its unallocated units), and holds them as an *allocation*. It grants them to engines (the
//! client programs) as *checkouts*, and each engine gets a *receipt* as proof.
//!
//! A node may grant units only under a lease, and each opening of that lease is an *epoch*. When a
//! lease ends, its allocations *freeze*: no node may grant their units until no engine can be using
//! them.
//!
//! Commands are stored, and sent between nodes of different versions: add variants and fields,
//! but never change existing ones. For that reason, `serde(rename)` gives some items a stored name
//! that differs from their name in the code.

use leasehold_types::client_certificate::CertificateId;
use leasehold_types::entitlement::Date;
use leasehold_types::exchange::ReportedHost;
use serde::{Deserialize, Serialize};

use crate::HolderStep;
use crate::cloud::command::CloudCommand;
use crate::id::{
    Address, AllocationId, CheckoutId, ClusterId, Epoch, NodeId, NodeName, PoolId, ProcessId,
    SetName, ShortText, SiteName, TenantId,
};
use crate::policy::CallTag;
use crate::record::digest::Checkpoint;
use crate::record::level::{Level, is_default};
use crate::record::outages::ServiceOutage;
use crate::record::sign_ins::SignInCommand;
use crate::sites::placement::Placement;
use crate::tenants::TenantCommand;
use crate::time::Timings;
use crate::units::Units;
use crate::usage::journal::DroppedSegments;
use crate::usage::{BurstSecond, EngineReport, Segment};

pub use crate::command_rules::{CommandRules, Proposer};
pub use crate::outcome::{ActionOutcome, ActionRefusal, CommandOutcome, CommandRefusal};

/// One change of the ledger. Several may share one log entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// The first command of a cluster.
    #[serde(rename = "Found")]
    Bootstrap(BootstrapConfig),
    /// Adds a node to the members. Only members can open a lease.
    Admit { node: NodeId, site: SiteName, name: NodeName },
    /// Replaces the entitlement (the vendor's list of licenses) with a newer one. `envelope` is the
    /// document as the vendor signed it. `parser` is the version of the rules for verifying and
    /// reading the document. The command names it so that all software versions get the same
    /// result.
    InstallEntitlement { envelope: Vec<u8>, parser: u32 },
    /// Opens a new epoch of a node's lease, and freezes the allocations of its earlier epochs.
    /// Nothing is opened while another process of the node holds a live lease. So if two processes
    /// run under one node id, the second one has to wait, unless `dead_processes` or `takeover_seq`
    /// lets it take over.
    ///
    /// * `after` is the expected epoch, as in a compare-and-set: the node's newest epoch that
    ///   `process` has seen (0 for none). If the ledger has a newer one, the command is refused. So
    ///   a late duplicate opens and ends nothing.
    /// * `dead_processes` lists earlier processes of the node that have certainly ended, because
    ///   the lock of the data directory proves it. The list starts with the most recent known lease
    ///   holder.
    /// * `takeover_seq` is set if the leader has received no heartbeat from the holder of the live
    ///   lease for longer than an election takes. It is the number of the newest heartbeat
    ///   received. If the ledger has no newer one, the lease is opened although the holder may
    ///   still run.
    #[serde(rename = "Open")]
    OpenLease {
        node: NodeId,
        process: ProcessId,
        after: Epoch,
        #[serde(rename = "gone")]
        dead_processes: Vec<ProcessId>,
        #[serde(rename = "contest")]
        takeover_seq: Option<u64>,
    },
    /// Renews leases. The leader batches the heartbeats of all nodes into one entry.
    ///
    /// * `wall_ms` is the time of day that the leader has decided on, as Unix time. It
    ///   timestamps events, and ends dashboard sessions. No decision about licenses depends on it.
    /// * `elapsed_ms` advances the ledger's clock. It is the time on the leader's monotonic clock
    ///   that no earlier entry has reported.
    #[serde(rename = "Beat")]
    Heartbeat {
        #[serde(rename = "beats")]
        heartbeats: Vec<Heartbeat>,
        wall_ms: i64,
        elapsed_ms: u64,
    },
    /// Changes a node's allocations at its request. Such a batch of actions is an *operation*.
    /// `operation` is its sequence number: one more than that of the last operation applied.
    Operate { node: NodeId, epoch: Epoch, operation: u64, actions: Vec<AllocationAction> },
    /// Ends a lease, unless a heartbeat later than `seq` was applied. `silent_ms` is a lower bound
    /// for the time since that heartbeat, which allows for clock drift. Some license sets give a
    /// cut-off node a grace period that is longer than a lease. If a set's grace period has not
    /// passed after `silent_ms`, the node keeps that set's units and its epoch.
    Freeze { node: NodeId, epoch: Epoch, seq: u64, silent_ms: u64 },
    /// Moves units from the reserve to a node in advance, before engines ask for them there.
    #[serde(rename = "Allot")]
    Allocate { node: NodeId, epoch: Epoch, pool: PoolId, units: Units },
    /// Ends a lease by an operator's order, and keeps the node from opening another. If the
    /// operator confirms that the machine is off, other nodes may take over its checkouts at once.
    /// Otherwise they may do so when the lease would have ended. `epoch` is the newest epoch of the
    /// node (0 for none), even if it has ended.
    Fence { node: NodeId, epoch: Epoch, powered_off: bool },
    /// Reports that the leases of these frozen allocations have certainly ended. An allocation can
    /// freeze before its lease has expired, for example after a `Fence`.
    #[serde(rename = "Lapse")]
    ConfirmLeaseEnd {
        #[serde(rename = "allotments")]
        allocations: Vec<AllocationId>,
    },
    /// Returns frozen units to the reserve, once every checkout that may use them must have ended.
    #[serde(rename = "Thaw")]
    Unfreeze {
        #[serde(rename = "allotments")]
        allocations: Vec<AllocationId>,
    },
    /// Removes a node from the cluster. Its allocations freeze, and their units are released as
    /// after the failure of a node. The node knows the receipt key, so a new key is made as soon as
    /// the node no longer receives the log.
    Remove { node: NodeId },
    /// Adds a receipt key, which authenticates all receipts made from now on. `secret` is random.
    /// Does nothing unless a node was removed since the last key was made.
    #[serde(rename = "DrawReceiptKey")]
    RotateReceiptKey { secret: [u8; 32] },
    /// Deletes the receipt keys that are older than the key with the number `before`, once every
    /// receipt made with them has expired.
    RetireKeys { before: u64 },
    /// The leader's calendar day has changed: contracts may start or end.
    #[serde(rename = "Day")]
    SetDay { day: Date },
    /// Ends a lease at its holder's request: the node is stopping, and grants and renews nothing
    /// more. `used` lists the units that checkouts still use, and these freeze. The other units
    /// that the node drew return to the reserve. While an [`AllocationAction::Merge`] of a checkout
    /// is in flight, `used` may name the checkout's old or new allocation.
    #[serde(rename = "Close")]
    CloseLease { node: NodeId, epoch: Epoch, used: Vec<AllocationLine> },
    /// The operator lets a fenced node open leases again.
    Unfence { node: NodeId },
    /// Stores what a node reports about itself when it has started.
    Announce { node: NodeId, announcement: Announcement },
    /// Records a change of a member in the event log. It has no other effect.
    #[serde(rename = "Note")]
    RecordMemberChange { node: NodeId, change: MemberChange },
    /// Wraps a command that an operator has ordered (requested). Its events name the operator and
    /// the reason.
    Ordered { order: OperatorOrder, command: Box<Command> },
    /// Raises the ledger's format level: the cluster-wide version that decides which commands and
    /// stored fields may be used. Refused unless the level is still `from`, and every member can
    /// apply `to`.
    RaiseLevel { from: Level, to: Level },
    /// Changes the timings. `after` is the number of the newest change that the operator has seen
    /// (0 for none). If the ledger has a newer one, the command is refused. Leases and checkouts
    /// that were granted before the change keep their durations.
    SetTimings { after: u64, timings: Timings },
    /// Ends a change of the timings: every lease and checkout that was granted by earlier timings
    /// has expired or was renewed.
    #[serde(rename = "Settle")]
    FinishTimingsChange { change: u64 },
    /// Sets where a license set may be granted, by an operator's order. This setting is the set's
    /// *placement*. `after` is the number of the newest placement that the operator has seen (0 for
    /// none). If the ledger has a newer one, the command is refused.
    Place { set: SetName, after: u64, placement: Placement },
    /// Activates a backup set (standby licenses for outages) by an operator's order. The activation
    /// lasts for `for_ms` on the ledger's clock, or until the operator ends it. `is_drill` marks an
    /// exercise.
    Activate { set: SetName, for_ms: Option<u64>, is_drill: bool },
    /// Ends the activation of a backup set by an operator's order. A site's outage normally
    /// activates the set automatically. After this command, only a new outage does.
    StandDown { set: SetName },
    /// Drains a site by an operator's order: it grants nothing new, and running checkouts continue.
    /// The drain lasts for `for_ms` on the ledger's clock, or until the operator ends it.
    DrainSite { site: SiteName, for_ms: Option<u64> },
    /// Ends the drain with this number.
    ResumeSite { site: SiteName, drain: u64 },
    /// Adds a segment (a numbered batch of one node's usage) to the totals, unless they already
    /// contain this segment or a later one of that node. Segments of removed nodes are accepted,
    /// too.
    #[serde(rename = "Fold")]
    AggregateUsage { node: NodeId, segment: Segment },
    /// A command about the connection to the vendor.
    Cloud(CloudCommand),
    /// Adds usage reports that `node` has received from engines to the totals. A report that the
    /// totals already contain is ignored.
    CountReports { node: NodeId, reports: Vec<EngineReport> },
    /// Lets nodes open leases again after a rebuild, because every checkout from before it must
    /// have ended. `closure` is the number of the [`Closure`](super::Closure).
    Reopen { closure: u64 },
    /// Stores a time in which no node could grant a license, unless it overlaps a stored one.
    RecordOutage(ServiceOutage),
    /// An operator has seen the outages up to the one with this number.
    AcknowledgeOutages { up_to: u64 },
    /// A command about the dashboard's links and sessions.
    SignIn(SignInCommand),
    /// A command about the policy for tenants, or an eviction.
    Tenants(TenantCommand),
    /// Follows `CloseLease`, and says which calls use the frozen units. Each call's units are then free
    /// as soon as it ends. A long list takes several commands, and may stay incomplete.
    ListCalls { node: NodeId, epoch: Epoch, lines: Vec<ListedLine> },
    /// Stores what a member's configuration file says. A new name takes effect, unless another member
    /// has it.
    RecordConfiguration { node: NodeId, configuration: MemberConfiguration },
    /// The process that held this lease of a removed node has stopped for good. So its units need not
    /// wait for the end of their autonomy.
    ConfirmStopped { node: NodeId, epoch: Epoch },
    /// A backup has just been written to a file.
    RecordBackup,
    /// A command about units with an unlimited autonomy.
    Holder { node: NodeId, step: HolderStep },
    /// All nodes reject this client certificate from now on. `holder` is for the event log.
    RevokeCertificate { id: CertificateId, holder: ShortText },
    /// Adds burst use to the days of the customer's calendar, except for seconds that were counted before.
    CountBurstUse { seconds: Vec<(Date, BurstSecond)> },
    /// Makes a node an outage of its site until its next heartbeat, unless one later than `seq` was applied.
    Suspect { node: NodeId, epoch: Epoch, seq: u64 },
    /// A call has used a unit of this backup set, so its present activation counts.
    CountActivation { set: SetName },
    /// An operator decides whether two sites serve without a quorum.
    SetTwoSites(crate::TwoSites),
    /// Like `SetDay`, but the day before still lasts somewhere. `SetDay` follows at noon.
    SetMorning { day: Date },
}

impl Command {
    /// Installs an entitlement with parser 1, which every format level has. Nodes use
    /// [`Ledger::entitlement_parser`](crate::Ledger::entitlement_parser) instead.
    #[must_use]
    pub fn install_entitlement(envelope: Vec<u8>) -> Self {
        Self::InstallEntitlement { envelope, parser: 1 }
    }
}

/// A change of a member, for the event log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberChange {
    /// The member votes from now on.
    Promoted,
    /// The member has a new address for connections from other nodes.
    #[serde(rename = "Reached")]
    AddressChanged { at: Address },
    /// The member was elected leader. No operator decided that.
    #[serde(rename = "Leads")]
    BecameLeader { term: u64 },
    /// Usage segments of the member were dropped, for one of three reasons. The totals already
    /// contain later segments. Or they contain different segments with the same numbers. Or the
    /// segments belong to totals that the ledger doesn't have (a restore from a backup starts new
    /// totals).
    UsageDropped(DroppedSegments),
    /// The member's usage journal was damaged. The member set it aside and began another.
    JournalSetAside,
    /// The member's wall clock differs from most others. `ahead_s` is negative if it is behind
    /// them. Needs format level 2.
    ClockWrong { ahead_s: i64 },
    /// The member's wall clock agrees with most others again. Needs format level 2.
    ClockRight,
    /// The member's configuration has given it a new name.
    Renamed { to: NodeName },
    /// The removed node has confirmed that it grants nothing.
    Stopped,
    /// The node `other` ran this cluster separately, after a false statement at a recovery.
    MetOtherGeneration { other: NodeId },
    /// An operator has stated that the node's data directory will never run again.
    DeclaredGone,
}

/// What a member's configuration file says about it. The cluster may know the member otherwise.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberConfiguration {
    pub name: NodeName,
    pub site: SiteName,
    pub peer_address: Option<Address>,
}

/// What a node reports about itself at each start.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Announcement {
    /// The version of the node's software.
    pub build: ShortText,
    /// The highest format level that this version can apply.
    pub level: Level,
    /// The address that engines connect to.
    pub engine_address: Option<Address>,
    /// The address that operators connect to.
    pub admin_address: Option<Address>,
    /// Whether the node grants licenses: a witness only votes.
    #[serde(rename = "lends")]
    pub grants_licenses: bool,
    /// Identifies the start, so that the ledger recognizes a repeated announcement.
    pub process: ProcessId,
    pub provenance: Provenance,
    /// What the vendor may know about the machine.
    #[serde(default)]
    pub host: Option<ReportedHost>,
    /// The node was started with `--moved` or `--restored`, though an earlier start had already
    /// applied that flag. If true, the command needs format level 2.
    #[serde(rename = "has_old_flag", default, skip_serializing_if = "std::ops::Not::not")]
    pub has_stale_start_flag: bool,
}

/// Whether a node's data directory was moved or restored, as its operator stated at the start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Provenance {
    /// Neither: the directory is where the node left it.
    InPlace,
    /// The directory was moved permanently, and not rolled back to an earlier state.
    Moved,
    /// The directory was rolled back to an earlier state.
    Restored,
}

/// The operator who gave an order, and the reason.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperatorOrder {
    /// The name in the operator's certificate.
    pub by: ShortText,
    /// The reason, as the operator entered it.
    pub reason: ShortText,
}

/// The settings of a new cluster, chosen by the node that bootstraps it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BootstrapConfig {
    pub cluster: ClusterId,
    pub timings: Timings,
    /// The random key that authenticates receipts, which are the engines' proofs of checkouts.
    pub receipt_key: [u8; 32],
    /// The vendor's Ed25519 keys that entitlements may be signed with.
    pub trusted_keys: Vec<[u8; 32]>,
    /// The highest format level that the bootstrapping node can apply.
    pub level: Level,
    /// How long a day lasts when the ledger counts the days since the vendor's last answer. Less
    /// than a real day in test clusters.
    pub contact_day_ms: u64,
}

/// Hides the receipt key, from which the proof key is derived.
impl std::fmt::Debug for BootstrapConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BootstrapConfig")
            .field("cluster", &self.cluster)
            .field("timings", &self.timings)
            .field("level", &self.level)
            .finish_non_exhaustive()
    }
}

/// A heartbeat, by which a node renews its lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heartbeat {
    pub node: NodeId,
    pub epoch: Epoch,
    pub seq: u64,
    /// The ledger version of the newest *view* (the list of its allocations) that the sender has
    /// applied.
    #[serde(rename = "knows")]
    pub view_version: u64,
    /// The version and digest of the sender's replica. Other nodes compare them with their own, to
    /// detect divergence. No decision of the ledger depends on them.
    pub applied: Option<Checkpoint>,
}

/// One step of an operation; the steps of one operation are applied in order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AllocationAction {
    /// Moves up to `units` from the reserve to the node's allocation.
    Draw { pool: PoolId, units: Units },
    /// Gives units back to the reserve. There is one exception. Suppose this node took a checkout's
    /// units from a failed node's frozen allocation (`Reclaim`). If that allocation is still
    /// frozen, the units go back to it.
    Return {
        #[serde(rename = "allotment")]
        allocation: AllocationId,
        units: Units,
    },
    /// Takes over a checkout from a node whose lease has ended: all of its units, or none.
    Reclaim {
        checkout: CheckoutId,
        lines: Vec<AllocationLine>,
        #[serde(default, skip_serializing_if = "is_default")]
        tag: CallTag,
    },
    /// Gives a running checkout to another node: all of its units, or none.
    HandOver {
        checkout: CheckoutId,
        to: NodeId,
        lines: Vec<AllocationLine>,
        #[serde(default, skip_serializing_if = "is_default")]
        tag: CallTag,
    },
    /// Deletes the *forwarding records* of checkouts that the node has handed over or merged. Such
    /// a record leads from the allocation that an old receipt names to the one that has the units
    /// now. The node sends this once the old receipts must have expired.
    Forget { checkouts: Vec<CheckoutId> },
    /// `Reclaim` and `HandOver` put the units of a checkout into separate allocations at its new
    /// node. `Merge` adds their units to those that the node drew itself: all of them, or none. It
    /// is possible only when no valid receipt names an earlier allocation of the checkout. A
    /// forwarding record leads from each merged allocation to the one that has its units
    /// afterwards.
    Merge {
        checkout: CheckoutId,
        #[serde(rename = "allotments")]
        allocations: Vec<AllocationId>,
    },
    /// Takes permits of a cap for calls that already run, even if its reserve becomes negative.
    Overdraw { pool: PoolId, units: Units },
    /// Like `Return`, for all units that came with a checkout whose [`Claim`](super::Claim) is proven.
    /// They always go to the reserve.
    Release { allocation: AllocationId },
    /// Reports the check-in of a call whose node's lease has ended. If the call's claim is proven, its
    /// frozen units go to the reserve.
    EndCall { checkout: CheckoutId, lines: Vec<AllocationLine>, tenant: TenantId },
}

/// One line of a checkout: the units that it has from one allocation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AllocationLine {
    #[serde(rename = "allotment")]
    pub allocation: AllocationId,
    pub units: Units,
}

/// One line of a call that ran when its node stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedLine {
    pub checkout: CheckoutId,
    pub line: AllocationLine,
}
