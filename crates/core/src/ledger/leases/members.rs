//! The members of the cluster, and what each node has announced about itself.

use crate::id::{NodeId, NodeName, SiteName};
use crate::ledger::command::{Announcement, CommandRefusal, Provenance};
use crate::ledger::event::EventKind;
use crate::ledger::{FrozenLease, Ledger, Level, NodeRecord};
use crate::usage::Series;

impl Ledger {
    pub(crate) fn admit(
        &mut self,
        node: NodeId,
        site: &SiteName,
        name: &NodeName,
    ) -> Result<(), CommandRefusal> {
        if let Some(existing) = self.nodes.get(&node) {
            if existing.removed {
                return Err(CommandRefusal::RemovedNode { node });
            }
            return Err(CommandRefusal::NodeExists { node, site: existing.site.clone() });
        }
        let (site_of_node, name) = (site.clone(), name.clone());
        let admitted = NodeRecord::new(site_of_node, name);
        self.nodes.insert(node, admitted);
        self.record_event(EventKind::Admitted { node, site: site.clone() });
        Ok(())
    }

    /// Stores what a started node reports about itself, and records what has changed since its
    /// last start.
    pub(crate) fn announce(
        &mut self,
        node: NodeId,
        announcement: &Announcement,
    ) -> Result<(), CommandRefusal> {
        let level = self.level;
        let member = self.member_mut(node)?;
        let Announcement { build, process, provenance, level: highest, .. } = announcement;
        if *highest < level {
            return Err(CommandRefusal::TooOld { node, highest: *highest, level });
        }
        let before = member.announced.replace(announcement.clone());
        if before.as_ref().is_none_or(|before| before.build != *build) {
            self.record_event(EventKind::BuildChanged { node, build: build.clone() });
        }
        let is_repeated = before.is_some_and(|before| before.process == *process);
        if *provenance != Provenance::InPlace && !is_repeated {
            self.record_event(EventKind::DirectoryMovedOrRestored {
                node,
                provenance: *provenance,
            });
            if *provenance == Provenance::Restored {
                self.usage.begin_series(Series::from_random_bytes(process.0), level);
                self.usage.totals.is_unused = level >= Level(2);
            }
        }
        Ok(())
    }

    /// Removes a member. Its process may still run, and knows the receipt key.
    pub(crate) fn remove_member(&mut self, node: NodeId) -> Result<(), CommandRefusal> {
        self.member_mut(node)?.removed = true;
        self.receipt_keys.request_rotation();
        self.end_lease(node, FrozenLease::MaybeLive);
        self.record_event(EventKind::Removed { node });
        Ok(())
    }

    /// The node, if it is a member and not removed.
    pub(crate) fn member_mut(&mut self, node: NodeId) -> Result<&mut NodeRecord, CommandRefusal> {
        let member = self.nodes.get_mut(&node).ok_or(CommandRefusal::UnknownNode { node })?;
        if member.removed {
            return Err(CommandRefusal::RemovedNode { node });
        }
        Ok(member)
    }
}
