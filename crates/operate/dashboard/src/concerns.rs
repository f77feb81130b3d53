//! The dashboard's health rules. Each rule looks at the cluster's status, and may raise a
//! [`Concern`]: what is wrong, what to do about it, and buttons for that.
//!
//! The home page groups them into [`crate::incidents`]. A node's page lists its own. They cover the
//! leader, sites, node leases, features that run out of license units, and the contact with the
//! vendor. The rules about callers are in [`crate::callers`].
//!
//! A node may grant units to speech *engines* only while it has a lease. When the lease ends, the
//! node's units are *frozen*: phone calls may still use them, so no node may grant them yet. A
//! *backup set* is a bundle of spare licenses that becomes active when a site (data center) fails.

use std::cmp::Reverse;

use leasehold_display::{
    EXHAUSTED_ADVICE, format_count, format_list, format_rough_duration, format_us_as_ms,
    to_sentence,
};
use leasehold_pages::{Button, Concern, Tone, build_url};
use leasehold_wire::v1::{self, LeaseState, WarningKind, WarningSeverity};

use crate::callers;
use crate::changes::OperatorAction;
use crate::incidents::{Subject, covers_site, warning_subject};
use crate::overview::{ClusterOverview, FeatureAvailability};
use crate::pages::{PageContext, feature_url, node_url};

/// A disk sync that takes this long is slow. A commit waits for the disk, and heartbeats wait for
/// commits, so heartbeats begin to be late.
pub(crate) const SLOW_SYNC_US: u64 = 100_000;
/// At or above this utilization, a feature is about to run out.
const HIGH_UTILIZATION_PER_MILLE: u64 = 900;
/// How many backup sets the advice for a failed site mentions.
const MAX_BACKUP_SETS_MENTIONED: usize = 3;
/// How many nodes of one site get a concern about their lease. The others are only named.
const MAX_LEASE_CONCERNS_PER_SITE: usize = 3;
const SILENT_NODE_ADVICE: &str = "Its calls move to other nodes by themselves. Start the node. If it \
                                  runs, it is cut off: run the diagnostics.";

/// Returns all concerns except ended outages. The first one of each subject names the incident.
pub(crate) fn collect_all(context: &PageContext) -> Vec<(Subject, Concern)> {
    let overview = &context.overview;
    // A node that has lost its data or has not joined yet has no cluster state to check. So these
    // two cases skip all other rules. `standing` is the node's membership state.
    if !overview.status.counted_by_cluster_id.is_empty() {
        let what = "A cluster counts this node as a member, but its data directory is empty.";
        let advice = "Start the node with its data. If that is lost, remove the node from the \
                      cluster, and let this machine join under a new id.";
        return vec![(Subject::Other, Concern::new(Tone::Bad, what, advice))];
    }
    if overview.status.standing() != v1::Standing::Member {
        let advice = match overview.status.waiting_for.as_str() {
            "" => "Run `leasehold cluster init` to create one, or `leasehold cluster join`."
                .to_owned(),
            reason => format!("It waits: {}.", overview.name_nodes(reason)),
        };
        let concern = Concern::new(Tone::Bad, "This node belongs to no cluster.", advice);
        return vec![(Subject::Other, concern)];
    }
    let by_itself = |concern| (Subject::Other, concern);
    // Current harm to callers comes first, unless a failed site or a missing leader may explain it.
    let (mut concerns, effects): (Vec<_>, Vec<_>) = callers::recent_concerns(overview)
        .into_iter()
        .partition(|(subject, concern)| *subject == Subject::Other && concern.tone == Tone::Bad);
    // Without a leader, this node knows nothing new about the others.
    if let Some(leaderless) = &overview.leaderless {
        concerns.push((Subject::Service, no_leader_concern(context, leaderless)));
    } else {
        for site in &overview.status.sites {
            let about_site = |concern| (Subject::Site(site.name.clone()), concern);
            concerns.extend(site_concerns(context, &site.name).into_iter().map(about_site));
        }
        for node in overview.nodes() {
            let linked = |concern: Concern| by_itself(concern.with_buttons([node_button(node)]));
            concerns.extend(process_concerns(context, node).into_iter().map(linked));
        }
    }
    // The entitlement is the vendor's signed list of licenses. Its serial is 0 if there is none.
    if overview.status.entitlement_serial == 0 {
        let advice = "Install the file from your vendor, or run `leasehold cloud enroll`.";
        let concern = Concern::new(Tone::Bad, "No entitlement is installed.", advice);
        concerns.push((Subject::Service, concern.with_buttons([vendor_button()])));
    }
    concerns.extend(effects);
    if overview.leaderless.is_none() {
        concerns.extend(feature_concerns(context));
    }
    concerns.extend(vendor_unreachable_concern(context).map(|concern| (Subject::Vendor, concern)));
    concerns.extend(overview.status.typed_warnings.iter().filter_map(|warning| {
        Some((warning_subject(overview, warning)?, status_warning_concern(overview, warning)))
    }));
    concerns
}

