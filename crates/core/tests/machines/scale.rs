//! Checks how the costs grow: the CPU time of the machines alone, at one size and at four times
//! that size. If a cost grows with the square of the size, it is 16 times as high.

#![allow(clippy::print_stdout)] // Figures for people.

use std::time::Duration;

use leasehold_core::grantor::message::EngineUsage;
use leasehold_core::id::{ClientId, NodeId, PoolId};
use leasehold_core::ledger::NodeView;
use leasehold_core::ledger::command::{AllocationAction, Command, Heartbeat};
use leasehold_core::time::Moment;
use leasehold_core::units::Units;

use crate::cluster::{MeasuredCluster, RENEWAL_BATCH_SIZE, thread_cpu_time};

/// How many times the cost may rise when the size is four times as large. That leaves room for n
/// log n, and for the effect of CPU caches.
const MAX_GROWTH: f64 = 7.0;

/// How many times the second cost is as high as the first. The machine's speed changes, so the two are
/// measured in turn, and the median of `PAIRS` ratios counts.
fn median_ratio<const PAIRS: usize>(mut measure: impl FnMut() -> [Duration; 2]) -> f64 {
    let mut ratios = [(); PAIRS].map(|()| {
        let [first, second] = measure();
        second.div_duration_f64(first)
    });
    ratios.sort_by(f64::total_cmp);
    ratios[PAIRS / 2]
}

/// Compares the cost at `n` and at four times `n`.
fn assert_subquadratic(what: &str, n: usize, cost: impl Fn(usize) -> Duration) {
    let growth = median_ratio::<7>(|| [n, 4 * n].map(&cost));
    let story = format!("{what} costs {growth:.1} times as much for {} as for {n}", 4 * n);
    println!("{story}");
    assert!(growth <= MAX_GROWTH, "{story}");
}

/// The CPU time that node 1 takes to renew these receipts `rounds` times.
fn cost_of_renewals(cluster: &mut MeasuredCluster, receipts: &[Vec<u8>], rounds: u32) -> Duration {
    cluster.reset_measurements();
    for _ in 0..rounds {
        assert_eq!(cluster.renew(1, receipts), receipts.len());
    }
    cluster.grantor_cost[&NodeId(1)]
}

/// How many times as much the renewals of its receipts cost in the second cluster as in the first.
fn ratio_of_renewals(mut clusters: [(MeasuredCluster, Vec<Vec<u8>>); 2]) -> f64 {
    median_ratio::<9>(|| {
        clusters.each_mut().map(|(cluster, receipts)| cost_of_renewals(cluster, receipts, 5))
    })
}

/// The calls of a dead node move to the other node. That node has each line moved in the ledger.
#[test]
fn the_cost_of_a_takeover_grows_with_its_calls_and_not_with_their_square() {
    assert_subquadratic("a takeover", 1_500, |calls| {
        let mut cluster = run_takeover(calls);
        cluster.advance(3_000);
        cluster.cost()
    });
}

/// Moves the calls of a dead node, of two features each, to the other node. The measurement begins
/// when the lease of the dead node has ended.
fn run_takeover(calls: usize) -> MeasuredCluster {
    let mut cluster = MeasuredCluster::new(2, 2, calls as u64);
    let receipts = cluster.check_out(1, calls, &[0, 1]);
    cluster.grantors.remove(&NodeId(1));
    cluster.advance(12_000);
    cluster.reset_measurements();
    assert_eq!(cluster.renew(2, &receipts), calls);
    cluster
}

/// A dead node keeps its lease for ten seconds. Regression: in that time, the other nodes asked the
/// ledger and the dead node for each of its calls, again and again.
#[test]
fn before_the_lease_of_a_dead_node_ends_its_calls_are_requested_only_once() {
    assert_subquadratic("a death with its engines", 1_000, |calls| {
        let mut cluster = MeasuredCluster::new(3, 2, calls as u64);
        let receipts = cluster.check_out(1, calls, &[0, 1]);
        cluster.grantors.remove(&NodeId(1));
        cluster.reset_measurements();
        assert_eq!(cluster.move_calls(&[2, 3], &receipts, 14_000), 0, "calls were lost");
        let (hand_overs, reclaims) = (cluster.hand_overs, cluster.reclaims);
        assert!(hand_overs < calls / 4 + 200, "{hand_overs} hand-overs asked of a dead node");
        assert!(reclaims < 2 * calls, "{reclaims} reclaims for {calls} calls");
        cluster.cost()
    });
}

/// A live node hands its calls over. The ledger forgets these moves when the old receipts have
/// expired.
#[test]
fn the_cost_of_hand_overs_grows_with_the_calls_that_move() {
    assert_subquadratic("hand-overs", 1_000, |calls| {
        let mut cluster = MeasuredCluster::new(2, 1, calls as u64);
        let receipts = cluster.check_out(1, calls, &[0]);
        cluster.reset_measurements();
        let renewed: usize = receipts
            .chunks(RENEWAL_BATCH_SIZE)
            .map(|batch| {
                cluster.renew(2, batch);
                cluster.advance(200);
                cluster.renew(2, batch)
            })
            .sum();
        assert_eq!(renewed, calls);
        cluster.advance(40_000);
        assert_eq!(
            cluster.replica.ledger.forwarding_records().count(),
            0,
            "the ledger has forgotten all moves"
        );
        cluster.cost()
    });
}

