//! The warnings of `leasehold status`: conditions that an operator should fix before they do harm,
//! such as expiring contracts and certificates, isolated nodes and forgotten overrides.
//!
//! Each function checks one condition, in the ledger or in the nodes' last reports to the leader,
//! and returns a [`Warning`] for each case. The entitlement preview and the event log reuse some of
//! the texts.
//!
//! An *override* is an operator's manual change that stays in force, such as a drained site. An
//! *engine* is a program that checks out license units. The *entitlement* is the vendor's signed
//! list of the cluster's license sets.

use std::collections::BTreeMap;

use leasehold_analysis::served_elsewhere;
use leasehold_history::calendar::Calendar;
use leasehold_ledger::cloud::{ContactState, ExchangeOutcome};
use leasehold_ledger::command::OperatorOrder;
use leasehold_ledger::event::OperatorOverride;
use leasehold_ledger::id::{Address, NodeId, SetName, SiteName};
use leasehold_ledger::shortfall::{Shortfall, shortfalls};
use leasehold_ledger::usage::{CounterValues, UsageCounter};
use leasehold_ledger::{ExpiryKind, Ledger, OverrideTarget, SetState};
use leasehold_messages::GrantorReport;
use leasehold_node::address_check::ADDRESS_ADVICE;
use leasehold_node::certificates::Certificates;
use leasehold_node::dependencies::{self, DependencyFailures};
use leasehold_node::peers::NodeReports;
use leasehold_transport::unix_now_s;
use leasehold_types::certificate::CertificateExpiry;
use leasehold_types::entitlement::{Date, SetKind};
use leasehold_wire::v1::{self, WarningKind, WarningSeverity};

/// A sentence for the operator, and what programs such as the dashboard need to know about it.
#[derive(Debug)]
pub(crate) struct Warning(v1::StatusWarning);

impl Warning {
    /// A condition that may do harm later.
    pub(crate) fn new(kind: WarningKind, text: impl Into<String>) -> Self {
        let severity = WarningSeverity::Warning.into();
        Self(v1::StatusWarning {
            kind: kind.into(),
            severity,
            text: text.into(),
            ..Default::default()
        })
    }

    /// A condition that does harm now.
    pub(crate) fn critical(kind: WarningKind, text: impl Into<String>) -> Self {
        Self::new(kind, text).critical_if(true)
    }

    pub(super) fn critical_if(mut self, is_critical: bool) -> Self {
        if is_critical {
            self.0.set_severity(WarningSeverity::Critical);
        }
        self
    }

    pub(crate) fn about(self, node: NodeId) -> Self {
        Self(v1::StatusWarning { node_id: node.0, ..self.0 })
    }

    pub(super) fn about_site(self, site: &SiteName) -> Self {
        Self(v1::StatusWarning { site: site.to_string(), ..self.0 })
    }

    pub(super) fn about_set(self, set: &SetName) -> Self {
        Self(v1::StatusWarning { set: set.to_string(), ..self.0 })
    }

    /// Adds the warning to both lists of a status, so that they always agree.
    pub(crate) fn add_to(self, status: &mut v1::StatusResponse) {
        status.warnings.push(self.0.text.clone());
        status.typed_warnings.push(self.0);
    }
}

/// Warnings begin this many days before a set's contract or maintenance ends, because renewing a
/// contract takes that long.
pub(crate) const EXPIRY_WARNING_DAYS: u64 = 30;

pub(crate) const REHEARSAL_WARNING: &str = "this cluster is a rehearsal of a restore: it never reports to the \
     vendor, and real engines must not use it";

pub(crate) fn unbilled_work(ledger: &Ledger) -> Option<Warning> {
    let text = describe_unbilled(ledger.possibly_unbilled_work()?) + ". Tell the vendor";
    Some(Warning::new(WarningKind::UnbilledWork, text))
}

pub(crate) fn describe_unbilled(work: &CounterValues) -> String {
    format!(
        "the bill may lack up to {} recognitions, {} syntheses and {} CPA results, because their \
         reports came too late to be told from duplicates",
        work.get(UsageCounter::Recognitions),
        work.get(UsageCounter::Syntheses),
        work.get(UsageCounter::CpaResults)
    )
}

