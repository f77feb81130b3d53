//! Computes what would be left if a site or a node were lost, so that operators know it beforehand:
//! votes, units, free connections, and a way to the vendor.

use std::collections::{BTreeMap, BTreeSet};

use crate::entitlement::SetKind;
use crate::grantor::message::GrantorReport;
use crate::id::{FeatureId, NodeId, PoolId, SiteName};
use crate::ledger::cloud::ExchangeOutcome;
use crate::ledger::command::MemberChange;
use crate::ledger::event::EventKind;
use crate::ledger::{AllocationState, Ledger};

/// What would be lost.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FailureDomain {
    Site(SiteName),
    Node(NodeId),
}

impl FailureDomain {
    #[must_use]
    pub fn contains(&self, ledger: &Ledger, node: NodeId) -> bool {
        match self {
            Self::Site(site) => ledger.site_of(node) == Some(site),
            Self::Node(lost) => *lost == node,
        }
    }

    /// The site that would be down: the lost one, or the site of the lost node if no other node
    /// there may grant licenses.
    fn failed_site<'a>(&'a self, ledger: &'a Ledger) -> Option<&'a SiteName> {
        match self {
            Self::Site(site) => Some(site),
            Self::Node(node) => {
                let site = ledger.site_of(*node)?;
                (!remaining_sites(ledger, self).contains(site)).then_some(site)
            }
        }
    }
}

impl std::fmt::Display for FailureDomain {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Site(site) => write!(f, "{site}"),
            Self::Node(node) => write!(f, "node {node}"),
        }
    }
}

/// The voters of the cluster. The value says whether the voter answers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VoterHealth(pub BTreeMap<NodeId, bool>);

impl VoterHealth {
    /// How many votes are a majority.
    #[must_use]
    pub fn quorum_size(&self) -> usize {
        self.0.len() / 2 + 1
    }

    /// How many voters answer.
    #[must_use]
    pub fn reachable_count(&self) -> usize {
        self.0.values().filter(|answers| **answers).count()
    }

    #[must_use]
    pub fn has_quorum(&self) -> bool {
        self.reachable_count() >= self.quorum_size()
    }

    /// The votes after these nodes have failed. They still count when a majority is needed.
    #[must_use]
    pub fn after_failure(mut self, is_lost: impl Fn(NodeId) -> bool) -> Self {
        self.0.iter_mut().for_each(|(node, answers)| *answers &= !is_lost(*node));
        self
    }

    /// The votes after these nodes were removed from the cluster.
    #[must_use]
    pub fn after_removal(mut self, is_lost: impl Fn(NodeId) -> bool) -> Self {
        self.0.retain(|node, _| !is_lost(*node));
        self
    }
}

/// The site of the newest member, if that member gives it exactly half of the votes: without this
/// site no majority would be left, and before there was one. Learners count, because they get a
/// vote soon. Returns the votes of the site and of the cluster, too.
#[must_use]
pub fn site_with_half_of_votes(
    ledger: &Ledger,
    newest: NodeId,
) -> Option<(&SiteName, usize, usize)> {
    let site = ledger.site_of(newest)?;
    let members = ledger.nodes().filter(|(_, node)| !node.removed);
    let (here, elsewhere): (Vec<_>, Vec<_>) = members.partition(|(_, node)| node.site == *site);
    let (here, elsewhere) = (here.len(), elsewhere.len());
    (here == elsewhere).then_some((site, here, here + elsewhere))
}

/// The connections of engines that would have to move.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DisplacedConnections {
    pub connections: u64,
    /// How many connections the other nodes can still accept, by site.
    pub spare_by_site: BTreeMap<SiteName, u64>,
    /// Whether all nodes that may grant licenses have reported their connections.
    pub is_complete: bool,
}

impl DisplacedConnections {
    /// How many connections the other nodes can still accept together.
    #[must_use]
    pub fn total_spare(&self) -> u64 {
        self.spare_by_site.values().copied().fold(0, u64::saturating_add)
    }

    /// Whether the other nodes certainly have too few free connections.
    #[must_use]
    pub fn exceeds_capacity(&self) -> bool {
        self.is_complete && self.total_spare() < self.connections
    }
}

/// The connections of engines that would move if `lost` were lost, and the room for them.
#[must_use]
pub fn displaced_connections(
    ledger: &Ledger,
    lost: &FailureDomain,
    reports: &ReportsByNode<'_>,
) -> DisplacedConnections {
    let mut moving = DisplacedConnections { is_complete: true, ..DisplacedConnections::default() };
    for (node, _) in ledger.leases().filter(|(_, lease)| lease.is_live_and_connected()) {
        let known = reports.get(&node).and_then(|report| report.connections);
        let (Some(known), Some(site)) = (known, ledger.site_of(node)) else {
            moving.is_complete = false;
            continue;
        };
        if lost.contains(ledger, node) {
            moving.connections = moving.connections.saturating_add(known.open);
        } else {
            let room = moving.spare_by_site.entry(site.clone()).or_default();
            *room = room.saturating_add(known.available);
        }
    }
    moving
}

