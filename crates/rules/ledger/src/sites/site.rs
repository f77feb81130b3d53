//! Health tracking with flap damping for sites (data centers), and *drains*: operators' orders that
//! a site grants no new licenses. The ledger derives a site's health from the leases of its nodes.
//! `failover.rs` activates backup license sets for the outages that are recorded here.
//!
//! Every command that changes leases or the ledger's clock also updates the sites. So there is no
//! timer, and the leader does not have to decide that a site is down.
//!
//! ```text
//!         a node fails, or the site is drained         it grants again
//! steady ──────────────────────────────────────▶ down ────────────────▶ healthy ── TTL ──▶ steady
//!                                                 ▲                       │
//!                                                 └─── the same outage ───┘
//! ```
//!
//! An outage ends only when the site is *steady*: it has been healthy for the TTL of a checkout. So
//! two restarts of a site in quick succession are one outage, and so is a flapping link.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::command::CommandRefusal;
use crate::event::{EventKind, OperatorOverride};
use crate::id::{AllocationId, NodeId, PoolId, SetName, SiteName};
use crate::leases::autonomy::CUT_OFF_LEVEL;
use crate::record::level::is_default;
use crate::replay::OldRule;
use crate::{LeaseRecord, Ledger, NodeRecord, SUSPICION_LEVEL};

/// Sites that have a member other than a witness, and were up at least once.
pub(crate) type Sites = BTreeMap<SiteName, SiteHealthRecord>;

/// The state of one site. Times are on the ledger's clock: [`Ledger::clock_ms`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteHealthRecord {
    /// The site is *up*: at least one of its nodes has a live lease and is not *isolated* (cut off
    /// from the leader).
    #[serde(rename = "is_up")]
    pub has_live_node: bool,
    /// The site is up, has no drain, and none of its nodes withholds units from the other nodes.
    /// See `Ledger::withholding_sites`.
    #[serde(rename = "is_well")]
    pub is_healthy: bool,
    /// When `is_healthy` last changed.
    pub since_ms: u64,
    /// The outage in progress. It lasts until the site has been healthy for
    /// [`Ledger::steady_after_ms`].
    pub outage: Option<Outage>,
    /// An operator keeps the site from granting anything new.
    pub drain: Option<DrainOrder>,
    /// An *allocation* is units that one node holds, and their ids only rise. Allocations made
    /// before the site last became healthy have this id or a lower one.
    #[serde(rename = "lent_before")]
    last_allocation_before_recovery: AllocationId,
}

/// The time from when a site becomes unhealthy until it is steady again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outage {
    /// The ledger's version with which the outage began.
    pub number: u64,
    pub began_ms: u64,
    /// How long the site was down in this outage before it last became healthy. 0 at format level
    /// 1.
    #[serde(default, skip_serializing_if = "is_default")]
    pub down_ms: u64,
}

/// An operator's order that a site grants nothing new.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainOrder {
    #[serde(rename = "word")]
    pub operator_override: OperatorOverride,
    /// When the drain ends by itself, on the ledger's clock. `None`: an operator ends it.
    pub until_ms: Option<u64>,
    /// The drain has no effect for the moment, because every site without a drain is down. It has
    /// effect again once one of these sites is steady.
    pub is_suspended: bool,
}

impl SiteHealthRecord {
    fn new(clock_ms: u64) -> Self {
        Self {
            has_live_node: true,
            is_healthy: true,
            since_ms: clock_ms,
            outage: None,
            drain: None,
            last_allocation_before_recovery: AllocationId::default(),
        }
    }

    /// Whether a drain keeps the site's nodes from granting anything new.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        self.drain.as_ref().is_some_and(|drain| !drain.is_suspended)
    }

    /// Whether the site's nodes may grant anything new.
    #[must_use]
    pub fn can_grant(&self) -> bool {
        self.has_live_node && !self.is_drained()
    }

    /// When the site will have been healthy for `steady_after_ms`, on the ledger's clock. Its
    /// outage ends at that time. `None` while the site is not healthy.
    #[must_use]
    pub fn steady_at_ms(&self, steady_after_ms: u64) -> Option<u64> {
        self.is_healthy.then(|| self.since_ms.saturating_add(steady_after_ms))
    }
}

