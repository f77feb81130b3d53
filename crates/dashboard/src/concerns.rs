//! What needs a person: each cause, what to do about it, and the buttons for that.

use std::cmp::Reverse;

use leasehold_proto::v1::{self, LeaseState};

use crate::changes::Change;
use crate::overview::FeatureUse;
use crate::pages::{Context, feature_url, node_url};
use crate::query::url;
use crate::view::{Button, Concern, Tone};
use crate::words::{count, listed, milliseconds, roughly, sentence};

/// Denials are shown for so long after they happened.
const LATELY_S: u64 = 600;
/// A commit waits for the disk, and heartbeats wait for commits. At this speed they begin to be late.
pub(crate) const SLOW_SYNC_US: u64 = 100_000;
/// From this share on, in thousandths, a feature is about to run out.
const TIGHT: u64 = 900;
/// How many of the tightest features are looked up in the history.
const FEATURES_MAX: usize = 50;

/// Everything that needs a person, the worst first.
pub(crate) async fn all(context: &Context) -> Vec<Concern> {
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
        concerns.push(no_leader(context, leaderless));
    } else {
        concerns.extend(overview.failover.sites.iter().filter_map(|site| site_down(context, site)));
        concerns.extend(overview.nodes().flat_map(|node| of_node(context, node)));
        concerns.extend(features(context).await);
    }
    if overview.status.entitlement_serial == 0 {
        let advice = "Install the file from your vendor, or run `leasehold cloud enroll`.";
        concerns
            .push(Concern::new(Tone::Bad, "No entitlement is installed.", advice).with([vendor()]));
    }
    concerns.extend(vendor_not_reached(context));
    // The concern above says the same as this warning, with the cause and with buttons.
    let is_new = |text: &&String| !text.starts_with("the last report did not reach the vendor");
    concerns.extend(overview.status.warnings.iter().filter(is_new).map(|text| warning(text)));
    concerns.sort_by_key(|concern| Reverse(concern.tone));
    concerns
}

fn no_leader(context: &Context, leaderless: &v1::Leaderless) -> Concern {
    let silent = leaderless.voters.iter().filter(|voter| !voter.answers);
    let silent = listed(silent.map(|voter| context.overview.name_of(voter.node_id)));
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
    Concern::new(Tone::Bad, what, advice).with([diagnostics()])
}

fn site_down(context: &Context, site: &v1::SiteRecord) -> Option<Concern> {
    let outage = site.outage.as_ref().filter(|_| !site.up && site.drain.is_none())?;
    let covers = |set: &&v1::BackupSet| set.covers.iter().any(|it| *it == site.name || it == "any");
    let mut advice =
        "Its engines use other sites. Start its nodes, or repair its network.".to_owned();
    let mut buttons = vec![diagnostics()];
    for set in context.overview.failover.sets.iter().filter(covers).take(3) {
        let name = &set.name;
        advice += &match (set.state(), &set.next) {
            (v1::SetState::Active, _) => format!(" The backup set {name} is active."),
            (_, Some(next)) => {
                format!(" The backup set {name} becomes active in {}.", roughly(next.in_ms))
            }
            (_, None) => format!(" The backup set {name} waits for you to activate it."),
        };
        if set.state() != v1::SetState::Active {
            buttons.push(context.button(&Change::activate(name)));
        }
    }
    let what = format!("Site {} has been down for {}.", site.name, roughly(outage.for_ms));
    Some(Concern::new(Tone::Bad, what, advice).with(buttons))
}

/// What is wrong with a node.
pub(crate) fn of_node(context: &Context, node: &v1::NodeStatus) -> Vec<Concern> {
    let page = || Button::link(format!("Open {}", node.name), node_url(node.node_id));
    let mut concerns: Vec<Concern> = lease(context, node).into_iter().collect();
    if node.is_contested {
        let what = format!("A second process has asked for the lease of node {}.", node.name);
        let advice = "That process grants nothing. Find and stop the copy, and never copy a data \
                      directory. Then restart the node, which ends this alarm.";
        concerns.push(Concern::new(Tone::Bad, what, advice));
    }
    if let Some(sync_us) = node.disk_sync_us.filter(|us| *us >= SLOW_SYNC_US) {
        let what =
            format!("The disk of {} is slow: a sync takes {}.", node.name, milliseconds(sync_us));
        let advice = "A slow disk delays heartbeats, and causes elections. Let another node lead, and \
                      move this node's data directory to a faster disk.";
        let leads = node.role() == v1::NodeRole::Leader;
        let step_down = leads.then(|| context.button(&Change::StepDown { node: node.node_id }));
        concerns.push(Concern::new(Tone::Warn, what, advice).with(step_down));
    }
    if let Some(most) = node.rejected_engines.iter().max_by_key(|it| it.times) {
        let v1::RejectedEngines { address, why, times, .. } = most;
        let connections = count(*times, "connection");
        let what =
            format!("{} has rejected {connections} of engines from {address}: {why}.", node.name);
        let engines = Button::link("Rejected connections", "/engines#rejected-connections");
        concerns.push(Concern::new(Tone::Warn, what, repair_of(most)).with([engines]));
    }
    let is_elsewhere = context.query.path != "/node";
    concerns.into_iter().map(|it| it.with(is_elsewhere.then(page))).collect()
}