/// The warnings that follow from the ledger and from this node's certificates. The status adds
/// those that need the nodes' reports, such as about [clocks](super::clocks).
pub(crate) fn collect(
    ledger: &Ledger,
    local_node: NodeId,
    certificates: &Certificates,
    calendar: &Calendar,
) -> Vec<Warning> {
    let mut warnings = Vec::new();
    if let Some(today) = ledger.today() {
        let shortfalls = shortfalls(ledger.entitled_sets(), today, EXPIRY_WARNING_DAYS);
        warnings.extend(
            shortfalls
                .iter()
                .map(|shortfall| shortfall_warning(ledger, shortfall, today, calendar)),
        );
        let unplaced = unplaced_successors(ledger, today).into_iter();
        warnings.extend(unplaced.map(|text| Warning::new(WarningKind::SetNotPlaced, text)));
    }
    warnings.extend(super::set_warnings::collect(ledger));
    warnings.extend(isolated_nodes(ledger));
    warnings.extend(stale_start_flags(ledger));
    warnings.extend(duplicate_addresses(ledger));
    warnings.extend(contact_warning(ledger));
    warnings.extend(override_warnings(ledger));
    for (file, chain) in certificates.expiries() {
        if let Some((expires, has_expired)) = describe_upcoming_expiry(chain, unix_now_s()) {
            let file = file.display();
            let text = format!("{file}, or what issued it, {expires}: renew it");
            let warning = Warning::new(WarningKind::Certificate, text);
            warnings.push(warning.critical_if(has_expired).about(local_node));
        }
    }
    warnings
}

/// Warnings about the certificates of nodes other than `local_node`, based on their last reports. A
/// node with an expired certificate can't show its own warning, because no operator can connect.
pub(crate) fn certificates_of_others(
    ledger: &Ledger,
    local_node: NodeId,
    reports: &NodeReports,
) -> Vec<Warning> {
    let others = reports.iter().filter(|(node, _)| {
        let is_member = ledger.node(**node).is_some_and(|member| !member.removed);
        is_member && **node != local_node
    });
    let warnings = others.filter_map(|(node, aged)| {
        let (expires, has_expired) =
            describe_upcoming_expiry(aged.report.urgent_certificate, unix_now_s())?;
        let text =
            format!("a certificate of node {node}, or what issued it, {expires}: renew it there");
        Some(Warning::new(WarningKind::Certificate, text).critical_if(has_expired).about(*node))
    });
    warnings.collect()
}

/// Says when the most urgent of these certificates expires, such as `expires on 2026-12-31`, if
/// that is soon. Within a day of the expiry, it also says the time. The second value is whether the
/// certificate has expired.
pub(super) fn describe_upcoming_expiry(
    expiries: impl IntoIterator<Item = CertificateExpiry>,
    now_s: u64,
) -> Option<(String, bool)> {
    const DAY_S: u64 = 86_400;
    let ends_s = CertificateExpiry::most_urgent(expiries, now_s)
        .filter(|expiry| expiry.is_warning_due(now_s))?
        .ends_s;
    let ends_ms = i64::try_from(ends_s.saturating_mul(1_000)).ok();
    let on_date =
        ends_ms.and_then(Date::from_unix_ms).map(|day| format!(" on {day}")).unwrap_or_default();
    let hour = ends_s % DAY_S / 3_600;
    let minute = ends_s % 3_600 / 60;
    let at_time =
        (ends_s.abs_diff(now_s) < DAY_S).then(|| format!(" at {hour:02}:{minute:02} UTC"));
    let has_expired = ends_s < now_s;
    let verb = if has_expired { "has expired" } else { "expires" };
    Some((format!("{verb}{on_date}{}", at_time.unwrap_or_default()), has_expired))
}

/// Warnings about the dependencies, such as DNS, that fail at `node`.
pub(crate) fn failing_dependencies(
    ledger: &Ledger,
    node: NodeId,
    failures: &DependencyFailures,
) -> impl Iterator<Item = Warning> {
    let texts = dependencies::warnings(ledger.node_name(node), failures);
    texts.map(move |text| Warning::new(WarningKind::Dependency, text).about(node))
}

/// Warnings about failing dependencies that nodes other than `local_node` have
/// reported.
pub(crate) fn dependencies_of_others(
    ledger: &Ledger,
    local_node: NodeId,
    reports: &BTreeMap<NodeId, &GrantorReport>,
) -> Vec<Warning> {
    let others = reports.iter().filter(|(node, _)| **node != local_node);
    others
        .flat_map(|(node, report)| {
            failing_dependencies(ledger, *node, &report.failing_dependencies)
        })
        .collect()
}

