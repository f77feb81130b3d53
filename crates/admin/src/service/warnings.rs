//! Warnings: what an operator should fix before it does harm.

use std::collections::BTreeMap;
use std::time::{SystemTime, UNIX_EPOCH};

use leasehold_core::analysis::served_elsewhere;
use leasehold_core::analysis::shortfall::{Shortfall, shortfalls};
use leasehold_core::entitlement::{Date, LicenseSet, SetKind};
use leasehold_core::grantor::message::GrantorReport;
use leasehold_core::id::{Address, NodeId, SetName};
use leasehold_core::ledger::cloud::{ContactState, ExchangeOutcome};
use leasehold_core::ledger::command::OperatorOrder;
use leasehold_core::ledger::event::OperatorOverride;
use leasehold_core::ledger::{ExpiryKind, Ledger, OverrideTarget, SetState};
use leasehold_node::address_check::address_advice;
use leasehold_node::certificates::Certificates;
use leasehold_node::dependencies;
use leasehold_node::peers::NodeReports;
use leasehold_types::certificate::CertificateExpiry;

/// Warnings begin this many days before a set's contract or maintenance ends. People need so long to
/// renew a contract.
pub(crate) const EXPIRY_WARNING_DAYS: u64 = 30;

pub(crate) const REHEARSAL_WARNING: &str = "this cluster is a rehearsal of a restore: it never reports to the \
     vendor, and real engines must not use it";

/// All warnings, except those about [clocks](super::clocks).
pub(crate) fn collect(ledger: &Ledger, certificates: &Certificates) -> Vec<String> {
    let mut warnings = Vec::new();
    if let (Some(today), Some(installed)) = (ledger.today(), ledger.installed_entitlement()) {
        warnings.extend(missing_units(&installed.entitlement.sets, today));
        warnings.extend(unplaced_successors(ledger, today));
    }
    warnings.extend(isolated_nodes(ledger));
    warnings.extend(stale_start_flags(ledger));
    warnings.extend(duplicate_addresses(ledger));
    warnings.extend(contact_warning(ledger));
    warnings.extend(override_warnings(ledger));
    for (file, chain) in certificates.expiries() {
        if let Some(expires) = describe_upcoming_expiry(chain, now_s()) {
            let file = file.display();
            warnings.push(format!("{file}, or what issued it, {expires}: renew it"));
        }
    }
    warnings
}

/// Warnings about certificates of nodes other than `answering`, by the nodes' last reports. A node
/// with an expired certificate can't warn by itself, because no operator can connect to it.
pub(crate) fn certificates_of_others(
    ledger: &Ledger,
    answering: NodeId,
    reports: &NodeReports,
) -> Vec<String> {
    let others = reports.iter().filter(|(node, _)| {
        let is_member = ledger.node(**node).is_some_and(|member| !member.removed);
        is_member && **node != answering
    });
    let ending = others.filter_map(|(node, known)| {
        let expires = describe_upcoming_expiry(known.report.certificate_to_renew(), now_s())?;
        Some(format!("a certificate of node {node}, or what issued it, {expires}: renew it there"))
    });
    ending.collect()
}

/// Says when the most urgent of these certificates expires, such as `expires on 2026-12-31`, if that is
/// soon. Within a day of the expiry, it also says the time.
fn describe_upcoming_expiry(
    all: impl IntoIterator<Item = CertificateExpiry>,
    now_s: u64,
) -> Option<String> {
    const DAY_S: u64 = 86_400;
    let ends_s =
        CertificateExpiry::most_urgent(all, now_s).filter(|it| it.is_warning_due(now_s))?.ends_s;
    let ends_ms = i64::try_from(ends_s.saturating_mul(1_000)).ok();
    let on =
        ends_ms.and_then(Date::from_unix_ms).map(|day| format!(" on {day}")).unwrap_or_default();
    let (hour, minute) = (ends_s % DAY_S / 3_600, ends_s % 3_600 / 60);
    let at = (ends_s.abs_diff(now_s) < DAY_S).then(|| format!(" at {hour:02}:{minute:02} UTC"));
    let expires = if ends_s < now_s { "has expired" } else { "expires" };
    Some(format!("{expires}{on}{}", at.unwrap_or_default()))
}

fn now_s() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

/// Warnings about the things that fail around other nodes than `answering`, by their last reports.
pub(crate) fn dependencies_of_others(
    answering: NodeId,
    reports: &BTreeMap<NodeId, &GrantorReport>,
) -> Vec<String> {
    let others = reports.iter().filter(|(node, _)| **node != answering);
    others
        .flat_map(|(node, report)| dependencies::warnings(*node, &report.failing_dependencies))
        .collect()
}

