//! Formats the output of the text scenarios: the lines after `=>` in `tests/scenarios/*.txt`.
//! `world` calls it for responses to engines, and for the commands `pools`, `grantor` and `events`.
//! A change of wording here changes the expected output of those files.
//!
//! A *pool* is one feature of one license set. Its units are in the reserve, live at a node, or
//! *frozen* after that node's lease has ended. A *grantor* is the part of a node that grants them.

use leasehold_grantor::GrantorStatus;
use leasehold_grantor::receipt::ReceiptLine;
use leasehold_ledger::event::EventKind;
use leasehold_ledger::id::{NodeId, PoolId};
use leasehold_ledger::time::Moment;
use leasehold_ledger::{ActivationCause, Ledger};
use leasehold_messages::Denial;

pub(crate) fn time(ms: u64) -> String {
    format!("{}.{:03}", ms / 1_000, ms % 1_000)
}

pub(crate) fn receipt(ledger: &Ledger, lines: &[ReceiptLine]) -> String {
    let lines: Vec<String> =
        lines.iter().map(|line| format!("{}={}", pool(ledger, line.pool), line.units)).collect();
    lines.join(" ")
}

pub(crate) fn denial(denial: &Denial) -> String {
    let mut text = format!("denied, {}", denial.reason.as_str());
    if let Some(rule) = denial.rule {
        text += &format!(" ({})", rule.as_str());
    }
    if let Some(feature) = &denial.feature {
        text += &format!(" {feature}");
    }
    if denial.units_entitled > 0 {
        text += &format!(", {} of {} in use", denial.units_in_use, denial.units_entitled);
    }
    if denial.units_frozen > 0 {
        text += &format!(", {} frozen", denial.units_frozen);
    }
    if let Some(fault) = denial.invalid_field {
        text += &format!(", {}: expected {}", fault.path(), fault.expected);
    }
    if denial.retry_after_ms > 0 {
        text += &format!(", retry after {} ms", denial.retry_after_ms);
    }
    text
}

/// One line for each pool, such as `all/cpa: reserve 7 + live 3 + frozen 0 = 10`.
pub(crate) fn pools(ledger: &Ledger) -> Vec<String> {
    let line = |(id, total): (PoolId, leasehold_ledger::PoolTotals)| {
        let name = pool(ledger, id);
        let availability = ledger.sets().check_grantable(&ledger.pools()[&id].spec);
        let closed =
            availability.err().map(|reason| format!(", closed: {reason:?}")).unwrap_or_default();
        format!(
            "{name}: reserve {} + live {} + frozen {} = {}{closed}",
            total.reserve, total.live, total.frozen, total.entitled
        )
    };
    ledger.all_pool_totals().into_iter().map(line).collect()
}

/// One line for each activation of a backup set.
pub(crate) fn activations(ledger: &Ledger) -> Vec<String> {
    let lines = ledger.episodes().map(|episode| {
        let verb = if episode.ended_ms.is_some() { "was" } else { "has been" };
        let seconds = episode.active_ms(ledger.clock_ms()) / 1_000;
        let peak: u64 = episode.peak.values().map(|units| units.get()).sum();
        format!("{} {verb} active for {seconds} s, peak {peak}", episode.set)
    });
    lines.collect()
}

/// One line with a grantor's lease and load. The lease part ignores an autonomy, under which an
/// isolated node still grants some units.
pub(crate) fn grantor(name: &str, now: Moment, status: Option<GrantorStatus>) -> String {
    let Some(status) = status else { return format!("{name} does not run") };
    let lease = match (status.epoch, status.grant_until) {
        (Some(epoch), Some(until)) if until > now => format!("epoch {epoch}, granting"),
        (Some(epoch), _) => format!("epoch {epoch}, not granting"),
        (None, _) => "no lease".into(),
    };
    let free: u64 = status.report.pools.values().map(|usage| usage.free).sum();
    let GrantorStatus { running, waiting, .. } = status;
    format!("{name}: {lease}, {running} running, {waiting} waiting, {free} units free")
}

/// The events after number `last_shown`, and the newest number.
pub(crate) fn events(ledger: &Ledger, last_shown: u64) -> (u64, Vec<String>) {
    let new_events: Vec<_> = ledger.events().filter(|event| event.number > last_shown).collect();
    let newest = new_events.last().map_or(last_shown, |event| event.number);
    (newest, new_events.into_iter().map(|record| event(ledger, &record.kind)).collect())
}

