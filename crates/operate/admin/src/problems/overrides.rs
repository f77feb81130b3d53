//! *Overrides*, which are operators' changes that stay in force and may be forgotten, and active backup sets.

use leasehold_display::format_minutes;
use leasehold_health::{Kind, Problem};
use leasehold_ledger::command::OperatorOrder;
use leasehold_ledger::event::OperatorOverride;
use leasehold_ledger::id::SetName;
use leasehold_ledger::time::Moment;
use leasehold_ledger::{Ledger, OverrideTarget, Replica, SetState};
use leasehold_types::entitlement::{Date, SetKind};

const SEE_FAILOVER: &str = "See `leasehold failover status`";

pub(super) fn collect(replica: &Replica, now: Moment) -> Vec<Problem> {
    let ledger = &replica.ledger;
    let overrides = ledger.overrides();
    let ordered = overrides.iter().map(|(target, order)| {
        let problem = |kind, advice: &str| {
            Problem::new(kind, describe_override(ledger, target, order), advice)
                .since(order.wall_ms)
        };
        match target {
            OverrideTarget::Drained(site) => {
                let mut records = ledger.sites().filter(|(name, _)| *name == site);
                let until_ms = records.find_map(|(_, record)| record.drain.as_ref()?.until_ms);
                let left = until_ms.map(|until_ms| until_ms.saturating_sub(replica.clock_ms(now)));
                let end = left
                    .map_or("The drain lasts until you resume the site".to_owned(), |ms| {
                        format!("The drain ends by itself in {}", format_minutes(ms))
                    });
                problem(Kind::SiteDrained, &end).at_site(site)
            }
            OverrideTarget::Activated(set) => {
                problem(Kind::BackupSetActive, SEE_FAILOVER).of_set(set)
            }
            OverrideTarget::StoodDown(set)
            | OverrideTarget::Manual(set)
            | OverrideTarget::Placed(set) => problem(Kind::SetOverride, "").of_set(set),
            OverrideTarget::Fenced(node) => problem(Kind::NodeFenced, "").at_node(node.0),
        }
    });
    let is_ordered = |name: &SetName| {
        overrides.iter().any(|(target, _)| *target == OverrideTarget::Activated(name.clone()))
    };
    let active = ledger.sets().iter().filter(|(name, set)| {
        set.kind == SetKind::Backup
            && set.state == SetState::Active
            && !is_ordered(name)
            && !ledger.is_activation_unused(name)
    });
    let active = active.map(|(name, _)| {
        let episode = ledger.backup_state(name).and_then(|backup| backup.episode.as_ref());
        let active_ms = episode.map(|episode| episode.active_ms(ledger.clock_ms()));
        Problem::new(Kind::BackupSetActive, format!("backup set {name} is active"), SEE_FAILOVER)
            .of_set(name)
            .since(active_ms.map(|ms| ledger.wall_ms().saturating_sub_unsigned(ms)))
    });
    ordered.chain(active).collect()
}

/// Such as `site east is drained, by anna since 2026-12-19: new disks`.
pub(crate) fn describe_override(
    ledger: &Ledger,
    target: &OverrideTarget,
    OperatorOverride { order: OperatorOrder { by, reason }, wall_ms, .. }: &OperatorOverride,
) -> String {
    let state = match target {
        OverrideTarget::Drained(site) => format!("site {site} is drained"),
        OverrideTarget::Activated(set) => format!("backup set {set} is active"),
        OverrideTarget::StoodDown(set) => format!("backup set {set} was stood down"),
        OverrideTarget::Manual(set) => format!("backup set {set} is activated only by operators"),
        OverrideTarget::Fenced(node) => format!("node {} is fenced", ledger.node_name(*node)),
        OverrideTarget::Placed(set) => format!("set {set} is used as operators have placed it"),
    };
    // The time is 0 if the override is from before the cluster's first heartbeat.
    let day = Date::from_unix_ms(*wall_ms).filter(|_| *wall_ms > 0);
    let since = day.map_or_default(|day| format!(" since {day}"));
    let colon = if reason.as_str().is_empty() { "" } else { ": " };
    format!("{state}, by {by}{since}{colon}{reason}")
}
