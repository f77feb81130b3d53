//! The types of events. A node words each event, and screens choose and color events by their type.

use leasehold_pages::Tone;
use leasehold_wire::v1;

macro_rules! event_types {
    ($($variant:ident: $name:literal, $tone:ident $(, $label:literal)?;)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum EventType {
            $($variant,)*
        }

        impl EventType {
            /// Returns `None` for an event of a newer node.
            #[must_use]
            pub fn of(event: &v1::Event) -> Option<Self> {
                match event.kind.as_str() {
                    $($name => Some(Self::$variant),)*
                    _ => None,
                }
            }

            fn row(self) -> (&'static str, Tone, &'static [&'static str]) {
                match self {
                    $(Self::$variant => ($name, Tone::$tone, &[$($label)?]),)*
                }
            }
        }
    };
}

// The name for scripts, which never changes, the tone, and the label in timelines and charts.
event_types! {
    CertificateRevoked: "certificate.revoked", Plain;
    CloudAccepted: "cloud.accepted", Plain;
    CloudCertificate: "cloud.certificate", Plain;
    CloudCode: "cloud.code", Plain;
    CloudCodeRefused: "cloud.code-refused", Warn;
    CloudEnrolled: "cloud.enrolled", Plain;
    CloudFork: "cloud.fork", Bad;
    CloudIdentity: "cloud.identity", Plain;
    CloudKeys: "cloud.keys", Plain;
    CloudRefused: "cloud.refused", Warn;
    CloudRetired: "cloud.retired", Bad;
    CloudUrls: "cloud.urls", Plain;
    ClusterFounded: "cluster.founded", Plain;
    ClusterLeaderless: "cluster.leaderless", Bad;
    ClusterLevel: "cluster.level", Plain;
    ClusterRecovered: "cluster.recovered", Warn, "Cluster recovered";
    ClusterReopened: "cluster.reopened", Plain;
    ClusterSplitBrain: "cluster.split-brain", Bad;
    ClusterTimings: "cluster.timings", Plain;
    ClusterTwoSites: "cluster.two_sites", Plain;
    ContactLapsed: "contact.lapsed", Bad, "Contact with the vendor lapsed";
    ContactOverdue: "contact.overdue", Warn;
    ContactRestored: "contact.restored", Plain;
    EntitlementInstalled: "entitlement.installed", Plain, "Entitlement installed";
    EvictionOrdered: "eviction.ordered", Warn, "Calls evicted";
    LeaseClosed: "lease.closed", Warn, "{} stopped";
    LeaseEnded: "lease.ended", Bad, "{} declared down";
    LeaseOpened: "lease.opened", Good, "{} came up";
    LogSkipped: "log.skipped", Bad;
    NodeAddress: "node.address", Plain;
    NodeAdmitted: "node.admitted", Plain;
    NodeAlone: "node.alone", Warn, "{} became isolated";
    NodeBuild: "node.build", Plain;
    NodeClockRight: "node.clock-right", Plain;
    NodeClockWrong: "node.clock-wrong", Warn;
    NodeContested: "node.contested", Bad;
    NodeFenced: "node.fenced", Warn, "{} fenced";
    NodeGone: "node.gone", Plain;
    NodeHeard: "node.heard", Good, "{} reconnected";
    NodeLeads: "node.leads", Good, "{} became the leader";
    NodeMoved: "node.moved", Plain;
    NodePromoted: "node.promoted", Plain;
    NodeRemoved: "node.removed", Plain;
    NodeRenamed: "node.renamed", Plain;
    NodeRestored: "node.restored", Plain;
    NodeStarted: "node.started", Plain;
    NodeStopped: "node.stopped", Plain;
    NodeUnfenced: "node.unfenced", Good, "{} unfenced";
    OutageAcknowledged: "outage.acknowledged", Plain;
    OutageEnded: "outage.ended", Bad, "Outage ended";
    OverrideLasts: "override.lasts", Warn;
    PolicySet: "policy.set", Plain, "Policy changed";
    SetActivated: "set.activated", Warn, "Backup set {} activated";
    SetClosed: "set.closed", Warn, "Set {} grants nothing";
    SetDraining: "set.draining", Plain, "Backup set {} stood down";
    SetEnds: "set.ends", Warn;
    SetOpened: "set.opened", Good, "Set {} began to grant";
    SetPlaced: "set.placed", Plain, "Placement of set {} changed";
    SetStandingBy: "set.standing-by", Plain, "Backup set {} back on standby";
    SiteDown: "site.down", Bad, "Site {} declared down";
    SiteDrainResumed: "site.drain-resumed", Plain;
    SiteDrainSuspended: "site.drain-suspended", Warn;
    SiteDrained: "site.drained", Warn, "Site {} drained";
    SiteResumed: "site.resumed", Good, "Site {} resumed";
    SiteUp: "site.up", Good, "Site {} came back";
    SiteWell: "site.well", Plain;
    UnitsThawed: "units.thawed", Good, "Frozen units of {} released";
    UsageDropped: "usage.dropped", Warn;
    UsageFull: "usage.full", Bad;
    UsageJournal: "usage.journal", Warn;
    UsageUnbilled: "usage.unbilled", Plain;
}

impl EventType {
    #[must_use]
    pub fn name(self) -> &'static str {
        self.row().0
    }

    /// Bad: callers may have suffered, or units are at risk. Warn: an operator should look.
    #[must_use]
    pub fn tone(self) -> Tone {
        self.row().1
    }

    /// A few words about these nodes, sites or sets. Timelines and charts omit events that have none.
    #[must_use]
    pub fn label(self, names: &str) -> Option<String> {
        self.row().2.first().map(|label| label.replace("{}", names))
    }

    /// Whether the event has one of these types.
    #[must_use]
    pub fn includes(types: &[Self], event: &v1::Event) -> bool {
        Self::of(event).is_some_and(|own| types.contains(&own))
    }
}
