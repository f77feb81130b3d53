//! Format levels: a cluster-wide version gate for rolling upgrades, like etcd's cluster version.
//! The level says which commands and stored data all members understand, even if they run
//! different versions of the software.
//!
//! The ledger has one level. It starts at the highest level of the node that bootstraps the
//! cluster. [`Command::RaiseLevel`] raises it once all members have supported a higher level for a
//! day, or earlier by an operator's order. The level never goes back. Until it rises, every node
//! can be rolled back to its former version.
//!
//! A new build may add commands or stored data, or decide differently in `apply`. It does so only
//! in ledgers of a new level, which earlier builds can't apply. So nodes of different versions get
//! the same result in one ledger, and a node that can't apply its ledger's level must not run.

use leasehold_types::{entitlement, exchange};
use serde::{Deserialize, Serialize};

use crate::command::{Command, CommandRefusal};
use crate::event::EventKind;
use crate::leases::autonomy::CUT_OFF_LEVEL;
use crate::sites::contracts::NOON_LEVEL;
use crate::sites::placement::EXPLICIT_PLACEMENT_LEVEL;
use crate::{Ledger, NodeRecord};

leasehold_types::number! {
    /// Counts from 1. Before the cluster is bootstrapped, its ledger has level 0.
    Level(u32)
}

/// The lowest level at which a node serves. The levels below it exist only to replay old logs, and a
/// cluster that starts at one of them first raises it.
pub const FLOOR_LEVEL: Level = Level(6);

/// The levels that a build can apply, from the lowest to the highest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SupportedLevels {
    pub lowest: Level,
    pub highest: Level,
}

/// A ledger that a build can't apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the ledger is at format level {level}, and this version of leasehold can do {supported}: install \
     the newest that runs in the cluster, or a later one"
)]
pub struct UnsupportedLevel {
    pub level: Level,
    pub supported: SupportedLevels,
}

impl SupportedLevels {
    /// What this software can apply. `CONTRIBUTING.md` says when the highest one rises.
    pub const THIS_BUILD: Self = Self { lowest: Level(1), highest: Level(7) };

    /// Whether a build with these levels can apply a ledger at `level`. Level 0 fits every build,
    /// because every build can bootstrap a cluster.
    ///
    /// # Errors
    /// The build can't apply it.
    pub fn check_supported(self, level: Level) -> Result<(), UnsupportedLevel> {
        let is_supported =
            level == Level::default() || (self.lowest..=self.highest).contains(&level);
        if is_supported { Ok(()) } else { Err(UnsupportedLevel { level, supported: self }) }
    }
}

impl Default for SupportedLevels {
    fn default() -> Self {
        Self::THIS_BUILD
    }
}

impl std::fmt::Display for SupportedLevels {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { lowest, highest } = self;
        if lowest == highest { write!(f, "{lowest}") } else { write!(f, "{lowest} to {highest}") }
    }
}

/// For `skip_serializing_if`: omits a field that a new level has added, while it has its default.
/// So the bytes of earlier levels stay as they are.
pub fn is_default<Value: Default + PartialEq>(value: &Value) -> bool {
    *value == Value::default()
}

impl NodeRecord {
    /// The highest level that the node can apply, as it last announced. A node that never announced
    /// one has level 0, which keeps the ledger's level from rising.
    #[must_use]
    pub fn highest_level(&self) -> Level {
        self.announced.as_ref().map_or(Level::default(), |announced| announced.level)
    }
}

impl Ledger {
    /// The format level of this ledger; 0 before the bootstrap.
    #[must_use]
    pub fn level(&self) -> Level {
        self.level
    }

    /// Whether the cluster is bootstrapped, and must still rise to [`FLOOR_LEVEL`].
    #[must_use]
    pub fn is_below_floor(&self) -> bool {
        self.bootstrap_config.is_some() && self.level < FLOOR_LEVEL
    }

    /// The version of the rules for reading a new entitlement (the vendor's signed list of
    /// licenses). All members support this version.
    #[must_use]
    pub fn entitlement_parser(&self) -> u32 {
        entitlement::PARSERS.at_level(self.level.0)
    }

    /// Like [`Ledger::entitlement_parser`], for a new reply or key set of the vendor.
    #[must_use]
    pub fn exchange_parser(&self) -> u32 {
        exchange::PARSERS.at_level(self.level.0)
    }

    /// Whether all members can apply `command`.
    ///
    /// # Errors
    /// Some members can't, so the command must not be proposed yet.
    pub fn check_command_level(&self, command: &Command) -> Result<(), CommandRefusal> {
        let needs = command.rules().level;
        let level = self.level;
        if self.bootstrap_config.is_some() && needs > level {
            return Err(CommandRefusal::LevelTooLow { needs, level });
        }
        Ok(())
    }

