//! What an isolated node does for callers: the one source for the status, the health checks and the metrics.
//!
//! Such a node's ledger stands still. Only its grantor knows that it has activated a backup set, that a
//! contract has ended, or that the vendor's contact limit is reached.

use std::collections::{BTreeMap, BTreeSet};

use leasehold_display::format_duration;
use leasehold_grantor::GrantorStatus;
use leasehold_ledger::id::{FeatureId, NodeId, SetName};
use leasehold_ledger::time::Moment;
use leasehold_ledger::{ContractPhase, FailoverMode, Ledger, SetRecord};
use leasehold_wire::v1;

pub(crate) struct IsolatedNode<'a> {
    ledger: &'a Ledger,
    node: NodeId,
    grantor: &'a GrantorStatus,
    now: Moment,
}

impl<'a> IsolatedNode<'a> {
    /// `None` if the node has no units that it may grant without a lease. Also while its lease lasts, unless it
    /// has missed the leader for so long that it has activated a backup set.
    pub(crate) fn new(
        ledger: &'a Ledger,
        node: NodeId,
        grantor: &'a GrantorStatus,
        now: Moment,
    ) -> Option<Self> {
        let timings = ledger.timings().unwrap_or_default();
        let is_overdue = |until: Moment| {
            now + timings.grant_window_ms() >= until + timings.response_overdue_ms()
        };
        let has_started_early = !grantor.local_decisions.activated.is_empty()
            && grantor.grant_until.is_some_and(is_overdue);
        (has_started_early || grantor.is_isolated(now)).then_some(Self {
            ledger,
            node,
            grantor,
            now,
        })
    }