/// The outage of a site, and then its nodes without a live lease.
fn site_concerns(context: &PageContext, site: &str) -> Vec<Concern> {
    let overview = &context.overview;
    let record = overview.failover.sites.iter().find(|record| record.name == site);
    let down = record.and_then(|record| site_down_concern(context, record));
    let is_down = down.is_some();
    let nodes = overview.nodes().filter(|node| node.site == site);
    let mut failed: Vec<_> =
        nodes.filter_map(|node| Some((node, lease_concern(context, node)?))).collect();
    // Isolated nodes come first, because they withhold units until an operator acts.
    failed.sort_by_key(|(node, _)| node.lease() != LeaseState::Alone);
    let omitted = failed.split_off(failed.len().min(MAX_LEASE_CONCERNS_PER_SITE));
    let mut concerns: Vec<Concern> = down.into_iter().collect();
    for (node, mut concern) in failed {
        if is_down && concern.advice == SILENT_NODE_ADVICE {
            // The advice for the site says the same.
            concern.advice.clear();
        }
        concerns.push(concern.with_buttons([node_button(node)]));
    }
    if !omitted.is_empty() {
        let names = format_list(omitted.iter().map(|(node, _)| &node.name));
        let concern = Concern::new(Tone::Warn, format!("Also not live: {names}."), "");
        concerns.push(concern.with_buttons([Button::link("Sites and nodes", "/nodes")]));
    }
    concerns.extend(record.and_then(|record| site_back_concern(overview, record)));
    concerns
}

/// Explains why a backup set is still active, although the site is healthy again.
fn site_back_concern(overview: &ClusterOverview, site: &v1::SiteRecord) -> Option<Concern> {
    let ends_in = format_rough_duration(site.outage.as_ref()?.ends_in_ms?);
    let mut causes = overview.failover.sets.iter().flat_map(|set| &set.causes);
    causes.any(|cause| cause.site == site.name).then(|| {
        let advice = format!("If it stays healthy, its outage ends in {ends_in}.");
        Concern::new(Tone::Warn, format!("Site {} is back.", site.name), advice)
    })
}

fn no_leader_concern(context: &PageContext, leaderless: &v1::Leaderless) -> Concern {
    let silent_voters = |is_fenced: bool| {
        let silent = leaderless.voters.iter().filter(|voter| !voter.answers);
        let selected = silent.filter(|voter| voter.is_fenced == is_fenced);
        format_list(selected.map(|voter| context.overview.node_name(voter.node_id)))
    };
    let answering = leaderless.voters.iter().filter(|voter| voter.answers).count();
    let voter_count = leaderless.voters.len();
    let quorum = leaderless.needed;
    let what = format!(
        "There is no leader: this node reaches {answering} of {voter_count} voters, and needs {quorum}."
    );
    if context.overview.is_electing() {
        let advice =
            "That is a quorum, so an election is in progress. If it lasts, run the diagnostics.";
        return Concern::new(Tone::Warn, what, advice).with_buttons([diagnostics_button()]);
    }
    let mut advice = no_leader_advice(&silent_voters(false), &silent_voters(true));
    if answering < quorum as usize {
        let lost =
            leaderless.voters.iter().filter(|voter| !voter.answers).map(|voter| voter.node_id);
        advice += &format!(" {}.", leasehold_display::recovery_advice(&lost.collect::<Vec<_>>()));
    }
    Concern::new(context.overview.leaderless_tone(), what, advice)
        .with_buttons([diagnostics_button()])
}

