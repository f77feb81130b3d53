//! Formats the entries of the replicated event log for the `Events` stream (`leasehold events`).
//!
//! Each event gets a *kind*, such as `node.admitted`, and a sentence for operators. Other programs
//! match on the kinds, so they never change. Scripts extract them from this file, so they must stay
//! string literals here.
//!
//! Terms in the texts: a node grants license units under a lease, and each new lease has a higher
//! *epoch*. When a lease ends, the node's units are *frozen* until no checkout can still use them.
//! *Autonomy* is how long an isolated node may keep granting its own site's license sets.

use leasehold_display::format_count;
use leasehold_ledger::cloud::command::CloudEvent;
use leasehold_ledger::command::{MemberChange, Provenance};
use leasehold_ledger::event::{EventKind, LedgerEvent, OperatorOverride};
use leasehold_ledger::id::{Epoch, NodeId, SetName, SiteName, Url};
use leasehold_ledger::time::Timings;
use leasehold_ledger::usage::journal::DroppedSegments;
use leasehold_ledger::{
    ActivationCause, ExpiryKind, Level, NotServedReason, OverrideTarget, RecoveryMode, SetState,
    TwoSites,
};
use leasehold_types::client_certificate::CertificateId;
use leasehold_types::entitlement::Date;
use leasehold_types::exchange::ReportVerdict;
use leasehold_wire::v1;

use crate::service::clocks::describe_skew;
use crate::service::warnings::{describe_override, describe_unbilled};

