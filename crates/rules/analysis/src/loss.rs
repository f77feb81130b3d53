//! What-if analysis for the loss of a site or a node. The admin service uses it to tell operators
//! in advance:
//!
//! * whether the remaining voters have a quorum ([`VoterHealth`]),
//! * whether the other nodes can accept the clients' connections ([`displaced_connections`]),
//! * whether a remaining node can reach the vendor ([`would_lose_vendor_access`]),
//! * whether enough license units are free for the running checkouts ([`LossScenario`]).
//!
//! The inputs are the *ledger*, the replicated record of which node holds which units, and the
//! nodes' latest reports. A lost node's units are *frozen* until its checkouts must have expired.
//! A *backup set* holds extra licenses that become active when a site that it covers is down.

use std::collections::{BTreeMap, BTreeSet};

use leasehold_ledger::cloud::ExchangeOutcome;
use leasehold_ledger::command::MemberChange;
use leasehold_ledger::event::EventKind;
use leasehold_ledger::id::{FeatureId, NodeId, PoolId, SetName, SiteName};
use leasehold_ledger::{
    ContractPhase, FailoverMode, Ledger, LicenseHolding, Pool, SetRecord, SetState, SetTable,
    UNLIMITED_AUTONOMY_MS,
};
use leasehold_messages::GrantorReport;
use leasehold_types::entitlement::SetKind;

/// The part of the cluster that is assumed to fail.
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

    /// Such as `east` or `node east-1`.
    #[must_use]
    pub fn name(&self, ledger: &Ledger) -> String {
        match self {
            Self::Site(site) => site.to_string(),
            Self::Node(node) => format!("node {}", ledger.node_name(*node)),
        }
    }

    fn site<'a>(&'a self, ledger: &'a Ledger) -> Option<&'a SiteName> {
        match self {
            Self::Site(site) => Some(site),
            Self::Node(node) => ledger.site_of(*node),
        }
    }
}

/// The voters of the cluster. The value says whether the voter is reachable.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VoterHealth(pub BTreeMap<NodeId, bool>);

impl VoterHealth {
    /// How many votes are a majority.
    #[must_use]
    pub fn quorum_size(&self) -> usize {
        self.0.len() / 2 + 1
    }

    /// How many voters are reachable.
    #[must_use]
    pub fn reachable_count(&self) -> usize {
        self.0.values().filter(|is_reachable| **is_reachable).count()
    }

    #[must_use]
    pub fn has_quorum(&self) -> bool {
        self.reachable_count() >= self.quorum_size()
    }

    /// The voters after these nodes have failed. They still count toward the quorum size.
    #[must_use]
    pub fn after_failure(mut self, is_lost: impl Fn(NodeId) -> bool) -> Self {
        self.0.iter_mut().for_each(|(node, is_reachable)| *is_reachable &= !is_lost(*node));
        self
    }

    /// The voters after these nodes were removed from the cluster, which can lower the quorum size.
    #[must_use]
    pub fn after_removal(mut self, is_lost: impl Fn(NodeId) -> bool) -> Self {
        self.0.retain(|node, _| !is_lost(*node));
        self
    }

    /// # Errors
    /// Without `node`, no further change could be committed. The error says why.
    pub fn check_removal(&self, node: NodeId, name: &str) -> Result<(), String> {
        let remaining = self.clone().after_removal(|voter| voter == node);
        if !self.0.contains_key(&node) || remaining.has_quorum() {
            return Ok(());
        }
        Err(match (remaining.reachable_count(), remaining.0.len()) {
            (_, 0) => format!("node {name} is the last voter: stop it instead"),
            (up, count) => format!(
                "without node {name} only {up} of {count} voters would be up: start or remove those that are down first"
            ),
        })
    }
}

/// Checks whether the newest member gives its site exactly half of the votes. The loss of that site
/// would then leave no quorum. Before the member joined, the other sites had a majority. Learners
/// are included, because they get a vote soon.
///
/// If so, returns the site, its votes, and the votes of the whole cluster.
#[must_use]
pub fn site_with_half_of_votes(
    ledger: &Ledger,
    newest: NodeId,
) -> Option<(&SiteName, usize, usize)> {
    let site = ledger.site_of(newest)?;
    let members = ledger.nodes().filter(|(_, node)| !node.removed);
    let (here, elsewhere): (Vec<_>, Vec<_>) = members.partition(|(_, node)| node.site == *site);
    let site_votes = here.len();
    let other_votes = elsewhere.len();
    (site_votes == other_votes).then_some((site, site_votes, site_votes + other_votes))
}