/// What to do about the voters that don't answer. An operator took the `fenced` ones out of service
/// on purpose, so the advice is to start only the `others`.
fn no_leader_advice(others: &str, fenced: &str) -> String {
    const CUT_OFF: &str = "If they run, this node is cut off: run the diagnostics, and repair the \
                           network. Don't restart this node.";
    match (others, fenced) {
        ("", "") => {
            "All voters answer, so an election is in progress. If it lasts, run the diagnostics."
                .to_owned()
        }
        (others, "") => format!("No answer from {others}. Start these nodes. {CUT_OFF}"),
        ("", fenced) => format!(
            "No answer from {fenced}. These nodes are fenced, and vote again when they are repaired. {CUT_OFF}"
        ),
        (others, fenced) => format!(
            "No answer from {others}. Start these nodes. {CUT_OFF} Fenced, and also without an answer: {fenced}."
        ),
    }
}

/// What to do about the nodes of a site that is down. It never is to start a fenced node.
fn site_repair_advice(overview: &ClusterOverview, site: &str) -> String {
    let nodes = overview.nodes().filter(|node| node.site == site);
    let (fenced, others): (Vec<_>, Vec<_>) =
        nodes.partition(|node| node.lease() == LeaseState::Fenced);
    match (&fenced[..], &others[..]) {
        ([], []) => "It has no nodes: let a new node join there.".to_owned(),
        ([], _) => "Start its nodes, or repair its network.".to_owned(),
        (_, []) => "Its nodes are fenced: unfence them when they are repaired.".to_owned(),
        (_, others) => {
            let others = format_list(others.iter().map(|node| &node.name));
            format!("Start {others}, or repair the site's network. Its other nodes are fenced.")
        }
    }
}

/// The backup sets whose state is part of the advice for a site that is down.
pub(crate) fn mentioned_backup_sets<'a>(
    overview: &'a ClusterOverview,
    site: &'a str,
) -> impl Iterator<Item = &'a v1::BackupSet> {
    let sets = overview.failover.sets.iter();
    sets.filter(move |set| covers_site(set, site)).take(MAX_BACKUP_SETS_MENTIONED)
}

fn site_down_concern(context: &PageContext, site: &v1::SiteRecord) -> Option<Concern> {
    // A site also has an `outage` while an operator has drained it, and for a while after it is up
    // again. Neither case needs a repair.
    if site.up || site.drain.is_some() {
        return None;
    }
    let outage = site.outage.as_ref()?;
    let mut advice = format!(
        "Its engines use other sites. {}",
        site_repair_advice(&context.overview, &site.name)
    );
    let mut buttons = vec![diagnostics_button()];
    for set in mentioned_backup_sets(&context.overview, &site.name) {
        let name = &set.name;
        // `next` is the pending automatic activation of the set, if there is one.
        advice += &match (set.state(), &set.next) {
            (v1::SetState::Active, _) => format!(" The backup set {name} is active."),
            (_, Some(activation)) => {
                format!(
                    " The backup set {name} becomes active in {}.",
                    format_rough_duration(activation.in_ms)
                )
            }
            (_, None) => format!(" The backup set {name} waits for you to activate it."),
        };
        if set.state() != v1::SetState::Active {
            buttons.push(context.action_button(&OperatorAction::activate(name)));
        }
    }
    let what =
        format!("Site {} has been down for {}.", site.name, format_rough_duration(outage.for_ms));
    Some(Concern::new(Tone::Bad, what, advice).with_buttons(buttons))
}

/// The concerns about one node: its lease, a competing process, its disk, and rejected engines.
pub(crate) fn node_concerns(context: &PageContext, node: &v1::NodeStatus) -> Vec<Concern> {
    lease_concern(context, node).into_iter().chain(process_concerns(context, node)).collect()
}

fn process_concerns(context: &PageContext, node: &v1::NodeStatus) -> Vec<Concern> {
    let mut concerns = Vec::new();
    if let Some(sync_us) = node.disk_sync_us.filter(|us| *us >= SLOW_SYNC_US) {
        let what = format!(
            "The disk of {} is slow: a sync takes {}.",
            node.name,
            format_us_as_ms(sync_us)
        );
        let advice = "A slow disk delays heartbeats, and causes elections. Let another node lead, and \
                      move this node's data directory to a faster disk.";
        let is_leader = node.role() == v1::NodeRole::Leader;
        let step_down = is_leader
            .then(|| context.action_button(&OperatorAction::StepDown { node: node.node_id }));
        concerns.push(Concern::new(Tone::Warn, what, advice).with_buttons(step_down));
    }
    if let Some(most_frequent) = node.rejected_engines.iter().max_by_key(|rejected| rejected.times)
    {
        let v1::RejectedEngines { address, why, times, .. } = most_frequent;
        let connections = format_count(*times, "connection");
        let what =
            format!("{} has rejected {connections} of engines from {address}: {why}.", node.name);
        let engines = Button::link("Rejected connections", "/engines#rejected-connections");
        concerns.push(
            Concern::new(Tone::Warn, what, rejection_advice(most_frequent)).with_buttons([engines]),
        );
    }
    concerns
}