/// The kind of an event, such as `node.admitted`, and its text.
type KindAndText = (&'static str, String);

pub(crate) fn wire_event(event: &LedgerEvent) -> v1::Event {
    let (kind, text) = kind_and_text(&event.kind);
    // The name and the reason of the operator who caused the event. Both are empty otherwise.
    let order = event.order.clone().unwrap_or_default();
    let mut wire = v1::Event {
        number: event.number,
        unix_ms: event.wall_ms,
        kind: kind.to_owned(),
        text,
        node_id: event.kind.node().map_or(0, |node| node.0),
        by: order.by.to_string(),
        reason: order.reason.to_string(),
        ..v1::Event::default()
    };
    wire.site = site_of(&event.kind).map(ToString::to_string).unwrap_or_default();
    wire.set = set_of(&event.kind).map(ToString::to_string).unwrap_or_default();
    wire
}

/// The site that an event is about, if any.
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

/// The license set that an event is about, if any.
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

fn kind_and_text(kind: &EventKind) -> KindAndText {
    match kind {
        EventKind::Bootstrapped { cluster } => {
            ("cluster.founded", format!("cluster {cluster} was founded"))
        }
        EventKind::Admitted { node, site } => {
            ("node.admitted", format!("node {node} joined in site {site}"))
        }
        EventKind::Removed { node } => {
            ("node.removed", format!("node {node} was removed; its id is never used again"))
        }
        EventKind::EntitlementInstalled { serial } => entitlement_installed(*serial),
        EventKind::SetChanged { set, availability } => set_availability_changed(set, *availability),
        EventKind::SetEnds { set, term, on } => set_ends(set, *term, *on),
        EventKind::LeaseOpened { node, epoch, frozen } => lease_opened(*node, *epoch, *frozen),
        EventKind::LeaseEnded { node, epoch, units } => lease_ended(*node, *epoch, *units),
        EventKind::NodeIsolated { node, epoch, units } => node_isolated(*node, *epoch, *units),
        EventKind::NodeReconnected { node, epoch } => {
            ("node.heard", format!("node {node} is no longer isolated: its epoch {epoch} goes on"))
        }
        EventKind::LeaseClosed { node, epoch, units } => lease_closed(*node, *epoch, *units),
        EventKind::Fenced { node, epoch, units, powered_off } => {
            fenced(*node, *epoch, *units, *powered_off)
        }
        EventKind::Unfenced { node } => unfenced(*node),
        EventKind::NodeIdContested { node, process } => {
            node_id_contested(*node, &process.to_string())
        }
        EventKind::BuildChanged { node, build } => {
            ("node.build", format!("node {node} runs version {build}"))
        }
        EventKind::MemberChanged { node, change } => member_changed(*node, change),
        EventKind::DirectoryMovedOrRestored { node, provenance } => {
            directory_moved_or_restored(*node, *provenance)
        }
        EventKind::Cloud(event) => cloud_event(event),
        EventKind::Leaderless { for_ms } => leaderless(*for_ms),
        EventKind::Recovered { mode, lost } => recovered(*mode, lost),
        EventKind::Reopened => ("cluster.reopened", "nodes may grant licenses again".to_owned()),
        EventKind::OutageEnded { number, for_s } => outage_ended(*number, *for_s),
        EventKind::OutagesAcknowledged { up_to } => outages_acknowledged(*up_to),
        EventKind::UsageFull => ("usage.full", "a usage total has reached its limit".to_owned()),
        EventKind::WorkUnbilled { work } => ("usage.unbilled", describe_unbilled(work)),
        EventKind::EntrySkipped { index } => {
            ("log.skipped", format!("ALARM: operators made the nodes skip log entry {index}"))
        }
        EventKind::LevelRaised { to, .. } => level_raised(*to),
        EventKind::TimingsChanged { timings } => timings_changed(timings),
        EventKind::Unfrozen { node, units } => {
            ("units.thawed", format!("{units} units of node {node} are free again"))
        }
        EventKind::SiteDown { site, outage } => site_down(site, *outage),
        EventKind::SiteUp { site, outage } => site_up(site, *outage),
        EventKind::SiteRecovered { site, outage } => site_recovered(site, *outage),
        EventKind::SiteDrained { site, for_ms } => site_drained(site, *for_ms),
        EventKind::SiteResumed { site } => site_resumed(site),
        EventKind::DrainsSuspended { is_suspended } => drains_suspended(*is_suspended),
        EventKind::StillOverridden { target, operator_override, days } => {
            still_overridden(target, operator_override, *days)
        }
        EventKind::PolicySet { revision, tenants } => policy_set(*revision, *tenants),
        EventKind::EvictionOrdered { calls } => eviction_ordered(calls.as_str()),
        EventKind::CertificateRevoked { id, holder } => certificate_revoked(*id, holder.as_str()),
        EventKind::SetPlaced { set } => set_placed(set),
        EventKind::TwoSitesDecided(decision) => two_sites_decided(decision),
        EventKind::BackupStateChanged { set, state, causes } => {
            backup_state_changed(set, *state, causes)
        }
    }
}

fn site_down(site: &SiteName, outage: u64) -> KindAndText {
    ("site.down", format!("no node of site {site} may grant licenses: outage {outage}"))
}

fn site_resumed(site: &SiteName) -> KindAndText {
    ("site.resumed", format!("site {site} is no longer drained"))
}

fn policy_set(revision: u64, tenants: u64) -> KindAndText {
    let text = if tenants == 0 {
        format!("the policy was removed (revision {revision})")
    } else {
        format!("policy revision {revision} is in force, with {}", format_count(tenants, "tenant"))
    };
    ("policy.set", text)
}

fn certificate_revoked(id: CertificateId, holder: &str) -> KindAndText {
    ("certificate.revoked", format!("certificate {id} of {holder} is revoked"))
}

fn eviction_ordered(calls: &str) -> KindAndText {
    ("eviction.ordered", format!("these running calls lose their licenses: {calls}"))
}

fn outage_ended(number: u64, for_s: u64) -> KindAndText {
    (
        "outage.ended",
        format!("cluster outage {number}: no node could grant a license for {for_s} s"),
    )
}

fn outages_acknowledged(up_to: u64) -> KindAndText {
    ("outage.acknowledged", format!("the cluster outages up to number {up_to} are acknowledged"))
}

/// An entitlement is the vendor's signed list of the cluster's license sets.
fn entitlement_installed(serial: u64) -> KindAndText {
    ("entitlement.installed", format!("the entitlement with serial {serial} was put in force"))
}

/// The format level says which log commands all nodes can apply, like etcd's cluster version.
fn level_raised(to: Level) -> KindAndText {
    let text = format!("every node supports format level {to}: the cluster uses it from now on");
    ("cluster.level", text)
}

fn recovered(mode: RecoveryMode, lost: &[NodeId]) -> (&'static str, String) {
    let how = match mode {
        RecoveryMode::Takeover => "was taken over by half of its voters",
        RecoveryMode::Rebuild { .. } => {
            "was rebuilt, and grants nothing until older checkouts have ended"
        }
    };
    let lost: Vec<String> = lost.iter().map(NodeId::to_string).collect();
    let lost = if lost.is_empty() { "none".to_owned() } else { lost.join(", ") };
    ("cluster.recovered", format!("the cluster {how}; lost nodes: {lost}"))
}

fn leaderless(for_ms: u64) -> KindAndText {
    let text = format!(
        "there was no leader for {} s from this time on: leases ended, and no license was granted except under an autonomy",
        for_ms / 1_000
    );
    ("cluster.leaderless", text)
}

/// A placement is the operators' setting for where a license set may be granted.
fn set_placed(set: &SetName) -> KindAndText {
    ("set.placed", format!("an operator changed the placement of set {set}"))
}

fn two_sites_decided(decision: &TwoSites) -> KindAndText {
    let text = match decision {
        TwoSites::FailOver { production, standby } => {
            format!(
                "site {production} fails over to site {standby}: an operator states that no disk is cloned"
            )
        }
        TwoSites::Declined | TwoSites::Undecided => {
            "an operator declined the failover of two sites".to_owned()
        }
    };
    ("cluster.two_sites", text)
}

fn lease_closed(node: NodeId, epoch: Epoch, units: u64) -> KindAndText {
    let text = format!(
        "node {node} stopped: it gave up its lease, epoch {epoch}, and {units} units were frozen"
    );
    ("lease.closed", text)
}

/// Events about the cluster's connection to the vendor.
fn cloud_event(event: &CloudEvent) -> KindAndText {
    let (kind, text) = match event {
        CloudEvent::CodeEntered => {
            ("cloud.code", "an operator entered the vendor's activation code".to_owned())
        }
        CloudEvent::Enrolled => ("cloud.enrolled", "the vendor enrolled the cluster".to_owned()),
        CloudEvent::Answered { verdict } => return verdict_text(*verdict),
        CloudEvent::UrlsChanged { urls } if urls.is_empty() => {
            ("cloud.urls", "operators send the vendor's reports as files from now on".to_owned())
        }
        CloudEvent::UrlsChanged { urls } => {
            let urls: Vec<&str> = urls.iter().map(Url::as_str).collect();
            ("cloud.urls", format!("the vendor is reached at {} from now on", urls.join(", ")))
        }
        CloudEvent::KeysInstalled { version } => {
            ("cloud.keys", format!("the vendor's key set {version} is in force"))
        }
        CloudEvent::CertificateInstalled => {
            ("cloud.certificate", "the vendor's certificate for this cluster is installed".to_owned())
        }
        CloudEvent::Refused { reason } => {
            ("cloud.refused", format!("what the vendor sent can't be used: {reason}"))
        }
        CloudEvent::IdentityChanged { .. } => {
            ("cloud.identity", "reports are signed with another key".to_owned())
        }
        CloudEvent::NoContact { days, left_days } => (
            "contact.overdue",
            format!(
                "the vendor could not be reached for {days} days. After {left_days} more, nodes grant no new licenses: \
                 see `leasehold cloud status`"
            ),
        ),
        CloudEvent::ContactLapsed => (
            "contact.lapsed",
            "ALARM: the vendor could not be reached for too long: nodes grant no new licenses until it answers"
                .to_owned(),
        ),
        CloudEvent::ContactRestored => {
            ("contact.restored", "the vendor has answered: nodes grant new licenses again".to_owned())
        }
    };
    (kind, text)
}

/// The vendor's verdict on a usage report.
fn verdict_text(verdict: ReportVerdict) -> KindAndText {
    match verdict {
        ReportVerdict::Accepted => ("cloud.accepted", "the vendor accepted a report".to_owned()),
        // In the texts of this file, "set back" means rolled back, such as by restoring a backup.
        ReportVerdict::Fork => (
            "cloud.fork",
            "the vendor has another report with this number: the cluster was copied or set back, and begins \
             new usage totals"
                .to_owned(),
        ),
        ReportVerdict::Retired => (
            "cloud.retired",
            "the vendor says that another cluster has replaced this one: ask the vendor".to_owned(),
        ),
        ReportVerdict::ActivationRefused => (
            "cloud.code-refused",
            "the vendor refuses the activation code: it is used, too old, void, or of another installation".to_owned(),
        ),
    }
}

/// The daily reminder that an operator's override, such as a drain, is still in force.
fn still_overridden(
    target: &OverrideTarget,
    operator_override: &OperatorOverride,
    days: u64,
) -> KindAndText {
    let days = if days == 1 { "a day".to_owned() } else { format!("{days} days") };
    ("override.lasts", format!("for {days} now {}", describe_override(target, operator_override)))
}

fn lease_opened(node: NodeId, epoch: Epoch, frozen: u64) -> KindAndText {
    let frozen_suffix = match frozen {
        0 => String::new(),
        units => format!("; {units} units of the lease before were frozen"),
    };
    ("lease.opened", format!("node {node} opened its lease, epoch {epoch}{frozen_suffix}"))
}

fn lease_ended(node: NodeId, epoch: Epoch, units: u64) -> KindAndText {
    let text = format!(
        "node {node} sends no heartbeats: its lease, epoch {epoch}, was ended, and {units} units were frozen"
    );
    ("lease.ended", text)
}

fn node_isolated(node: NodeId, epoch: Epoch, units: u64) -> KindAndText {
    let text = format!(
        "node {node} sends no heartbeats: while the autonomy of its own site's sets lasts, it may keep granting {units} \
         units of them, in epoch {epoch}"
    );
    ("node.alone", text)
}

/// Fencing ends a node's lease, and keeps the node from opening another one.
fn fenced(node: NodeId, epoch: Epoch, units: u64, powered_off: bool) -> KindAndText {
    let confirmation = if powered_off { ", and confirmed that it is powered off" } else { "" };
    let text = format!(
        "an operator fenced node {node}{confirmation}: it grants nothing until it is unfenced; {units} \
         units of its epoch {epoch} were frozen"
    );
    ("node.fenced", text)
}

fn unfenced(node: NodeId) -> KindAndText {
    ("node.unfenced", format!("an operator unfenced node {node}: it may grant licenses again"))
}

/// The first step of a site's recovery: one of its nodes has a lease again. The outage, which is
/// identified by its number, is not over yet.
fn site_up(site: &SiteName, outage: u64) -> KindAndText {
    let text = format!("site {site} grants licenses again. If that lasts, outage {outage} is over");
    ("site.up", text)
}

/// The second step: the site has stayed healthy ("well") for one checkout TTL, which ends the
/// outage.
fn site_recovered(site: &SiteName, outage: u64) -> KindAndText {
    ("site.well", format!("site {site} is healthy: outage {outage} is over"))
}

fn site_drained(site: &SiteName, for_ms: Option<u64>) -> KindAndText {
    let duration = for_ms.map(|ms| format!(" for {} s", ms / 1_000)).unwrap_or_default();
    (
        "site.drained",
        format!("an operator drained site {site}{duration}: it grants no new licenses"),
    )
}

fn drains_suspended(is_suspended: bool) -> KindAndText {
    let (kind, text) = if is_suspended {
        ("site.drain-suspended", "no other site is up: drained sites grant licenses again")
    } else {
        ("site.drain-resumed", "another site is up: drained sites grant no new licenses")
    };
    (kind, text.to_owned())
}

fn set_availability_changed(
    set: &SetName,
    availability: Result<(), NotServedReason>,
) -> KindAndText {
    match availability {
        Ok(()) => ("set.opened", format!("set {set} grants licenses")),
        Err(reason) => ("set.closed", format!("set {set} grants nothing: {reason}")),
    }
}

/// A backup set is a license set that stays on standby until a site has an outage, or until an
/// operator activates it. Afterward it is *draining*, until the nodes have returned all its units.
fn backup_state_changed(set: &SetName, state: SetState, causes: &[ActivationCause]) -> KindAndText {
    let causes = causes.iter().map(|cause| match cause {
        ActivationCause::Outage { site, number } => format!("outage {number} of site {site}"),
        ActivationCause::Operator { .. } => "an operator's order".to_owned(),
        ActivationCause::Isolation { node } => format!("the isolation of node {node}"),
    });
    match state {
        SetState::Active => {
            let causes: Vec<String> = causes.collect();
            ("set.activated", format!("backup set {set} is active: {}", causes.join(", ")))
        }
        SetState::Draining => (
            "set.draining",
            format!("backup set {set} is no longer needed: it grants no new licenses"),
        ),
        SetState::Standby => (
            "set.standing-by",
            format!("backup set {set} has all its units back: it is on standby"),
        ),
    }
}

fn set_ends(set: &SetName, term: ExpiryKind, on: Date) -> KindAndText {
    let text = match term {
        ExpiryKind::Contract => {
            format!("the contract of set {set} ends after {on}: then it grants nothing")
        }
        ExpiryKind::Maintenance => {
            format!(
                "maintenance of set {set} ends after {on}: engines that were built later can't use it"
            )
        }
    };
    ("set.ends", text)
}

fn node_id_contested(node: NodeId, process: &str) -> KindAndText {
    let text = format!(
        "ALARM: process {process} runs under the id of node {node} while another process has the \
         lease, and grants nothing: check for a second copy of the node, and stop one"
    );
    ("node.contested", text)
}

fn timings_changed(timings: &Timings) -> KindAndText {
    let Timings { lease_ms, checkout_ttl_ms, .. } = timings;
    let text = format!(
        "an operator changed the timings: lease_ms = {lease_ms}, checkout_ttl_ms = {checkout_ttl_ms}"
    );
    ("cluster.timings", text)
}

fn member_changed(node: NodeId, change: &MemberChange) -> KindAndText {
    match change {
        MemberChange::Promoted => ("node.promoted", format!("node {node} got its vote")),
        MemberChange::BecameLeader { term } => {
            ("node.leads", format!("node {node} became the leader, term {term}"))
        }
        // A node records usage in a local journal, in numbered batches called segments, and each
        // segment is added to the cluster's totals once. After a rollback, or with a copied data
        // directory, the totals may already have a different segment with the same or a higher
        // number. The node then drops its own segments.
        MemberChange::UsageDropped(DroppedSegments { first, last }) => {
            let text = format!(
                "segments {first} to {last} of the usage of node {node} were dropped, because the totals already have \
                 later or other ones: its directory, or the whole cluster, was set back or copied"
            );
            ("usage.dropped", text)
        }
        // The node could not read its journal file, and continues with a new one.
        MemberChange::JournalSetAside => {
            let text = format!(
                "the usage journal of node {node} was damaged, and set aside: the totals lack the \
                 usage that was in it"
            );
            ("usage.journal", text)
        }
        MemberChange::ClockWrong { ahead_s } => {
            let text = format!(
                "the clock of node {node} is {} what most others show: set it right. The cluster does not rely on it",
                describe_skew(*ahead_s)
            );
            ("node.clock-wrong", text)
        }
        MemberChange::ClockRight => (
            "node.clock-right",
            format!("the clock of node {node} shows what most others do again"),
        ),
        MemberChange::Renamed { to } => ("node.renamed", format!("node {node} is now named {to}")),
        MemberChange::DeclaredGone => {
            ("node.gone", format!("the data directory of node {node} will never run again"))
        }
        MemberChange::Stopped => (
            "node.stopped",
            format!("the removed node {node} has confirmed that it grants nothing"),
        ),
        MemberChange::MetOtherGeneration { other } => (
            "cluster.split-brain",
            format!("node {node} has met node {other}, which ran this cluster separately"),
        ),
        MemberChange::AddressChanged { at } => {
            ("node.address", format!("the address of node {node} has changed to {at}"))
        }
    }
}

/// An operator has started a node with `--moved` or `--restored`.
fn directory_moved_or_restored(node: NodeId, provenance: Provenance) -> KindAndText {
    let (kind, statement) = match provenance {
        Provenance::InPlace => ("node.started", "is where it was"),
        Provenance::Moved => ("node.moved", "was moved there for good"),
        Provenance::Restored => ("node.restored", "was set back to an earlier state"),
    };
    (
        kind,
        format!(
            "node {node} was started, and its operator confirmed that its data directory {statement}"
        ),
    )
}
