//! The picture of a cluster, and its geometry.
//!
//! ```text
//!  engines at east    engines at west
//!        ╰─────── 38 ──────╮ │ 41          flows: an SVG band with one column for each site
//!  ┌ east: down ┐     ┌ west: up ┐         sites and their nodes
//!  [ production ]     [ backup   ]         license sets
//! ```
//!
//! The band only illustrates what the sites say in words. So a phone, a screen reader, and a cluster
//! with too many sites for one row lose nothing without it.

use askama::Template;

use super::Tone;

/// How many sites fit side by side.
const MAX_SITES_IN_ROW: usize = 5;
/// If a site has more nodes, it has a small tile for each node instead of a row.
const MAX_NODE_ROWS: usize = 3;
/// With more flows between sites, their numbers would cover each other.
const MAX_LABELED_MOVES: usize = 4;
/// The stroke widths of the smallest and the largest flow, in pixels.
const MIN_STROKE: u64 = 5;
const MAX_STROKE: u64 = 14;

#[derive(Debug, Template)]
#[template(path = "map.html")]
pub struct ClusterMap {
    pub resilience: Resilience,
    pub sites: Vec<MapSite>,
    pub omitted_sites: usize,
    pub flows: Vec<Flow>,
    pub sets: Vec<MapSet>,
    pub omitted_sets: usize,
    /// The units of all active sets.
    pub entitled: u64,
}

/// How many more failures the cluster survives, and why.
#[derive(Debug)]
pub struct Resilience {
    pub tone: Tone,
    pub verdict: String,
    pub detail: String,
}

#[derive(Debug, Default)]
pub struct MapSite {
    pub name: String,
    pub tone: Tone,
    pub state: String,
    /// Running checkouts at the site's nodes. `None`: not known.
    pub checkouts: Option<u64>,
    /// The flows from and to other sites, in words.
    pub moves: String,
    pub nodes: Vec<MapNode>,
}

#[derive(Debug)]
pub struct MapNode {
    pub name: String,
    pub href: String,
    pub tone: Tone,
    pub state: &'static str,
    pub is_leader: bool,
    /// `None`: not known. The state is then shown in place of the load.
    pub checkouts: Option<u64>,
    pub units_in_use: u64,
}

/// The running checkouts of one site's engines at one site's nodes. Both are indexes of `sites`.
#[derive(Debug)]
pub struct Flow {
    pub from: usize,
    pub to: usize,
    pub checkouts: u64,
}

/// The units of all features in one or more license sets.
#[derive(Debug, Default)]
pub struct MapSet {
    pub title: String,
    pub state: String,
    pub is_active_backup: bool,
    pub entitled: u64,
    pub in_use: u64,
    /// Whether `in_use` includes all nodes.
    pub is_exact: bool,
    pub frozen: u64,
}

/// A flow in a band that is 100 wide for each site, and 100 high.
struct Curve {
    /// Lets a live update keep the element, so its animation does not restart.
    id: String,
    class: &'static str,
    path: String,
    stroke: u64,
    /// The number on the curve, and its position in percent of the band's width and height.
    label: Option<(u64, usize, usize)>,
}

impl ClusterMap {
    fn is_one_row(&self) -> bool {
        self.sites.len() <= MAX_SITES_IN_ROW
    }

    fn has_tiles(&self) -> bool {
        self.sites.iter().any(MapSite::has_tiles)
    }

    /// Whether a site serves nothing, and yet none of its calls are seen elsewhere.
    fn lacks_moves(&self) -> bool {
        self.sites.iter().any(|site| site.tone == Tone::Bad && site.moves.is_empty())
    }

    /// A node's units in use, in percent of the cluster's. So only a cluster at its limit fills a bar.
    fn share(&self, node: &MapNode) -> u64 {
        scale(node.units_in_use, self.entitled, 100)
    }

    /// A node's checkouts in quarters of the busiest node's.
    fn load_level(&self, node: &MapNode) -> u64 {
        let loads =
            self.sites.iter().flat_map(|site| &site.nodes).filter_map(|node| node.checkouts);
        scale(node.checkouts.unwrap_or(0), loads.max().unwrap_or(0), 4)
    }

    fn curves(&self) -> Vec<Curve> {
        let largest = self.flows.iter().map(|flow| flow.checkouts).max().unwrap_or(0);
        let has_labels = self.moves().count() <= MAX_LABELED_MOVES;
        let curves = self.flows.iter().map(|flow| {
            let Flow { from, to, checkouts } = *flow;
            let id = format!("{from}-{to}");
            let stroke = MIN_STROKE + scale(checkouts, largest, MAX_STROKE - MIN_STROKE);
            if from == to {
                let path = format!("M{} 0v100", 100 * from + 50);
                return Curve { id, class: "local", path, stroke, label: None };
            }
            let (path, x, y) = self.route(flow);
            let label = has_labels.then_some((checkouts, x / self.sites.len(), y));
            Curve { id, class: "flow", path, stroke, label }
        });
        curves.collect()
    }

    fn moves(&self) -> impl Iterator<Item = &Flow> {
        self.flows.iter().filter(|flow| flow.from != flow.to)
    }

    /// The path of a flow to another site, and a point on it near that site. It runs down, along a
    /// lane, and down again. Longer flows take higher lanes, so those of one site never cross.
    fn route(&self, &Flow { from, to, .. }: &Flow) -> (String, usize, usize) {
        let lanes = self.moves().map(|flow| flow.from.abs_diff(flow.to)).max().unwrap_or(1);
        let distance = from.abs_diff(to);
        let y = 100 - 100 * distance / (lanes + 1);
        let ahead = |x: usize, by: usize| if from < to { x + by } else { x - by };
        let back = |x: usize, by: usize| if from < to { x - by } else { x + by };
        let radius = 2 * self.sites.len();
        let start = ahead(100 * from + 50, 5 * distance);
        let end = back(100 * to + 50, 6 + 4 * (lanes - distance));
        let (lane_start, lane_end) = (ahead(start, radius), back(end, radius));
        let (above, below) = (y - 20, y + 20);
        let path = format!(
            "M{start} 0V{above}Q{start} {y} {lane_start} {y}H{lane_end}Q{end} {y} {end} {below}V100"
        );
        (path, back(100 * to + 50, 50), y)
    }
}

impl MapSite {
    fn has_tiles(&self) -> bool {
        self.nodes.len() > MAX_NODE_ROWS
    }
}

impl MapNode {
    fn description(&self) -> String {
        let role = if self.is_leader { ", leader" } else { "" };
        let load = self.checkouts.map(|count| format!(", checkouts: {count}")).unwrap_or_default();
        format!("{}: {}{role}{load}", self.name, self.state)
    }
}

impl MapSet {
    fn tone(&self) -> Tone {
        match self.in_use.saturating_add(self.frozen).saturating_mul(100) / self.entitled.max(1) {
            ..90 => Tone::Good,
            90..100 => Tone::Warn,
            100.. => Tone::Bad,
        }
    }

    fn in_use_percent(&self) -> u64 {
        scale(self.in_use, self.entitled, 100)
    }

    fn frozen_percent(&self) -> u64 {
        scale(self.frozen, self.entitled, 100)
    }
}

/// `part` of `whole` on a scale up to `full`. It rounds up, so that only 0 looks like nothing.
fn scale(part: u64, whole: u64, full: u64) -> u64 {
    part.saturating_mul(full).div_ceil(whole.max(1)).min(full)
}
