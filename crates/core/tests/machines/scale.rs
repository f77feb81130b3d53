//! Checks how the costs grow: the CPU time of the machines alone, at one size and at four times
//! that size. If a cost grows with the square of the size, it is 16 times as high.

#![allow(clippy::print_stdout)] // Figures for people.

use std::time::Duration;

use crate::cluster::{BATCH, Cluster, cpu};
use leasehold_core::desk::message::Usage;
use leasehold_core::id::{ClientId, NodeId, PoolId};
use leasehold_core::ledger::NodeView;
use leasehold_core::ledger::command::{Action, Beat, Command};
use leasehold_core::time::Moment;
use leasehold_core::units::Units;

/// How many times the cost may rise when the size is four times as large. That leaves room for n
/// log n, and for the effect of CPU caches.
const GROWTH_MAX: f64 = 7.0;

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
fn grows_no_faster(what: &str, n: usize, cost: impl Fn(usize) -> Duration) {
    let growth = median_ratio::<7>(|| [n, 4 * n].map(&cost));
    let story = format!("{what} costs {growth:.1} times as much for {} as for {n}", 4 * n);
    println!("{story}");
    assert!(growth <= GROWTH_MAX, "{story}");
}

/// The CPU time that node 1 takes to renew these receipts `rounds` times.
fn cost_of_renewals(cluster: &mut Cluster, receipts: &[Vec<u8>], rounds: u32) -> Duration {
    cluster.measure_from_here();
    for _ in 0..rounds {
        assert_eq!(cluster.renew(1, receipts), receipts.len());
    }
    cluster.desk_cost[&NodeId(1)]
}

/// How many times as much the renewals of its receipts cost in the second cluster as in the first.
fn ratio_of_renewals(mut clusters: [(Cluster, Vec<Vec<u8>>); 2]) -> f64 {
    median_ratio::<9>(|| {
        clusters.each_mut().map(|(cluster, receipts)| cost_of_renewals(cluster, receipts, 5))
    })
}

/// The calls of a dead node move to the other node. That node has each line moved in the ledger.
#[test]
fn the_cost_of_a_takeover_grows_with_its_calls_and_not_with_their_square() {
    grows_no_faster("a takeover", 1_500, |calls| {
        let mut cluster = taken_over(calls);
        cluster.pass(3_000);
        cluster.cost()
    });
}

/// Moves the calls of a dead node, of two features each, to the other node. The measurement begins
/// when the lease of the dead node has ended.
fn taken_over(calls: usize) -> Cluster {
    let mut cluster = Cluster::new(2, 2, calls as u64);
    let receipts = cluster.lend(1, calls, &[0, 1]);
    cluster.desks.remove(&NodeId(1));
    cluster.pass(12_000);
    cluster.measure_from_here();
    assert_eq!(cluster.renew(2, &receipts), calls);
    cluster
}