/// Whether only lost nodes are known to reach the vendor. Only leaders call the vendor, so this
/// follows from who led at each of the latest exchanges.
#[must_use]
pub fn would_lose_vendor_access(ledger: &Ledger, lost: &FailureDomain) -> bool {
    let has_url = ledger.cloud().enrollment().is_some_and(|it| !it.urls().is_empty());
    let mut reached: BTreeMap<NodeId, bool> = BTreeMap::new();
    for exchange in ledger.cloud().exchanges() {
        match &exchange.outcome {
            ExchangeOutcome::Answered(_) => {
                reached.extend(leader_at(ledger, exchange.number).map(|leader| (leader, true)));
            }
            ExchangeOutcome::Failed(failures) => {
                reached.extend(failures.iter().map(|failure| (failure.node, false)));
            }
        }
    }
    let members = ledger.nodes().filter(|(_, node)| !node.removed).map(|(node, _)| node);
    let reaching = members.filter(|node| reached.get(node) == Some(&true));
    let (lost, left): (Vec<_>, Vec<_>) = reaching.partition(|it| lost.contains(ledger, *it));
    has_url && !lost.is_empty() && left.is_empty()
}

/// The node that led when the ledger had this version, if the event log still has its election.
fn leader_at(ledger: &Ledger, version: u64) -> Option<NodeId> {
    let before = ledger.events().rev().filter(|event| event.version <= version);
    let is_election = |kind: &EventKind| {
        matches!(kind, EventKind::MemberChanged { change: MemberChange::BecameLeader { .. }, .. })
    };
    before.map(|event| &event.kind).find(|kind| is_election(kind))?.node()
}

/// The nodes' own reports of what is free and in use there.
pub type ReportsByNode<'a> = BTreeMap<NodeId, &'a GrantorReport>;

/// The effect on one feature, in units. The lost nodes are a site or one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LossImpact {
    /// In use by checkouts at the lost nodes.
    pub in_use: u64,
    /// Free for the other nodes at once.
    pub free: u64,
    /// Free in backup sets that would be activated automatically.
    pub backup: u64,
    /// Lent to the lost nodes. The other nodes can use these units as soon as no checkout of the
    /// lost nodes can still be running.
    pub frozen: u64,
}

impl LossImpact {
    /// Units in use at the lost nodes for which the others have no replacement until the units of
    /// the lost nodes are released.
    #[must_use]
    pub fn unreplaced_units(&self) -> u64 {
        self.in_use.saturating_sub(self.free.saturating_add(self.backup))
    }
}

/// The effect on each feature if `lost` were lost.
#[must_use]
pub fn impact_by_feature(
    ledger: &Ledger,
    lost: &FailureDomain,
    reports: &ReportsByNode<'_>,
) -> BTreeMap<FeatureId, LossImpact> {
    // Backup sets become active only if a whole site is down.
    let sets = lost.failed_site(ledger).map(|site| ledger.sets_after_outage(site));
    let sets = sets.unwrap_or_else(|| ledger.sets().clone());
    let others = remaining_sites(ledger, lost);
    let lent = units_allocated_to(ledger, lost);
    let mut losses: BTreeMap<FeatureId, LossImpact> = BTreeMap::new();
    for (id, pool) in ledger.pools() {
        let loss = losses.entry(pool.spec.feature.clone()).or_default();
        // The reported use of this pool at lost nodes, or with `false` at all other nodes.
        let used = |is_lost: bool| {
            let is_there = move |node: &NodeId| lost.contains(ledger, *node) == is_lost;
            let reports = reports.iter().filter(move |(node, _)| is_there(node));
            reports.map(|(_, report)| report.pools.get_or_default(*id))
        };
        // Reported numbers have no limit, so the sums saturate.
        loss.in_use = used(true).map(|used| used.in_use).fold(loss.in_use, u64::saturating_add);
        // Units that no other site may grant are no replacement.
        if !others.iter().any(|site| sets.check_draw(&pool.spec, site).is_ok()) {
            continue;
        }
        let idle = used(false).map(|used| used.free).fold(0, u64::saturating_add);
        let free = idle.saturating_add(ledger.reserve(*id).get());
        match sets.get(&pool.spec.set).map(|set| set.kind) {
            Some(SetKind::Backup) => loss.backup = loss.backup.saturating_add(free),
            Some(SetKind::Production) | None => loss.free = loss.free.saturating_add(free),
        }
        loss.frozen += lent.get(id).copied().unwrap_or(0);
    }
    losses
}

