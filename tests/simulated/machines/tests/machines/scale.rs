//! Scalability tests: the CPU time of the state machines must not grow quadratically. Most tests
//! compare one size with four times that size, where a quadratic cost is 16 times as high. The
//! ignored tests print absolute costs for `make bench T=takeover`.
//!
//! They run on `MeasuredCluster`. A node's *grantor* grants license units to engines, and the
//! *ledger* records which node holds which units. A running call moves to another node when its
//! engine renews its *receipt* there.

#![allow(clippy::print_stdout)] // Figures for people.

use std::time::Duration;

use leasehold_analysis::loss::{ReportsByNode, VoterHealth, unreplaced_units_by_site};
use leasehold_ledger::NodeView;
use leasehold_ledger::command::{AllocationAction, Command, Heartbeat};
use leasehold_ledger::id::{NodeId, PoolId};
use leasehold_ledger::time::Moment;
use leasehold_ledger::units::Units;
use leasehold_machines::MachineLink;

use crate::measured_cluster::{
    CostMeter, MeasuredCluster, RENEWAL_BATCH_SIZE, checkin, cpu_time_of,
};

/// How many times the cost may rise when the size is four times as large. That leaves room for n
/// log n, and for the effect of CPU caches.
const MAX_GROWTH: f64 = 7.0;

/// The ratio of the second cost to the first. The machine's speed varies, so the two are measured
/// alternately, and the median of `PAIRS` ratios counts.
fn median_ratio<const PAIRS: usize>(mut measure: impl FnMut() -> [Duration; 2]) -> f64 {
    let mut ratios = [(); PAIRS].map(|()| {
        let [first, second] = measure();
        second.div_duration_f64(first)
    });
    ratios.sort_by(f64::total_cmp);
    ratios[PAIRS / 2]
}

/// Compares the cost at `n` and at four times `n`.
fn assert_subquadratic(label: &str, n: usize, cost: impl Fn(usize) -> Duration) {
    let growth = median_ratio::<7>(|| [n, 4 * n].map(&cost));
    let message = format!("{label} costs {growth:.1} times as much for {} as for {n}", 4 * n);
    println!("{message}");
    assert!(growth <= MAX_GROWTH, "{message}");
}

/// The CPU time that node 1 takes to renew these receipts `rounds` times.
fn cost_of_renewals(cluster: &mut MeasuredCluster, receipts: &[Vec<u8>], rounds: u32) -> Duration {
    cluster.cost_at(1, |cluster| {
        (0..rounds).for_each(|_| assert_eq!(cluster.renew(1, receipts), receipts.len()));
    })
}

/// The ratio of the renewal cost in the second cluster to that in the first.
fn ratio_of_renewals(mut clusters: [(MeasuredCluster, Vec<Vec<u8>>); 2]) -> f64 {
    median_ratio::<9>(|| {
        clusters.each_mut().map(|(cluster, receipts)| cost_of_renewals(cluster, receipts, 5))
    })
}

/// The calls of a dead node move to the other node, which reclaims the units of each in the ledger.
#[test]
#[ignore = "computes for long: make system-test"]
fn the_cost_of_a_takeover_grows_with_its_calls_and_not_with_their_square() {
    assert_subquadratic("a takeover", 1_500, |calls| {
        let mut cluster = run_takeover(calls);
        cluster.advance(3_000);
        cluster.cost()
    });
}

/// Moves the calls of a dead node, of two features each, to the other node. The measurement begins
/// when the lease of the dead node has ended.
pub(crate) fn run_takeover(calls: usize) -> MeasuredCluster {
    let mut cluster = MeasuredCluster::new(2, 2, calls as u64);
    let receipts = cluster.check_out(1, calls, &[0, 1]);
    cluster.cut_power(0);
    cluster.advance(12_000);
    cluster.reset_measurements();
    assert_eq!(cluster.renew(2, &receipts), calls);
    cluster
}

/// Each moved call has allocations of its own. The grantor looks for unlimited units with each view,
/// and no log entry is applied while the monitor analyzes the ledger.
#[test]
fn frequent_questions_about_allocations_cost_the_same_however_many_calls_have_moved() {
    let mut clusters = [10, 4_000].map(run_takeover);
    let mut ratio_of = |step: fn(&mut MeasuredCluster)| {
        median_ratio::<9>(|| {
            clusters.each_mut().map(|cluster| cpu_time_of(|| (0..20).for_each(|_| step(cluster))))
        })
    };
    let analysis = ratio_of(|cluster| {
        let units = unreplaced_units_by_site(
            cluster.ledger(),
            &VoterHealth::default(),
            &ReportsByNode::new(),
        );
        assert!(!units.is_empty());
    });
    let search = ratio_of(|cluster| {
        cluster.with_grantor(2, |grantor, _| {
            assert!((0..20).all(|_| grantor.has_surrendered()));
        });
    });
    assert!(analysis < 3.0 && search < 3.0, "ratios: analysis {analysis:.1}, search {search:.1}");
}

