//! What needs a person: each cause, what to do about it, and the buttons for that.

use std::cmp::Reverse;

use leasehold_display::{
    format_count, format_list, format_rough_duration, format_us_as_ms, to_sentence,
};
use leasehold_proto::v1::{self, LeaseState};

use crate::changes::OperatorAction;
use crate::overview::FeatureAvailability;
use crate::pages::{PageContext, feature_url, node_url};
use crate::query::build_url;
use crate::view::{Button, Concern, Tone};

/// Denials are shown for so long after they happened.
const RECENT_DENIALS_WINDOW_S: u64 = 600;
/// A commit waits for the disk, and heartbeats wait for commits. At this speed they begin to be late.
pub(crate) const SLOW_SYNC_US: u64 = 100_000;
/// From this share on, in thousandths, a feature is about to run out.
const HIGH_UTILIZATION_PER_MILLE: u64 = 900;
/// How many of the tightest features are looked up in the history.
const MAX_FEATURES_CHECKED: usize = 50;

/// Everything that needs a person, the worst first.
pub(crate) async fn collect_all(context: &PageContext) -> Vec<Concern> {
    let overview = &context.overview;
    if !overview.status.counted_by_cluster_id.is_empty() {
        let what = "A cluster counts this node as a member, but its data directory is empty.";
        let advice = "Start the node with its data. If that is lost, remove the node from the \
                      cluster, and let this machine join under a new id.";
        return vec![Concern::new(Tone::Bad, what, advice)];
    }
    if overview.status.standing() != v1::Standing::Member {
        let advice = "Run `leasehold cluster init` to create one, or `leasehold cluster join`.";
        return vec![Concern::new(Tone::Bad, "This node belongs to no cluster.", advice)];
    }
    let mut concerns = Vec::new();
    // Without a leader, this node knows nothing new about the others.
    if let Some(leaderless) = &overview.leaderless {
        concerns.push(no_leader_concern(context, leaderless));
    } else {
        concerns.extend(
            overview.failover.sites.iter().filter_map(|site| site_down_concern(context, site)),
        );
        concerns.extend(overview.nodes().flat_map(|node| node_concerns(context, node)));
        concerns.extend(feature_concerns(context).await);
    }
    if overview.status.entitlement_serial == 0 {
        let advice = "Install the file from your vendor, or run `leasehold cloud enroll`.";
        concerns.push(
            Concern::new(Tone::Bad, "No entitlement is installed.", advice)
                .with_buttons([vendor_button()]),
        );
    }
    concerns.extend(vendor_unreachable_concern(context));
    // The concern above says the same as this warning, with the cause and with buttons.
    let is_new = |text: &&String| !text.starts_with("the last report did not reach the vendor");
    concerns.extend(
        overview.status.warnings.iter().filter(is_new).map(|text| status_warning_concern(text)),
    );
    concerns.sort_by_key(|concern| Reverse(concern.tone));
    concerns
}

fn no_leader_concern(context: &PageContext, leaderless: &v1::Leaderless) -> Concern {
    let silent = leaderless.voters.iter().filter(|voter| !voter.answers);
    let silent = format_list(silent.map(|voter| context.overview.node_name(voter.node_id)));
    let answering = leaderless.voters.iter().filter(|voter| voter.answers).count();
    let (all, needed) = (leaderless.voters.len(), leaderless.needed);
    let what = format!(
        "There is no leader: this node reaches {answering} of {all} voters, and needs {needed}."
    );
    let advice = match silent.as_str() {
        "" => "All voters answer, so an election is in progress. If it lasts, run the diagnostics."
            .to_owned(),
        silent => format!(
            "No answer from {silent}. Start these nodes. If they run, this node is cut off: run the \
             diagnostics, and repair the network. Don't restart this node."
        ),
    };
    Concern::new(Tone::Bad, what, advice).with_buttons([diagnostics_button()])
}