/// Neither time nor a fence as powered off frees units with an unlimited autonomy.
fn stranded_concern(context: &PageContext, node: &v1::NodeStatus) -> Concern {
    let units = format_count(node.units_unlimited, "unit");
    let (state, repair, button) = if node.lease() == LeaseState::Fenced {
        (
            "fenced",
            "Start and unfence it",
            context.action_button(&OperatorAction::Unfence { node: node.node_id }),
        )
    } else {
        ("isolated or down", "Start it, or repair the network", diagnostics_button())
    };
    let what = format!("Node {} is {state}, and keeps {units} without a time limit.", node.name);
    let advice = format!(
        "{repair}. If its data directory will never run again, `leasehold node fence {} --gone` frees the units.",
        node.node_id
    );
    Concern::new(Tone::Warn, what, advice).with_buttons([button])
}

fn lease_concern(context: &PageContext, node: &v1::NodeStatus) -> Option<Concern> {
    let name = &node.name;
    let id = node.node_id;
    let silence = node
        .last_beat_ms_ago
        .map(|ms| format!(" for {}", format_rough_duration(ms)))
        .unwrap_or_default();
    let frozen_text = match node.units_frozen {
        0 => String::new(),
        units => {
            format!(" Frozen until its calls must have ended: {}.", format_count(units, "unit"))
        }
    };
    let (what, advice, action) = match node.lease() {
        LeaseState::Live | LeaseState::Removed | LeaseState::Unspecified => return None,
        LeaseState::Alone | LeaseState::Ended | LeaseState::Fenced if node.units_unlimited > 0 => {
            // The headline describes the answering node's own isolation.
            let is_described =
                id == context.overview.status.answering_node && node.lease() == LeaseState::Alone;
            return (!is_described).then(|| stranded_concern(context, node));
        }
        LeaseState::Silent | LeaseState::Ended | LeaseState::None => (
            format!("Node {name} has sent no heartbeat{silence}.{frozen_text}"),
            SILENT_NODE_ADVICE,
            None,
        ),
        // `Alone` means isolated. Such a node may keep granting for a configured time, the
        // *autonomy*. `units_lent` are the units that are allocated to it.
        LeaseState::Alone => (
            format!(
                "Node {name} is isolated or down, and holds {}.",
                format_count(node.units_lent, "unit")
            ),
            "Other nodes can't use these units until its autonomy ends. Repair the network. If you \
             know that the machine is off, fence the node.",
            Some(OperatorAction::Fence { node: id, powered_off: true }),
        ),
        LeaseState::Fenced => (
            format!("Node {name} is fenced, and grants nothing.{frozen_text}"),
            "Unfence it when it is repaired.",
            Some(OperatorAction::Unfence { node: id }),
        ),
    };
    let buttons = action.map(|action| context.action_button(&action)).into_iter();
    let is_fenced = node.lease() == LeaseState::Fenced;
    Some(
        Concern::new(Tone::Warn, what, advice)
            .with_buttons(buttons)
            .with_buttons((!is_fenced).then(diagnostics_button)),
    )
}

/// What the operator must do so that rejected engines can connect.
pub(crate) fn rejection_advice(rejected: &v1::RejectedEngines) -> &'static str {
    match rejected.reason.as_str() {
        "wrong_role" => "Give these engines a certificate with the role engine.",
        "no_certificate" => "Give these engines a certificate, because this node requires one.",
        "expired_certificate" => "Renew the certificate of these engines, and check their clock.",
        "wrong_authority" => {
            "Give these engines a certificate from an authority in this node's ca file."
        }
        "bad_certificate" => {
            "Give these engines a new certificate, unless you revoked theirs on purpose."
        }
        "refused_by_client" => {
            "Give these engines the authority that issued this node's certificate."
        }
        "no_proof" => "Get the cluster certificate from the vendor.",
        "not_tls" => "Turn on TLS in these engines.",
        "too_many_connections" => "Raise connections_max in the section [engines] of this node.",
        _ => "Check the network between these engines and this node.",
    }
}

