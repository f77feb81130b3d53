//! Words the entries of the replicated event log, each once, for `leasehold events` and the dashboard.

use leasehold_display::EventType as Type;
use leasehold_display::{format_count, format_duration};
use leasehold_ledger::cloud::command::CloudEvent;
use leasehold_ledger::command::{MemberChange, Provenance};
use leasehold_ledger::event::{EventKind, LedgerEvent};
use leasehold_ledger::id::{NodeId, SetName, SiteName, Url};
use leasehold_ledger::time::Timings;
use leasehold_ledger::usage::journal::DroppedSegments;
use leasehold_ledger::{ActivationCause, ExpiryKind, Ledger, RecoveryMode, SetState, TwoSites};
use leasehold_types::exchange::ReportVerdict;
use leasehold_wire::v1;

use crate::problems::clocks::describe_skew;
use crate::problems::licenses::describe_unbilled;
use crate::problems::overrides::describe_override;

type Wording = (Type, String);

macro_rules! say {
    ($type:ident, $($text:tt)*) => {
        (Type::$type, format!($($text)*))
    };
}

pub(crate) fn wire_event(ledger: &Ledger, event: &LedgerEvent) -> v1::Event {
    let (event_type, text) = word(ledger, &event.kind);
    // The name and the reason of the operator who caused the event. Both are empty otherwise.
    let order = event.order.clone().unwrap_or_default();
    v1::Event {
        number: event.number,
        unix_ms: event.wall_ms,
        kind: event_type.name().to_owned(),
        text,
        node_id: event.kind.node().map_or(0, |node| node.0),
        site: site_of(&event.kind).map_or_default(ToString::to_string),
        set: set_of(&event.kind).map_or_default(ToString::to_string),
        by: order.by.to_string(),
        reason: order.reason.to_string(),
    }
}

fn site_of(kind: &EventKind) -> Option<&SiteName> {
    let (EventKind::Admitted { site, .. }
    | EventKind::SiteDown { site, .. }
    | EventKind::SiteUp { site, .. }
    | EventKind::SiteRecovered { site, .. }
    | EventKind::SiteDrained { site, .. }
    | EventKind::SiteResumed { site }) = kind
    else {
        return None;
    };
    Some(site)
}

fn set_of(kind: &EventKind) -> Option<&SetName> {
    let (EventKind::SetChanged { set, .. }
    | EventKind::SetEnds { set, .. }
    | EventKind::SetPlaced { set }
    | EventKind::BackupStateChanged { set, .. }) = kind
    else {
        return None;
    };
    Some(set)
}

