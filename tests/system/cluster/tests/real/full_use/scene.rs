//! A cluster at full use with its vendor, and the verdict on what its engines saw.

use std::time::Duration;

use leasehold_client::ClientConfig;
use leasehold_clock::Clock;
use leasehold_cluster_tests::phone_lines::LONG_CALL_MS;
use leasehold_cluster_tests::{
    CallPattern, Cluster, ClusterSettings, EngineGroup, NetworkMode, RedialPolicy,
    assert_not_over_issued, enroll, fetch_metric, leasehold_program, run_admin, run_command,
    sleep_for, vendor_key, wait_for_running_calls, wait_until,
};
use leasehold_local_cluster::license_node::LicenseNode;
use leasehold_local_cluster::ports::free_address;
use leasehold_local_cluster::vendor::{backup_set, production_set};
use leasehold_types::entitlement::LicenseSet;
use leasehold_wire::v1;
use serde_json::Value;

use crate::recovery::assert_billed_once;
use crate::two_sites::load::{MARKER_CALLS, PRODUCTION_MARKER, SPARE_MARKER};

const FEATURE: &str = "asr.tier1";
const UNITS: u64 = 60;
const ADD_ON_UNITS: u64 = 6;
const ROUND_TRIP: Duration = Duration::from_millis(20);
/// The engines of the first site are this party of the network, and those of the next sites follow.
const FIRST_ENGINES: u64 = 1_000;
const SHORT_CALLS: CallPattern = CallPattern {
    features: &[(FEATURE, 1)],
    concurrent_calls: 1,
    duration_range_ms: (3_000, 15_000),
    wait_ms: 0,
};
const LONG_CALLS: CallPattern = CallPattern { duration_range_ms: LONG_CALL_MS, ..SHORT_CALLS };
const WARM_UP: Duration = Duration::from_secs(15);
const SDK_PATIENCE: Duration = Duration::from_secs(5);
const TIMEOUT: Duration = Duration::from_mins(1);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Layout {
    OneSite,
    ThreeSites,
    WithWitness,
    OneAndOne,
    TwoAndTwo,
}

/// What has happened since the installation.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum History {
    Fresh,
    /// All lines belong to a tenant with a strict cap of as many units.
    Capped,
    /// The vendor has renewed the contract, and sold an add-on with its backup.
    Renewed,
}

pub(super) struct Scene {
    pub(super) cluster: Cluster,
    layout: Layout,
    vendor: LicenseNode,
    configs: Vec<ClientConfig>,
    lines: u64,
    may_deny: bool,
    engines: EngineGroup,
    /// See [`crate::two_sites::load`].
    markers: EngineGroup,
}

impl Layout {
    fn node_sites(self) -> &'static [&'static str] {
        match self {
            Self::OneSite => &["east"; 3],
            Self::ThreeSites => &["east", "west", "north"],
            Self::WithWitness => &["east", "east", "west", "west", "witness"],
            Self::OneAndOne => &["east", "west"],
            Self::TwoAndTwo => &["east", "east", "west", "west"],
        }
    }

    /// The site of each engine.
    fn engine_sites(self) -> [&'static str; 3] {
        match self {
            Self::OneSite => ["east"; 3],
            Self::ThreeSites => ["east", "west", "north"],
            Self::WithWitness | Self::OneAndOne | Self::TwoAndTwo => ["east", "east", "west"],
        }
    }
}