/// A dead node keeps its lease for ten seconds. In that time, the other nodes must not ask the ledger
/// and the dead node for each of its calls again and again.
#[test]
#[ignore = "computes for long: make system-test"]
fn before_the_lease_of_a_dead_node_ends_its_calls_are_requested_only_once() {
    assert_subquadratic("a crash with retrying engines", 1_000, |calls| {
        let mut cluster = MeasuredCluster::new(3, 2, calls as u64);
        let receipts = cluster.check_out(1, calls, &[0, 1]);
        cluster.cut_power(0);
        cluster.reset_measurements();
        assert_eq!(cluster.move_calls(&[2, 3], &receipts, 14_000), 0, "calls were lost");
        let CostMeter { hand_overs, reclaims, .. } = cluster.hooks;
        assert!(hand_overs < calls / 4 + 200, "{hand_overs} hand-overs asked of a dead node");
        assert!(reclaims < 2 * calls, "{reclaims} reclaims for {calls} calls");
        cluster.cost()
    });
}

/// A live node hands its calls over. The ledger forgets these moves when the old receipts have
/// expired.
#[test]
#[ignore = "computes for long: make system-test"]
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
            cluster.ledger().forwarding_records().count(),
            0,
            "the ledger has forgotten all moves"
        );
        cluster.cost()
    });
}