    /// The sets from which new callers get units, if some are free.
    pub(crate) fn open_sets(&self) -> BTreeSet<&'a SetName> {
        let timings = self.ledger.timings().unwrap_or_default();
        let silent_ms = self
            .grantor
            .grant_until
            .map_or(u64::MAX, |until| self.now.since(until) + timings.grant_window_ms());
        let has_autonomy_left = |set: &SetRecord| {
            set.is_unlimited() || silent_ms < timings.isolated_grant_window_ms(set.autonomy_ms)
        };
        let sets = self.grantor.autonomous_sets.iter().filter(|_| !self.has_contact_lapsed());
        sets.filter(|name| self.ledger.sets().get(name).is_some_and(has_autonomy_left)).collect()
    }

    /// Why no set is open. `None` if one is.
    pub(crate) fn closed_reason(&self) -> Option<&'static str> {
        if !self.open_sets().is_empty() {
            None
        } else if self.has_contact_lapsed() {
            Some("there was no reply from the vendor for too long, and only a leader reports to it")
        } else if self.is_activation_pending() {
            Some("it has not activated its backup set yet")
        } else if self.own_running_sets().next().is_none() {
            Some("none of its license sets has a running contract")
        } else {
            Some("its license sets wait for an operator's activation, or its site is drained")
        }
    }

    /// Whether the node has no call to renew, and will get none before there is a leader.
    pub(crate) fn is_out_of_service(&self) -> bool {
        self.open_sets().is_empty()
            && !self.is_activation_pending()
            && self.grantor.running == 0
            && self.grantor.unclaimed_units == 0
    }

    /// Replaces what the ledger says about this node. The figures then cover no other node.
    pub(crate) fn correct(&self, status: &mut v1::StatusResponse) {
        let report = &self.grantor.report;
        let has_frozen_units = self.ledger.live_and_frozen_units(self.node).0 == 0;
        for ((id, record), pool) in self.ledger.pools().iter().zip(&mut status.pools) {
            let own = report.pool_use(*id);
            pool.in_use = own.in_use;
            pool.free_at_nodes = own.free;
            pool.held_back = report.held_back.get(id).copied().unwrap_or(0);
            pool.denied = report.denied.get(&record.spec.feature).copied().unwrap_or(0);
            if has_frozen_units {
                // The ledger has seen the predecessor's stop, but not this process.
                let resumed = pool.frozen.min(own.in_use + own.free + pool.held_back);
                pool.frozen -= resumed;
                pool.lent += resumed;
            }
            let set = &record.spec.set;
            if self.grantor.local_decisions.activated.contains(set) {
                pool.set_state(v1::SetState::Active);
            }
            if self.grantor.autonomous_sets.contains(set) && pool.entitled > 0 {
                pool.withheld_reason = 0;
            } else if self.has_contract_ended(set) {
                pool.withheld_reason = v1::Reason::ContractEnded as u32;
            }
        }
        if let Some(own) = status.nodes.iter_mut().find(|node| node.node_id == self.node.0) {
            own.set_lease(v1::LeaseState::Alone);
            own.checkouts = Some(report.running);
            own.units_in_use = Some(status.pools.iter().map(|pool| pool.in_use).sum());
        }
        status.cluster_wide = false;
        status.figures_age_ms = Some(0);
        status.isolated_service = Some(self.service());
    }

    fn service(&self) -> v1::IsolatedService {
        let GrantorStatus { report, local_decisions, unclaimed_units, grace_ends_at, .. } =
            self.grantor;
        let sets = self.open_sets();
        let mut free: BTreeMap<&FeatureId, u64> = BTreeMap::new();
        for (id, pool) in
            self.ledger.pools().iter().filter(|(_, pool)| sets.contains(&pool.spec.set))
        {
            *free.entry(&pool.spec.feature).or_default() += report.pool_use(*id).free;
        }
        let free_units = free.values().sum();
        let obstacle = match (self.closed_reason(), grace_ends_at) {
            (Some(reason), _) => reason.to_owned(),
            (None, _) if free_units > 0 => String::new(),
            (None, Some(ends_at)) if *unclaimed_units > 0 => format!(
                "it has restarted, and keeps its units for earlier calls for {} more",
                format_duration(ends_at.since(self.now))
            ),
            (None, _) => "it holds no free unit at the moment".to_owned(),
        };
        free.retain(|_, units| *units == 0);
        v1::IsolatedService {
            sets: sets.iter().map(ToString::to_string).collect(),
            activated_sets: local_decisions.activated.iter().map(ToString::to_string).collect(),
            obstacle,
            exhausted_features: free.keys().map(ToString::to_string).collect(),
            checkouts: report.running,
            free_units,
            contact_left_ms: report
                .autonomy
                .contact
                .map(|contact| contact.limit_ms.saturating_sub(contact.age_ms)),
        }
    }

    fn has_contact_lapsed(&self) -> bool {
        self.grantor.local_decisions.has_contact_lapsed || self.ledger.has_contact_lapsed()
    }

    fn has_contract_ended(&self, name: &SetName) -> bool {
        let Some(today) = self.grantor.local_decisions.today else { return false };
        let sets = self.ledger.entitled_sets();
        sets.iter().any(|set| {
            set.name == *name
                && today.is_after(set.contract_end, self.ledger.ends_at_noon(set, sets))
        })
    }

    fn own_running_sets(&self) -> impl Iterator<Item = (&SetName, &SetRecord)> {
        self.ledger.sets().iter().filter(|(name, set)| {
            self.ledger.site_of(self.node).is_some_and(|site| set.autonomy_ms_at(site) > 0)
                && set.contract == ContractPhase::Running
                && !self.has_contract_ended(name)
        })
    }

    fn is_activation_pending(&self) -> bool {
        self.own_running_sets().any(|(name, set)| {
            let mode = self.ledger.placement(name).and_then(|(_, placement)| placement.activation);
            set.is_resident_backup()
                && mode != Some(FailoverMode::Manual)
                && !self.grantor.local_decisions.activated.contains(name)
        })
    }
}