    /// The highest level that every member can apply, if it is above the ledger's.
    #[must_use]
    pub fn next_level(&self) -> Option<Level> {
        let members = self.nodes.values().filter(|node| !node.removed);
        let common_level = members.map(NodeRecord::highest_level).min()?;
        (common_level > self.level).then_some(common_level)
    }

    /// Raises the level, if it is still `from` and every member can apply `to`.
    pub(crate) fn raise_level(&mut self, from: Level, to: Level) -> Result<(), CommandRefusal> {
        let level = self.level;
        if from != level || to <= from {
            return Err(CommandRefusal::LevelMismatch { level });
        }
        let mut members = self.nodes.iter().filter(|(_, node)| !node.removed);
        if let Some((node, member)) = members.find(|(_, node)| node.highest_level() < to) {
            return Err(CommandRefusal::TooOld {
                node: *node,
                highest: member.highest_level(),
                level: to,
            });
        }
        self.enter_level(to);
        Ok(())
    }

    /// Does all that belongs to a rise of the level, without asking whether the members support it.
    pub(crate) fn enter_level(&mut self, to: Level) {
        let from = std::mem::replace(&mut self.level, to);
        self.keep_recovery_time();
        if to >= EXPLICIT_PLACEMENT_LEVEL {
            self.write_implied_autonomies();
        }
        if from < CUT_OFF_LEVEL && to >= CUT_OFF_LEVEL {
            self.drop_ignored_autonomies();
            self.update_autonomies();
        }
        if to >= NOON_LEVEL {
            // The catalog's unlimited sets depend on the level.
            self.catalog_version += 1;
        }
        self.record_event(EventKind::LevelRaised { from, to });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::CommandOutcome;
    use crate::id::NodeId;
    use crate::testing::fixture::*;

    #[test]
    fn the_level_rises_once_every_remaining_member_supports_the_new_one() {
        let mut ledger = bootstrapped_ledger(&[(1, "east"), (2, "east"), (3, "west")], vec![]);
        ledger.level = Level(4);
        let raise = Command::RaiseLevel { from: Level(4), to: Level(5) };
        // The level can't rise, because this node supports no level above `highest`.
        let is_held_back_by = |ledger: &mut Ledger, node, highest| {
            let node = NodeId(node);
            let highest = Level(highest);
            let refusal = CommandRefusal::TooOld { node, highest, level: Level(5) };
            assert_eq!(ledger.next_level(), None);
            assert_eq!(ledger.apply(&raise), CommandOutcome::Refused(refusal));
        };
        apply_ok(&mut ledger, &announce(1, 6));
        apply_ok(&mut ledger, &announce(2, 4));
        is_held_back_by(&mut ledger, 2, 4);
        apply_ok(&mut ledger, &announce(2, 5));
        is_held_back_by(&mut ledger, 3, 0);
        apply_ok(&mut ledger, &remove(NodeId(3)));
        assert_eq!(ledger.next_level(), Some(Level(5)));
        apply_ok(&mut ledger, &raise);
        assert_eq!(ledger.level(), Level(5));
        let raised = EventKind::LevelRaised { from: Level(4), to: Level(5) };
        assert!(ledger.events().any(|event| event.kind == raised));
        assert_eq!(
            ledger.apply(&raise),
            CommandOutcome::Refused(CommandRefusal::LevelMismatch { level: Level(5) })
        );
    }

    #[test]
    fn a_command_is_refused_below_its_format_level() {
        let mut ledger = bootstrapped_ledger(&[(1, "east")], vec![]);
        ledger.level = Level(4);
        let later = Command::InstallEntitlement { envelope: Vec::new(), parser: 5 };
        let not_yet = CommandRefusal::LevelTooLow { needs: Level(5), level: Level(4) };
        assert_eq!(ledger.check_command_level(&later), Err(not_yet.clone()));
        assert_eq!(ledger.apply(&later), CommandOutcome::Refused(not_yet));
        apply_ok(&mut ledger, &announce(1, 5));
        apply_ok(&mut ledger, &Command::RaiseLevel { from: Level(4), to: Level(5) });
        assert_eq!(ledger.check_command_level(&later), Ok(()));
    }

    #[test]
    fn a_build_accepts_only_ledgers_of_the_levels_that_it_supports() {
        let two = SupportedLevels { lowest: Level(1), highest: Level(2) };
        assert_eq!(two.check_supported(Level(2)), Ok(()));
        let unsupported = two.check_supported(Level(3)).unwrap_err().to_string();
        assert!(unsupported.contains("is at format level 3, and"), "{unsupported}");
        assert!(unsupported.contains("can do 1 to 2: install"), "{unsupported}");
        assert!(SupportedLevels { lowest: Level(3), ..two }.check_supported(Level(2)).is_err());
    }
}
