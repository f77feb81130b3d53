//! Tests of autonomy: a site that is cut off from the rest of the cluster keeps granting the units
//! of its own license set, for a configured time. Without an autonomy, it would stop when its node
//! lease ends.
//!
//! The fixture has three sites with one node each, and partitions the set's home site from the
//! other two. `survive_partition` heals the network within the autonomy, and `outlast_autonomy`
//! never does.

use std::time::{Duration, Instant};

use leasehold_client::{CheckoutError, Reason, Security};
use leasehold_clock::Clock;
use leasehold_cluster_tests::{
    CallPattern, Cluster, ClusterSettings, EngineGroup, NetworkMode, assert_no_loss_or_over_issue,
    assert_none_lost, run_cli, sleep_for, vendor_keys, wait_for_running_calls, wait_until,
};
use leasehold_local_cluster::vendor::production_set;
use leasehold_types::entitlement::LicenseSet;
use leasehold_wire::v1;

use crate::node_ids::next_node;

const FEATURE: &str = "asr.tier1";
const CALL: &[(&str, u64)] = &[(FEATURE, 1)];
/// Calls that run during the whole test.
const LONG_CALLS: CallPattern = CallPattern {
    features: CALL,
    concurrent_calls: 5,
    duration_range_ms: (3_600_000, 3_600_000),
    wait_ms: 0,
};
/// Calls that begin and end all the time.
const SHORT_CALLS: CallPattern = CallPattern { duration_range_ms: (200, 2_000), ..LONG_CALLS };
/// The party of the home site's engines in the mesh.
const ENGINES: u64 = 100;
const TIMEOUT: Duration = Duration::from_secs(15);

#[tokio::test(flavor = "multi_thread")]
async fn a_site_that_is_cut_off_grants_its_own_units_for_its_autonomy_and_no_longer() {
    let settings = ClusterSettings { network_mode: NetworkMode::Mesh, ..ClusterSettings::quick() };
    let mut fixture = AutonomyFixture::new(settings, Duration::from_secs(30), 20).await;
    fixture
        .survive_partition(Duration::from_millis(2 * settings.timings.checkout_ttl_ms), 10)
        .await;
    fixture.outlast_autonomy(Duration::from_secs(8)).await;
}

/// Uses the default timings.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes 11 minutes: make slow T=endurance"]
async fn a_site_of_100_calls_loses_none_while_it_is_cut_off_for_ten_minutes() {
    let settings =
        ClusterSettings { network_mode: NetworkMode::Mesh, ..ClusterSettings::standard() };
    let mut fixture = AutonomyFixture::new(settings, Duration::from_mins(15), 200).await;
    fixture.survive_partition(Duration::from_mins(10), 100).await;
}

/// A hundred engines with a hundred calls each, as at a large site.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes 12 minutes: make slow T=endurance"]
async fn a_site_of_10_000_calls_loses_none_while_it_is_cut_off_for_ten_minutes() {
    let settings = ClusterSettings {
        network_mode: NetworkMode::Mesh,
        has_plain_engines: true,
        ..ClusterSettings::standard()
    };
    let mut fixture = AutonomyFixture::new(settings, Duration::from_mins(15), 10_200).await;
    fixture.survive_partition(Duration::from_mins(10), 10_000).await;
}

/// Three sites with a node each. The site of `home_node` is the home of a license set.
struct AutonomyFixture {
    cluster: Cluster,
    home_node: u64,
    /// The nodes of the other two sites. The first one is the leader at the start.
    others: [u64; 2],
    /// The number of units in the home site's set.
    units: u64,
}

impl AutonomyFixture {
    async fn new(settings: ClusterSettings, autonomy: Duration, units: u64) -> Self {
        let mut cluster = Cluster::start(settings, 3, &[("cpa", 5)]).await;
        cluster.certify().await;
        let leader = cluster.leader(1).await;
        let home_node = next_node(leader);
        let home_set =
            production_set("homed", Some(&format!("site-{home_node}")), [(FEATURE, units)])
                .unwrap();
        let home_set = LicenseSet { autonomy_s: Some(autonomy.as_secs()), ..home_set };
        cluster
            .install_sets(vec![home_set, production_set("all", None, [("cpa", 5)]).unwrap()])
            .await;
        let mut fixture =
            Self { cluster, home_node, others: [leader, next_node(home_node)], units };
        fixture.wait_for_preallocation().await;
        fixture
    }

    /// Waits until the site's node holds all units of the site's set. Nodes of other sites then
    /// need no units of the set, and the site can use them while it is cut off.
    async fn wait_for_preallocation(&mut self) {
        let Self { cluster, home_node, others: [leader, _], units } = self;
        wait_until("the site's node holds all units of its set", TIMEOUT * 3, async || {
            (cluster.units_allocated(*leader, *home_node).await >= *units).then_some(())
        })
        .await;
    }

    async fn home_node_status(&mut self) -> v1::NodeStatus {
        let nodes = self.cluster.status(self.others[0]).await.nodes;
        nodes.into_iter().find(|node| node.node_id == self.home_node).expect("a member")
    }

