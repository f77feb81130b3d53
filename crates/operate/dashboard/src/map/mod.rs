//! Builds the picture of the cluster: the engines of each site, the sites that serve them, their nodes,
//! and the license sets below.
//!
//! Each figure is from the present status. The picture remembers nothing, so all nodes draw the same
//! one. Without a leader, it shows only which voters answer this node.

mod resilience;

use std::cmp::Reverse;

use leasehold_display::{SiteState, format_list, format_rough_duration, is_site_fenced};
use leasehold_health::{CheckoutFlows, ClusterOverview};
use leasehold_pages::Tone;
use leasehold_pages::map::{ClusterMap, Flow, MapNode, MapSet, MapSite};
use leasehold_wire::v1::{self, LeaseState, SetState};

use crate::pages::node_url;
use crate::view::node_state;

/// Four rows of sites fill the screen. With more sites, those in trouble are drawn.
const MAX_SITES: usize = 20;
/// With the production sets, these fill one row.
const MAX_BACKUP_SETS: usize = 3;

pub(crate) fn draw(overview: &ClusterOverview) -> ClusterMap {
    let flows = CheckoutFlows::new(overview);
    let mut sites: Vec<MapSite> =
        overview.status.sites.iter().map(|site| draw_site(overview, site, &flows)).collect();
    let omitted_sites = sites.len().saturating_sub(MAX_SITES);
    if omitted_sites > 0 {
        sites
            .sort_by_key(|site| Reverse((site.tone, site.nodes.iter().any(|node| node.is_leader))));
        sites.truncate(MAX_SITES);
    }
    let position = |name: &str| sites.iter().position(|site| site.name == name);
    let known_flows = flows.0.iter().filter(|_| overview.leaderless.is_none());
    let drawn_flows = known_flows.filter_map(|((from, to), checkouts)| {
        Some(Flow { from: position(from)?, to: position(to)?, checkouts: *checkouts })
    });
    ClusterMap {
        resilience: resilience::assess(overview),
        flows: drawn_flows.collect(),
        sites,
        omitted_sites,
        entitled: overview.features.values().map(|feature| feature.entitled).sum(),
        sets: draw_sets(overview),
        omitted_sets: overview.failover.sets.len().saturating_sub(MAX_BACKUP_SETS),
    }
}

fn draw_site(
    overview: &ClusterOverview,
    site: &v1::SiteStatus,
    flows: &CheckoutFlows<'_>,
) -> MapSite {
    let members = || overview.nodes().filter(|node| node.site == site.name);
    let nodes: Vec<MapNode> = members().map(|node| draw_node(overview, node)).collect();
    let name = site.name.clone();
    if overview.leaderless.is_some() {
        let best = nodes.iter().min_by_key(|node| node.tone);
        let (tone, state) = best.map_or((Tone::Plain, "not known"), |node| (node.tone, node.state));
        return MapSite { name, tone, state: state.to_owned(), nodes, ..MapSite::default() };
    }
    let state = SiteState::from_status(site);
    let (tone, state) = match state {
        SiteState::Up if site.live_nodes < site.nodes => {
            (Tone::Warn, format!("{} of {} up", site.live_nodes, site.nodes))
        }
        SiteState::Up => (Tone::Good, state.label().to_owned()),
        SiteState::Drained => (Tone::Warn, state.label().to_owned()),
        SiteState::Down if is_site_fenced(&overview.status, &site.name) => {
            (Tone::Warn, "fenced".to_owned())
        }
        SiteState::Silent | SiteState::Down => (Tone::Bad, state.label().to_owned()),
    };
    // If a live node has not reported, the sum is not known.
    let live = members().filter(|node| node.lease() == LeaseState::Live);
    let checkouts =
        live.map(|node| node.checkouts).reduce(|sum, count| Some(sum?.saturating_add(count?)));
    let arriving = flows.arriving(&site.name).map(|(from, count)| format!("{count} from {from}"));
    let leaving = flows.leaving(&site.name).map(|(to, count)| format!("{count} moved to {to}"));
    let moves = format_list(arriving.chain(leaving));
    MapSite { name, tone, state, checkouts: checkouts.flatten(), moves, nodes }
}

fn draw_node(overview: &ClusterOverview, node: &v1::NodeStatus) -> MapNode {
    let (tone, state) = node_state(overview, node);
    MapNode {
        name: node.name.clone(),
        href: node_url(node.node_id),
        tone,
        state,
        is_leader: overview.status.leader == Some(node.node_id),
        checkouts: overview.running_calls(node).filter(|_| tone == Tone::Good),
        units_in_use: node.units_in_use.unwrap_or(0),
    }
}

/// All production sets as one, all burst sets as one, and then the backup sets, those in use first.
fn draw_sets(overview: &ClusterOverview) -> Vec<MapSet> {
    if overview.status.entitlement_serial == 0 {
        return Vec::new();
    }
    let production = MapSet {
        title: "Production licenses".to_owned(),
        ..sum_pools(overview, |pool| pool.kind() == v1::SetKind::Production)
    };
    let burst = MapSet {
        title: "Burst licenses".to_owned(),
        ..sum_pools(overview, |pool| pool.kind() == v1::SetKind::Burst)
    };
    let burst = (burst.entitled > 0 || burst.in_use > 0).then_some(burst);
    let mut backups: Vec<&v1::BackupSet> = overview.failover.sets.iter().collect();
    backups.sort_by_key(|set| (set.state() == SetState::Standby, set.next.is_none()));
    let backups = backups.into_iter().take(MAX_BACKUP_SETS).map(|set| {
        let units = sum_pools(overview, |pool| pool.set == set.name);
        let is_in_force = units.entitled > 0;
        MapSet {
            title: format!("Backup set {}", set.name),
            state: if is_in_force { backup_state(set) } else { "not in force".to_owned() },
            is_active_backup: is_in_force && set.state() == SetState::Active,
            ..units
        }
    });
    [production].into_iter().chain(burst).chain(backups).collect()
}

