//! The results of applying a command to the ledger, and the reasons for refusals. A refusal is a
//! value like any other result, because `apply` never fails.
//!
//! The ledger is the Raft state machine that records *allocations*: the license units that each
//! node holds, and may grant to engines as *checkouts*. An engine proves its checkout with a
//! *receipt*, which has one *line* for each allocation that the checkout uses. Messages and
//! serialized names call an allocation an "allotment".
//!
//! Results are sent between nodes of different versions, and the ledger's digest covers them: add
//! variants and fields, but never change existing ones.

use std::fmt::Display;

use serde::{Deserialize, Serialize};

use crate::Ledger;
use crate::cloud::command::CloudRefusal;
use crate::id::{AllocationId, ClusterId, Epoch, NodeId, ProcessId, SetName, SiteName};
use crate::record::level::Level;
use crate::record::revocations::REVOCATIONS_MAX;
use crate::record::sign_ins::SignInRefusal;
use crate::sites::placement::PlacementError;
use crate::tenants::TenantRefusal;
use crate::units::Units;

/// What one command did.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommandOutcome {
    /// Applied as asked.
    Done,
    /// A lease was opened, or the same process had opened it before.
    Opened { epoch: Epoch },
    /// Nothing was opened, because process `by` of the same node has a live lease and may still
    /// run.
    #[serde(rename = "Held")]
    LeaseHeld { by: ProcessId },
    /// For each heartbeat, in order: whether the lease is live.
    #[serde(rename = "Beaten")]
    LeasesRenewed(Vec<bool>),
    /// The outcome of each action of an *operation* (a node's numbered batch of changes to its
    /// allocations), in order. A retry of the operation gets the same outcomes.
    Operated(Vec<ActionOutcome>),
    /// The entitlement with this serial is now in force.
    Installed { serial: u64 },
    /// Nothing was changed.
    Refused(CommandRefusal),
}

/// What one [`AllocationAction`](super::command::AllocationAction) did.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ActionOutcome {
    Done,
    /// `units` were taken from the unallocated units of the pool. They may be fewer than requested.
    Drawn {
        units: Units,
    },
    /// The checkout could not be taken over, because `node` holds it under a live lease. Ask that
    /// node to hand it over.
    LiveAt {
        node: NodeId,
    },
    /// The checkout was not taken over, because an unreachable node may still be granting the units
    /// of these allocations. The checkout needs other units in their place. Its units in other
    /// allocations can still be taken over.
    Withheld {
        #[serde(rename = "allotments")]
        allocations: Vec<AllocationId>,
    },
    /// For each allocation that was merged into another, in order: where its units are now.
    Merged {
        into: Vec<AllocationId>,
    },
    Refused(ActionRefusal),
}

/// Why the ledger refused one action of an operation. The other actions are still applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ActionRefusal {
    #[error("no such pool")]
    UnknownPool,
    /// The node's site may not take units of this pool (one feature of one license set) at present.
    #[error("nodes of this site may not draw from this pool now")]
    NotServedHere,
    #[error("no such allotment: its units were released")]
    #[serde(rename = "UnknownAllotment")]
    UnknownAllocation,
    #[error("the allotment belongs to another node or lease")]
    NotYours,
    #[error("the allotment holds fewer units")]
    TooFewUnits,
    #[error("the checkout has ended")]
    CheckoutEnded,
    #[error(
        "the node sent no heartbeat for longer than a lease: try again after its next heartbeat"
    )]
    #[serde(rename = "Alone")]
    Isolated,
    #[error("the other node has no live lease")]
    NoLease,
    #[error("each number of units must be above zero, and each line must name another allotment")]
    Malformed,
    #[error("the checkout has more lines than a receipt can hold")]
    TooManyLines,
    #[error("a receipt that names an earlier allotment of the checkout may still be valid")]
    #[serde(rename = "StillKnownElsewhere")]
    OldReceiptMayBeValid,
}