/// The connections of engines (the client programs) that would have to move to other nodes.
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

/// The connections of engines that would move if `lost` failed, and the capacity for them.
#[must_use]
pub fn displaced_connections(
    ledger: &Ledger,
    lost: &FailureDomain,
    reports: &ReportsByNode<'_>,
) -> DisplacedConnections {
    let mut displaced =
        DisplacedConnections { is_complete: true, ..DisplacedConnections::default() };
    for (node, _) in ledger.connected_leases() {
        let connections = reports.get(&node).and_then(|report| report.connections);
        let (Some(connections), Some(site)) = (connections, ledger.site_of(node)) else {
            displaced.is_complete = false;
            continue;
        };
        if lost.contains(ledger, node) {
            displaced.connections = displaced.connections.saturating_add(connections.open);
        } else {
            let spare = displaced.spare_by_site.entry(site.clone()).or_default();
            *spare = spare.saturating_add(connections.available);
        }
    }
    displaced
}

/// Whether each node that would be left has failed in its last attempt to reach the vendor, while a lost one has
/// reached it. Only the leader tries, so nothing is known about a node that has never led.
#[must_use]
pub fn would_lose_vendor_access(ledger: &Ledger, lost: &FailureDomain) -> bool {
    let has_url =
        ledger.cloud().enrollment().is_some_and(|enrollment| !enrollment.urls().is_empty());
    // For each node that has tried: whether its latest attempt succeeded.
    let mut can_reach_vendor: BTreeMap<NodeId, bool> = BTreeMap::new();
    for exchange in ledger.cloud().exchanges() {
        match &exchange.outcome {
            ExchangeOutcome::Answered(_) => {
                can_reach_vendor
                    .extend(leader_at(ledger, exchange.number).map(|leader| (leader, true)));
            }
            ExchangeOutcome::Failed(failures) => {
                can_reach_vendor.extend(failures.iter().map(|failure| (failure.node, false)));
            }
        }
    }
    let members = ledger.nodes().filter(|(_, node)| !node.removed).map(|(node, _)| node);
    let (lost_nodes, remaining_nodes): (Vec<_>, Vec<_>) =
        members.partition(|node| lost.contains(ledger, *node));
    has_url
        && lost_nodes.iter().any(|node| can_reach_vendor.get(node) == Some(&true))
        && remaining_nodes.iter().all(|node| can_reach_vendor.get(node) == Some(&false))
        && !remaining_nodes.is_empty()
}

/// The node that led when the ledger had this version, if the event log still has its election.
fn leader_at(ledger: &Ledger, version: u64) -> Option<NodeId> {
    let newest_first = ledger.events().rev().filter(|event| event.version <= version);
    let is_election = |kind: &EventKind| {
        matches!(kind, EventKind::MemberChanged { change: MemberChange::BecameLeader { .. }, .. })
    };
    newest_first.map(|event| &event.kind).find(|kind| is_election(kind))?.node()
}

/// Each node's own report of its free and used units, by pool (one feature of one license set).
pub type ReportsByNode<'a> = BTreeMap<NodeId, &'a GrantorReport>;

/// The effect on one feature, in units. The lost nodes are a site or one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LossImpact {
    /// In use by checkouts at the lost nodes.
    pub in_use: u64,
    /// In use at the other nodes, which can't renew these units without a quorum.
    pub stranded: u64,
    /// In use at the other nodes, from sets that are closed there. These calls take other units if they can.
    pub switching: u64,
    /// Free for the other nodes at once.
    pub free: u64,
    /// Free in backup sets that would be activated automatically.
    pub backup: u64,
    /// Allocated to the lost nodes. The other nodes can use these units as soon as all checkouts of
    /// the lost nodes must have expired.
    pub frozen: u64,
    /// Allocated to the lost nodes with an autonomy, which has to end first.
    pub withheld: u64,
}

