//! Cluster membership as the ledger records it: admitting and removing nodes, and the announcement
//! that each node makes at its start. Only members can open a lease, and so grant licenses. Raft's
//! own set of voters is managed elsewhere.

use crate::command::{Announcement, CommandRefusal, MemberChange, MemberConfiguration, Provenance};
use crate::event::EventKind;
use crate::id::{Address, NodeId, NodeName, SiteName};
use crate::replay::OldRule;
use crate::usage::Series;
use crate::{FrozenLease, Ledger, NodeRecord};

impl Ledger {
    /// Adds a member. The id of a removed node is never accepted again.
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
        self.nodes.insert(node, NodeRecord::new(site.clone(), name.clone()));
        self.forget_lost_nodes_of(site);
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
        let had_autonomy = self.may_have_autonomy(node);
        let member = self.member_mut(node)?;
        let Announcement { build, process, provenance, level: highest, .. } = announcement;
        // The node's software must support the ledger's format level, the cluster-wide version of
        // commands and stored data.
        if *highest < level {
            return Err(CommandRefusal::TooOld { node, highest: *highest, level });
        }
        let previous = member.announced.replace(announcement.clone());
        if self.may_have_autonomy(node) != had_autonomy {
            self.update_autonomies();
        }
        if previous.as_ref().is_none_or(|previous| previous.build != *build) {
            self.record_event(EventKind::BuildChanged { node, build: build.clone() });
        }
        let is_retry = previous.is_some_and(|previous| previous.process == *process);
        if *provenance != Provenance::InPlace && !is_retry {
            self.record_event(EventKind::DirectoryMovedOrRestored {
                node,
                provenance: *provenance,
            });
            if *provenance == Provenance::Restored {
                // A restore has rolled the usage totals back. But totals must never fall, so they
                // restart at zero under a new id, as a new *series*.
                self.usage.begin_series(Series::from_random_bytes(process.0), level);
                self.usage.totals.is_unused = !self.replays(OldRule::AnySeriesDeleted);
                self.sign_ins = self.sign_ins.emptied();
            }
        }
        Ok(())
    }

    pub(crate) fn record_change(
        &mut self,
        node: NodeId,
        change: &MemberChange,
    ) -> Result<(), CommandRefusal> {
        self.member_mut(node)?;
        self.record_event(EventKind::MemberChanged { node, change: change.clone() });
        Ok(())
    }

    /// A site never changes, because the node's units and its calls belong to that site.
    pub(crate) fn record_configuration(
        &mut self,
        node: NodeId,
        configuration: &MemberConfiguration,
    ) -> Result<(), CommandRefusal> {
        let name = &configuration.name;
        let is_in_use = self.nodes.values().any(|member| !member.removed && member.name == *name);
        let member = self.member_mut(node)?;
        member.configured = Some(configuration.clone());
        if is_in_use {
            return Ok(());
        }
        member.name = name.clone();
        self.record_change(node, &MemberChange::Renamed { to: name.clone() })
    }

    /// The peer address in the configuration of a member, or of a former one. In a backup, and for a
    /// lost node, it is [the one that Raft used](Self::keep_address).
    #[must_use]
    pub fn configured_address(&self, node: NodeId) -> Option<&Address> {
        self.node(node)?.configured.as_ref()?.peer_address.as_ref()
    }

    /// Removes a member. Its license units freeze, so that no other node grants them. They freeze
    /// as `MaybeLive`, because its process may still run.
    ///
    /// The removed node also knows the key that signs receipts (the engines' proofs of their
    /// checkouts), so that key has to be rotated.
    ///
    /// For a node that a recovery has removed, this says that no other node will replace it.
    pub(crate) fn remove_member(&mut self, node: NodeId) -> Result<(), CommandRefusal> {
        if self.forget_lost_node(node) {
            return Ok(());
        }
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