impl Scene {
    pub(super) async fn start(layout: Layout, history: History) -> Self {
        run_command("ip link set lo up").unwrap();
        let sets = vec![
            production_set("production", None, [(FEATURE, UNITS), PRODUCTION_MARKER]).unwrap(),
            backup_set("spare", &["any"], [(FEATURE, UNITS), SPARE_MARKER]).unwrap(),
        ];
        let mut cluster = form(layout, sets.clone()).await;
        let directory = cluster.path("license-node");
        let mut vendor =
            LicenseNode::new(free_address().unwrap(), &leasehold_program(), directory).unwrap();
        vendor.set_up(Some(&vendor_key())).unwrap();
        vendor.order_sets("first", &sets).unwrap();
        vendor.start(&[]).await.unwrap();
        enroll(&mut cluster, &vendor).await;
        if matches!(layout, Layout::OneAndOne | Layout::TwoAndTwo) {
            let command = ["cluster", "two-sites", "--production", "east", "--disks-never-cloned"];
            run_admin(&mut cluster, 1, &command).await;
        }
        let (mut lines, mut engines) = (UNITS, EngineGroup::new().with_usage());
        match history {
            History::Fresh => {}
            History::Capped => {
                let policy = format!(
                    "[tenants.acme]\nclients = [\"*\"]\ncap = {{ {FEATURE:?} = {UNITS} }}\n[tenants.default]"
                );
                cluster.apply_policy(1, &policy).await;
                engines = engines.with_tenant("acme");
            }
            History::Renewed => {
                let renewal = sets
                    .into_iter()
                    .map(|set| LicenseSet { contract_end: "2099-12-31".parse().unwrap(), ..set });
                vendor.order_sets("renewal", &Vec::from_iter(renewal)).unwrap();
                let units = [(FEATURE, ADD_ON_UNITS)];
                let add_on = [
                    production_set("extra", None, units),
                    backup_set("extra-spare", &["east"], units),
                ];
                vendor.order_sets("add-on", &add_on.map(Result::unwrap)).unwrap();
                run_admin(&mut cluster, 1, &["cloud", "sync"]).await;
                lines += ADD_ON_UNITS;
            }
        }
        let mut scene = Self {
            cluster,
            layout,
            vendor,
            configs: Vec::new(),
            lines,
            may_deny: false,
            engines,
            markers: EngineGroup::new(),
        };
        scene.connect_engines().await;
        scene
    }

    pub(super) fn nodes(&self) -> Vec<u64> {
        (1..=self.layout.node_sites().len() as u64).collect()
    }

    pub(super) fn nodes_at(&self, site: &str) -> Vec<u64> {
        let nodes = (1..).zip(self.layout.node_sites());
        nodes.filter(|(_, other)| **other == site).map(|(node, _)| node).collect()
    }

    /// All nodes and engines.
    pub(super) fn parties(&self) -> impl Iterator<Item = u64> + use<> {
        self.nodes().into_iter().chain(FIRST_ENGINES..FIRST_ENGINES + 3)
    }

    pub(super) fn parties_at(&self, site: &str) -> Vec<u64> {
        let engines = (FIRST_ENGINES..).zip(self.layout.engine_sites());
        let engines = engines.filter(|(_, other)| *other == site).map(|(party, _)| party);
        self.nodes_at(site).into_iter().chain(engines).collect()
    }

    pub(super) async fn move_leader_to(&mut self, site: &str) {
        let nodes = self.nodes_at(site);
        wait_until("that site leads", TIMEOUT, async || {
            let leader = self.cluster.leader(1).await;
            if !nodes.contains(&leader) {
                run_admin(&mut self.cluster, 1, &["node", "step-down", &leader.to_string()]).await;
            }
            nodes.contains(&leader).then_some(())
        })
        .await;
    }

    /// East can then keep only what its nodes hold, so denials are reported, and are no failure.
    pub(super) async fn give_autonomy(&mut self) {
        let command = ["set", "place", "production", "--autonomy", "15m", "--reason", "a test"];
        run_admin(&mut self.cluster, 1, &command).await;
        self.may_deny = true;
    }

    pub(super) fn start_markers(&mut self) {
        for config in &self.configs {
            for features in MARKER_CALLS {
                self.markers.add_engine(
                    config,
                    CallPattern { features, ..SHORT_CALLS },
                    RedialPolicy::Never,
                );
            }
        }
    }

    /// Starts the phone lines. Returns the time from which on callers count.
    pub(super) async fn warm_up(&mut self) -> u64 {
        let lines = usize::try_from(self.lines).unwrap();
        let at_engine = lines / self.configs.len();
        for config in &self.configs {
            for (pattern, concurrent_calls) in
                [(LONG_CALLS, at_engine / 3), (SHORT_CALLS, at_engine - at_engine / 3)]
            {
                self.engines.add(1, config, CallPattern { concurrent_calls, ..pattern });
            }
        }
        wait_for_running_calls(self.engines.use_log(), lines, TIMEOUT).await;
        sleep_for(WARM_UP).await;
        drop(self.engines.take_waits());
        Clock::Steady.now()
    }