/// Marks the backup sets that this node has activated by itself.
pub(super) fn mark_activated(sets: &mut [v1::LicenseSet], grantor: &GrantorStatus) {
    for set in sets {
        if grantor.local_decisions.activated.iter().any(|name| name.as_str() == set.name) {
            set.set_state(v1::SetState::Active);
        }
    }
}

/// The units with an unlimited autonomy of each node that is silent, stopped, fenced or removed.
pub(crate) fn stranded_units(ledger: &Ledger) -> BTreeMap<NodeId, u64> {
    let holders = ledger.holders().into_iter();
    let absent =
        holders.filter(|holder| holder.units > 0 && ledger.connected_epoch(holder.node).is_none());
    absent.map(|holder| (holder.node, holder.units)).collect()
}

#[cfg(test)]
mod tests {
    use leasehold_ledger::command::Command;
    use leasehold_ledger::{HomeSetting, Placement, UNLIMITED_AUTONOMY_MS};
    use leasehold_messages::PoolUse;
    use leasehold_node::testing::ledgers::{
        apply, cluster_ledger, install_command, production_set,
    };
    use leasehold_types::entitlement::{LicenseSet, SetKind};

    use super::*;

    #[test]
    fn a_backup_node_stays_in_service_while_it_has_calls_or_will_get_some() {
        let mut ledger = cluster_ledger(&["east", "west"]);
        let [main, spare] =
            ["main", "spare"].map(|name| production_set(name, "2026-01-01", "2026-12-31", 9));
        let set = spare.name.clone();
        let spare =
            LicenseSet { kind: SetKind::Backup, covers: vec!["east".parse().unwrap()], ..spare };
        apply(&mut ledger, &install_command(1, vec![main, spare]));
        let home = Some(HomeSetting::At("west".parse().unwrap()));
        let placement =
            Placement { home, autonomy_ms: Some(UNLIMITED_AUTONOMY_MS), ..Placement::default() };
        apply(&mut ledger, &Command::Place { set: set.clone(), after: 0, placement });
        let check = |grantor: &GrantorStatus, obstacle: &str, is_out_of_service| {
            let node = IsolatedNode::new(&ledger, NodeId(2), grantor, Moment(0)).unwrap();
            let found = node.service().obstacle;
            assert!(found.contains(obstacle) && found.is_empty() == obstacle.is_empty(), "{found}");
            assert_eq!(node.is_out_of_service(), is_out_of_service, "{found}");
        };
        let mut grantor =
            GrantorStatus { grant_isolated_until: Some(Moment::NEVER), ..GrantorStatus::default() };
        check(&grantor, "not activated", false);
        grantor.local_decisions.activated.insert(set.clone());
        grantor.autonomous_sets.insert(set);
        (grantor.unclaimed_units, grantor.grace_ends_at) = (9, Some(Moment(7_000)));
        check(&grantor, "for 7s more", false);
        grantor.unclaimed_units = 0;
        check(&grantor, "no free unit", false);
        grantor.report.pools =
            ledger.pools().keys().map(|pool| (*pool, PoolUse { in_use: 1, free: 8 })).collect();
        check(&grantor, "", false);
        let leased_for = |ms| GrantorStatus { grant_until: Some(Moment(ms)), ..grantor.clone() };
        check(&leased_for(6_000), "", false);
        assert!(IsolatedNode::new(&ledger, NodeId(2), &leased_for(9_000), Moment(0)).is_none());
        (grantor.local_decisions.has_contact_lapsed, grantor.running) = (true, 1);
        check(&grantor, "vendor", false);
        (grantor.local_decisions.has_contact_lapsed, grantor.running) = (false, 0);
        grantor.local_decisions.today = Some(leasehold_ledger::ContractDay {
            date: "2027-01-01".parse().unwrap(),
            is_past_noon: true,
        });
        grantor.autonomous_sets.clear();
        check(&grantor, "contract", true);
    }
}