/// Why the ledger refused a whole command. It displays nodes by id, for logs. Operators get
/// [`CommandRefusal::describe`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum CommandRefusal {
    #[error("the cluster has not been founded: run `leasehold cluster init`")]
    #[serde(rename = "NotFounded")]
    NotBootstrapped,
    #[error("the cluster has already been founded as {cluster}")]
    #[serde(rename = "AlreadyFounded")]
    AlreadyBootstrapped { cluster: ClusterId },
    #[error("timings refused: {reason}")]
    InvalidTimings { reason: String },
    #[error("node {node} is not a member of this cluster")]
    UnknownNode { node: NodeId },
    #[error("node {node} has been removed; its id is never used again")]
    RemovedNode { node: NodeId },
    #[error("node {node} is already a member, in site {site}")]
    NodeExists { node: NodeId, site: SiteName },
    #[error("entitlement refused: {reason}")]
    Entitlement { reason: String },
    #[error("the node's newest epoch is {epoch}, opened by process {process}")]
    #[serde(rename = "EpochIs")]
    EpochMismatch { epoch: Epoch, process: ProcessId },
    #[error("epoch {epoch} has ended")]
    LeaseEnded { epoch: Epoch },
    #[error("{}", describe_fenced(.node, *.node))]
    Fenced { node: NodeId },
    /// The leader wanted to end a silent node's lease, but a heartbeat has renewed it since.
    #[error("the newest heartbeat applied is not number {seq}")]
    Renewed { seq: u64 },
    #[error("operations are applied in order: expected operation {expected}")]
    OutOfOrder { expected: u64 },
    #[error("more than {max} actions in one operation")]
    TooManyActions {
        #[serde(rename = "most")]
        max: usize,
    },
    /// A *segment* is a numbered batch of one node's usage. `number` and `digest` identify the
    /// node's last segment in the totals.
    #[error(
        "the totals already contain this node's usage up to segment {number}: the node's directory \
         was set back or copied, or this is a late repeat"
    )]
    #[serde(rename = "FoldedBefore")]
    AlreadyAggregated { number: u64, digest: u64 },
    #[error("operators have ordered every node to skip log entry {index}")]
    Skipped { index: u64 },
    /// The command came with an [`OperatorOrder`](super::command::OperatorOrder), but it is not a
    /// command that operators may give.
    #[error("this command can't name an operator, because operators don't decide it")]
    #[serde(rename = "NoOrder")]
    OrderNotAllowed,
    #[error("more than {max} trusted keys")]
    TooManyKeys {
        #[serde(rename = "most")]
        max: usize,
    },
    #[error("more than {max} pools, with those of earlier entitlements")]
    TooManyPools {
        #[serde(rename = "most")]
        max: usize,
    },
    #[error("more than {max} earlier processes are listed as ended")]
    #[serde(rename = "TooManyGone")]
    TooManyDeadProcesses {
        #[serde(rename = "most")]
        max: usize,
    },
    #[error(
        "this needs format level {needs}, and the ledger is at {level}: upgrade all nodes first"
    )]
    #[serde(rename = "NotYetKnown")]
    LevelTooLow { needs: Level, level: Level },
    #[error("the ledger is at format level {level}, and can only be raised to a higher one")]
    #[serde(rename = "LevelIs")]
    LevelMismatch { level: Level },
    #[error("{}", describe_too_old(.node, *.highest, *.level))]
    TooOld { node: NodeId, highest: Level, level: Level },
    #[error(
        "the timings were changed meanwhile (change {number}): look at them with `leasehold \
         cluster timings`, and decide again"
    )]
    TimingsChanged { number: u64 },
    #[error("no license set is called {set}: see `leasehold set list`")]
    UnknownSet { set: SetName },
    /// A *placement* is an operator's settings for where a license set may be granted.
    #[error("set {set} can't be placed so: {flaw}")]
    #[serde(rename = "Misplaced")]
    InvalidPlacement { set: SetName, flaw: PlacementError },
    #[error(
        "the placement of set {set} was changed meanwhile: look at it with `leasehold set show \
         {set}`, and decide again"
    )]
    PlacementChanged { set: SetName, number: u64 },
    #[error(
        "set {set} is a production set: it is always active, and only backup sets can be activated"
    )]
    NotBackup { set: SetName },
    #[error("set {set} is on standby already: you can't cancel a future activation in advance")]
    #[serde(rename = "StandsBy")]
    AlreadyOnStandby { set: SetName },
    #[error(
        "no site is called {site}, or none of its nodes has had a lease yet: see `leasehold \
         failover status`"
    )]
    UnknownSite { site: SiteName },
    #[error("site {site} is already drained: `leasehold site resume {site}` ends the drain")]
    SiteDrained { site: SiteName },
    #[error("site {site} is not drained, or a newer order than the one you know of has drained it")]
    SiteNotDrained { site: SiteName },
    #[error("site {site} is the only site that grants units: drain it when another site is up")]
    LastSite { site: SiteName },
    #[error(transparent)]
    Cloud(CloudRefusal),
    #[error("the cluster was rebuilt, and no node gets a lease until older checkouts have ended")]
    Closed,
    #[error(transparent)]
    SignIn(SignInRefusal),
    #[error(transparent)]
    Tenants(TenantRefusal),
    #[error("{}", describe_not_fenced(.node))]
    NotFenced { node: NodeId },
    #[error(
        "the cluster has {REVOCATIONS_MAX} revoked certificates: put further ones into a revocation file"
    )]
    TooManyRevocations,
}

impl CommandRefusal {
    /// The refusal for an operator, with members by name. A refusal that is about an id keeps the id,
    /// because an unknown node has no name, and a removed node's name may have passed to another.
    #[must_use]
    pub fn describe(&self, ledger: &Ledger) -> String {
        if let Self::Fenced { node } = *self {
            describe_fenced(ledger.node_name(node), node)
        } else if let Self::NotFenced { node } = *self {
            describe_not_fenced(ledger.node_name(node))
        } else if let Self::TooOld { node, highest, level } = *self {
            describe_too_old(ledger.node_name(node), highest, level)
        } else {
            self.to_string()
        }
    }
}

fn describe_fenced(name: impl Display, id: NodeId) -> String {
    format!(
        "node {name} is fenced, so it gets no lease: `leasehold node unfence {id}` ends the fence"
    )
}

fn describe_not_fenced(name: impl Display) -> String {
    format!("node {name} may still get a lease: fence or remove it first")
}

fn describe_too_old(name: impl Display, highest: Level, level: Level) -> String {
    format!(
        "node {name} can apply format levels up to {highest}, and this needs {level}: install a \
         newer version on it"
    )
}