/// Features that have run out, or are about to.
fn feature_concerns(context: &PageContext) -> Vec<(Subject, Concern)> {
    let features = context.overview.features.iter();
    let may_run_out = |feature: &FeatureAvailability| {
        feature.utilization_per_mille() >= HIGH_UTILIZATION_PER_MILLE
            || !feature.exhausted_sites.is_empty()
    };
    let mut scarce_features: Vec<_> =
        features.filter(|(_, feature)| may_run_out(feature)).collect();
    scarce_features.sort_by_key(|(_, feature)| {
        Reverse((feature.exhausted_sites.len(), feature.utilization_per_mille()))
    });
    let concerns = scarce_features.into_iter().map(|(name, availability)| {
        let concern = feature_concern(context, name, availability).with_buttons([
            Button::link(format!("Who holds {name}"), feature_url(name)),
            Button::link("Explain", build_url("/denials", &[("feature", name)])),
        ]);
        (Subject::Feature(name.clone()), concern)
    });
    concerns.collect()
}

/// The concern about a feature that has run out, or is nearly full.
fn feature_concern(
    context: &PageContext,
    name: &str,
    availability: &FeatureAvailability,
) -> Concern {
    let FeatureAvailability { entitled, in_use, frozen, held_back, free, .. } = *availability;
    let exhausted_sites = &availability.exhausted_sites;
    if availability.is_exhausted() || !exhausted_sites.is_empty() {
        let others = match (frozen, held_back) {
            (0, 0) => String::new(),
            (_, 0) => format!(", and {frozen} frozen"),
            (0, _) => format!(", and {held_back} held back"),
            (_, _) => format!(", {frozen} frozen, and {held_back} held back"),
        };
        let what = if availability.is_exhausted() {
            format!("No unit of {name} is free: {in_use} of {entitled} are in use{others}.")
        } else {
            format!(
                "No unit of {name} is free at {}: the free ones are for other sites.",
                format_list(exhausted_sites)
            )
        };
        // Offer to activate a backup set with this feature. A pool is one feature of one set.
        let pools = context.overview.status.pools.iter();
        let mut standby =
            pools.filter(|pool| pool.feature == name && pool.state() == v1::SetState::Standby);
        let activate =
            standby.next().map(|pool| context.action_button(&OperatorAction::activate(&pool.set)));
        Concern::new(Tone::Bad, what, EXHAUSTED_ADVICE).with_buttons(activate)
    } else {
        let what = format!("Only {free} of {entitled} units of {name} are free.");
        Concern::new(Tone::Warn, what, "Compare this with its usual peak.")
    }
}

fn vendor_unreachable_concern(context: &PageContext) -> Option<Concern> {
    // An exchange is one attempt to send a usage report. Its verdict is empty if the vendor gave no
    // valid reply.
    let last_exchange =
        context.overview.cloud.exchanges.last().filter(|exchange| exchange.verdict.is_empty())?;
    let failure = last_exchange.failures.last()?;
    let what =
        format!("The last report did not reach the vendor at {}: {}", failure.url, failure.text);
    let advice =
        "Run the diagnostics: they name the step that fails. After the repair, send a report.";
    let buttons = [
        diagnostics_button(),
        context.action_button(&OperatorAction::SyncWithVendor),
        vendor_button(),
    ];
    Some(Concern::new(Tone::Warn, to_sentence(&what), advice).with_buttons(buttons))
}

/// Turns a warning of `leasehold status` into a concern, with a link to the page of its details.
fn status_warning_concern(overview: &ClusterOverview, warning: &v1::StatusWarning) -> Concern {
    let tone = match warning.severity() {
        WarningSeverity::Critical => Tone::Bad,
        WarningSeverity::Warning | WarningSeverity::Unspecified => Tone::Warn,
    };
    Concern::new(tone, to_sentence(&overview.name_nodes(&warning.text)), "")
        .with_buttons(warning_button(overview, warning))
}

