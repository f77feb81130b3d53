//! A node that ends with thousands of running calls: each must move before its deadline, and they
//! come all at once.

use std::time::{Duration, Instant};

use leasehold_clock::Clock;
use leasehold_cluster_tests::{
    CallPattern, Cluster, ClusterSettings, EngineGroup, assert_not_over_issued, cpu_time,
    wait_for_running_calls,
};
use leasehold_proto::v1::StatusRequest;

type FeatureUnitList = &'static [(&'static str, u64)];

const ONE_FEATURE: FeatureUnitList = &[("asr.tier1", 1)];
const TWO_FEATURES: FeatureUnitList = &[("asr.tier1", 1), ("tts.chris", 1)];
const CALLS_PER_ENGINE: usize = 512;
/// So many calls begin at the same moment. With more, engines on the nodes' machine would read some
/// answers only after their own deadlines.
const MAX_CALLS_PER_BATCH: usize = 20 * CALLS_PER_ENGINE;

/// How the node with all calls ends.
#[derive(Clone, Copy, Debug)]
enum NodeEnding {
    Kill,
    Stop,
    /// A rolling restart: all three nodes stop and start again, one after the other.
    Restarts,
    /// The node does not end. The calls run for two lifetimes of a checkout.
    Never,
}

#[derive(Clone, Copy, Debug)]
struct TakeoverLoad {
    calls: usize,
    features: FeatureUnitList,
    /// The number of other features in the entitlement. No engine uses them.
    unused_features: usize,
    end: NodeEnding,
}

/// The result of a load.
struct TakeoverOutcome {
    lost: usize,
    /// `None`: not all calls have moved in time.
    moved: Option<TakeoverTiming>,
}

/// How long it took until all calls ran at other nodes, and how many cores were busy meanwhile.
#[derive(Debug)]
struct TakeoverTiming {
    duration: Duration,
    engine_cores: f64,
    node_cores: f64,
}

/// Starts all calls at one node of three, without a spare unit. Then that node ends.
async fn end_node_under_load(shape: ClusterSettings, load: TakeoverLoad) -> TakeoverOutcome {
    let TakeoverLoad { calls, features, unused_features: unused, end } = load;
    let unused: Vec<String> = (0..unused).map(|number| format!("video.mode{number}")).collect();
    let mut entitled: Vec<(&str, u64)> =
        features.iter().map(|(feature, _)| (*feature, calls as u64)).collect();
    entitled.extend(unused.iter().map(|feature| (feature.as_str(), 10)));
    let mut cluster = Cluster::start(shape, 3, &entitled).await;
    let leader = cluster.leader(1).await;
    let ending = if leader == 3 { 2 } else { 3 };
    let alive: Vec<u64> = [1, 2, 3].into_iter().filter(|id| *id != ending).collect();
    let known = [ending, alive[0], alive[1]];
    let config = cluster.engine_config(&known, &format!("site-{ending}"));
    let mut engines = EngineGroup::new();
    let record = engines.use_log().clone();
    let habits = |calls| CallPattern {
        features,
        concurrent_calls: calls,
        duration_range_ms: (900_000, 900_000),
        wait_ms: 2_000,
    };
    let mut begun = 0;
    while begun < calls {
        let more = (calls - begun).min(MAX_CALLS_PER_BATCH);
        let (full, rest) = (more / CALLS_PER_ENGINE, more % CALLS_PER_ENGINE);
        engines.add(full, &config, habits(CALLS_PER_ENGINE));
        engines.add(usize::from(rest > 0), &config, habits(rest));
        begun += more;
        wait_for_running_calls(&record, begun, Duration::from_secs(60)).await;
    }

    match end {
        NodeEnding::Kill => cluster.kill_9(ending),
        NodeEnding::Stop => cluster.stop(ending).await,
        NodeEnding::Never => {
            tokio::time::sleep(2 * Duration::from_millis(shape.timings.checkout_ttl_ms)).await;
            let lost = calls - record.calls_running(Clock::Steady.now()).min(calls);
            engines.stop().await;
            return TakeoverOutcome { lost: lost.max(record.calls_lost()), moved: None };
        }
        NodeEnding::Restarts => {
            for node in known {
                cluster.stop(node).await;
                cluster.start_node(node);
                cluster.wait_until_ready(node).await;
            }
        }
    }
    let within = 2 * Duration::from_millis(shape.timings.checkout_ttl_ms);
    let moved = wait_for_takeover(&mut cluster, calls, within).await;
    // Calls that no node has renewed until now are lost, too.
    let lost =
        record.calls_lost().max(calls - record.calls_running(Clock::Steady.now()).min(calls));
    engines.stop().await;
    assert_not_over_issued(&record, &entitled);
    TakeoverOutcome { lost, moved }
}

