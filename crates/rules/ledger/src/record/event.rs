//! The cluster's audit log: a bounded list of events, such as an ended lease or an operator's
//! order, which operators read with `leasehold events`. It is part of the ledger, so every node has
//! the same events in the same order.
//!
//! A flapping node causes an event every few seconds, and so does its site. These must not push out
//! all other events. So events are grouped by their source, and a full log evicts the oldest event
//! of the largest group: see `group_to_evict`. The events of a flapping node then replace each
//! other, and not those of other nodes or the decisions of operators.
//!
//! Several events have a number of *frozen* units. These are license units of a node whose lease
//! has ended. No node may grant them while client programs may still use them. A *set* is a license
//! set: a bundle of licenses that the customer has bought.

use std::collections::{BTreeMap, VecDeque};

use leasehold_types::client_certificate::CertificateId;
use leasehold_types::entitlement::Date;
use leasehold_types::limits::{EVENTS_MAX, OPERATOR_EVENTS_MAX};
use serde::{Deserialize, Serialize};

use crate::cloud::command::CloudEvent;
use crate::command::{MemberChange, OperatorOrder, Provenance};
use crate::id::{ClusterId, Epoch, NodeId, ProcessId, SetName, ShortText, SiteName};
use crate::record::level::is_default;
use crate::time::Timings;
use crate::usage::CounterValues;
use crate::{
    ActivationCause, ExpiryKind, Level, NotServedReason, OverrideTarget, RecoveryMode, SetState,
};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LedgerEvent {
    /// Rises by one from event to event, so that a reader notices which events it missed.
    pub number: u64,
    /// The ledger's version after the command that caused the event.
    pub version: u64,
    /// The leader's Unix time at the last heartbeat before the event, to about a second. Events
    /// from before the cluster's first heartbeat have the time of the first heartbeat.
    pub wall_ms: i64,
    pub kind: EventKind,
    /// The operator who gave the order, and the reason, if an order caused the event.
    pub order: Option<OperatorOrder>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EventKind {
    #[serde(rename = "Founded")]
    Bootstrapped {
        cluster: ClusterId,
    },
    Admitted {
        node: NodeId,
        site: SiteName,
    },
    Removed {
        node: NodeId,
    },
    EntitlementInstalled {
        serial: u64,
    },
    /// A set's contract has started or ended. `availability` says whether the set may be granted
    /// now.
    SetChanged {
        set: SetName,
        #[serde(rename = "lends")]
        availability: Result<(), NotServedReason>,
    },
    /// The contract or the maintenance of a set ends soon.
    SetEnds {
        set: SetName,
        term: ExpiryKind,
        on: Date,
    },
    /// A node has opened a lease, because it has started or had lost its lease. If its previous
    /// lease was still live, `frozen` is the number of units that froze with it.
    LeaseOpened {
        node: NodeId,
        epoch: Epoch,
        frozen: u64,
    },
    /// The leader has ended the lease of a node, because no heartbeats arrived. `units` counts what
    /// was frozen.
    LeaseEnded {
        node: NodeId,
        epoch: Epoch,
        units: u64,
    },
    /// A node is isolated: none of its heartbeats arrived for as long as a lease lasts. It may keep
    /// granting `units` of its site's sets.
    #[serde(rename = "LeftAlone")]
    NodeIsolated {
        node: NodeId,
        epoch: Epoch,
        units: u64,
    },
    /// The heartbeats of an isolated node arrive again, and its lease continues.
    #[serde(rename = "HeardAgain")]
    NodeReconnected {
        node: NodeId,
        epoch: Epoch,
    },
    /// A node has ended its lease itself, because it is stopping. `units` counts what was frozen.
    LeaseClosed {
        node: NodeId,
        epoch: Epoch,
        units: u64,
    },
    /// An operator has fenced a node. `powered_off` is true if the operator confirmed that the
    /// machine is off.
    Fenced {
        node: NodeId,
        epoch: Epoch,
        units: u64,
        powered_off: bool,
    },
    /// An operator lets a fenced node open leases again.
    Unfenced {
        node: NodeId,
    },
    /// `process` asked for a lease while another process under the same node id held a live one and
    /// kept renewing it. This is an alarm, and is reported once for each lease.
    NodeIdContested {
        node: NodeId,
        process: ProcessId,
    },
    /// A node runs another version of the software than before.
    BuildChanged {
        node: NodeId,
        build: ShortText,
    },
    /// A member has changed.
    MemberChanged {
        node: NodeId,
        change: MemberChange,
    },
    /// A node was started with `--moved` or `--restored`.
    #[serde(rename = "DirectoryTakenUp")]
    DirectoryMovedOrRestored {
        node: NodeId,
        provenance: Provenance,
    },
    /// Operators had every node skip a log entry that could not be applied.
    EntrySkipped {
        index: u64,
    },
    /// A usage total has reached the largest possible number, and no longer rises.
    UsageFull,
    /// The format level was raised, because every member can apply the new one.
    LevelRaised {
        from: Level,
        to: Level,
    },
    /// Frozen units were released, and can be allocated to any node again.
    #[serde(rename = "Thawed")]
    Unfrozen {
        node: NodeId,
        units: u64,
    },
    /// An operator has changed the timings.
    TimingsChanged {
        timings: Timings,
    },
    /// No node of the site has a live lease any more, or all that have one are isolated.
    SiteDown {
        site: SiteName,
        outage: u64,
    },
    /// A node of the site has a live lease again. The outage continues until `SiteRecovered`.
    SiteUp {
        site: SiteName,
        outage: u64,
    },
    /// The site has been healthy for long enough: the outage is over.
    #[serde(rename = "SiteWell")]
    SiteRecovered {
        site: SiteName,
        outage: u64,
    },
    /// An operator has drained a site: it grants nothing new.
    SiteDrained {
        site: SiteName,
        for_ms: Option<u64>,
    },
    /// A drain has ended, by an operator's order or because its time is over.
    SiteResumed {
        site: SiteName,
    },
    /// If `is_suspended` is true, drained sites grant licenses again, because no other site is up.
    /// If it is false, the drains are back in force, because another site is healthy.
    DrainsSuspended {
        is_suspended: bool,
    },
    /// An operator has changed where a set may be granted.
    SetPlaced {
        set: SetName,
    },
    /// A daily reminder of an operator's order that is still in force.
    StillOverridden {
        #[serde(rename = "of")]
        target: OverrideTarget,
        #[serde(rename = "word")]
        operator_override: OperatorOverride,
        days: u64,
    },
    /// A backup set (standby licenses for outages) has changed its state, or has gained another
    /// cause for being active.
    #[serde(rename = "SetStands")]
    BackupStateChanged {
        set: SetName,
        state: SetState,
        causes: Vec<ActivationCause>,
    },
    /// An event of the connection to the vendor.
    Cloud(CloudEvent),
    /// There was no leader for so long that leases ended. The event has the time at which that
    /// began. Needs format level 2.
    Leaderless {
        for_ms: u64,
    },
    /// The cluster continues without these nodes, after a lost quorum or from a backup. Needs
    /// format level 3.
    Recovered {
        mode: RecoveryMode,
        lost: Vec<NodeId>,
    },
    /// The wait after a rebuild is over. Needs format level 3.
    Reopened,
    /// No node could grant a license for this long. Needs format level 3.
    OutageEnded {
        number: u64,
        for_s: u64,
    },
    /// An operator has seen the outages up to this one. Needs format level 3.
    OutagesAcknowledged {
        up_to: u64,
    },
    /// An operator has replaced the policy for tenants. Needs format level 3.
    PolicySet {
        revision: u64,
        tenants: u64,
    },
    /// An operator has ordered that these calls are not renewed. Needs format level 3.
    EvictionOrdered {
        calls: ShortText,
    },
    /// An operator has revoked a client certificate. Needs format level 4.
    CertificateRevoked {
        id: CertificateId,
        holder: ShortText,
    },
    /// Reports with this work were not counted, because they may be duplicates. Needs format level 6.
    WorkUnbilled {
        work: CounterValues,
    },
    TwoSitesDecided(crate::TwoSites),
}

/// The group that an event belongs to. A full log evicts events by group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum EventGroup {
    /// Decisions of operators.
    Operators,
    /// Events that no operator caused, about one node or about the whole cluster (`None`).
    Automatic(Option<NodeId>),
    /// The event follows from the state of the sites.
    Sites,
}

