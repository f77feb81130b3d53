//! Operators' orders that stay in force. The event log reminds operators of them each day.

use serde::{Deserialize, Serialize};

use crate::id::{NodeId, SetName, SiteName};
use crate::ledger::event::{EventKind, OperatorOverride};
use crate::ledger::{FailoverMode, Ledger, Level, Placement, SetState};

/// An operator's order that keeps something from working automatically.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OverrideTarget {
    Drained(SiteName),
    /// An operator has activated this backup set.
    Activated(SetName),
    /// An operator has ended the activation of this backup set.
    StoodDown(SetName),
    /// This backup set is activated by operators alone.
    Manual(SetName),
    Fenced(NodeId),
    /// Operators have placed this set, in another way than the entitlement says. In events only from
    /// format level 2 on.
    Placed(SetName),
}

const DAY_MS: i64 = 86_400_000;

impl Ledger {
    /// All overrides in force.
    #[must_use]
    pub fn overrides(&self) -> Vec<(OverrideTarget, &OperatorOverride)> {
        let drains = self.sites.iter().filter_map(|(name, site)| {
            Some((OverrideTarget::Drained(name.clone()), &site.drain.as_ref()?.operator_override))
        });
        let sets = self.sets.iter().flat_map(|(name, set)| {
            let word = self.backup_state(name).and_then(|backup| backup.operator_override.as_ref());
            let by_order = word.map(|word| match set.state {
                SetState::Active => (OverrideTarget::Activated(name.clone()), word),
                SetState::Standby | SetState::Draining => {
                    (OverrideTarget::StoodDown(name.clone()), word)
                }
            });
            let manual =
                self.placement(name).filter(|(_, it)| it.activation == Some(FailoverMode::Manual));
            let manual = manual.map(|(word, _)| (OverrideTarget::Manual(name.clone()), word));
            by_order.into_iter().chain(manual)
        });
        let fenced = self.nodes.iter().filter(|(_, node)| !node.removed);
        let fenced = fenced
            .filter_map(|(id, node)| Some((OverrideTarget::Fenced(*id), node.fence.as_ref()?)));
        drains.chain(sets).chain(fenced).collect()
    }

    /// The sets that are used as operators have placed them. These are overrides, too, but they may
    /// be meant to last: no alert fires for them. A placement that only makes the activation of a
    /// backup set manual is in [`Ledger::overrides`].
    #[must_use]
    pub fn placed_sets(&self) -> Vec<(OverrideTarget, &OperatorOverride)> {
        let placed = self.sets.iter().filter_map(|(name, _)| Some((name, self.placement(name)?)));
        let placed = placed.filter(|(_, (_, placement))| {
            let activation = placement.activation.filter(|mode| *mode == FailoverMode::Manual);
            *placement != Placement { activation, ..Placement::default() }
        });
        placed.map(|(name, (word, _))| (OverrideTarget::Placed(name.clone()), word)).collect()
    }

    /// Records an event for each override that has lasted for a day or more. Called when a day
    /// begins.
    pub(crate) fn record_override_reminders(&mut self) {
        let now_ms = self.events.wall_ms;
        let days = |word: &OperatorOverride| {
            u64::try_from(now_ms.saturating_sub(word.wall_ms) / DAY_MS).unwrap_or(0)
        };
        // Overrides from before the cluster's first heartbeat have no time, so their age is not
        // known.
        let placed = if self.level >= Level(2) { self.placed_sets() } else { Vec::new() };
        let all = self.overrides().into_iter().chain(placed);
        let lasting = all.filter(|(_, word)| word.wall_ms > 0);
        let lasting = lasting.map(|(of, word)| (of, word.clone(), days(word)));
        for (of, word, days) in lasting.filter(|(.., days)| *days > 0).collect::<Vec<_>>() {
            self.record_event(EventKind::StillOverridden {
                target: of,
                operator_override: word,
                days,
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ledger::AwayPolicy;
    use crate::ledger::command::Command;
    use crate::ledger::tests::fixture::*;

    #[test]
    fn every_placement_by_operators_is_an_override_with_a_daily_reminder() {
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
        let mut named = Vec::new();
        for (set, placement) in [("main", away), ("spare", late), ("spare", manual)] {
            let set: SetName = set.parse().unwrap();
            let after = ledger.placement_number(&set);
            apply_ok(&mut ledger, &as_order(Command::Place { set, after, placement }));
            let all = ledger.overrides().into_iter().chain(ledger.placed_sets());
            named.push(all.map(|(of, word)| (of, word.order.clone())).collect::<Vec<_>>());
        }
        let [main, spare]: [SetName; 2] = ["main", "spare"].map(|name| name.parse().unwrap());
        let placed = |set: &SetName| (OverrideTarget::Placed(set.clone()), order_by_anna());
        assert_eq!(named[0], [placed(&main)]);
        assert_eq!(named[1], [placed(&main), placed(&spare)]);
        assert_eq!(named[2], [(OverrideTarget::Manual(spare), order_by_anna()), placed(&main)]);

        let reminders = |ledger: &Ledger| {
            let is_reminder = |kind: &EventKind| {
                matches!(kind, EventKind::StillOverridden { target: OverrideTarget::Placed(_), .. })
            };
            ledger.events().filter(|event| is_reminder(&event.kind)).count()
        };
        heartbeat_on_day(&mut ledger, 3);
        apply_ok(&mut ledger, &Command::SetDay { day: date("2026-11-26") });
        assert_eq!(reminders(&ledger), 0, "nodes of level 1 can't read this reminder");
        apply_ok(&mut ledger, &announce(1, 2));
        apply_ok(&mut ledger, &Command::RaiseLevel { from: Level(1), to: Level(2) });
        apply_ok(&mut ledger, &Command::SetDay { day: date("2026-11-27") });
        assert_eq!(reminders(&ledger), 1);
    }

    /// Sets the time of day to a number of days after 1970.
    fn heartbeat_on_day(ledger: &mut Ledger, day: i64) {
        ledger.apply(&Command::Heartbeat {
            heartbeats: Vec::new(),
            wall_ms: day * DAY_MS,
            elapsed_ms: 0,
        });
    }
}