/// Warnings about addresses that nodes announce, but can't reach themselves.
pub(crate) fn wrong_addresses(reports: &BTreeMap<NodeId, &GrantorReport>) -> Vec<String> {
    let wrong = reports.iter().flat_map(|(node, report)| {
        let wrong = report.wrong_addresses.iter();
        wrong.map(move |it| format!("node {node}: {it}. {}", address_advice(it.as_str())))
    });
    wrong.collect()
}

/// Warnings about addresses that several nodes announce, such as after a configuration was copied.
/// Engines and operators then find only one of these nodes.
fn duplicate_addresses(ledger: &Ledger) -> Vec<String> {
    let mut nodes: BTreeMap<(&str, &Address), Vec<String>> = BTreeMap::new();
    for (id, node) in ledger.nodes().filter(|(_, node)| !node.removed) {
        let Some(announced) = &node.announced else { continue };
        let addresses = [
            ("engine_address", &announced.engine_address),
            ("admin_address", &announced.admin_address),
        ];
        for (key, address) in
            addresses.into_iter().filter_map(|(key, it)| Some((key, it.as_ref()?)))
        {
            nodes.entry((key, address)).or_default().push(id.to_string());
        }
    }
    let shared = nodes.into_iter().filter(|(_, nodes)| nodes.len() > 1);
    let warning = |((key, address), nodes): ((&str, &Address), Vec<String>)| {
        let nodes = nodes.join(" and ");
        format!("nodes {nodes} have the same {key}, {address}. Give each node its own")
    };
    shared.map(warning).collect()
}

/// Warnings about sites whose own nodes are up, although only other sites serve their engines.
pub(crate) fn sites_served_elsewhere(
    ledger: &Ledger,
    reports: &BTreeMap<NodeId, &GrantorReport>,
) -> Vec<String> {
    let sites = served_elsewhere::sites_served_elsewhere(ledger, reports).into_iter();
    let warning = |site| {
        format!(
            "engines of site {site} are served by other sites, and none by its own nodes: check \
             that they can reach these nodes"
        )
    };
    sites.map(warning).collect()
}

/// Warnings about units that are missing because a contract or maintenance has ended, or ends soon.
/// There is none if another set replaces the units.
pub(crate) fn missing_units(sets: &[LicenseSet], today: Date) -> Vec<String> {
    let shortfalls = shortfalls(sets, today, EXPIRY_WARNING_DAYS).into_iter();
    shortfalls.map(|shortfall| describe_shortfall(&shortfall, today)).collect()
}

fn describe_shortfall(shortfall: &Shortfall, today: Date) -> String {
    let Shortfall { term, last_day, sets, missing } = shortfall;
    let sets: Vec<&str> = sets.iter().map(SetName::as_str).collect();
    let (sets, term_name) = (sets.join(", "), term.as_str());
    let units = missing.iter().map(|((kind, feature), (missing, had))| {
        let kind = if *kind == SetKind::Backup { " in backup sets" } else { "" };
        let part = if missing == had { "all ".to_owned() } else { format!("{missing} of ") };
        format!("{part}{had} units of {feature}{kind}")
    });
    let units = units.collect::<Vec<_>>().join(", ");
    let effect = match term {
        ExpiryKind::Contract => format!("{units} are missing"),
        ExpiryKind::Maintenance => format!("engines that were built later can't use {units}"),
    };
    match last_day.days_since_epoch().checked_sub(today.days_since_epoch()) {
        None => format!(
            "ENDED: the {term_name} of set {sets} ended after {last_day}, and {effect}. Install the vendor's renewal"
        ),
        Some(left) => {
            let days = if left == 1 { "day" } else { "days" };
            format!(
                "the {term_name} of set {sets} ends after {last_day}: {left} {days} left. From then on, {effect}"
            )
        }
    }
}

/// Warnings that what operators decided for a set does not apply to the set that replaces it.
pub(crate) fn unplaced_successors(ledger: &Ledger, today: Date) -> Vec<String> {
    let pairs = ledger.unplaced_successors(today, EXPIRY_WARNING_DAYS).into_iter();
    let pairs = pairs.map(|(old, new)| {
        format!(
            "set {new} is used as its entitlement says, but operators have placed set {old} before it: to do the same, \
             run `leasehold set place {new} --like {old} --reason renewal`"
        )
    });
    pairs.collect()
}

/// The warning that the vendor has not answered the last report, or none for long.
fn contact_warning(ledger: &Ledger) -> Option<String> {
    let contact = ledger.contact_age(ledger.clock_ms());
    let days = |ms: u64| ms / ledger.day_ms();
    match contact.state {
        ContactState::NotCounted | ContactState::Current => {
            let last = ledger.cloud().exchanges().next_back()?;
            let text = "the last report did not reach the vendor: `leasehold cloud history` says why";
            matches!(last.outcome, ExchangeOutcome::Failed(_)).then(|| text.to_owned())
        }
        ContactState::Overdue => Some(format!(
            "the vendor could not be reached for {} days. After {} days, nodes grant no new licenses: see `leasehold cloud status`",
            days(contact.age_ms),
            days(contact.limit_ms)
        )),
        ContactState::Lapsed => Some(
            "the vendor could not be reached for too long, so nodes grant no new licenses: see `leasehold cloud status`"
                .to_owned(),
        ),
    }
}