impl EventKind {
    /// The node that the event is about.
    #[must_use]
    pub fn node(&self) -> Option<NodeId> {
        match self {
            Self::Admitted { node, .. }
            | Self::Removed { node }
            | Self::LeaseOpened { node, .. }
            | Self::LeaseEnded { node, .. }
            | Self::NodeIsolated { node, .. }
            | Self::NodeReconnected { node, .. }
            | Self::LeaseClosed { node, .. }
            | Self::Fenced { node, .. }
            | Self::Unfenced { node }
            | Self::NodeIdContested { node, .. }
            | Self::BuildChanged { node, .. }
            | Self::MemberChanged { node, .. }
            | Self::DirectoryMovedOrRestored { node, .. }
            | Self::Unfrozen { node, .. } => Some(*node),
            Self::Bootstrapped { .. }
            | Self::EntitlementInstalled { .. }
            | Self::SetChanged { .. }
            | Self::SetEnds { .. }
            | Self::LevelRaised { .. }
            | Self::TimingsChanged { .. }
            | Self::SiteDown { .. }
            | Self::SiteUp { .. }
            | Self::SiteRecovered { .. }
            | Self::SiteDrained { .. }
            | Self::SiteResumed { .. }
            | Self::DrainsSuspended { .. }
            | Self::SetPlaced { .. }
            | Self::TwoSitesDecided(_)
            | Self::BackupStateChanged { .. }
            | Self::StillOverridden { .. }
            | Self::UsageFull
            | Self::WorkUnbilled { .. }
            | Self::Cloud(_)
            | Self::Leaderless { .. }
            | Self::Recovered { .. }
            | Self::Reopened
            | Self::OutageEnded { .. }
            | Self::OutagesAcknowledged { .. }
            | Self::PolicySet { .. }
            | Self::EvictionOrdered { .. }
            | Self::CertificateRevoked { .. }
            | Self::EntrySkipped { .. } => None,
        }
    }