/// A node can reach the leader, but not the other nodes. So it can't hand its calls over, and the
/// node that gets them substitutes free units of its own.
#[test]
#[ignore = "computes for long: make system-test"]
fn the_cost_of_substituted_calls_grows_with_their_number() {
    assert_subquadratic("unanswered hand-overs", 1_000, |calls| {
        let mut cluster = MeasuredCluster::new(2, 1, 4 * calls as u64);
        let receipts = cluster.check_out(1, calls, &[0]);
        cluster.hosts[0].link = MachineLink::OnlyToLeader;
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

/// An item of a request must not make the grantor check the headroom (spare free units) of all features.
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
/// use. The grantor must not search all these pools for free units with each item.
#[test]
fn a_renewal_costs_the_same_while_many_pools_have_lost_their_units() {
    let ratio = ratio_of_renewals([false, true].map(|is_overdrawn| {
        const FEATURES: usize = 500;
        let mut cluster = MeasuredCluster::new(1, FEATURES, 100);
        let receipts: Vec<Vec<u8>> =
            (0..FEATURES).flat_map(|feature| cluster.check_out(1, 1, &[feature])).collect();
        if is_overdrawn {
            cluster.rename_sets("other");
        }
        cluster.advance(2_000);
        (cluster, receipts)
    }));
    println!("renewals while 500 pools are overdrawn: {ratio:.1} times as much as otherwise");
    assert!(ratio < 3.0, "renewals cost {ratio:.1} times as much while pools are overdrawn");
}

/// The ledger refuses an operation of more than 512 actions. A grantor takes such a refusal for the end
/// of its lease: it would drop its running checkouts, and all its units would freeze.
#[test]
fn a_grantor_returns_units_of_more_pools_than_fit_into_one_operation() {
    const FEATURES: usize = 600;
    let mut cluster = MeasuredCluster::new(2, FEATURES, 10);
    let running = cluster.check_out(1, 1, &[0]);
    for feature in 1..FEATURES {
        for receipt in cluster.check_out(1, 6, &[feature]) {
            cluster.send(1, checkin(&receipt), 1);
        }
    }
    let epoch_of = |cluster: &mut MeasuredCluster| {
        cluster.with_grantor(1, |grantor, _| grantor.status().epoch.unwrap())
    };
    let epoch = epoch_of(&mut cluster);
    cluster.hooks.max_operation_actions = 0;
    for _ in 0..30 {
        cluster.advance(1_000);
        assert_eq!(cluster.renew(1, &running), 1);
    }
    assert_eq!(epoch_of(&mut cluster), epoch, "the grantor has lost its lease");
    let actions = cluster.hooks.max_operation_actions;
    assert!((401..=512).contains(&actions), "{actions} actions at once");
    let totals = cluster.ledger().all_pool_totals();
    let max_live_units = totals.values().map(|total| total.live.get()).max();
    assert!(
        max_live_units <= Some(4),
        "{max_live_units:?} units of a feature are kept by a node that uses one"
    );
}

/// A million calls renew on one core, even if it has no instructions for SHA-256.
pub(crate) const RENEWAL_US_MAX: f64 = 10.0;

/// The size of the large cluster, and how often each of its costs is measured.
const NODES: u64 = 100;
const FEATURES: usize = 1_000;
const ROUNDS: u32 = 50;

/// The costs of a large cluster in a release build. `make bench T=takeover` records them.
#[test]
#[ignore = "measures a release build: make bench T=takeover"]
fn measure_a_large_cluster() {
    let mut cluster = MeasuredCluster::new(NODES, FEATURES, 1_000);
    let mut receipts = Vec::new();
    for node in 1..=NODES {
        for feature in 0..FEATURES {
            receipts.extend(cluster.check_out(node, 1, &[feature]));
        }
    }
    let allocations = cluster.ledger().allocations().count();
    println!("scale: {NODES} nodes, {FEATURES} pools, {allocations} allocations");

    // First, the grantors draw headroom for all features: 32 with each heartbeat.
    for _ in 0..3 {
        cluster.advance(12_000);
        for (node, node_receipts) in (1..).zip(receipts.chunks(FEATURES)) {
            assert_eq!(cluster.renew(node, node_receipts), FEATURES);
        }
    }
    let mut costs = CostLimits::default();
    measure_grantor(&mut cluster, &receipts[..FEATURES], &mut costs);
    measure_ledger(&cluster, &mut costs);

    cluster.reset_measurements();
    for feature in 0..ROUNDS as usize {
        assert_eq!(cluster.check_out(1, 20, &[feature]).len(), 20);
    }
    let checkout = cluster.hooks.grantor_cost[&NodeId(1)] / 1_000;
    // 10,000 new calls a second fit on one core, even if the node must draw all their units.
    costs.record("a checkout with its share of draws, grantor", checkout, 100.0);
    assert!(costs.over_limit.is_empty(), "{}", costs.over_limit.join("\n"));
}

fn measure_grantor(
    cluster: &mut MeasuredCluster,
    node_receipts: &[Vec<u8>],
    costs: &mut CostLimits,
) {
    cluster.reset_measurements();
    cluster.advance(5_000);
    let heartbeats = u32::try_from(5 * NODES).unwrap();
    costs.record(
        "a heartbeat with its report and view, leader",
        cluster.hooks.ledger_cost / heartbeats,
        // With 100 nodes, that is 2 % of a core.
        200.0,
    );

    for (label, is_overdrawn) in
        [("a renewal, grantor", false), ("the same while all pools are overdrawn", true)]
    {
        if is_overdrawn {
            cluster.rename_sets("other");
            cluster.advance(2_000);
        }
        // The lowest of three measurements counts, because other programs use the same core.
        let cost = (0..3).map(|_| cost_of_renewals(cluster, node_receipts, ROUNDS)).min().unwrap();
        costs.record(label, cost / (ROUNDS * 1_000), RENEWAL_US_MAX);
        if is_overdrawn {
            cluster.rename_sets("set");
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
    let cost = cpu_time_of(|| drop(replica.apply(Moment(0), &heartbeats)));
    costs.record(
        "a heartbeat in an entry of all nodes",
        cost / u32::try_from(NODES).unwrap(),
        20.0,
    );

    let NodeView { newest_epoch: epoch, operation, .. } = replica.ledger.view(NodeId(1));
    let mut draw_cost = Duration::ZERO;
    let mut view_cost = Duration::ZERO;
    for (pool, operation) in (0..ROUNDS).zip(operation + 1..) {
        let since = replica.ledger.version();
        let actions = vec![AllocationAction::Draw { pool: PoolId(pool), units: Units::ONE }];
        let draw = [Command::Operate { node: NodeId(1), epoch, operation, actions }];
        draw_cost += cpu_time_of(|| drop(replica.apply(Moment(0), &draw)));
        view_cost += cpu_time_of(|| {
            assert_eq!(replica.ledger.view_since(NodeId(1), since).allocations.len(), 1)
        });
    }
    costs.record("a draw", draw_cost / ROUNDS, 20.0);
    costs.record("the view after it", view_cost / ROUNDS, 20.0);
}

/// A node with many calls of two features dies.
#[test]
#[ignore = "measures a release build: make bench T=takeover"]
fn measure_large_takeovers() {
    for calls in [10_000, 30_000, 60_000, 100_000] {
        let cluster = run_takeover(calls);
        let grantor = cluster.hooks.grantor_cost[&NodeId(2)];
        println!(
            "scale: a takeover of {calls:>7} calls: grantor {:>6.2} s, ledger and allocator {:>6.2} s",
            grantor.as_secs_f64(),
            cluster.hooks.ledger_cost.as_secs_f64()
        );
        assert!(grantor < Duration::from_secs(3), "{grantor:?} for {calls} calls");
    }
}

/// Collects the costs that are above their limits, so that one failure does not hide the other
/// figures.
#[derive(Default)]
struct CostLimits {
    over_limit: Vec<String>,
}

impl CostLimits {
    /// Prints the cost of one such step, and compares it with `max_us` microseconds.
    fn record(&mut self, label: &str, cost: Duration, max_us: f64) {
        let us = cost.as_secs_f64() * 1e6;
        println!("scale: {label:<50} {us:>8.2} µs");
        if us > max_us {
            self.over_limit.push(format!("{label} costs {us:.1} µs, expected {max_us} at most"));
        }
    }
}