impl LossImpact {
    /// How many units of running calls can't be replaced. With a quorum, these are missing until
    /// the units of the lost nodes are unfrozen.
    ///
    /// For example, with 7 units in use, 3 free and 3 in a backup set, 1 unit has no replacement.
    #[must_use]
    pub fn unreplaced_units(&self) -> u64 {
        let wanted = self.in_use.saturating_add(self.stranded);
        let spare = self.free.saturating_add(self.backup);
        wanted.saturating_sub(spare.saturating_sub(self.switching))
    }
}

/// Which license sets would serve without `lost`, and with how many units.
#[derive(Clone, Copy, Debug)]
pub struct LossScenario<'a> {
    pub ledger: &'a Ledger,
    pub lost: &'a FailureDomain,
    /// Without a quorum, each node has only the units that it holds with an autonomy.
    pub keeps_quorum: bool,
    /// The nodes are fenced or removed while they run, so they return their unlimited units.
    pub is_orderly: bool,
}

impl<'a> LossScenario<'a> {
    /// `voters`: as they are before the failure.
    #[must_use]
    pub fn failure(ledger: &'a Ledger, lost: &'a FailureDomain, voters: &VoterHealth) -> Self {
        let remaining = voters.clone().after_failure(|node| lost.contains(ledger, node));
        Self { ledger, lost, keeps_quorum: remaining.has_quorum(), is_orderly: false }
    }

    #[must_use]
    pub fn impact_by_feature(self, reports: &ReportsByNode<'_>) -> BTreeMap<FeatureId, LossImpact> {
        let Self { ledger, lost, keeps_quorum, .. } = self;
        let sets = self.sets_afterwards();
        let surviving_sites = remaining_sites(ledger, lost);
        let frozen = units_by_pool(self.lost_holdings().filter(|held| !self.withholds(held)));
        let withheld = units_by_pool(self.lost_holdings().filter(|held| self.withholds(held)));
        let mut impacts: BTreeMap<FeatureId, LossImpact> = BTreeMap::new();
        for (id, pool) in ledger.pools() {
            let impact = impacts.entry(pool.spec.feature.clone()).or_default();
            // Reported numbers have no limit, so the sums saturate.
            impact.in_use = reports
                .iter()
                .filter(|(node, _)| lost.contains(ledger, **node))
                .map(|(_, report)| report.pool_use(*id).in_use)
                .fold(impact.in_use, u64::saturating_add);
            let survivors = reports.iter().filter(|(node, _)| !lost.contains(ledger, **node));
            let may_grant = |node| keeps_quorum || ledger.configured_autonomy_ms(node, *id) > 0;
            for (node, report) in survivors.clone() {
                let in_use = report.pool_use(*id).in_use;
                let is_closed = |site| sets.check_draw(&pool.spec, site).is_err();
                if !may_grant(*node) {
                    impact.stranded = impact.stranded.saturating_add(in_use);
                } else if ledger.site_of(*node).is_some_and(is_closed) {
                    impact.switching = impact.switching.saturating_add(in_use);
                }
            }
            // Units that no other site may grant are no replacement.
            if !surviving_sites.iter().any(|site| sets.check_draw(&pool.spec, site).is_ok()) {
                continue;
            }
            // Free units are idle at a surviving node, or in the reserve (not allocated to any node).
            let mut free = survivors
                .filter(|(node, _)| may_grant(**node))
                .map(|(_, report)| report.pool_use(*id).free)
                .fold(0, u64::saturating_add);
            if keeps_quorum {
                // This includes units that are reserved for a tenant, because a running call may borrow them.
                free = free.saturating_add(u64::try_from(pool.reserve).unwrap_or(0));
                impact.frozen += frozen.get(id).copied().unwrap_or(0);
            }
            impact.withheld += withheld.get(id).copied().unwrap_or(0);
            match sets.get(&pool.spec.set).map(|set| set.kind) {
                Some(SetKind::Backup) => impact.backup = impact.backup.saturating_add(free),
                Some(SetKind::Production | SetKind::Burst) | None => {
                    impact.free = impact.free.saturating_add(free)
                }
            }
        }
        impacts
    }