    fn group(&self) -> EventGroup {
        match self {
            Self::Cloud(CloudEvent::CodeEntered | CloudEvent::UrlsChanged { .. }) => {
                EventGroup::Operators
            }
            Self::MemberChanged { change: MemberChange::BecameLeader { .. }, .. }
            | Self::UsageFull
            | Self::WorkUnbilled { .. }
            | Self::Leaderless { .. }
            | Self::OutageEnded { .. }
            | Self::Cloud(_) => EventGroup::Automatic(None),
            Self::MemberChanged {
                change:
                    MemberChange::UsageDropped(_)
                    | MemberChange::JournalSetAside
                    | MemberChange::ClockWrong { .. }
                    | MemberChange::ClockRight
                    | MemberChange::MetOtherGeneration { .. },
                ..
            } => EventGroup::Automatic(self.node()),
            Self::Bootstrapped { .. }
            | Self::Admitted { .. }
            | Self::Removed { .. }
            | Self::EntitlementInstalled { .. }
            | Self::Fenced { .. }
            | Self::Unfenced { .. }
            | Self::MemberChanged { .. }
            | Self::DirectoryMovedOrRestored { .. }
            | Self::LevelRaised { .. }
            | Self::TimingsChanged { .. }
            | Self::SiteDrained { .. }
            | Self::SiteResumed { .. }
            | Self::SetPlaced { .. }
            | Self::TwoSitesDecided(_)
            | Self::Recovered { .. }
            | Self::Reopened
            | Self::OutagesAcknowledged { .. }
            | Self::PolicySet { .. }
            | Self::EvictionOrdered { .. }
            | Self::CertificateRevoked { .. }
            | Self::EntrySkipped { .. } => EventGroup::Operators,
            Self::SetChanged { .. }
            | Self::SetEnds { .. }
            | Self::LeaseOpened { .. }
            | Self::LeaseEnded { .. }
            | Self::NodeIsolated { .. }
            | Self::NodeReconnected { .. }
            | Self::LeaseClosed { .. }
            | Self::NodeIdContested { .. }
            | Self::BuildChanged { .. }
            | Self::Unfrozen { .. } => EventGroup::Automatic(self.node()),
            Self::SiteDown { .. }
            | Self::SiteUp { .. }
            | Self::SiteRecovered { .. }
            | Self::DrainsSuspended { .. }
            | Self::StillOverridden { .. }
            | Self::BackupStateChanged { .. } => EventGroup::Sites,
        }
    }
}