fn event(ledger: &Ledger, kind: &EventKind) -> String {
    let name = |node: &NodeId| &ledger.node(*node).unwrap().name;
    match kind {
        EventKind::Bootstrapped { .. } => "bootstrapped".into(),
        EventKind::Admitted { node, site } => format!("admitted {} in {site}", name(node)),
        EventKind::Removed { node } => format!("removed {}", name(node)),
        EventKind::EntitlementInstalled { serial } => format!("entitlement {serial} installed"),
        EventKind::SetEnds { set, term, on } => format!("{term:?} of set {set} ends after {on}"),
        EventKind::SetChanged { set, availability: Ok(()) } => format!("set {set} opened"),
        EventKind::SetChanged { set, availability: Err(reason) } => {
            format!("set {set} closed: {reason:?}")
        }
        EventKind::LeaseOpened { node, epoch, .. } => {
            format!("{} opened epoch {epoch}", name(node))
        }
        EventKind::LeaseEnded { node, epoch, units } => {
            format!("epoch {epoch} of {} ended, {units} units frozen", name(node))
        }
        EventKind::NodeIsolated { node, epoch, units } => {
            format!("{} is isolated in epoch {epoch}, with {units} units", name(node))
        }
        EventKind::NodeReconnected { node, epoch } => {
            format!("{} reconnected in epoch {epoch}", name(node))
        }
        EventKind::Fenced { node, epoch, units, powered_off } => {
            let off = if *powered_off { ", powered off" } else { "" };
            format!("epoch {epoch} of {} fenced{off}, {units} units frozen", name(node))
        }
        EventKind::Unfenced { node } => format!("{} unfenced", name(node)),
        EventKind::LeaseClosed { node, epoch, units } => {
            format!("epoch {epoch} of {} closed, {units} units frozen", name(node))
        }
        EventKind::TimingsChanged { .. } => "timings changed".into(),
        EventKind::SiteDown { site, .. } => format!("site {site} is down"),
        EventKind::SiteUp { site, .. } => format!("site {site} is up"),
        EventKind::SiteRecovered { site, .. } => {
            format!("site {site} is healthy: its outage is over")
        }
        EventKind::SiteDrained { site, .. } => format!("site {site} drained"),
        EventKind::StillOverridden { target, days, .. } => format!("{target:?} for {days} days"),
        EventKind::TwoSitesDecided(decision) => format!("two sites: {decision:?}"),
        EventKind::SetPlaced { set } => format!("set {set} placed"),
        EventKind::SiteResumed { site } => format!("site {site} resumed"),
        EventKind::DrainsSuspended { is_suspended } => describe_drains(*is_suspended).into(),
        EventKind::BackupStateChanged { set, state, causes } => {
            format!("set {set} is {state:?} {}", list_causes(causes)).trim_end().into()
        }
        EventKind::BuildChanged { node, build } => format!("{} runs {build}", name(node)),
        EventKind::MemberChanged { node, change } => format!("{}: {change:?}", name(node)),
        EventKind::DirectoryMovedOrRestored { node, provenance } => {
            format!("the directory of {} is {provenance:?}", name(node))
        }
        EventKind::Cloud(event) => format!("the vendor: {event:?}"),
        EventKind::UsageFull => "a total of usage is full".into(),
        EventKind::WorkUnbilled { work } => format!("possibly unbilled: {work:?}"),
        EventKind::EntrySkipped { index } => format!("entry {index} skipped"),
        EventKind::LevelRaised { from, to } => format!("format level {from} raised to {to}"),
        EventKind::NodeIdContested { node, .. } => contested(&name(node)),
        EventKind::Leaderless { for_ms } => format!("no leader for {for_ms} ms"),
        EventKind::Recovered { mode, .. } => format!("recovered: {mode:?}"),
        EventKind::PolicySet { revision, .. } => format!("policy {revision} set"),
        EventKind::EvictionOrdered { calls } => format!("evicted: {calls}"),
        EventKind::CertificateRevoked { id, .. } => format!("revoked: {id}"),
        EventKind::Reopened => "reopened".to_owned(),
        EventKind::OutageEnded { number, for_s } => format!("outage {number} of {for_s} s"),
        EventKind::OutagesAcknowledged { up_to } => format!("outages up to {up_to} acknowledged"),
        EventKind::Unfrozen { node, units } => format!("{units} units of {} unfrozen", name(node)),
    }
}

fn describe_drains(is_suspended: bool) -> &'static str {
    if is_suspended { "drains suspended" } else { "drains apply again" }
}

fn list_causes<'a>(causes: impl IntoIterator<Item = &'a ActivationCause>) -> String {
    causes.into_iter().map(cause).collect::<Vec<_>>().join(", ")
}

fn cause(cause: &ActivationCause) -> String {
    match cause {
        ActivationCause::Outage { site, .. } => format!("for {site}"),
        ActivationCause::Operator { .. } => "by an operator".into(),
        ActivationCause::Isolation { node } => format!("by node {node}"),
    }
}

/// A reserved part has its tenant in front, as in `acme:all/cpa`.
pub(super) fn pool(ledger: &Ledger, id: PoolId) -> String {
    if let Some(part) = ledger.reserved_parts().get(&id) {
        return format!(
            "{}:{}",
            ledger.tenant_name(part.tenant).unwrap(),
            pool(ledger, id.whole())
        );
    }
    ledger.pools().get(&id.whole()).map_or_else(
        || format!("pool {id}"),
        |pool| format!("{}/{}", pool.spec.set, pool.spec.feature),
    )
}

fn contested(node: &impl std::fmt::Display) -> String {
    format!("ALARM: two processes under the id of {node}")
}