    /// The features that some site can grant now, and none could afterwards.
    #[must_use]
    pub fn lost_features(self) -> BTreeSet<&'a FeatureId> {
        let Self { ledger, lost, keeps_quorum, .. } = self;
        let afterwards = self.sets_afterwards();
        let mut served = BTreeSet::new();
        let mut still_served = BTreeSet::new();
        for (node, _) in ledger.connected_leases() {
            let Some(site) = ledger.site_of(node) else { continue };
            for (id, Pool { spec, .. }) in ledger.pools() {
                if ledger.sets().check_draw(spec, site).is_ok() {
                    served.insert(&spec.feature);
                }
                if !lost.contains(ledger, node)
                    && (keeps_quorum || ledger.configured_autonomy_ms(node, *id) > 0)
                    && afterwards.check_draw(spec, site).is_ok()
                {
                    still_served.insert(&spec.feature);
                }
            }
        }
        &served - &still_served
    }

    /// The backup sets that would become active without an operator, at a site that is left.
    #[must_use]
    pub fn activated_sets(self) -> Vec<&'a SetName> {
        let Self { ledger, lost, keeps_quorum, .. } = self;
        let sites = remaining_sites(ledger, lost);
        // One node that fails, or withholds units, is an outage of its site.
        let outage = lost.site(ledger).filter(|site| {
            !self.is_orderly
                || !sites.contains(site)
                || self.lost_holdings().any(|held| self.withholds(&held))
        });
        let activated = ledger.sets().iter().filter(|(name, set)| {
            // An isolated node can't tell which site has failed.
            let has_cause = if keeps_quorum {
                outage.is_some_and(|site| set.is_backup_for(site))
            } else {
                set.is_resident_backup()
            };
            has_cause
                && set.contract == ContractPhase::Running
                && !is_activated_manually(ledger, name)
                && sites.iter().any(|site| set.serves_at(site))
        });
        activated.map(|(name, _)| name).collect()
    }

    /// The sets with an autonomy that the other nodes would grant.
    #[must_use]
    pub fn autonomous_sets(self) -> Vec<(&'a SetName, &'a SetRecord)> {
        let sites = remaining_sites(self.ledger, self.lost);
        let activated = self.activated_sets();
        let autonomous = self.ledger.sets().iter().filter(|(name, set)| {
            sites.iter().any(|site| set.autonomy_ms_at(site) > 0)
                && set.contract == ContractPhase::Running
                && (set.state == SetState::Active || activated.contains(name))
        });
        autonomous.collect()
    }

    /// The sets of which the lost nodes would withhold units, by their autonomy in milliseconds.
    #[must_use]
    pub fn withheld_sets(self) -> BTreeMap<u64, BTreeSet<&'a SetName>> {
        let mut sets: BTreeMap<u64, BTreeSet<&SetName>> = BTreeMap::new();
        for held in self.lost_holdings().filter(|held| self.withholds(held)) {
            let pool = self.ledger.pools().get(&held.pool);
            sets.entry(held.autonomy_ms).or_default().extend(pool.map(|pool| &pool.spec.set));
        }
        sets
    }

    pub(crate) fn sets_afterwards(self) -> SetTable {
        let Self { ledger, lost, keeps_quorum, .. } = self;
        let mut sets = match lost.site(ledger) {
            Some(site) if !remaining_sites(ledger, lost).contains(site) => {
                ledger.sets_after_outage(site)
            }
            Some(_) | None => ledger.sets().clone(),
        };
        for name in self.activated_sets() {
            sets.set_state(name, SetState::Active);
        }
        if !self.suspended_drains().is_empty()
            || (!keeps_quorum && self.autonomous_sets().iter().any(|(_, set)| set.is_unlimited()))
        {
            sets.ignore_drains();
        }
        sets
    }

    /// The drained sites that would grant again, because no other site would be left.
    #[must_use]
    pub fn suspended_drains(self) -> BTreeSet<&'a SiteName> {
        let remaining = remaining_sites(self.ledger, self.lost);
        let mut undrained = self.ledger.sites().filter(|(_, site)| !site.is_drained());
        let is_suspended =
            self.keeps_quorum && !undrained.any(|(name, _)| remaining.contains(name));
        if is_suspended { remaining } else { BTreeSet::new() }
    }

    /// The licenses that the lost nodes hold, and that are not frozen yet.
    fn lost_holdings(self) -> impl Iterator<Item = LicenseHolding> {
        let nodes = self.ledger.nodes().map(|(node, _)| node);
        let lost_nodes = nodes.filter(move |node| self.lost.contains(self.ledger, *node));
        lost_nodes.flat_map(move |node| self.ledger.holdings_of(node))
    }

    fn withholds(self, held: &LicenseHolding) -> bool {
        held.autonomy_ms > 0 && !(self.is_orderly && held.autonomy_ms == UNLIMITED_AUTONOMY_MS)
    }
}

