//! Lists the operator overrides in the ledger: manual orders that stay in force until they are
//! revoked or expire, such as a drained site (it grants no new licenses) or a fenced node (it gets
//! no lease). They are easy to forget, so the event log gets a reminder of each one every day.
//!
//! Each override is stored with its site, license set or node. This file only collects them.

use serde::{Deserialize, Serialize};

use super::placement::EXPLICIT_PLACEMENT_LEVEL;
use crate::cloud::DAY_MS;
use crate::event::{EventKind, OperatorOverride};
use crate::id::{NodeId, SetName, SiteName};
use crate::replay::OldRule;
use crate::{FailoverMode, Ledger, Placement, SetState};

/// What an operator has overridden.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OverrideTarget {
    /// An operator keeps this site from granting anything new.
    Drained(SiteName),
    /// An operator has activated this backup set (standby licenses for outages).
    Activated(SetName),
    /// An operator has ended the activation of this backup set.
    StoodDown(SetName),
    /// Only operators activate this backup set: an outage does not.
    Manual(SetName),
    /// An operator keeps this node from opening a lease.
    Fenced(NodeId),
    /// Operators' settings for this set (its placement) take precedence over the vendor's
    /// entitlement. Events use this variant only from format level 2 on (the cluster-wide version
    /// of the ledger's format).
    Placed(SetName),
}

impl Ledger {
    /// All overrides in force.
    #[must_use]
    pub fn overrides(&self) -> Vec<(OverrideTarget, &OperatorOverride)> {
        let drains = self.sites.iter().filter_map(|(name, site)| {
            Some((OverrideTarget::Drained(name.clone()), &site.drain.as_ref()?.operator_override))
        });
        let sets = self.sets.iter().flat_map(|(name, set)| {
            let backup = self.backup_state(name);
            let order = backup.and_then(|backup| backup.operator_override.as_ref());
            let activation_order = order.map(|order| match set.state {
                SetState::Active => (OverrideTarget::Activated(name.clone()), order),
                SetState::Standby | SetState::Draining => {
                    (OverrideTarget::StoodDown(name.clone()), order)
                }
            });
            let manual_mode = self
                .placement(name)
                .filter(|(_, placement)| placement.activation == Some(FailoverMode::Manual))
                .map(|(order, _)| (OverrideTarget::Manual(name.clone()), order));
            activation_order.into_iter().chain(manual_mode)
        });
        let members = self.nodes.iter().filter(|(_, node)| !node.removed);
        let fenced = members
            .filter_map(|(id, node)| Some((OverrideTarget::Fenced(*id), node.fence.as_ref()?)));
        drains.chain(sets).chain(fenced).collect()
    }

    /// The sets whose placement gets a daily reminder, below [`EXPLICIT_PLACEMENT_LEVEL`]. A placement is left out
    /// if its only setting is manual activation, because [`Ledger::overrides`] already lists that. So is a set with
    /// an unlimited autonomy, and a burst set with a limit.
    fn placed_sets(&self) -> Vec<(OverrideTarget, &OperatorOverride)> {
        let mut placed = Vec::new();
        for (name, _) in self.sets.iter().filter(|(_, set)| !set.is_unlimited() && !set.is_burst())
        {
            let Some((order, placement)) = self.placement(name) else { continue };
            let activation = placement.activation.filter(|mode| *mode == FailoverMode::Manual);
            let has_other_settings = *placement != Placement { activation, ..Placement::default() };
            if has_other_settings {
                placed.push((OverrideTarget::Placed(name.clone()), order));
            }
        }
        placed
    }

    /// Records an event for each override that has lasted for a day or more. Called when a day
    /// begins.
    pub(crate) fn record_override_reminders(&mut self) {
        let now_ms = self.events.wall_ms;
        let reminds_of_placements =
            !self.replays(OldRule::NoPlacementReminders) && self.level < EXPLICIT_PLACEMENT_LEVEL;
        let placed = if reminds_of_placements { self.placed_sets() } else { Vec::new() };
        let mut reminders = Vec::new();
        for (target, operator_override) in self.overrides().into_iter().chain(placed) {
            // Overrides from before the cluster's first heartbeat have no time, so their age is not
            // known.
            if operator_override.wall_ms <= 0 {
                continue;
            }
            let age_ms = now_ms.saturating_sub(operator_override.wall_ms);
            let days = u64::try_from(age_ms).unwrap_or(0) / DAY_MS;
            if days > 0 {
                let operator_override = operator_override.clone();
                reminders.push(EventKind::StillOverridden { target, operator_override, days });
            }
        }
        for reminder in reminders {
            self.record_event(reminder);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::AwayPolicy;
    use crate::command::Command;
    use crate::testing::fixture::*;

    #[test]
    fn a_placement_has_a_daily_reminder_only_at_the_levels_2_to_5() {
        let units = [("cpa", 10)];
        let sets = vec![
            with_home("east", production_set("main", &units)),
            backup_for("east", production_set("spare", &units)),
        ];
        let mut ledger = bootstrapped_ledger(&[(1, "east")], sets);
        heartbeat_on_day(&mut ledger, 1);
        let away = Placement { away: Some(AwayPolicy::Never), ..Placement::default() };
        let late = Placement { activate_after_ms: Some(72_000_000), ..Placement::default() };
        let manual = Placement { activation: Some(FailoverMode::Manual), ..Placement::default() };
        let mut listed = Vec::new();
        for (set, placement) in [("main", away), ("spare", late), ("spare", manual)] {
            let set: SetName = set.parse().unwrap();
            let after = ledger.placement_number(&set);
            apply_ok(&mut ledger, &as_order(Command::Place { set, after, placement }));
            let overrides = ledger.overrides().into_iter().chain(ledger.placed_sets());
            let orders = overrides.map(|(target, entry)| (target, entry.order.clone()));
            listed.push(orders.collect::<Vec<_>>());
        }
        let [main, spare]: [SetName; 2] = ["main", "spare"].map(|name| name.parse().unwrap());
        let placed = |set: &SetName| (OverrideTarget::Placed(set.clone()), order_by_anna());
        assert_eq!(listed[0], [placed(&main)]);
        assert_eq!(listed[1], [placed(&main), placed(&spare)]);
        assert_eq!(listed[2], [(OverrideTarget::Manual(spare), order_by_anna()), placed(&main)]);

        let reminders = |ledger: &Ledger| {
            let is_reminder = |kind: &EventKind| {
                matches!(kind, EventKind::StillOverridden { target: OverrideTarget::Placed(_), .. })
            };
            ledger.events().filter(|event| is_reminder(&event.kind)).count()
        };
        heartbeat_on_day(&mut ledger, 3);
        ledger.level = crate::Level(1);
        apply_ok(&mut ledger, &Command::SetDay { day: date("2026-11-26") });
        assert_eq!(reminders(&ledger), 0, "a log of level 1 is replayed without it");
        for (level, day) in [(crate::Level(5), "2026-11-27"), (NEWEST_LEVEL, "2026-11-28")] {
            ledger.level = level;
            apply_ok(&mut ledger, &Command::SetDay { day: date(day) });
            assert_eq!(reminders(&ledger), 1);
        }
    }

    /// Sets the time of day to a number of days after 1970.
    fn heartbeat_on_day(ledger: &mut Ledger, day: i64) {
        ledger.apply(&Command::Heartbeat {
            heartbeats: Vec::new(),
            wall_ms: day * DAY_MS.cast_signed(),
            elapsed_ms: 0,
        });
    }
}