/// For each site and feature, the units in use that no other site could take over. The number is 0
/// if no backup set covers the site, because then the customer has not bought a replacement.
#[must_use]
pub fn unreplaced_units_by_site(
    ledger: &Ledger,
    reports: &ReportsByNode<'_>,
) -> Vec<(SiteName, FeatureId, u64)> {
    let sites = ledger.sites().flat_map(|(site, _)| {
        let is_covered = ledger.sets().iter().any(|(_, set)| set.is_backup_for(site));
        let losses =
            impact_by_feature(ledger, &FailureDomain::Site(site.clone()), reports).into_iter();
        losses.map(move |(feature, loss)| {
            (site.clone(), feature, if is_covered { loss.unreplaced_units() } else { 0 })
        })
    });
    sites.collect()
}

/// The sites that have a node which may grant licenses and is not lost.
fn remaining_sites<'a>(ledger: &'a Ledger, lost: &FailureDomain) -> BTreeSet<&'a SiteName> {
    let live =
        ledger.leases().filter(|(_, lease)| lease.is_live_and_connected()).map(|(node, _)| node);
    live.filter(|node| !lost.contains(ledger, *node)).filter_map(|it| ledger.site_of(it)).collect()
}

fn units_allocated_to(ledger: &Ledger, lost: &FailureDomain) -> BTreeMap<PoolId, u64> {
    let mut lent = BTreeMap::new();
    for (_, it) in ledger.allocations().filter(|(_, it)| it.state == AllocationState::Live) {
        if lost.contains(ledger, it.node) {
            *lent.entry(it.pool).or_default() += it.units.get();
        }
    }
    lent
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::grantor::message::{ConnectionUse, PoolUse};
    use crate::ledger::command::Command;
    use crate::ledger::tests::fixture::{
        FIRST_POOL, apply_ok, backup_for, bootstrapped_ledger, draw_allocation, open_next_lease,
        production_set, with_home,
    };
    use crate::ledger::{AwayPolicy, Placement};

    fn report(pool: PoolId, in_use: u64, free: u64) -> GrantorReport {
        GrantorReport {
            pools: [(pool, PoolUse { in_use, free })].into_iter().collect(),
            ..GrantorReport::default()
        }
    }

    fn lost_site(name: &str) -> FailureDomain {
        FailureDomain::Site(name.parse().unwrap())
    }

    #[test]
    fn a_preview_of_a_lost_site_counts_what_the_other_sites_can_take_over() {
        let sets = vec![
            production_set("all", &[("cpa", 10)]),
            backup_for("east", production_set("spare", &[("cpa", 3)])),
            with_home("east", production_set("eastern", &[("cpa", 2)])),
        ];
        let mut ledger = bootstrapped_ledger(&[(1, "east"), (2, "west")], sets);
        open_next_lease(&mut ledger, 1, 1);
        open_next_lease(&mut ledger, 2, 1);
        draw_allocation(&mut ledger, 1, FIRST_POOL, 8);
        draw_allocation(&mut ledger, 2, FIRST_POOL, 2);
        let (east, west) = (report(FIRST_POOL, 7, 1), report(FIRST_POOL, 1, 1));
        let reports = BTreeMap::from([(NodeId(1), &east), (NodeId(2), &west)]);
        let lost = |ledger: &Ledger, site: &str| {
            impact_by_feature(ledger, &lost_site(site), &reports)["cpa"]
        };
        let east = lost(&ledger, "east");
        assert_eq!(east, LossImpact { in_use: 7, free: 3, backup: 3, frozen: 8 });
        assert_eq!(east.unreplaced_units(), 1);
        assert_eq!(lost(&ledger, "west"), LossImpact { in_use: 1, free: 3, backup: 0, frozen: 2 });
        let placement = Placement { away: Some(AwayPolicy::Never), ..Placement::default() };
        let set = "eastern".parse().unwrap();
        apply_ok(&mut ledger, &Command::Place { set, after: 0, placement });
        assert_eq!(lost(&ledger, "east").free, 1, "units that only east may grant do not count");
    }

    #[test]
    fn absurd_numbers_in_reports_do_not_overflow_the_sums() {
        let sets =
            vec![production_set("all", &[("cpa", 10)]), production_set("other", &[("cpa", 10)])];
        let mut ledger = bootstrapped_ledger(&[(1, "east"), (2, "west")], sets);
        open_next_lease(&mut ledger, 1, 1);
        open_next_lease(&mut ledger, 2, 1);
        let most = PoolUse { in_use: u64::MAX, free: u64::MAX };
        let pools = ledger.pools().keys().map(|pool| (*pool, most)).collect();
        let absurd = GrantorReport { pools, ..GrantorReport::default() };
        let reports = BTreeMap::from([(NodeId(1), &absurd), (NodeId(2), &absurd)]);
        let loss = impact_by_feature(&ledger, &lost_site("east"), &reports)["cpa"];
        assert_eq!((loss.in_use, loss.free, loss.unreplaced_units()), (u64::MAX, u64::MAX, 0));
    }

    #[test]
    fn a_lost_node_leaves_its_site_up_if_another_node_there_may_grant_licenses() {
        let sets = vec![
            production_set("all", &[("cpa", 10)]),
            backup_for("east", production_set("spare", &[("cpa", 3)])),
        ];
        let mut ledger = bootstrapped_ledger(&[(1, "east"), (2, "east"), (3, "west")], sets);
        open_next_lease(&mut ledger, 1, 1);
        open_next_lease(&mut ledger, 3, 1);
        draw_allocation(&mut ledger, 1, FIRST_POOL, 8);
        let used = report(FIRST_POOL, 7, 1);
        let reports = BTreeMap::from([(NodeId(1), &used)]);
        let lost = FailureDomain::Node(NodeId(1));
        let isolated = impact_by_feature(&ledger, &lost, &reports)["cpa"];
        assert_eq!(isolated, LossImpact { in_use: 7, free: 2, backup: 3, frozen: 8 });
        open_next_lease(&mut ledger, 2, 1);
        assert_eq!(
            impact_by_feature(&ledger, &lost, &reports)["cpa"],
            LossImpact { backup: 0, ..isolated }
        );
    }

    #[test]
    fn a_failed_voter_still_counts_for_the_majority_and_a_removed_one_does_not() {
        let votes =
            VoterHealth([(1, true), (2, true), (3, false)].map(|(id, up)| (NodeId(id), up)).into());
        assert!(votes.has_quorum());
        let is_second = |node| node == NodeId(2);
        assert!(!votes.clone().after_failure(is_second).has_quorum());
        let is_third = |node| node == NodeId(3);
        let without = votes.after_removal(is_third);
        assert!(without.has_quorum());
        assert_eq!((without.quorum_size(), without.reachable_count()), (2, 2));
    }

    #[test]
    fn a_new_node_that_gives_its_site_half_of_the_votes_is_reported_once() {
        let rows = [
            (&["east"][..], None),
            (&["east", "east"], None),
            (&["east", "west"], Some(("west", 1, 2))),
            (&["east", "west", "central"], None),
            (&["east", "west", "central", "west"], Some(("west", 2, 4))),
            (&["east", "west", "central", "west", "west"], None),
        ];
        for (sites, expected) in rows {
            let nodes: Vec<(u64, &str)> = (1..).zip(sites.iter().copied()).collect();
            let ledger = bootstrapped_ledger(&nodes, vec![]);
            let half = site_with_half_of_votes(&ledger, NodeId(sites.len() as u64));
            let half = half.map(|(site, here, all)| (site.as_str(), here, all));
            assert_eq!(half, expected, "{sites:?}");
        }
    }

    #[test]
    fn connections_that_move_need_room_at_the_other_nodes() {
        let mut ledger = bootstrapped_ledger(&[(1, "east"), (2, "west")], vec![]);
        open_next_lease(&mut ledger, 1, 1);
        open_next_lease(&mut ledger, 2, 1);
        let with = |open, room| {
            let connections = Some(ConnectionUse { open, available: room });
            GrantorReport { connections, ..GrantorReport::default() }
        };
        let (east, west) = (with(50, 10), with(20, 40));
        let reports = BTreeMap::from([(NodeId(1), &east), (NodeId(2), &west)]);
        assert!(displaced_connections(&ledger, &lost_site("east"), &reports).exceeds_capacity());
        let (east, west) = (with(50, 20), west);
        let reports = BTreeMap::from([(NodeId(1), &east), (NodeId(2), &west)]);
        assert!(!displaced_connections(&ledger, &lost_site("west"), &reports).exceeds_capacity());
        let older = GrantorReport::default();
        let reports = BTreeMap::from([(NodeId(1), &east), (NodeId(2), &older)]);
        let unknown = displaced_connections(&ledger, &lost_site("east"), &reports);
        assert!(!unknown.exceeds_capacity(), "an older node reports no connections: {unknown:?}");
    }
}