    /// Cuts the site off for less than its autonomy. Its node must deny nothing, lose no call, and
    /// keep its lease when the site is back.
    async fn survive_partition(&mut self, partition_time: Duration, calls: usize) {
        let site = format!("site-{}", self.home_node);
        let mut config = self.cluster.engine_config(&[self.home_node], &site);
        let mut engines = match config.security {
            Security::Plain => EngineGroup::new(),
            Security::Tls(_) => {
                config =
                    self.cluster.engine_config_for_party(ENGINES, &[self.home_node], &site).await;
                EngineGroup::trusting(vendor_keys())
            }
        };
        let use_log = engines.use_log().clone();
        // Spread the long calls over about 100 engines at most.
        let long_calls = CallPattern {
            concurrent_calls: LONG_CALLS.concurrent_calls.max(calls / 100),
            ..LONG_CALLS
        };
        engines.add(calls / long_calls.concurrent_calls, &config, long_calls);
        engines.add(1, &config, SHORT_CALLS);
        wait_for_running_calls(&use_log, calls + 1, TIMEOUT * 4).await;
        let epoch = self.home_node_status().await.epoch;

        self.isolate_home_node();
        let calls_before = use_log.calls_started();
        let errors_before = engines.errors().len();
        wait_until("the others see that the node is isolated", TIMEOUT, async || {
            (self.home_node_status().await.lease() == v1::LeaseState::Alone).then_some(())
        })
        .await;
        let output =
            run_cli(&mut self.cluster, self.home_node, "admin", &["status", "--details"]).await;
        assert!(output.stdout.contains("alone, for "), "{output:?}");
        // The node proves its vendor on new connections and answers a check, both without a leader.
        self.cluster.mesh().route(ENGINES, self.home_node).reset();
        let check = engines.client(&config).check().await.unwrap();
        assert!(check.is_provisional, "{check:?}");
        assert!(check.has_feature(FEATURE) && !check.has_feature("cpa"), "{check:?}");
        sleep_for(partition_time).await;
        assert!(use_log.calls_running(Clock::Steady.now()) >= calls, "running calls were lost");
        assert!(use_log.calls_started() > calls_before + 10, "no new calls have begun");
        let new_errors = &engines.errors()[errors_before..];
        assert!(new_errors.is_empty(), "the isolated node has denied checkouts: {new_errors:?}");

        self.cluster.heal();
        wait_until("the others receive the node's heartbeats again", TIMEOUT, async || {
            (self.home_node_status().await.lease() == v1::LeaseState::Live).then_some(())
        })
        .await;
        assert_eq!(self.home_node_status().await.epoch, epoch, "the node has lost its lease");
        engines.stop().await;
        assert_none_lost(&use_log);
        assert_no_loss_or_over_issue(&use_log, &[(FEATURE, self.units)]);
    }

    /// Sets a short autonomy, and cuts the site off for longer. Then its node must grant nothing,
    /// and later the other nodes must grant its units.
    async fn outlast_autonomy(&mut self, autonomy: Duration) {
        let autonomy_argument = format!("{}s", autonomy.as_secs());
        let place =
            ["set", "place", "homed", "--autonomy", &autonomy_argument, "--reason", "a test"];
        let placed = run_cli(&mut self.cluster, self.others[0], "admin", &place).await;
        assert_eq!(placed.code, Some(0), "{placed:?}");
        assert!(placed.stderr.contains("units of set homed are unavailable for"), "{placed:?}");
        // After 2 s, all nodes know the new autonomy.
        sleep_for(Duration::from_secs(2)).await;
        self.wait_for_preallocation().await;
        let engines = EngineGroup::new();
        let client = engines.client(&self.cluster.engine_config(&[self.home_node], ""));
        self.isolate_home_node();
        let isolated_at = Instant::now();
        let denial_reason = wait_until("the isolated node grants nothing", autonomy, async || {
            match client.checkout(CALL).await {
                // Don't wait for the check-in: when the autonomy has ended, the node accepts none.
                Ok(guard) => {
                    drop(guard);
                    None
                }
                Err(CheckoutError::Denied(denial)) => Some(denial.reason),
                Err(_) => None,
            }
        })
        .await;
        assert_eq!(denial_reason, Reason::CutOff);
        assert!(
            isolated_at.elapsed() + Duration::from_secs(2) > autonomy,
            "{:?}",
            isolated_at.elapsed()
        );
        let majority_client = engines.client(&self.cluster.engine_config(&self.others, ""));
        wait_until("the other nodes grant the site's units", TIMEOUT * 2, async || {
            majority_client.checkout(&[(FEATURE, self.units)]).await.ok().map(drop)
        })
        .await;
        assert_no_loss_or_over_issue(engines.use_log(), &[(FEATURE, self.units)]);
    }

    fn isolate_home_node(&self) {
        self.others.iter().for_each(|other| self.cluster.cut_both_ways(self.home_node, *other));
    }
}