impl Ledger {
    /// The ledger's clock: milliseconds since the bootstrap, as leaders have reported them. A
    /// period without a leader adds a minute at most, and the clock never runs backward, even after
    /// an election.
    #[must_use]
    pub fn clock_ms(&self) -> u64 {
        self.clock_ms
    }

    pub fn sites(&self) -> impl Iterator<Item = (&SiteName, &SiteHealthRecord)> {
        self.sites.iter()
    }

    /// How long a site must be healthy before its outage is over. By then, every checkout that its
    /// engines could not renew has ended.
    #[must_use]
    pub fn steady_after_ms(&self) -> u64 {
        self.wait_timings().map_or(0, |timings| timings.checkout_ttl_ms)
    }

    /// When the outage of `site` will activate backup sets whose activation delay is `delay_ms`, on
    /// the ledger's clock. `None` if the site has no outage, or is healthy again.
    ///
    /// The delay runs only while the site is down. So two quick restarts activate nothing, but a
    /// site that keeps failing does. With a delay of 5 s, a site that was down for 3 s and fails
    /// again during the same outage activates the sets 2 s later.
    pub(crate) fn activation_due_ms(&self, site: &SiteHealthRecord, delay_ms: u64) -> Option<u64> {
        let outage = site.outage?;
        if self.replays(OldRule::HealthyTimeActivates) {
            return Some(outage.began_ms.saturating_add(delay_ms));
        }
        let remaining_ms = delay_ms.saturating_sub(outage.down_ms);
        (!site.is_healthy).then(|| site.since_ms.saturating_add(remaining_ms))
    }

    /// Ends the outages and drains whose time is over.
    pub(crate) fn end_due_outages_and_drains(&mut self) {
        let clock_ms = self.clock_ms;
        let steady_after_ms = self.steady_after_ms();
        let mut events = Vec::new();
        for (name, site) in &mut self.sites {
            let steady_at_ms = site.steady_at_ms(steady_after_ms);
            let is_steady = steady_at_ms.is_some_and(|at_ms| at_ms <= clock_ms);
            if is_steady && let Some(outage) = site.outage.take() {
                events.push(EventKind::SiteRecovered { site: name.clone(), outage: outage.number });
            }
            let is_over =
                |drain: &mut DrainOrder| drain.until_ms.is_some_and(|until| until <= clock_ms);
            if site.drain.take_if(is_over).is_some() {
                events.push(EventKind::SiteResumed { site: name.clone() });
            }
        }
        if !events.is_empty() {
            for event in events {
                self.record_event(event);
            }
            self.update_sites();
        }
    }

    /// Updates all sites from leases and drains. Takes time in proportion to nodes and frozen
    /// allocations.
    pub(crate) fn update_sites(&mut self) {
        let mut live_by_site: BTreeMap<SiteName, bool> = BTreeMap::new();
        // A site with only a witness grants nothing, so its failure is no outage.
        for (_, node) in
            self.nodes.iter().filter(|(id, node)| !node.removed && !self.is_witness(**id))
        {
            let is_live = node.lease.as_ref().is_some_and(LeaseRecord::is_live_and_connected);
            match live_by_site.get_mut(&node.site) {
                Some(has_live_node) => *has_live_node |= is_live,
                None => {
                    live_by_site.insert(node.site.clone(), is_live);
                }
            }
        }
        // A site without members can't be down, unless a recovery has taken them, or an autonomy keeps their units.
        let missed = self.unreplaced_nodes().chain(self.holders_with_frozen_units());
        let missed = missed.chain(self.nodes_frozen_with_autonomy());
        for site in missed.filter_map(|node| self.site_of(node)) {
            live_by_site.entry(site.clone()).or_default();
        }
        self.sites.retain(|name, _| live_by_site.contains_key(name));
        let withholding = self.withholding_sites();
        for (name, has_live_node) in live_by_site {
            let is_withholding = withholding.contains(&name);
            self.update_site(&name, has_live_node, is_withholding);
        }
        self.update_drains();
        self.copy_site_states_to_sets();
    }