/// The stored events, and what the next event is labeled with: the time and the operator's order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EventLog {
    /// Oldest first.
    #[serde(rename = "kept")]
    pub(crate) entries: VecDeque<LedgerEvent>,
    /// The Unix time of the last heartbeat.
    pub(crate) wall_ms: i64,
    /// The Unix time of the last entry that had heartbeats of nodes. A new leader first writes
    /// entries without any. 0 below format level 2.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) renewed_ms: i64,
    /// The operator's order that is being applied. Never set between two commands.
    #[serde(skip)]
    order: Option<OperatorOrder>,
}

/// An operator's order that stays in force until it is revoked or its time is over.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperatorOverride {
    /// The ledger's version when the order was given.
    pub number: u64,
    /// The leader's Unix time when the order was given.
    pub wall_ms: i64,
    pub order: OperatorOrder,
}

impl EventLog {
    /// The override that results from the order being applied. `number` is the ledger's version.
    pub(crate) fn current_override(&self, number: u64) -> OperatorOverride {
        let order = self.order.clone().unwrap_or_default();
        OperatorOverride { number, wall_ms: self.wall_ms, order }
    }

    /// Attributes the events from here until [`Self::end_order`] to this order.
    pub(crate) fn begin_order(&mut self, order: &OperatorOrder) {
        debug_assert!(self.order.is_none(), "an order must not contain another order");
        self.order = Some(order.clone());
    }

    pub(crate) fn end_order(&mut self) {
        self.order = None;
    }

    /// Appends an event under the next number. If the log is full, evicts the oldest event of the
    /// group that `group_to_evict` selects.
    pub(crate) fn push(&mut self, version: u64, kind: EventKind) {
        let number = self.entries.back().map_or(1, |newest| newest.number + 1);
        while self.entries.len() >= EVENTS_MAX {
            let group = group_to_evict(&self.entries);
            let oldest = self.entries.iter().position(|event| Some(event.kind.group()) == group);
            self.entries.remove(oldest.unwrap_or(0));
        }
        let order = self.order.clone();
        self.entries.push_back(LedgerEvent { number, version, wall_ms: self.wall_ms, kind, order });
    }

    /// Sets the time of day. The first call also sets the time of all events so far.
    pub(crate) fn set_wall_time(&mut self, wall_ms: i64) {
        if self.wall_ms == 0 {
            self.entries.iter_mut().for_each(|event| event.wall_ms = wall_ms);
        }
        self.wall_ms = wall_ms;
    }
}

/// The group from which a full log evicts an event. If there are more than [`OPERATOR_EVENTS_MAX`]
/// decisions of operators, it is their group. Otherwise it is the largest of the other groups.
fn group_to_evict(events: &VecDeque<LedgerEvent>) -> Option<EventGroup> {
    let mut counts: BTreeMap<EventGroup, usize> = BTreeMap::new();
    for event in events {
        *counts.entry(event.kind.group()).or_default() += 1;
    }
    let decisions = counts.remove(&EventGroup::Operators).unwrap_or(0);
    if decisions > OPERATOR_EVENTS_MAX {
        return Some(EventGroup::Operators);
    }
    counts.into_iter().max_by_key(|(_, count)| *count).map(|(group, _)| group)
}