/// Whether only operators activate this backup set.
#[must_use]
pub fn is_activated_manually(ledger: &Ledger, set: &SetName) -> bool {
    ledger
        .placement(set)
        .is_some_and(|(_, placement)| placement.activation == Some(FailoverMode::Manual))
}

/// For each site and feature, the units in use that no other site could take over. The number is 0 if
/// the customer has bought no replacement for the site, unless its loss would stop other sites, too.
#[must_use]
pub fn unreplaced_units_by_site(
    ledger: &Ledger,
    voters: &VoterHealth,
    reports: &ReportsByNode<'_>,
) -> Vec<(SiteName, FeatureId, u64)> {
    let sites = ledger.sites().flat_map(|(site, _)| {
        let lost = FailureDomain::Site(site.clone());
        let scenario = LossScenario::failure(ledger, &lost, voters);
        let counts = ledger.sets().iter().any(|(_, set)| set.is_backup_for(site))
            || (!scenario.keeps_quorum && ledger.sites().count() > 1);
        scenario.impact_by_feature(reports).into_iter().map(move |(feature, impact)| {
            (site.clone(), feature, if counts { impact.unreplaced_units() } else { 0 })
        })
    });
    sites.collect()
}

/// The sites that have a node which may grant licenses and is not lost.
pub(crate) fn remaining_sites<'a>(
    ledger: &'a Ledger,
    lost: &FailureDomain,
) -> BTreeSet<&'a SiteName> {
    let live = ledger.connected_leases().map(|(node, _)| node);
    live.filter(|node| !lost.contains(ledger, *node))
        .filter_map(|node| ledger.site_of(node))
        .collect()
}

fn units_by_pool(holdings: impl Iterator<Item = LicenseHolding>) -> BTreeMap<PoolId, u64> {
    let mut units = BTreeMap::new();
    for holding in holdings {
        *units.entry(holding.pool).or_default() += holding.units.get();
    }
    units
}

#[cfg(test)]
mod tests {
    use super::*;
    use leasehold_ledger::command::Command;
    use leasehold_ledger::testing::fixture::{
        FIRST_POOL, apply_ok, backup_for, bootstrapped_ledger, draw_allocation, open_next_lease,
        production_set, with_home,
    };
    use leasehold_ledger::{AwayPolicy, Placement};
    use leasehold_messages::{ConnectionUse, PoolUse};

    fn report(pool: PoolId, in_use: u64, free: u64) -> GrantorReport {
        GrantorReport {
            pools: [(pool, PoolUse { in_use, free })].into_iter().collect(),
            ..GrantorReport::default()
        }
    }

    /// Voters that no failure hits.
    fn witnesses() -> VoterHealth {
        VoterHealth([(NodeId(9), true)].into())
    }