    /// Updates the health of one site, and begins an outage if it has become unhealthy.
    fn update_site(&mut self, name: &SiteName, has_live_node: bool, is_withholding: bool) {
        let clock_ms = self.clock_ms;
        let version = self.version();
        let counts_down_time = !self.replays(OldRule::HealthyTimeActivates);
        if !self.sites.contains_key(name) {
            // A site that was never up has no outage.
            if !has_live_node {
                return;
            }
            self.sites.insert(name.clone(), SiteHealthRecord::new(clock_ms));
        }
        let Some(site) = self.sites.get_mut(name) else { return };
        let is_healthy = has_live_node && site.drain.is_none() && !is_withholding;
        if site.is_healthy != is_healthy {
            if is_healthy {
                if counts_down_time && let Some(outage) = &mut site.outage {
                    outage.down_ms += clock_ms.saturating_sub(site.since_ms);
                }
                site.last_allocation_before_recovery = AllocationId(self.last_number);
            } else {
                // If the site was not steady yet, its earlier outage continues.
                let outage = Outage { number: version, began_ms: clock_ms, down_ms: 0 };
                site.outage.get_or_insert(outage);
            }
            site.is_healthy = is_healthy;
            site.since_ms = clock_ms;
        }
        if site.has_live_node != has_live_node {
            site.has_live_node = has_live_node;
            let outage = site.outage.map_or(0, |outage| outage.number);
            let event = if has_live_node {
                EventKind::SiteUp { site: name.clone(), outage }
            } else {
                EventKind::SiteDown { site: name.clone(), outage }
            };
            self.record_event(event);
        }
    }

    /// Sites with a node that *withholds* units, so that other nodes can't have them:
    ///
    /// * The node is suspected or isolated, or its units are frozen after a failure.
    /// * Its lease has ended (it was fenced, removed or replaced), but it may still grant a set that has a home.
    /// * It keeps unlimited units through a restart.
    ///
    /// A witness counts only while it still has units, as from the time before it became one.
    fn withholding_sites(&self) -> BTreeSet<SiteName> {
        let maybe_live = self
            .allocations
            .maybe_live()
            .filter(|allocation| self.home_of(allocation.pool).is_some())
            .map(|allocation| allocation.node);
        let out_of_reach = self.nodes.keys().copied().filter(|node| self.is_out_of_reach(*node));
        let nodes = maybe_live.chain(out_of_reach).chain(self.nodes_frozen_by_failure());
        let has_units =
            |node| self.level >= CUT_OFF_LEVEL && self.allocations.units_of(node) != (0, 0);
        nodes
            .filter(|node| !self.is_witness(*node) || has_units(*node))
            .filter_map(|node| self.site_of(node))
            .chain(self.restarting_sites())
            .cloned()
            .collect()
    }

    /// Logs from below [`SUSPICION_LEVEL`] were also applied by nodes that knew no witness.
    pub(crate) fn is_witness(&self, node: NodeId) -> bool {
        self.level >= SUSPICION_LEVEL && self.node(node).is_some_and(NodeRecord::is_witness)
    }

    /// Suspends all drains while every site without a drain is down, because some site has to grant
    /// licenses.
    fn update_drains(&mut self) {
        let mut undrained = self.sites.values().filter(|site| site.drain.is_none());
        let was_suspended =
            self.sites.values().any(|site| site.drain.is_some() && !site.is_drained());
        // One live node is enough to prevent a suspension. To end it, a site has to be steady, so
        // that a flapping site does not switch the drains on and off.
        let is_suspended = if was_suspended {
            !undrained.any(|site| site.is_healthy && site.outage.is_none())
        } else {
            !undrained.any(|site| site.has_live_node)
        };
        let drains = self.sites.values_mut().filter_map(|site| site.drain.as_mut());
        let mut has_changed = false;
        for drain in drains {
            has_changed |= drain.is_suspended != is_suspended;
            drain.is_suspended = is_suspended;
        }
        if has_changed {
            self.record_event(EventKind::DrainsSuspended { is_suspended });
        }
    }