/// A node can reach the leader, but not the other nodes. The node that gets its calls covers them
/// with units of its own.
#[test]
fn the_cost_of_covered_calls_grows_with_their_number() {
    assert_subquadratic("unanswered hand-overs", 1_000, |calls| {
        let mut cluster = MeasuredCluster::new(2, 1, 3 * calls as u64);
        let receipts = cluster.check_out(1, calls, &[0]);
        cluster.unresponsive.insert(NodeId(1));
        cluster.reset_measurements();
        for batch in receipts.chunks(RENEWAL_BATCH_SIZE) {
            cluster.renew(2, batch);
            cluster.advance(300);
        }
        cluster.advance(1_000);
        assert_eq!(cluster.renew(2, &receipts), calls);
        cluster.cost()
    });
}

/// Regression: the grantor checked the headroom of all features for every item of a request.
#[test]
fn a_renewal_costs_the_same_however_many_features_there_are() {
    let ratio = ratio_of_renewals([5, 500].map(|features| {
        let mut cluster = MeasuredCluster::new(1, features, 100);
        for feature in 0..features {
            cluster.check_out(1, 1, &[feature]);
        }
        let receipts = cluster.check_out(1, 50, &[0]);
        cluster.advance(1_000);
        (cluster, receipts)
    }));
    println!("renewals with 500 features: {ratio:.1} times as much as with 5");
    assert!(ratio < 3.0, "renewals cost {ratio:.1} times as much with 500 features as with 5");
}

/// A set that gets another name leaves pools without entitled units, although their units are in
/// use. Regression: the grantor searched all these pools for free units with each item.
#[test]
fn a_renewal_costs_the_same_while_many_pools_have_lost_their_units() {
    let ratio = ratio_of_renewals([false, true].map(|is_cut| {
        const FEATURES: usize = 500;
        let mut cluster = MeasuredCluster::new(1, FEATURES, 100);
        let receipts: Vec<Vec<u8>> =
            (0..FEATURES).flat_map(|feature| cluster.check_out(1, 1, &[feature])).collect();
        if is_cut {
            cluster.rename_sets();
        }
        cluster.advance(2_000);
        (cluster, receipts)
    }));
    println!("renewals while 500 pools are overdrawn: {ratio:.1} times as much as otherwise");
    assert!(ratio < 3.0, "renewals cost {ratio:.1} times as much while pools are overdrawn");
}

/// The ledger refuses an operation of more than 512 actions. Regression: the grantor thought that its
/// lease had ended. It dropped its running checkouts, and all its units froze.
#[test]
fn a_grantor_returns_units_of_more_pools_than_fit_into_one_operation() {
    const FEATURES: usize = 600;
    let mut cluster = MeasuredCluster::new(2, FEATURES, 10);
    let held = cluster.check_out(1, 1, &[0]);
    for feature in 1..FEATURES {
        for receipt in cluster.check_out(1, 6, &[feature]) {
            cluster.with_grantor(NodeId(1), |grantor, now| {
                grantor.handle_checkin(now, ClientId::ANYONE, &receipt, &EngineUsage::default(), 1);
            });
        }
    }
    let epoch = cluster.epoch(1);
    cluster.max_operation_actions = 0;
    for _ in 0..30 {
        cluster.advance(1_000);
        assert_eq!(cluster.renew(1, &held), 1);
    }
    assert_eq!(cluster.epoch(1), epoch, "the desk has lost its lease");
    assert!(cluster.max_operation_actions <= 512, "{} actions", cluster.max_operation_actions);
    assert!(cluster.max_operation_actions > 400, "{} at once", cluster.max_operation_actions);
    let totals = cluster.replica.ledger.all_pool_totals();
    let most = totals.values().map(|it| it.live.get()).max();
    assert!(most <= Some(4), "{most:?} units of a feature are kept by a node that uses one");
}

/// The size of the large cluster, and how often each of its costs is measured.
const NODES: u64 = 100;
const FEATURES: usize = 1_000;
const ROUNDS: u32 = 50;