    #[test]
    fn a_loss_of_the_quorum_leaves_the_calls_of_both_sites_uncovered() {
        let sets = vec![production_set("all", &[("cpa", 10)])];
        let mut ledger = bootstrapped_ledger(&[(1, "east"), (2, "west")], sets);
        open_next_lease(&mut ledger, 1, 1);
        open_next_lease(&mut ledger, 2, 1);
        let (east, west) = (report(FIRST_POOL, 7, 1), report(FIRST_POOL, 1, 1));
        let reports = BTreeMap::from([(NodeId(1), &east), (NodeId(2), &west)]);
        let voters = VoterHealth([(NodeId(1), true), (NodeId(2), true)].into());
        let by_site = unreplaced_units_by_site(&ledger, &voters, &reports);
        assert_eq!(by_site.iter().map(|row| row.2).collect::<Vec<_>>(), [8, 8]);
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
        let east = report(FIRST_POOL, 7, 1);
        let west = report(FIRST_POOL, 1, 1);
        let reports = BTreeMap::from([(NodeId(1), &east), (NodeId(2), &west)]);
        let lost = |ledger: &Ledger, site: &str| {
            LossScenario::failure(ledger, &lost_site(site), &witnesses())
                .impact_by_feature(&reports)["cpa"]
        };
        let east = lost(&ledger, "east");
        assert_eq!(
            east,
            LossImpact { in_use: 7, free: 3, backup: 3, frozen: 8, ..LossImpact::default() }
        );
        assert_eq!(east.unreplaced_units(), 1);
        assert_eq!(
            lost(&ledger, "west"),
            LossImpact { in_use: 1, free: 3, backup: 0, frozen: 2, ..LossImpact::default() }
        );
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
        let max_use = PoolUse { in_use: u64::MAX, free: u64::MAX };
        let pools = ledger.pools().keys().map(|pool| (*pool, max_use)).collect();
        let absurd = GrantorReport { pools, ..GrantorReport::default() };
        let reports = BTreeMap::from([(NodeId(1), &absurd), (NodeId(2), &absurd)]);
        let impact = LossScenario::failure(&ledger, &lost_site("east"), &witnesses())
            .impact_by_feature(&reports)["cpa"];
        assert_eq!(
            (impact.in_use, impact.free, impact.unreplaced_units()),
            (u64::MAX, u64::MAX, 0)
        );
    }

    #[test]
    fn a_backup_set_replaces_a_lost_node_even_if_its_site_stays_up() {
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
        let as_only_node =
            LossScenario::failure(&ledger, &lost, &witnesses()).impact_by_feature(&reports)["cpa"];
        assert_eq!(
            as_only_node,
            LossImpact { in_use: 7, free: 2, backup: 3, frozen: 8, ..LossImpact::default() }
        );
        open_next_lease(&mut ledger, 2, 1);
        assert_eq!(
            LossScenario::failure(&ledger, &lost, &witnesses()).impact_by_feature(&reports)["cpa"],
            as_only_node
        );
    }

    #[test]
    fn a_failed_voter_still_counts_toward_the_quorum_size_and_a_removed_one_does_not() {
        let votes =
            VoterHealth([(1, true), (2, true), (3, false)].map(|(id, up)| (NodeId(id), up)).into());
        assert!(votes.has_quorum());
        let is_second = |node| node == NodeId(2);
        assert!(!votes.clone().after_failure(is_second).has_quorum());
        let is_third = |node| node == NodeId(3);
        let after_removal = votes.after_removal(is_third);
        assert!(after_removal.has_quorum());
        assert_eq!((after_removal.quorum_size(), after_removal.reachable_count()), (2, 2));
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
            let half = half.map(|(site, votes, total)| (site.as_str(), votes, total));
            assert_eq!(half, expected, "{sites:?}");
        }
    }

    #[test]
    fn displaced_connections_need_capacity_at_the_other_nodes() {
        let mut ledger = bootstrapped_ledger(&[(1, "east"), (2, "west")], vec![]);
        open_next_lease(&mut ledger, 1, 1);
        open_next_lease(&mut ledger, 2, 1);
        let report_with = |open, available| {
            let connections = Some(ConnectionUse { open, available });
            GrantorReport { connections, ..GrantorReport::default() }
        };
        let east = report_with(50, 10);
        let west = report_with(20, 40);
        let reports = BTreeMap::from([(NodeId(1), &east), (NodeId(2), &west)]);
        assert!(displaced_connections(&ledger, &lost_site("east"), &reports).exceeds_capacity());
        let east = report_with(50, 20);
        let reports = BTreeMap::from([(NodeId(1), &east), (NodeId(2), &west)]);
        assert!(!displaced_connections(&ledger, &lost_site("west"), &reports).exceeds_capacity());
        let reports = BTreeMap::from([(NodeId(1), &east)]);
        let unknown = displaced_connections(&ledger, &lost_site("east"), &reports);
        assert!(!unknown.exceeds_capacity(), "node 2 has not reported: {unknown:?}");
    }
}