/// A dead node keeps its lease for ten seconds. Regression: in that time, the other nodes asked the
/// ledger and the dead node for each of its calls, again and again.
#[test]
fn before_the_lease_of_a_dead_node_ends_its_calls_are_requested_only_once() {
    grows_no_faster("a death with its engines", 1_000, |calls| {
        let mut cluster = Cluster::new(3, 2, calls as u64);
        let receipts = cluster.lend(1, calls, &[0, 1]);
        cluster.desks.remove(&NodeId(1));
        cluster.measure_from_here();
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
    grows_no_faster("hand-overs", 1_000, |calls| {
        let mut cluster = Cluster::new(2, 1, calls as u64);
        let receipts = cluster.lend(1, calls, &[0]);
        cluster.measure_from_here();
        let renewed: usize = receipts
            .chunks(BATCH)
            .map(|batch| {
                cluster.renew(2, batch);
                cluster.pass(200);
                cluster.renew(2, batch)
            })
            .sum();
        assert_eq!(renewed, calls);
        cluster.pass(40_000);
        assert_eq!(cluster.replica.ledger.moves().count(), 0, "the ledger has forgotten all moves");
        cluster.cost()
    });
}

/// A node can reach the leader, but not the other nodes. The node that gets its calls covers them
/// with units of its own.
#[test]
fn the_cost_of_covered_calls_grows_with_their_number() {
    grows_no_faster("unanswered hand-overs", 1_000, |calls| {
        let mut cluster = Cluster::new(2, 1, 3 * calls as u64);
        let receipts = cluster.lend(1, calls, &[0]);
        cluster.mute.insert(NodeId(1));
        cluster.measure_from_here();
        for batch in receipts.chunks(BATCH) {
            cluster.renew(2, batch);
            cluster.pass(300);
        }
        cluster.pass(1_000);
        assert_eq!(cluster.renew(2, &receipts), calls);
        cluster.cost()
    });
}

/// Regression: the desk checked the headroom of all features for every item of a request.
#[test]
fn a_renewal_costs_the_same_however_many_features_there_are() {
    let ratio = ratio_of_renewals([5, 500].map(|features| {
        let mut cluster = Cluster::new(1, features, 100);
        for feature in 0..features {
            cluster.lend(1, 1, &[feature]);
        }
        let receipts = cluster.lend(1, 50, &[0]);
        cluster.pass(1_000);
        (cluster, receipts)
    }));
    println!("renewals with 500 features: {ratio:.1} times as much as with 5");
    assert!(ratio < 3.0, "renewals cost {ratio:.1} times as much with 500 features as with 5");
}

/// A set that gets another name leaves pools without entitled units, although their units are in
/// use. Regression: the desk searched all these pools for free units with each item.
#[test]
fn a_renewal_costs_the_same_while_many_pools_have_lost_their_units() {
    let ratio = ratio_of_renewals([false, true].map(|is_cut| {
        const FEATURES: usize = 500;
        let mut cluster = Cluster::new(1, FEATURES, 100);
        let receipts: Vec<Vec<u8>> =
            (0..FEATURES).flat_map(|feature| cluster.lend(1, 1, &[feature])).collect();
        if is_cut {
            cluster.rename_sets();
        }
        cluster.pass(2_000);
        (cluster, receipts)
    }));
    println!("renewals while 500 pools are overdrawn: {ratio:.1} times as much as otherwise");
    assert!(ratio < 3.0, "renewals cost {ratio:.1} times as much while pools are overdrawn");
}

/// The ledger refuses an operation of more than 512 actions. Regression: the desk thought that its
/// lease had ended. It dropped its running checkouts, and all its units froze.
#[test]
fn a_desk_returns_units_of_more_pools_than_fit_into_one_operation() {
    const FEATURES: usize = 600;
    let mut cluster = Cluster::new(2, FEATURES, 10);
    let held = cluster.lend(1, 1, &[0]);
    for feature in 1..FEATURES {
        for receipt in cluster.lend(1, 6, &[feature]) {
            cluster.at_desk(NodeId(1), |desk, now| {
                desk.handle_checkin(now, ClientId::ANYONE, &receipt, &Usage::default(), 1);
            });
        }
    }
    let epoch = cluster.epoch(1);
    cluster.largest_operation = 0;
    for _ in 0..30 {
        cluster.pass(1_000);
        assert_eq!(cluster.renew(1, &held), 1);
    }
    assert_eq!(cluster.epoch(1), epoch, "the desk has lost its lease");
    assert!(cluster.largest_operation <= 512, "{} actions", cluster.largest_operation);
    assert!(cluster.largest_operation > 400, "{} at once", cluster.largest_operation);
    let totals = cluster.replica.ledger.totals();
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
    let mut cluster = Cluster::new(NODES, FEATURES, 1_000);
    let mut kept = Vec::new();
    for node in 1..=NODES {
        for feature in 0..FEATURES {
            kept.extend(cluster.lend(node, 1, &[feature]));
        }
    }
    let rows = cluster.replica.ledger.allotments().count();
    println!("scale: {NODES} nodes, {FEATURES} pools, {rows} allotments");

    // First, the desks draw headroom for all features: 32 with each heartbeat.
    for _ in 0..3 {
        cluster.pass(12_000);
        for (node, own) in (1..).zip(kept.chunks(FEATURES)) {
            assert_eq!(cluster.renew(node, own), FEATURES);
        }
    }
    let mut costs = Costs::default();
    measure_desk(&mut cluster, &kept[..FEATURES], &mut costs);
    measure_ledger(&cluster, &mut costs);

    cluster.measure_from_here();
    for feature in 0..ROUNDS as usize {
        assert_eq!(cluster.lend(1, 20, &[feature]).len(), 20);
    }
    let checkout = cluster.desk_cost[&NodeId(1)] / 1_000;
    costs.note("a checkout with its part in draws, desk", checkout, 20.0);
    assert!(costs.too_high.is_empty(), "{}", costs.too_high.join("\n"));
}

fn measure_desk(cluster: &mut Cluster, own: &[Vec<u8>], costs: &mut Costs) {
    cluster.measure_from_here();
    cluster.pass(5_000);
    let beats = u32::try_from(5 * NODES).unwrap();
    costs.note(
        "a beat with its report and view, steward and all",
        cluster.ledger_cost / beats,
        60.0,
    );

    for (what, is_cut) in [("a renewal, desk", false), ("the same while all pools are cut", true)] {
        if is_cut {
            cluster.rename_sets();
            cluster.pass(2_000);
        }
        // The lowest of three measurements counts, because other programs use the same core.
        let cost = (0..3).map(|_| cost_of_renewals(cluster, own, ROUNDS)).min().unwrap();
        costs.note(what, cost / (ROUNDS * 1_000), 2.0);
        if is_cut {
            cluster.name_sets_as_before();
            cluster.pass(2_000);
        }
    }
}

fn measure_ledger(cluster: &Cluster, costs: &mut Costs) {
    let mut replica = cluster.replica.clone();
    let beats = replica.ledger.leases().map(|(node, lease)| {
        let applied = Some(replica.ledger.checkpoint());
        Beat { node, epoch: lease.epoch, seq: lease.seq + 1, knows: 0, applied }
    });
    let beats = [Command::Beat { beats: beats.collect(), wall_ms: 0, elapsed_ms: 0 }];
    let began = cpu();
    replica.apply(Moment(0), &beats);
    costs.note(
        "a beat in an entry of all nodes",
        (cpu() - began) / u32::try_from(NODES).unwrap(),
        20.0,
    );

    let NodeView { newest_epoch: epoch, operation, .. } = replica.ledger.view(NodeId(1));
    let (mut draws, mut views) = (Duration::ZERO, Duration::ZERO);
    for (pool, operation) in (0..ROUNDS).zip(operation + 1..) {
        let since = replica.ledger.version();
        let actions = vec![Action::Draw { pool: PoolId(pool), units: Units::ONE }];
        let draw = [Command::Operate { node: NodeId(1), epoch, operation, actions }];
        let began = cpu();
        replica.apply(Moment(0), &draw);
        let drawn = cpu();
        assert_eq!(replica.ledger.view_since(NodeId(1), since).held.len(), 1);
        (draws, views) = (draws + (drawn - began), views + (cpu() - drawn));
    }
    costs.note("a draw", draws / ROUNDS, 20.0);
    costs.note("the view after it", views / ROUNDS, 20.0);
}

/// A node with many calls of two features dies.
#[test]
#[ignore = "measures a release build: make slow T=takeover"]
fn measure_large_takeovers() {
    for calls in [10_000, 30_000, 60_000, 100_000] {
        let cluster = taken_over(calls);
        let desk = cluster.desk_cost[&NodeId(2)];
        println!(
            "scale: a takeover of {calls:>7} calls: desk {:>6.2} s, ledger and steward {:>6.2} s",
            desk.as_secs_f64(),
            cluster.ledger_cost.as_secs_f64()
        );
        assert!(desk < Duration::from_secs(3), "{desk:?} for {calls} calls");
    }
}

/// Collects the costs that are above their limits, so that one of them does not hide the other figures.
#[derive(Default)]
struct Costs {
    too_high: Vec<String>,
}

impl Costs {
    /// Prints the cost of one such step, and compares it with `most_us` microseconds.
    fn note(&mut self, what: &str, each: Duration, most_us: f64) {
        let us = each.as_secs_f64() * 1e6;
        println!("scale: {what:<50} {us:>8.2} µs");
        if us > most_us {
            self.too_high.push(format!("{what} costs {us:.1} µs, expected {most_us} at most"));
        }
    }
}