/// Warnings about nodes that can't connect to an address which they advertise as their own.
pub(crate) fn wrong_addresses(reports: &BTreeMap<NodeId, &GrantorReport>) -> Vec<Warning> {
    let wrong = reports.iter().flat_map(|(node, report)| {
        let wrong = report.wrong_addresses.iter();
        wrong.map(move |address| {
            let text = format!("node {node}: {address}. {ADDRESS_ADVICE}");
            Warning::new(WarningKind::Address, text).about(*node)
        })
    });
    wrong.collect()
}

/// Warnings about addresses that several nodes announce, such as after a configuration was copied.
/// Engines and operators then find only one of these nodes.
fn duplicate_addresses(ledger: &Ledger) -> Vec<Warning> {
    let mut nodes: BTreeMap<(&str, &Address), Vec<String>> = BTreeMap::new();
    for (id, node) in ledger.nodes().filter(|(_, node)| !node.removed) {
        let Some(announced) = &node.announced else { continue };
        let addresses = [
            ("engine_address", &announced.engine_address),
            ("admin_address", &announced.admin_address),
        ];
        for (key, address) in
            addresses.into_iter().filter_map(|(key, address)| Some((key, address.as_ref()?)))
        {
            nodes.entry((key, address)).or_default().push(id.to_string());
        }
    }
    let shared = nodes.into_iter().filter(|(_, nodes)| nodes.len() > 1);
    let warning = |((key, address), nodes): ((&str, &Address), Vec<String>)| {
        let nodes = nodes.join(" and ");
        format!("nodes {nodes} have the same {key}, {address}. Give each node its own")
    };
    shared.map(warning).map(|text| Warning::new(WarningKind::Address, text)).collect()
}

/// Warns if a site's nodes are up, but all of the site's engines use nodes of other sites.
pub(crate) fn sites_served_elsewhere(
    ledger: &Ledger,
    reports: &BTreeMap<NodeId, &GrantorReport>,
) -> Vec<Warning> {
    let sites = served_elsewhere::sites_served_elsewhere(ledger, reports).into_iter();
    let warning = |site| {
        format!(
            "engines of site {site} are served by other sites, and none by its own nodes: check \
             that they can reach these nodes"
        )
    };
    sites.map(warning).map(|text| Warning::new(WarningKind::SiteServedElsewhere, text)).collect()
}

/// Warnings about units that are missing because a contract or maintenance has ended, or ends soon.
/// There is none if another set replaces the units.
pub(crate) fn missing_units(ledger: &Ledger, today: Date) -> Vec<String> {
    let shortfalls = shortfalls(ledger.entitled_sets(), today, EXPIRY_WARNING_DAYS).into_iter();
    shortfalls.map(|shortfall| describe_shortfall(ledger, &shortfall, today)).collect()
}

fn shortfall_warning(
    ledger: &Ledger,
    shortfall: &Shortfall,
    today: Date,
    calendar: &Calendar,
) -> Warning {
    let mut text = describe_shortfall(ledger, shortfall, today);
    let kind = match shortfall.term {
        ExpiryKind::Contract => {
            let end = calendar.describe_time(ledger.shortfall_begins_ms(shortfall));
            text.extend(end.map(|end| format!(". Its last day ends at {end}")));
            WarningKind::Contract
        }
        ExpiryKind::Maintenance => WarningKind::Maintenance,
    };
    Warning::new(kind, text).critical_if(has_begun(ledger, shortfall))
}

fn has_begun(ledger: &Ledger, shortfall: &Shortfall) -> bool {
    ledger
        .contract_day()
        .is_some_and(|today| today.start_ms() >= ledger.shortfall_begins_ms(shortfall))
}