    pub(super) async fn assert_witness_grants_nothing(&mut self, must_lead: bool) {
        for witness in self.nodes_at("witness") {
            assert_eq!(self.cluster.leader(witness).await == witness, must_lead);
            let http = self.cluster.layout(witness).ports.http;
            assert_eq!(
                fetch_metric(http, "leasehold_checkouts_granted_total").await.unwrap_or(0),
                0
            );
        }
    }

    pub(super) async fn assert_only_used_activations_count(&mut self) {
        let mut failover =
            v1::failover_client::FailoverClient::new(self.cluster.admin_channel(1).await);
        let episodes =
            failover.show_failover(v1::ShowFailoverRequest {}).await.unwrap().into_inner().episodes;
        let peaks = Vec::from_iter(
            episodes.iter().map(|episode| episode.peak.first().map_or(0, |peak| peak.units)),
        );
        let events = run_admin(&mut self.cluster, 1, &["events"]).await;
        let starts = events.matches("set.activated").count();
        run_admin(&mut self.cluster, 1, &["cloud", "sync"]).await;
        let json = self.vendor.run(&["usage", "--backup-sets", "--json"]).unwrap();
        println!(
            "ROW {starts} starts, {} activations with peaks of {peaks:?} units; the vendor has {json}",
            peaks.len()
        );
        let rows: Vec<Value> = serde_json::from_str(&json).unwrap();
        let activations: u64 = rows.iter().map(|row| row["activations"].as_u64().unwrap()).sum();
        assert_eq!(activations, peaks.len() as u64);
        assert!(!peaks.contains(&0), "an activation without use counts");
    }

    /// Ends all calls, prints the row, and checks the goal.
    pub(super) async fn judge(mut self, name: &str, fault_ms: u64) {
        self.markers.stop().await;
        self.engines.stop().await;
        let use_log = self.engines.use_log();
        let mut denied = self.engines.errors();
        denied.retain(|(at_ms, _)| *at_ms >= fault_ms);
        let waits = self.engines.take_waits();
        let longest = waits.last().copied().unwrap_or_default();
        let lost = use_log.calls_lost();
        println!(
            "ROW {name}: {} served, {} denied, {lost} lost, longest wait {longest:.1?}",
            waits.len(),
            denied.len()
        );
        assert_not_over_issued(self.markers.use_log(), &[PRODUCTION_MARKER, SPARE_MARKER]);
        assert_billed_once(&mut self.cluster, 1, &self.vendor, use_log.calls_started() as u64)
            .await;
        let denied = Vec::from_iter(
            denied.iter().map(|(at_ms, error)| format!("{} ms: {error}", at_ms - fault_ms)),
        );
        let is_served = self.may_deny || (denied.is_empty() && longest <= SDK_PATIENCE);
        assert!(is_served && lost == 0, "{denied:#?}");
    }

    async fn connect_engines(&mut self) {
        let nodes = self.nodes();
        for (party, site) in (FIRST_ENGINES..).zip(self.layout.engine_sites()) {
            let config = self.cluster.engine_config_for_party(party, &nodes, site).await;
            // The nodes announce addresses that bypass the proxies.
            self.configs.push(ClientConfig { learns_nodes: false, ..config });
            let near = self.nodes_at(site);
            for node in nodes.iter().filter(|node| !near.contains(node)) {
                self.cluster.mesh().set_round_trip(party, *node, ROUND_TRIP);
            }
        }
    }
}

async fn form(layout: Layout, sets: Vec<LicenseSet>) -> Cluster {
    let sites = Vec::from_iter((1..).zip(layout.node_sites()));
    let max_node_id = sites.len() as u64;
    let mut cluster = Cluster::prepare(ClusterSettings {
        network_mode: NetworkMode::Mesh,
        max_node_id,
        ..ClusterSettings::standard()
    });
    for &(node, site) in &sites {
        cluster.set_site(node, site);
        if *site == "witness" {
            let path = cluster.layout(node).config_path();
            let text = std::fs::read_to_string(&path).unwrap();
            std::fs::write(path, text.replace("[node]\n", "[node]\nwitness = true\n")).unwrap();
        }
    }
    cluster.preload_sync_delays();
    cluster.form_with_sets(max_node_id, sets).await;
    for (node, site) in &sites {
        for (other, _) in sites.iter().filter(|(_, other_site)| other_site != site) {
            cluster.mesh().set_round_trip(*node, *other, ROUND_TRIP);
        }
    }
    cluster
}