    /// Whether a site has its own units back: the units of the license sets whose home it is.
    ///
    /// Two things can keep them away after an outage. Allocations from before the recovery may
    /// still be *frozen*: locked, because engines may still use them. Or nodes of other sites may
    /// still hold units that they took from these sets.
    pub(crate) fn has_recovered_home_units(&self, name: &SiteName) -> bool {
        let Some(site) = self.sites.get(name) else { return true };
        let home_sets = self.sets.iter().filter(|(_, set)| set.home.as_ref() == Some(name));
        let home_sets: BTreeSet<&SetName> = home_sets.map(|(set, _)| set).collect();
        if home_sets.is_empty() {
            return true;
        }
        let is_home_pool = |pool: PoolId| {
            self.pools.get(&pool.whole()).is_some_and(|pool| home_sets.contains(&pool.spec.set))
        };
        let are_some_frozen = self
            .allocations
            .frozen()
            .take_while(|id| *id <= site.last_allocation_before_recovery)
            .filter_map(|id| self.allocations.get(id))
            .any(|allocation| is_home_pool(allocation.pool));
        if are_some_frozen {
            return false;
        }
        let mut remote_nodes = self.nodes.iter().filter(|(_, node)| node.site != *name);
        let are_some_drawn_remotely = remote_nodes.any(|(node, _)| {
            let mut pools = self.allocations.unbound_pools_of(*node);
            pools.any(|pool| is_home_pool(pool) && self.has_drawn(*node, pool))
        });
        !are_some_drawn_remotely
    }

    /// Drains a site by an operator's order. Refused unless another site is up and has no drain.
    /// From format level 7 on, a later end extends a drain. It is then the newer order's, and nothing else changes.
    pub(crate) fn drain_site(
        &mut self,
        name: &SiteName,
        for_ms: Option<u64>,
    ) -> Result<(), CommandRefusal> {
        let operator_override = self.current_override();
        let mut other_sites = self.sites.iter().filter(|(other, _)| *other != name);
        let is_another_site_up =
            other_sites.any(|(_, site)| site.has_live_node && site.drain.is_none());
        let Some(site) = self.sites.get_mut(name) else {
            return Err(CommandRefusal::UnknownSite { site: name.clone() });
        };
        let until_ms = for_ms.map(|for_ms| self.clock_ms.saturating_add(for_ms));
        if let Some(drain) = &mut site.drain {
            let is_later = until_ms.unwrap_or(u64::MAX) > drain.until_ms.unwrap_or(u64::MAX);
            if !is_later || self.level < CUT_OFF_LEVEL {
                return Err(CommandRefusal::SiteDrained { site: name.clone() });
            }
            (drain.until_ms, drain.operator_override) = (until_ms, operator_override);
            self.record_event(EventKind::SiteDrained { site: name.clone(), for_ms });
            return Ok(());
        }
        if !is_another_site_up {
            return Err(CommandRefusal::LastSite { site: name.clone() });
        }
        site.drain = Some(DrainOrder { operator_override, until_ms, is_suspended: false });
        self.record_event(EventKind::SiteDrained { site: name.clone(), for_ms });
        // An operator may have told a backup set to ignore this site's outage. This drain is the
        // newer order, so it may activate the set again.
        self.stop_ignoring_outages(name);
        self.update_sites();
        Ok(())
    }

    /// Ends a drain by an operator's order. `drain_number` identifies the drain, so that a delayed
    /// command can't end a newer drain.
    pub(crate) fn resume_site(
        &mut self,
        name: &SiteName,
        drain_number: u64,
    ) -> Result<(), CommandRefusal> {
        let Some(site) = self.sites.get_mut(name) else {
            return Err(CommandRefusal::UnknownSite { site: name.clone() });
        };
        let resumed = site.drain.take_if(|drain| drain.operator_override.number == drain_number);
        if resumed.is_none() {
            return Err(CommandRefusal::SiteNotDrained { site: name.clone() });
        }
        self.record_event(EventKind::SiteResumed { site: name.clone() });
        self.update_sites();
        Ok(())
    }

    /// The earliest time on the ledger's clock at which something changes just because time passes.
    #[must_use]
    pub fn next_deadline_ms(&self) -> Option<u64> {
        let steady_after_ms = self.steady_after_ms();
        let sites = self.sites.values().flat_map(|site| {
            let outage_ends_ms = site.outage.and_then(|_| site.steady_at_ms(steady_after_ms));
            outage_ends_ms.into_iter().chain(site.drain.as_ref().and_then(|drain| drain.until_ms))
        });
        sites.chain(self.backup_deadlines_ms()).chain(self.next_contact_warning_ms()).min()
    }
}