fn describe_shortfall(ledger: &Ledger, shortfall: &Shortfall, today: Date) -> String {
    let Shortfall { term, last_day, sets, missing } = shortfall;
    let sets: Vec<&str> = sets.iter().map(SetName::as_str).collect();
    let sets = sets.join(", ");
    let term_name = term.as_str();
    let units = missing.iter().map(|((kind, feature), (missing, before))| {
        let kind = super::sets::kind_suffix(*kind);
        let part = if missing == before { "all ".to_owned() } else { format!("{missing} of ") };
        format!("{part}{before} units of {feature}{kind}")
    });
    let units = units.collect::<Vec<_>>().join(", ");
    let effect = match term {
        ExpiryKind::Contract => format!("{units} are missing"),
        ExpiryKind::Maintenance => format!("engines that were built later can't use {units}"),
    };
    let left = match today.days_until(*last_day) {
        _ if has_begun(ledger, shortfall) => {
            return format!(
                "ENDED: the {term_name} of set {sets} ended after {last_day}, and {effect}. Install the vendor's renewal"
            );
        }
        ..=-1 => "less than 12 hours".to_owned(),
        1 => "1 day".to_owned(),
        days => format!("{days} days"),
    };
    format!(
        "the {term_name} of set {sets} ends after {last_day}: {left} left. From then on, {effect}"
    )
}

/// Warns if a set has a *placement* (the operators' setting for where it is granted), but its
/// successor has none. For example, `main-2026` was placed, and `main-2027` replaces it.
pub(crate) fn unplaced_successors(ledger: &Ledger, today: Date) -> Vec<String> {
    let pairs = ledger.unplaced_successors(today, EXPIRY_WARNING_DAYS).into_iter();
    let pairs = pairs.map(|(old, new)| {
        format!(
            "set {new} lacks the placement that operators have given to set {old} before it: to do the same, \
             run `leasehold set place {new} --like {old} --reason renewal`"
        )
    });
    pairs.collect()
}

/// Warns if the last report to the vendor failed, or if the vendor has not answered for a long
/// time.
fn contact_warning(ledger: &Ledger) -> Option<Warning> {
    let contact = ledger.contact_age(ledger.clock_ms());
    let days = |ms: u64| ms / ledger.day_ms();
    match contact.state {
        ContactState::NotCounted | ContactState::Current => {
            let last = ledger.cloud().exchanges().next_back()?;
            let text =
                "the last report did not reach the vendor: `leasehold cloud history` says why";
            matches!(last.outcome, ExchangeOutcome::Failed(_))
                .then(|| Warning::new(WarningKind::ReportFailed, text))
        }
        ContactState::Overdue => Some(Warning::new(
            WarningKind::VendorContact,
            format!(
                "the vendor could not be reached for {} days. After {} days, nodes grant no new licenses: see `leasehold cloud status`",
                days(contact.age_ms),
                days(contact.limit_ms)
            ),
        )),
        ContactState::Lapsed => Some(Warning::critical(
            WarningKind::VendorContact,
            "the vendor could not be reached for too long, so nodes grant no new licenses: see `leasehold cloud status`",
        )),
    }
}

/// Warns if `--moved` or `--restored` is still in a node's start command. These flags confirm, for
/// one start, that the data directory was moved or restored on purpose. If one stays, the node
/// would accept the next copy of its data directory, or not notice the next restore.
fn stale_start_flags(ledger: &Ledger) -> impl Iterator<Item = Warning> {
    let members = ledger.nodes().filter(|(_, node)| !node.removed);
    let flagged = members.filter(|(_, node)| {
        node.announced.as_ref().is_some_and(|announcement| announcement.has_stale_start_flag)
    });
    flagged.map(|(node, _)| {
        let text = format!(
            "node {node} is started with `--moved` or `--restored`, which was meant for one start: remove it from \
             its start command"
        );
        Warning::new(WarningKind::StartFlag, text).about(node)
    })
}

/// Warnings about isolated nodes. Such a node sends no heartbeats but may still be granting its
/// units, so no other node can get them. `member_warnings` has those with an unlimited autonomy.
fn isolated_nodes(ledger: &Ledger) -> impl Iterator<Item = Warning> {
    let isolated =
        ledger.leases().filter(|(node, lease)| lease.is_isolated && !ledger.holds_unlimited(*node));
    isolated.map(|(node, _)| {
        let site = ledger.site_of(node).map(ToString::to_string).unwrap_or_default();
        let text = format!(
            "node {node} in site {site} is isolated, and may still grant units: if its machine is \
             off, `leasehold node fence {node} --powered-off` gives these units to other nodes"
        );
        Warning::new(WarningKind::NodeIsolated, text).about(node)
    })
}