fn warning_button(overview: &ClusterOverview, warning: &v1::StatusWarning) -> Option<Button> {
    Some(match warning.kind() {
        WarningKind::Contract | WarningKind::Maintenance => Button::link("Entitlement", "/vendor"),
        WarningKind::ReportFailed | WarningKind::VendorContact => vendor_button(),
        WarningKind::SetNotPlaced | WarningKind::SetOverride | WarningKind::BackupSetActive => {
            Button::link("License sets", "/sets")
        }
        // The settings page shows only the certificates of the answering node.
        WarningKind::Certificate if warning.node_id == overview.status.answering_node => {
            Button::link("Certificates", "/settings#certificates")
        }
        WarningKind::ReservationShort
        | WarningKind::UndeclaredTenant
        | WarningKind::PolicyUnconfirmed => Button::link("Tenants", "/tenants"),
        WarningKind::Invitation => Button::link("People", "/people"),
        WarningKind::Address | WarningKind::Dependency => diagnostics_button(),
        WarningKind::Certificate
        | WarningKind::Clock
        | WarningKind::Configuration
        | WarningKind::LeaseContested
        | WarningKind::StartFlag
        | WarningKind::NodeFenced
        | WarningKind::NodeIsolated
        | WarningKind::RemovedNodeHoldsUnits => node_button(overview.node(warning.node_id)?),
        WarningKind::SiteDrained
        | WarningKind::SiteServedElsewhere
        | WarningKind::SiteHoldsQuorum
        | WarningKind::SplitBrain
        | WarningKind::SiteWithoutNodes
        | WarningKind::NoFaultTolerance => Button::link("Sites and nodes", "/nodes"),
        WarningKind::DataLost
        | WarningKind::BackupOld
        | WarningKind::ClientCertificate
        | WarningKind::Rotation
        | WarningKind::Sealed
        | WarningKind::Closed
        | WarningKind::Rehearsal
        | WarningKind::Unspecified => return None,
    })
}

fn node_button(node: &v1::NodeStatus) -> Button {
    Button::link(format!("Open {}", node.name), node_url(node.node_id))
}

fn diagnostics_button() -> Button {
    Button::link("Diagnostics", "/diagnostics")
}

fn vendor_button() -> Button {
    Button::link("Vendor", "/vendor")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Site east has the nodes `n1`, `n2` and so on, with these leases.
    fn overview(leases: &[LeaseState]) -> ClusterOverview {
        let nodes = (1..).zip(leases).map(|(node_id, lease)| v1::NodeStatus {
            node_id,
            name: format!("n{node_id}"),
            site: "east".to_owned(),
            lease: (*lease).into(),
            ..v1::NodeStatus::default()
        });
        let nodes = nodes.collect();
        ClusterOverview::from_status(v1::StatusResponse {
            answering_node: 1,
            nodes,
            ..Default::default()
        })
    }

    #[test]
    fn the_text_of_a_warning_chooses_neither_its_button_nor_its_tone() {
        let overview = overview(&[LeaseState::Live; 2]);
        for (kind, node_id, severity, label, tone) in [
            (WarningKind::Clock, 2, WarningSeverity::Warning, "Open n2", Tone::Warn),
            (WarningKind::Certificate, 1, WarningSeverity::Critical, "Certificates", Tone::Bad),
            (WarningKind::Certificate, 2, WarningSeverity::Warning, "Open n2", Tone::Warn),
        ] {
            let text = "ENDED: the vendor's contract has expired, set it right".to_owned();
            let warning = v1::StatusWarning {
                kind: kind.into(),
                severity: severity.into(),
                text,
                node_id,
                ..Default::default()
            };
            let concern = status_warning_concern(&overview, &warning);
            assert_eq!((concern.buttons[0].label.as_str(), concern.tone), (label, tone));
        }
    }

    #[test]
    fn the_advice_never_is_to_start_a_fenced_node() {
        let advice = |leases: &[LeaseState]| site_repair_advice(&overview(leases), "east");
        assert!(advice(&[LeaseState::Ended]).starts_with("Start its nodes"));
        assert!(advice(&[LeaseState::Fenced, LeaseState::Ended]).starts_with("Start n2,"));
        assert!(!advice(&[LeaseState::Fenced]).contains("Start"));
        assert!(!no_leader_advice("", "n1").contains("Start"));
    }
}