#[rustfmt::skip] // It reads best as a table.
fn word(ledger: &Ledger, kind: &EventKind) -> Wording {
    use EventKind::*;
    let node = kind.node().map_or_default(|node| ledger.node_name(node));
    match kind {
        Bootstrapped { cluster } => say!(ClusterFounded, "cluster {cluster} was founded"),
        Leaderless { for_ms } => say!(ClusterLeaderless, "there was no leader for {} s from this time on: leases ended, \
            and no license was granted except under an autonomy", for_ms / 1_000),
        Recovered { mode, lost } => recovered(ledger, *mode, lost),
        Reopened => say!(ClusterReopened, "nodes may grant licenses again"),
        LevelRaised { to, .. } => say!(ClusterLevel, "every node supports format level {to}: the cluster uses it from now on"),
        TimingsChanged { timings: Timings { lease_ms, checkout_ttl_ms, .. } } =>
            say!(ClusterTimings, "an operator changed the timings: lease_ms = {lease_ms}, checkout_ttl_ms = {checkout_ttl_ms}"),
        TwoSitesDecided(TwoSites::FailOver { production, standby }) =>
            say!(ClusterTwoSites, "site {production} fails over to site {standby}: an operator states that no disk is cloned"),
        TwoSitesDecided(_) => say!(ClusterTwoSites, "an operator declined the failover of two sites"),
        OutageEnded { for_s, .. } => say!(OutageEnded, "no node could grant a license for {for_s} s"),
        OutagesAcknowledged { .. } => say!(OutageAcknowledged, "an operator acknowledged the cluster's outages"),
        EntrySkipped { index } => say!(LogSkipped, "ALARM: operators made the nodes skip log entry {index}"),

        Admitted { site, .. } => say!(NodeAdmitted, "node {node} joined in site {site}"),
        Removed { .. } => say!(NodeRemoved, "node {node} was removed; its id is never used again"),
        LeaseOpened { .. } => say!(LeaseOpened, "node {node} is up"),
        LeaseEnded { .. } => say!(LeaseEnded, "node {node} is down"),
        LeaseClosed { .. } => say!(LeaseClosed, "node {node} was stopped"),
        NodeIsolated { .. } => say!(NodeAlone, "node {node} is down or isolated, and keeps its own site's units"),
        NodeReconnected { .. } => say!(NodeHeard, "node {node} is up, and no longer isolated"),
        Fenced { powered_off, .. } => {
            let confirmation = if *powered_off { ", and confirmed that it is powered off" } else { "" };
            say!(NodeFenced, "an operator fenced node {node}{confirmation}: it grants nothing until it is unfenced")
        }
        Unfenced { .. } => say!(NodeUnfenced, "an operator unfenced node {node}: it may grant licenses again"),
        Unfrozen { units, .. } => say!(UnitsThawed, "{units} units of node {node} are free again"),
        NodeIdContested { process, .. } => say!(NodeContested, "ALARM: process {process} runs under the id of node {node} \
            while another process has the lease, and grants nothing: check for a second copy of the node, and stop one"),
        BuildChanged { build, .. } => say!(NodeBuild, "node {node} runs version {build}"),
        MemberChanged { node, change } => member_changed(ledger, *node, change),
        DirectoryMovedOrRestored { provenance, .. } => directory_confirmed(&node, *provenance),

        SiteDown { site, .. } => say!(SiteDown, "site {site} is down"),
        SiteUp { site, .. } => say!(SiteUp, "site {site} is up again"),
        SiteRecovered { site, .. } => say!(SiteWell, "site {site} has stayed up, so its failover ends"),
        SiteDrained { site, for_ms } => {
            let duration = for_ms.map_or_default(|ms| format!(" for {}", format_duration(ms)));
            say!(SiteDrained, "an operator drained site {site}{duration}: it grants no new licenses")
        }
        SiteResumed { site } => say!(SiteResumed, "site {site} is no longer drained"),
        DrainsSuspended { is_suspended: true } => say!(SiteDrainSuspended, "no other site is up: drained sites grant licenses again"),
        DrainsSuspended { is_suspended: false } => say!(SiteDrainResumed, "another site is up: drained sites grant no new licenses"),
        StillOverridden { target, operator_override, days } => {
            let days = if *days == 1 { "a day".to_owned() } else { format!("{days} days") };
            say!(OverrideLasts, "for {days} now {}", describe_override(ledger, target, operator_override))
        }

        EntitlementInstalled { serial } => say!(EntitlementInstalled, "the entitlement with serial {serial} was put in force"),
        SetChanged { set, availability: Ok(()) } => say!(SetOpened, "set {set} grants licenses"),
        SetChanged { set, availability: Err(reason) } => say!(SetClosed, "set {set} grants nothing: {reason}"),
        SetEnds { set, term: ExpiryKind::Contract, on } => say!(SetEnds, "the contract of set {set} ends after {on}: then it grants nothing"),
        SetEnds { set, term: ExpiryKind::Maintenance, on } =>
            say!(SetEnds, "maintenance of set {set} ends after {on}: engines that were built later can't use it"),
        SetPlaced { set } => say!(SetPlaced, "an operator changed the placement of set {set}"),
        BackupStateChanged { set, state, causes } => backup_changed(ledger, set, *state, causes),
        PolicySet { revision, tenants: 0 } => say!(PolicySet, "the policy was removed (revision {revision})"),
        PolicySet { revision, tenants } => say!(PolicySet, "policy revision {revision} is in force, with {}", format_count(*tenants, "tenant")),
        EvictionOrdered { calls } => say!(EvictionOrdered, "these running calls lose their licenses: {calls}"),
        CertificateRevoked { id, holder } => say!(CertificateRevoked, "certificate {id} of {holder} is revoked"),
        Cloud(event) => cloud_event(event),
        UsageFull => say!(UsageFull, "a usage total has reached its limit"),
        WorkUnbilled { work } => (Type::UsageUnbilled, describe_unbilled(work)),
    }
}

fn recovered(ledger: &Ledger, mode: RecoveryMode, lost: &[NodeId]) -> Wording {
    let how = match mode {
        RecoveryMode::Takeover => "was taken over by half of its voters",
        RecoveryMode::Rebuild { .. } => {
            "was rebuilt, and grants nothing until older checkouts have ended"
        }
    };
    let names = Vec::from_iter(lost.iter().map(|node| ledger.node_name(*node))).join(", ");
    let names = if lost.is_empty() { "none" } else { &names };
    say!(ClusterRecovered, "the cluster {how}; lost nodes: {names}")
}