/// The costs of a large cluster in a release build. `make slow T=takeover` records them.
#[test]
#[ignore = "measures a release build: make slow T=takeover"]
fn measure_a_large_cluster() {
    let mut cluster = MeasuredCluster::new(NODES, FEATURES, 1_000);
    let mut kept = Vec::new();
    for node in 1..=NODES {
        for feature in 0..FEATURES {
            kept.extend(cluster.check_out(node, 1, &[feature]));
        }
    }
    let rows = cluster.replica.ledger.allocations().count();
    println!("scale: {NODES} nodes, {FEATURES} pools, {rows} allotments");

    // First, the grantors draw headroom for all features: 32 with each heartbeat.
    for _ in 0..3 {
        cluster.advance(12_000);
        for (node, own) in (1..).zip(kept.chunks(FEATURES)) {
            assert_eq!(cluster.renew(node, own), FEATURES);
        }
    }
    let mut costs = CostLimits::default();
    measure_grantor(&mut cluster, &kept[..FEATURES], &mut costs);
    measure_ledger(&cluster, &mut costs);

    cluster.reset_measurements();
    for feature in 0..ROUNDS as usize {
        assert_eq!(cluster.check_out(1, 20, &[feature]).len(), 20);
    }
    let checkout = cluster.grantor_cost[&NodeId(1)] / 1_000;
    costs.record("a checkout with its part in draws, desk", checkout, 20.0);
    assert!(costs.over_limit.is_empty(), "{}", costs.over_limit.join("\n"));
}

fn measure_grantor(cluster: &mut MeasuredCluster, own: &[Vec<u8>], costs: &mut CostLimits) {
    cluster.reset_measurements();
    cluster.advance(5_000);
    let heartbeats = u32::try_from(5 * NODES).unwrap();
    costs.record(
        "a beat with its report and view, steward and all",
        cluster.ledger_cost / heartbeats,
        60.0,
    );

    for (what, is_cut) in [("a renewal, desk", false), ("the same while all pools are cut", true)] {
        if is_cut {
            cluster.rename_sets();
            cluster.advance(2_000);
        }
        // The lowest of three measurements counts, because other programs use the same core.
        let cost = (0..3).map(|_| cost_of_renewals(cluster, own, ROUNDS)).min().unwrap();
        costs.record(what, cost / (ROUNDS * 1_000), 2.0);
        if is_cut {
            cluster.restore_set_names();
            cluster.advance(2_000);
        }
    }
}

fn measure_ledger(cluster: &MeasuredCluster, costs: &mut CostLimits) {
    let mut replica = cluster.replica.clone();
    let heartbeats = replica.ledger.leases().map(|(node, lease)| {
        let applied = Some(replica.ledger.checkpoint());
        Heartbeat { node, epoch: lease.epoch, seq: lease.seq + 1, view_version: 0, applied }
    });
    let heartbeats =
        [Command::Heartbeat { heartbeats: heartbeats.collect(), wall_ms: 0, elapsed_ms: 0 }];
    let began = thread_cpu_time();
    replica.apply(Moment(0), &heartbeats);
    costs.record(
        "a beat in an entry of all nodes",
        (thread_cpu_time() - began) / u32::try_from(NODES).unwrap(),
        20.0,
    );

    let NodeView { newest_epoch: epoch, operation, .. } = replica.ledger.view(NodeId(1));
    let (mut draws, mut views) = (Duration::ZERO, Duration::ZERO);
    for (pool, operation) in (0..ROUNDS).zip(operation + 1..) {
        let since = replica.ledger.version();
        let actions = vec![AllocationAction::Draw { pool: PoolId(pool), units: Units::ONE }];
        let draw = [Command::Operate { node: NodeId(1), epoch, operation, actions }];
        let began = thread_cpu_time();
        replica.apply(Moment(0), &draw);
        let drawn = thread_cpu_time();
        assert_eq!(replica.ledger.view_since(NodeId(1), since).allocations.len(), 1);
        (draws, views) = (draws + (drawn - began), views + (thread_cpu_time() - drawn));
    }
    costs.record("a draw", draws / ROUNDS, 20.0);
    costs.record("the view after it", views / ROUNDS, 20.0);
}

/// A node with many calls of two features dies.
#[test]
#[ignore = "measures a release build: make slow T=takeover"]
fn measure_large_takeovers() {
    for calls in [10_000, 30_000, 60_000, 100_000] {
        let cluster = run_takeover(calls);
        let grantor = cluster.grantor_cost[&NodeId(2)];
        println!(
            "scale: a takeover of {calls:>7} calls: desk {:>6.2} s, ledger and steward {:>6.2} s",
            grantor.as_secs_f64(),
            cluster.ledger_cost.as_secs_f64()
        );
        assert!(grantor < Duration::from_secs(3), "{grantor:?} for {calls} calls");
    }
}

/// Collects the costs that are above their limits, so that one of them does not hide the other figures.
#[derive(Default)]
struct CostLimits {
    over_limit: Vec<String>,
}

impl CostLimits {
    /// Prints the cost of one such step, and compares it with `most_us` microseconds.
    fn record(&mut self, what: &str, each: Duration, most_us: f64) {
        let us = each.as_secs_f64() * 1e6;
        println!("scale: {what:<50} {us:>8.2} µs");
        if us > most_us {
            self.over_limit.push(format!("{what} costs {us:.1} µs, expected {most_us} at most"));
        }
    }
}