/// Warnings about overrides in force, which operators may forget, and about backup sets (standby
/// licenses) that an outage has activated.
fn override_warnings(ledger: &Ledger) -> Vec<Warning> {
    let overrides = ledger.overrides();
    let is_manually_activated = |name: &SetName| {
        overrides.iter().any(|(target, _)| *target == OverrideTarget::Activated(name.clone()))
    };
    let active = ledger.sets().iter().filter(|(name, set)| {
        set.kind == SetKind::Backup
            && set.state == SetState::Active
            && !is_manually_activated(name)
            && !ledger.is_activation_unused(name)
    });
    let active = active.map(|(name, _)| {
        let text = format!("backup set {name} is active: see `leasehold failover status`");
        Warning::new(WarningKind::BackupSetActive, text).about_set(name)
    });
    let ordered = overrides
        .iter()
        .map(|(target, operator_override)| override_warning(target, operator_override));
    ordered.chain(active).collect()
}

fn override_warning(target: &OverrideTarget, operator_override: &OperatorOverride) -> Warning {
    let text = describe_override(target, operator_override);
    match target {
        OverrideTarget::Drained(site) => {
            Warning::new(WarningKind::SiteDrained, text).about_site(site)
        }
        OverrideTarget::Activated(set) => {
            Warning::new(WarningKind::BackupSetActive, text).about_set(set)
        }
        OverrideTarget::StoodDown(set)
        | OverrideTarget::Manual(set)
        | OverrideTarget::Placed(set) => {
            Warning::new(WarningKind::SetOverride, text).about_set(set)
        }
        OverrideTarget::Fenced(node) => Warning::new(WarningKind::NodeFenced, text).about(*node),
    }
}

/// Describes an override, such as `site east is drained, by anna since 2026-12-19: new disks`.
pub(crate) fn describe_override(
    target: &OverrideTarget,
    operator_override: &OperatorOverride,
) -> String {
    let description = match target {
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
    description + &describe_order(operator_override)
}

/// Says who ordered an override, such as `, by anna since 2026-12-19: a new switch`.
fn describe_order(operator_override: &OperatorOverride) -> String {
    let OperatorOverride { order: OperatorOrder { by, reason }, wall_ms, .. } = operator_override;
    // The time is 0 if the override is from before the cluster's first heartbeat.
    let day = if *wall_ms > 0 { Date::from_unix_ms(*wall_ms) } else { None };
    let since = day.map(|day| format!(" since {day}")).unwrap_or_default();
    let reason =
        if reason.as_str().is_empty() { String::new() } else { ": ".to_owned() + reason.as_str() };
    format!(", by {by}{since}{reason}")
}

#[cfg(test)]
mod tests {
    use leasehold_node::testing::ledgers::{
        apply, cluster_ledger, install_command, production_set,
    };

    use super::*;

    #[test]
    fn a_contract_is_critical_only_when_its_last_day_is_over_everywhere() {
        use leasehold_ledger::command::Command::{SetDay, SetMorning};
        let day = "2026-12-20".parse().unwrap();
        for (last_day, command, severity) in [
            ("2026-12-20", SetDay { day }, WarningSeverity::Warning),
            ("2026-12-19", SetMorning { day }, WarningSeverity::Warning),
            ("2026-12-19", SetDay { day }, WarningSeverity::Critical),
        ] {
            let mut ledger = cluster_ledger(&["east"]);
            apply(&mut ledger, &command);
            let set = production_set("main", "2026-01-01", last_day, 5);
            apply(&mut ledger, &install_command(1, vec![set]));
            let Warning(first) =
                &collect(&ledger, NodeId(1), &Certificates::default(), &Calendar::default())[0];
            assert_eq!((first.kind(), first.severity()), (WarningKind::Contract, severity));
        }
    }

    #[test]
    fn a_one_day_certificate_warns_only_near_its_end() {
        const HOUR_S: u64 = 3_600;
        let begins_s = 2_400 * HOUR_S + 300;
        let ends_s = 2_424 * HOUR_S + 300;
        let expiry = CertificateExpiry::from_validity(begins_s, ends_s);
        for (hours, expected) in [
            (17, None),
            (18, Some(("expires on 1970-04-12 at 00:05 UTC", false))),
            (50, Some(("has expired on 1970-04-12", true))),
        ] {
            let warning = describe_upcoming_expiry([expiry], begins_s + hours * HOUR_S);
            let warning = warning.as_ref().map(|(text, has_expired)| (text.as_str(), *has_expired));
            assert_eq!(warning, expected, "after {hours} h");
        }
    }
}