fn cloud_event(event: &CloudEvent) -> Wording {
    use CloudEvent::*;
    match event {
        CodeEntered => say!(CloudCode, "an operator entered the vendor's activation code"),
        Enrolled => say!(CloudEnrolled, "the vendor enrolled the cluster"),
        Answered { verdict: ReportVerdict::Accepted } => {
            say!(CloudAccepted, "the vendor accepted a report")
        }
        Answered { verdict: ReportVerdict::Fork } => say!(
            CloudFork,
            "the vendor has another report with this number: the cluster was copied or set back, and begins new usage totals"
        ),
        Answered { verdict: ReportVerdict::Retired } => say!(
            CloudRetired,
            "the vendor says that another cluster has replaced this one: ask the vendor"
        ),
        Answered { verdict: ReportVerdict::ActivationRefused } => say!(
            CloudCodeRefused,
            "the vendor refuses the activation code: it is used, too old, void, or of another installation"
        ),
        UrlsChanged { urls } if urls.is_empty() => {
            say!(CloudUrls, "operators send the vendor's reports as files from now on")
        }
        UrlsChanged { urls } => say!(
            CloudUrls,
            "the vendor is reached at {} from now on",
            Vec::from_iter(urls.iter().map(Url::as_str)).join(", ")
        ),
        KeysInstalled { version } => say!(CloudKeys, "the vendor's key set {version} is in force"),
        CertificateInstalled => {
            say!(CloudCertificate, "the vendor's certificate for this cluster is installed")
        }
        Refused { reason } => say!(CloudRefused, "what the vendor sent can't be used: {reason}"),
        IdentityChanged { .. } => say!(CloudIdentity, "reports are signed with another key"),
        NoContact { days, left_days } => say!(
            ContactOverdue,
            "there was no reply from the vendor for {days} days. After {left_days} more, nodes grant no new licenses: see `leasehold cloud status`"
        ),
        ContactLapsed => say!(
            ContactLapsed,
            "ALARM: there was no reply from the vendor for too long: nodes grant no new licenses until one arrives"
        ),
        ContactRestored => {
            say!(ContactRestored, "the vendor has answered: nodes grant new licenses again")
        }
    }
}

fn backup_changed(
    ledger: &Ledger,
    set: &SetName,
    state: SetState,
    causes: &[ActivationCause],
) -> Wording {
    let causes = causes.iter().map(|cause| match cause {
        ActivationCause::Outage { site, .. } => format!("it stands in for site {site}"),
        ActivationCause::Operator { .. } => "an operator has activated it".to_owned(),
        ActivationCause::Isolation { node } => {
            format!("node {} was isolated", ledger.node_name(*node))
        }
    });
    let causes = Vec::from_iter(causes).join(", and ");
    match state {
        SetState::Active => say!(SetActivated, "backup set {set} is active: {causes}"),
        SetState::Draining => {
            say!(SetDraining, "backup set {set} is no longer needed: it grants no new licenses")
        }
        SetState::Standby => {
            say!(SetStandingBy, "backup set {set} has all its units back: it is on standby")
        }
    }
}

fn member_changed(ledger: &Ledger, id: NodeId, change: &MemberChange) -> Wording {
    use MemberChange::*;
    let node = ledger.node_name(id);
    match change {
        Promoted => say!(NodePromoted, "node {node} got its vote"),
        BecameLeader { .. } => say!(NodeLeads, "node {node} became the leader"),
        UsageDropped(DroppedSegments { first, last }) => say!(
            UsageDropped,
            "segments {first} to {last} of the usage of node {node} were dropped, because the totals already have later or other ones: its directory, or the whole cluster, was set back or copied"
        ),
        JournalSetAside => say!(
            UsageJournal,
            "the usage journal of node {node} was damaged, and set aside: the totals lack the usage that was in it"
        ),
        ClockWrong { ahead_s } => say!(
            NodeClockWrong,
            "the clock of node {node} is {} what most others show: set it right. The cluster does not rely on it",
            describe_skew(*ahead_s)
        ),
        ClockRight => {
            say!(NodeClockRight, "the clock of node {node} shows what most others do again")
        }
        Renamed { to } => say!(NodeRenamed, "node {id} is now named {to}"),
        DeclaredGone => say!(NodeGone, "the data directory of node {node} will never run again"),
        Stopped => {
            say!(NodeStopped, "the removed node {node} has confirmed that it grants nothing")
        }
        MetOtherGeneration { other } => say!(
            ClusterSplitBrain,
            "node {node} has met node {}, which ran this cluster separately",
            ledger.node_name(*other)
        ),
        AddressChanged { at } => {
            say!(NodeAddress, "the address of node {node} has changed to {at}")
        }
    }
}

/// An operator has started a node with `--moved` or `--restored`.
fn directory_confirmed(node: &str, provenance: Provenance) -> Wording {
    let (event_type, statement) = match provenance {
        Provenance::InPlace => (Type::NodeStarted, "is where it was"),
        Provenance::Moved => (Type::NodeMoved, "was moved there for good"),
        Provenance::Restored => (Type::NodeRestored, "was set back to an earlier state"),
    };
    let text = format!(
        "node {node} was started, and its operator confirmed that its data directory {statement}"
    );
    (event_type, text)
}