fn lease(context: &Context, node: &v1::NodeStatus) -> Option<Concern> {
    let (name, id) = (&node.name, node.node_id);
    let silence =
        node.last_beat_ms_ago.map(|ms| format!(" for {}", roughly(ms))).unwrap_or_default();
    let units = match node.units_frozen {
        0 => String::new(),
        units => format!(" Frozen until its calls must have ended: {}.", count(units, "unit")),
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
                count(node.units_lent, "unit")
            ),
            "Other nodes can't use these units until its autonomy ends. Repair the network. If you \
             know that the machine is off, fence the node.",
            Some(Change::Fence { node: id, powered_off: true }),
        ),
        LeaseState::Fenced => (
            format!("Node {name} is fenced, and grants nothing.{units}"),
            "Unfence it when it is repaired.",
            Some(Change::Unfence { node: id }),
        ),
    };
    let buttons = change.map(|change| context.button(&change)).into_iter();
    let is_fenced = node.lease() == LeaseState::Fenced;
    Some(Concern::new(Tone::Warn, what, advice).with(buttons).with((!is_fenced).then(diagnostics)))
}

/// What lets rejected engines connect.
pub(crate) fn repair_of(rejected: &v1::RejectedEngines) -> &'static str {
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
async fn features(context: &Context) -> Vec<Concern> {
    let features = context.overview.features.iter();
    let is_tight =
        |it: &FeatureUse| it.tightness() >= TIGHT || it.denied > 0 || !it.full_at.is_empty();
    let mut tight: Vec<_> = features.filter(|(_, it)| is_tight(it)).collect();
    tight.sort_by_key(|(_, it)| Reverse((it.full_at.len(), it.tightness(), it.denied)));
    tight.truncate(FEATURES_MAX);
    let names = tight.iter().map(|(name, _)| name.as_str());
    let history = context.history(names, LATELY_S, v1::HistoryStep::Unspecified).await;
    let history = history.unwrap_or_default();
    let concerns = tight.into_iter().filter_map(|(name, used)| {
        let without = history.of(name).into_iter().filter_map(|row| row.used).map(|it| it.without);
        let buttons = [
            Button::link(format!("Who holds {name}"), feature_url(name)),
            Button::link("Explain", url("/denials", &[("feature", name)])),
        ];
        Some(of_feature(context, name, used, without.reduce(u64::saturating_add))?.with(buttons))
    });
    concerns.collect()
}

/// What is wrong with a feature. `without`: how many callers went without it lately, if that is known.
fn of_feature(
    context: &Context,
    name: &str,
    used: &FeatureUse,
    without: Option<u64>,
) -> Option<Concern> {
    let FeatureUse { entitled, in_use, frozen, free, ref full_at, .. } = *used;
    let lately = without.filter(|callers| *callers > 0).map(|callers| {
        format!(
            "In the last {} minutes, {} went without {name}.",
            LATELY_S / 60,
            count(callers, "caller")
        )
    });
    if used.is_full() || !full_at.is_empty() {
        let frozen = if frozen > 0 { format!(", and {frozen} frozen") } else { String::new() };
        let what = if used.is_full() {
            format!("No unit of {name} is free: {in_use} of {entitled} are in use{frozen}. ")
        } else {
            format!(
                "No unit of {name} is free at {}: the free ones are for other sites. ",
                listed(full_at)
            )
        };
        let what = what + &lately.unwrap_or_default();
        let advice = "Check whether an engine holds units for longer than a call lasts. If all are real \
                      calls, activate a backup set, or buy more units.";
        let pools = context.overview.status.pools.iter();
        let mut standby =
            pools.filter(|it| it.feature == name && it.state() == v1::SetState::Standby);
        let activate = standby.next().map(|pool| context.button(&Change::activate(&pool.set)));
        Some(Concern::new(Tone::Bad, what, advice).with(activate))
    } else if let Some(lately) = lately {
        Some(Concern::new(Tone::Warn, lately, format!("Free now: {}.", count(free, "unit"))))
    } else {
        let what = format!("Only {free} of {entitled} units of {name} are free.");
        (used.tightness() >= TIGHT)
            .then(|| Concern::new(Tone::Warn, what, "Compare this with its usual peak."))
    }
}

fn vendor_not_reached(context: &Context) -> Option<Concern> {
    let last = context.overview.cloud.exchanges.last().filter(|it| it.verdict.is_empty())?;
    let failure = last.failures.last()?;
    let what =
        format!("The last report did not reach the vendor at {}: {}", failure.url, failure.text);
    let advice =
        "Run the diagnostics: they name the step that fails. After the repair, send a report.";
    let buttons = [diagnostics(), context.button(&Change::AskVendor), vendor()];
    Some(Concern::new(Tone::Warn, sentence(&what), advice).with(buttons))
}

/// A warning of `leasehold status`, with the page that has the details.
fn warning(text: &str) -> Concern {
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
    Concern::new(tone, sentence(text), "")
        .with(page.map(|(_, label, href)| Button::link(label, href)))
}

fn diagnostics() -> Button {
    Button::link("Diagnostics", "/diagnostics")
}

fn vendor() -> Button {
    Button::link("Vendor", "/vendor")
}