fn site_down_concern(context: &PageContext, site: &v1::SiteRecord) -> Option<Concern> {
    let outage = site.outage.as_ref().filter(|_| !site.up && site.drain.is_none())?;
    let covers = |set: &&v1::BackupSet| set.covers.iter().any(|it| *it == site.name || it == "any");
    let mut advice =
        "Its engines use other sites. Start its nodes, or repair its network.".to_owned();
    let mut buttons = vec![diagnostics_button()];
    for set in context.overview.failover.sets.iter().filter(covers).take(3) {
        let name = &set.name;
        advice += &match (set.state(), &set.next) {
            (v1::SetState::Active, _) => format!(" The backup set {name} is active."),
            (_, Some(next)) => {
                format!(
                    " The backup set {name} becomes active in {}.",
                    format_rough_duration(next.in_ms)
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

/// What is wrong with a node.
pub(crate) fn node_concerns(context: &PageContext, node: &v1::NodeStatus) -> Vec<Concern> {
    let page = || Button::link(format!("Open {}", node.name), node_url(node.node_id));
    let mut concerns: Vec<Concern> = lease_concern(context, node).into_iter().collect();
    if node.is_contested {
        let what = format!("A second process has asked for the lease of node {}.", node.name);
        let advice = "That process grants nothing. Find and stop the copy, and never copy a data \
                      directory. Then restart the node, which ends this alarm.";
        concerns.push(Concern::new(Tone::Bad, what, advice));
    }
    if let Some(sync_us) = node.disk_sync_us.filter(|us| *us >= SLOW_SYNC_US) {
        let what = format!(
            "The disk of {} is slow: a sync takes {}.",
            node.name,
            format_us_as_ms(sync_us)
        );
        let advice = "A slow disk delays heartbeats, and causes elections. Let another node lead, and \
                      move this node's data directory to a faster disk.";
        let leads = node.role() == v1::NodeRole::Leader;
        let step_down =
            leads.then(|| context.action_button(&OperatorAction::StepDown { node: node.node_id }));
        concerns.push(Concern::new(Tone::Warn, what, advice).with_buttons(step_down));
    }
    if let Some(most) = node.rejected_engines.iter().max_by_key(|it| it.times) {
        let v1::RejectedEngines { address, why, times, .. } = most;
        let connections = format_count(*times, "connection");
        let what =
            format!("{} has rejected {connections} of engines from {address}: {why}.", node.name);
        let engines = Button::link("Rejected connections", "/engines#rejected-connections");
        concerns
            .push(Concern::new(Tone::Warn, what, rejection_advice(most)).with_buttons([engines]));
    }
    let is_elsewhere = context.query.path != "/node";
    concerns.into_iter().map(|it| it.with_buttons(is_elsewhere.then(page))).collect()
}

fn lease_concern(context: &PageContext, node: &v1::NodeStatus) -> Option<Concern> {
    let (name, id) = (&node.name, node.node_id);
    let silence = node
        .last_beat_ms_ago
        .map(|ms| format!(" for {}", format_rough_duration(ms)))
        .unwrap_or_default();
    let units = match node.units_frozen {
        0 => String::new(),
        units => {
            format!(" Frozen until its calls must have ended: {}.", format_count(units, "unit"))
        }
    };
    let advice = "Its calls move to other nodes by themselves. Start the node. If it runs, it is cut \
                  off: run the diagnostics.";
    let (what, advice, change) = match node.lease() {
        LeaseState::Live | LeaseState::Removed | LeaseState::Unspecified => return None,
        LeaseState::Silent | LeaseState::Ended | LeaseState::None => {
            (format!("Node {name} has sent no heartbeat{silence}.{units}"), advice, None)
        }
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
            format!("Node {name} is fenced, and grants nothing.{units}"),
            "Unfence it when it is repaired.",
            Some(OperatorAction::Unfence { node: id }),
        ),
    };
    let buttons = change.map(|change| context.action_button(&change)).into_iter();
    let is_fenced = node.lease() == LeaseState::Fenced;
    Some(
        Concern::new(Tone::Warn, what, advice)
            .with_buttons(buttons)
            .with_buttons((!is_fenced).then(diagnostics_button)),
    )
}

/// What lets rejected engines connect.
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
        "not_tls" => "Turn on TLS in these engines.",
        "too_many_connections" => "Raise connections_max in the section [engines] of this node.",
        _ => "Check the network between these engines and this node.",
    }
}

/// Features that have run out, or are about to.
async fn feature_concerns(context: &PageContext) -> Vec<Concern> {
    let features = context.overview.features.iter();
    let is_tight = |it: &FeatureAvailability| {
        it.utilization_per_mille() >= HIGH_UTILIZATION_PER_MILLE
            || it.denied > 0
            || !it.exhausted_sites.is_empty()
    };
    let mut tight: Vec<_> = features.filter(|(_, it)| is_tight(it)).collect();
    tight.sort_by_key(|(_, it)| {
        Reverse((it.exhausted_sites.len(), it.utilization_per_mille(), it.denied))
    });
    tight.truncate(MAX_FEATURES_CHECKED);
    let names = tight.iter().map(|(name, _)| name.as_str());
    let history =
        context.fetch_history(names, RECENT_DENIALS_WINDOW_S, v1::HistoryStep::Unspecified).await;
    let history = history.unwrap_or_default();
    let concerns = tight.into_iter().filter_map(|(name, used)| {
        let without =
            history.feature_rows(name).into_iter().filter_map(|row| row.used).map(|it| it.without);
        let buttons = [
            Button::link(format!("Who holds {name}"), feature_url(name)),
            Button::link("Explain", build_url("/denials", &[("feature", name)])),
        ];
        Some(
            feature_concern(context, name, used, without.reduce(u64::saturating_add))?
                .with_buttons(buttons),
        )
    });
    concerns.collect()
}

/// What is wrong with a feature. `without`: how many callers went without it lately, if that is known.
fn feature_concern(
    context: &PageContext,
    name: &str,
    used: &FeatureAvailability,
    without: Option<u64>,
) -> Option<Concern> {
    let FeatureAvailability {
        entitled, in_use, frozen, free, exhausted_sites: ref full_at, ..
    } = *used;
    let lately = without.filter(|callers| *callers > 0).map(|callers| {
        format!(
            "In the last {} minutes, {} went without {name}.",
            RECENT_DENIALS_WINDOW_S / 60,
            format_count(callers, "caller")
        )
    });
    if used.is_exhausted() || !full_at.is_empty() {
        let frozen = if frozen > 0 { format!(", and {frozen} frozen") } else { String::new() };
        let what = if used.is_exhausted() {
            format!("No unit of {name} is free: {in_use} of {entitled} are in use{frozen}. ")
        } else {
            format!(
                "No unit of {name} is free at {}: the free ones are for other sites. ",
                format_list(full_at)
            )
        };
        let what = what + &lately.unwrap_or_default();
        let advice = "Check whether an engine holds units for longer than a call lasts. If all are real \
                      calls, activate a backup set, or buy more units.";
        let pools = context.overview.status.pools.iter();
        let mut standby =
            pools.filter(|it| it.feature == name && it.state() == v1::SetState::Standby);
        let activate =
            standby.next().map(|pool| context.action_button(&OperatorAction::activate(&pool.set)));
        Some(Concern::new(Tone::Bad, what, advice).with_buttons(activate))
    } else if let Some(lately) = lately {
        Some(Concern::new(Tone::Warn, lately, format!("Free now: {}.", format_count(free, "unit"))))
    } else {
        let what = format!("Only {free} of {entitled} units of {name} are free.");
        (used.utilization_per_mille() >= HIGH_UTILIZATION_PER_MILLE)
            .then(|| Concern::new(Tone::Warn, what, "Compare this with its usual peak."))
    }
}

fn vendor_unreachable_concern(context: &PageContext) -> Option<Concern> {
    let last = context.overview.cloud.exchanges.last().filter(|it| it.verdict.is_empty())?;
    let failure = last.failures.last()?;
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

/// A warning of `leasehold status`, with the page that has the details.
fn status_warning_concern(text: &str) -> Concern {
    const PAGES: [(&str, &str, &str); 6] = [
        ("what issued it", "Certificates", "/settings#certificates"),
        ("contract", "Entitlement", "/vendor"),
        ("maintenance", "Entitlement", "/vendor"),
        ("vendor", "Vendor", "/vendor"),
        ("set ", "License sets", "/sets"),
        ("site ", "Sites and nodes", "/nodes"),
    ];
    let page = PAGES.into_iter().find(|(word, ..)| text.contains(word));
    let has_ended = text.starts_with("ENDED") || text.contains("has expired");
    let tone = if has_ended { Tone::Bad } else { Tone::Warn };
    Concern::new(tone, to_sentence(text), "")
        .with_buttons(page.map(|(_, label, href)| Button::link(label, href)))
}

fn diagnostics_button() -> Button {
    Button::link("Diagnostics", "/diagnostics")
}

fn vendor_button() -> Button {
    Button::link("Vendor", "/vendor")
}