fn sum_pools(overview: &ClusterOverview, is_included: impl Fn(&v1::PoolStatus) -> bool) -> MapSet {
    let pools = overview.status.pools.iter();
    let pools: Vec<_> =
        pools.filter(|pool| pool.withheld_reason == 0 && is_included(pool)).collect();
    let sum = |units: fn(&v1::PoolStatus) -> u64| {
        pools.iter().copied().map(units).fold(0, u64::saturating_add)
    };
    MapSet {
        entitled: sum(|pool| pool.entitled),
        in_use: sum(|pool| pool.in_use),
        is_exact: overview.has_exact_use(),
        frozen: sum(|pool| pool.frozen),
        ..MapSet::default()
    }
}

fn backup_state(set: &v1::BackupSet) -> String {
    let sites =
        format_list(set.causes.iter().map(|cause| &cause.site).filter(|site| !site.is_empty()));
    match (set.state(), &set.next) {
        (SetState::Active, _) if sites.is_empty() => "active".to_owned(),
        (SetState::Active, _) => format!("active for {sites}"),
        (_, Some(next)) => format!("active in {}", format_rough_duration(next.in_ms)),
        (SetState::Draining, None) => "draining".to_owned(),
        (SetState::Standby | SetState::Unspecified, None) => "on standby".to_owned(),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// A voter with 10 checkouts for each word, which is its site. After the site, `!` means that the
    /// node is dead, and `#` that it is fenced but runs.
    pub(crate) fn cluster(nodes: &str) -> ClusterOverview {
        let mut status = v1::StatusResponse { leader: Some(1), ..Default::default() };
        for (node_id, word) in (1..).zip(nodes.split_whitespace()) {
            let site = word.trim_end_matches(['!', '#']).to_owned();
            let lease = match &word[site.len()..] {
                "!" => LeaseState::Ended,
                "#" => LeaseState::Fenced,
                _ => LeaseState::Live,
            };
            if status.sites.last().is_none_or(|last| last.name != site) {
                status.sites.push(v1::SiteStatus { name: site.clone(), ..Default::default() });
            }
            let record = status.sites.last_mut().unwrap();
            record.nodes += 1;
            record.live_nodes += u32::from(lease == LeaseState::Live);
            status.nodes.push(v1::NodeStatus {
                node_id,
                name: format!("{site}-{node_id}"),
                site,
                role: v1::NodeRole::Voter.into(),
                lease: lease.into(),
                is_up: lease != LeaseState::Ended,
                checkouts: Some(10),
                ..Default::default()
            });
        }
        ClusterOverview::from_status(status)
    }

    #[test]
    fn only_present_reports_of_live_nodes_are_drawn() {
        let mut overview = cluster("a b! c c");
        overview.status.nodes[0].guest_checkouts =
            vec![v1::GuestCheckouts { site: "b".to_owned(), checkouts: 4 }];
        overview.status.nodes[3].checkouts = None;
        let map = draw(&overview);
        let sites: Vec<_> =
            map.sites.iter().map(|site| (site.checkouts, site.moves.as_str())).collect();
        assert_eq!(sites, [(Some(10), "4 from b"), (None, "4 moved to a"), (None, "")]);
        let flows: Vec<_> =
            map.flows.iter().map(|flow| (flow.from, flow.to, flow.checkouts)).collect();
        assert_eq!(flows, [(0, 0, 6), (1, 0, 4), (2, 2, 10)]);
        overview.leaderless = Some(v1::Leaderless::default());
        let map = draw(&overview);
        assert!(map.flows.is_empty() && map.sites.iter().all(|site| site.tone == Tone::Plain));
    }

    #[test]
    fn burst_units_are_drawn_beside_the_bought_ones() {
        let mut overview = cluster("a");
        overview.status.entitlement_serial = 1;
        for (kind, in_use) in [(v1::SetKind::Production, 5), (v1::SetKind::Burst, 2)] {
            let pool =
                v1::PoolStatus { kind: kind.into(), entitled: 5, in_use, ..Default::default() };
            overview.status.pools.push(pool);
        }
        assert_eq!(draw_sets(&overview).iter().map(|set| set.in_use).collect::<Vec<_>>(), [5, 2]);
    }

    #[test]
    fn a_hundred_nodes_make_a_small_picture_that_shows_the_dead_one() {
        let own_sites: Vec<_> = (1..100).map(|site| format!("s{site}")).collect();
        for nodes in ["a ".repeat(99), own_sites.join(" ")] {
            let html = draw(&cluster(&format!("{nodes} z!"))).to_string();
            assert!(html.contains("z-100") && html.len() < 20 << 10, "{} bytes", html.len());
        }
    }
}