/// Waits until the running nodes have all calls. `None`: they don't have them after `within`.
async fn wait_for_takeover(
    cluster: &mut Cluster,
    calls: usize,
    within: Duration,
) -> Option<TakeoverTiming> {
    let (began, nodes) = (Instant::now(), cluster.started_nodes());
    let mut used = |id: u64| cpu_time(cluster.process(id).id());
    let before: Duration = nodes.iter().map(|id| used(*id)).sum();
    let engines_before = cpu_time(std::process::id());
    while began.elapsed() < within {
        tokio::time::sleep(Duration::from_millis(100)).await;
        let mut running = 0;
        for node in &nodes {
            let asked = cluster.admin_client(*node).await.status(StatusRequest {}).await;
            let all = asked.map(|status| status.into_inner().nodes).unwrap_or_default();
            let own = all.into_iter().find(|it| it.node_id == *node);
            running += own.and_then(|it| usize::try_from(it.checkouts?).ok()).unwrap_or(0);
        }
        if running == calls {
            let within = began.elapsed();
            let cores = |used: Duration| used.as_secs_f64() / within.as_secs_f64();
            let mut used = |id: u64| cpu_time(cluster.process(id).id());
            let after: Duration = nodes.iter().map(|id| used(*id)).sum();
            let engines = cores(cpu_time(std::process::id()) - engines_before);
            return Some(TakeoverTiming {
                duration: within,
                engine_cores: engines,
                node_cores: cores(after - before),
            });
        }
    }
    None
}

#[tokio::test(flavor = "multi_thread")]
async fn thousands_of_calls_outlive_their_node() {
    let mut shape = ClusterSettings::quick();
    // Twice the shortest lifetime, because other tests use the machine at the same time.
    shape.timings.checkout_ttl_ms *= 2;
    let load = TakeoverLoad {
        calls: 5_000,
        features: ONE_FEATURE,
        unused_features: 0,
        end: NodeEnding::Kill,
    };
    let TakeoverOutcome { lost, moved } = end_node_under_load(shape, load).await;
    println!("{load:?}: {moved:?}");
    assert_eq!(lost, 0);
    let ttl = Duration::from_millis(shape.timings.checkout_ttl_ms);
    assert!(moved.is_some_and(|moved| moved.duration < ttl), "not all calls moved within {ttl:?}");
}

/// Uses the default timings. `make slow T=takeover` runs this with the release build, and keeps the
/// output.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes a quarter of an hour of two cores: make slow T=takeover"]
async fn no_call_is_lost_when_its_node_ends_with_tens_of_thousands_of_calls() {
    let loads = [
        (6_144, ONE_FEATURE, 1_000, NodeEnding::Never),
        (20_480, ONE_FEATURE, 0, NodeEnding::Kill),
        (30_720, ONE_FEATURE, 0, NodeEnding::Kill),
        (30_720, TWO_FEATURES, 0, NodeEnding::Kill),
        (61_440, ONE_FEATURE, 0, NodeEnding::Kill),
        (61_440, ONE_FEATURE, 0, NodeEnding::Stop),
        (61_440, ONE_FEATURE, 0, NodeEnding::Restarts),
        (102_400, TWO_FEATURES, 0, NodeEnding::Kill),
        (102_400, TWO_FEATURES, 0, NodeEnding::Stop),
        (102_400, TWO_FEATURES, 0, NodeEnding::Restarts),
    ];
    let mut all_lost = 0;
    for (calls, features, unused, end) in loads {
        let load = TakeoverLoad { calls, features, unused_features: unused, end };
        let TakeoverOutcome { lost, moved } =
            end_node_under_load(ClusterSettings::standard(), load).await;
        let moved = moved.map_or(
            "not all moved".to_owned(),
            |TakeoverTiming { duration: within, engine_cores: engines, node_cores: nodes }| {
                let within = within.as_secs_f64();
                format!(
                    "moved within {within:.1} s, cores busy: engines {engines:.1}, nodes {nodes:.1}"
                )
            },
        );
        println!(
            "takeover: {calls:>7} calls of {} features, {unused} beside, {end:?}: lost {lost}, {moved}",
            features.len()
        );
        all_lost += lost;
    }
    assert_eq!(all_lost, 0);
}