/// Warnings about start flags that were not removed. With such a flag, a node would accept the next
/// copy of its data directory, or not notice the next restore.
fn stale_start_flags(ledger: &Ledger) -> impl Iterator<Item = String> {
    let members = ledger.nodes().filter(|(_, node)| !node.removed);
    let old = members
        .filter(|(_, node)| node.announced.as_ref().is_some_and(|it| it.has_stale_start_flag));
    old.map(|(node, _)| {
        format!(
            "node {node} is started with `--moved` or `--restored`, which was meant for one start: remove it from \
             its start command"
        )
    })
}

/// Warnings about isolated nodes: no other node can grant the units that they hold.
fn isolated_nodes(ledger: &Ledger) -> impl Iterator<Item = String> {
    let isolated = ledger.leases().filter(|(_, lease)| lease.is_isolated);
    isolated.map(|(node, _)| {
        let site = ledger.site_of(node).map(ToString::to_string).unwrap_or_default();
        format!(
            "node {node} in site {site} is isolated, and may still grant units: if its machine is \
             off, `leasehold node fence {node} --powered-off` gives these units to other nodes"
        )
    })
}

/// Warnings about overrides in force, which operators may forget, and about backup sets that are
/// active without an operator's order.
fn override_warnings(ledger: &Ledger) -> Vec<String> {
    let overrides = ledger.overrides();
    let is_ordered = |name: &SetName| {
        overrides.iter().any(|(of, _)| *of == OverrideTarget::Activated(name.clone()))
    };
    let active = ledger.sets().iter().filter(|(name, set)| {
        set.kind == SetKind::Backup && set.state == SetState::Active && !is_ordered(name)
    });
    let active = active
        .map(|(name, _)| format!("backup set {name} is active: see `leasehold failover status`"));
    let placed = ledger.placed_sets();
    let ordered = overrides.iter().chain(&placed).map(|(of, word)| describe_override(of, word));
    ordered.chain(active).collect()
}

/// Describes an override, such as `site east is drained, by anna since 2026-12-19: new disks`.
pub(crate) fn describe_override(of: &OverrideTarget, word: &OperatorOverride) -> String {
    let what = match of {
        OverrideTarget::Drained(site) => format!("site {site} is drained"),
        OverrideTarget::Activated(set) => {
            format!("backup set {set} is active: see `leasehold failover status`")
        }
        OverrideTarget::StoodDown(set) => format!("backup set {set} was stood down"),
        OverrideTarget::Manual(set) => format!("backup set {set} is activated only by operators"),
        OverrideTarget::Fenced(node) => format!("node {node} is fenced"),
        OverrideTarget::Placed(set) => {
            format!("set {set} is used as operators have placed it: see `leasehold set show {set}`")
        }
    };
    what + &describe_order(word)
}

/// Says who ordered an override, such as `, by anna since 2026-12-19: a new switch`.
fn describe_order(word: &OperatorOverride) -> String {
    let OperatorOverride { order: OperatorOrder { by, reason }, wall_ms, .. } = word;
    let day = Date::from_unix_ms(*wall_ms).filter(|_| *wall_ms > 0);
    let since = day.map(|day| format!(" since {day}")).unwrap_or_default();
    let reason = if reason.as_str().is_empty() { "" } else { ": " }.to_owned() + reason.as_str();
    format!(", by {by}{since}{reason}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_for_a_day_is_warned_of_late_unless_its_node_reports_no_lifetime() {
        const HOUR_S: u64 = 3_600;
        let (begins_s, ends_s) = (2_400 * HOUR_S + 300, 2_424 * HOUR_S + 300);
        let older = GrantorReport { certificate_ends_s: ends_s, ..GrantorReport::default() };
        let urgent_certificate = Some(CertificateExpiry::from_validity(begins_s, ends_s));
        let newer = GrantorReport { urgent_certificate, ..older.clone() };
        for (report, hours, expected) in [
            (&newer, 17, None),
            (&newer, 18, Some("expires on 1970-04-12 at 00:05 UTC")),
            (&newer, 50, Some("has expired on 1970-04-12")),
            (&older, 0, Some("expires on 1970-04-12")),
            (&GrantorReport::default(), 0, None),
        ] {
            let warning =
                describe_upcoming_expiry(report.certificate_to_renew(), begins_s + hours * HOUR_S);
            assert_eq!(warning.as_deref(), expected, "after {hours} h");
        }
    }
}
