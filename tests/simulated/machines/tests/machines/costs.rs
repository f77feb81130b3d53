//! Microbenchmarks: the CPU time of the state machines at several sizes. `make bench` runs the
//! ignored tests in a release build, and copies their tables into `docs/internals/results/bench.txt`. A test
//! fails if a cost is above its limit.

mod world;

use std::time::Duration;

use leasehold_grantor::Grantor;
use leasehold_grantor::message::{CheckoutItem, EngineUsage};
use leasehold_leader::allocator::Allocator;
use leasehold_ledger::NodeView;
use leasehold_ledger::command::{Command, CommandOutcome};
use leasehold_ledger::id::{ClientId, ClusterId, Epoch, NodeId, PoolId};
use leasehold_ledger::time::Timings;
use leasehold_ledger::usage::{CounterValues, Segment, UsageCounter, UsageCounts};
use leasehold_messages::{FeatureUnits, PoolUse};
use leasehold_types::entitlement::SetKind;

use crate::cluster::thread_cpu_time;
use crate::cost_table::{CostTable, kilobytes};
use crate::scale::RENEWAL_US_MAX;

use world::{
    CostWorld, FIRST_NODE, MeasuredLeader, SECOND_NODE, as_micros, feature_id, homed_entitlement,
    median_us, now,
};

const CLUSTER: ClusterId = ClusterId([7; 16]);
/// How many renewals an engine sends in one request.
const RENEWAL_BATCH_SIZE: usize = 512;
/// The lifetime of checkouts. It is so long that none ends during a measurement.
const TTL_MS: u64 = 3_600_000;
/// One such step a second for each of 100 nodes takes 1 % of a core.
const LEADER_STEP_US_MAX: f64 = 100.0;
/// Usage may delay a caller's draw for as long as the grantor's longest step delays a checkout.
const SEGMENT_US_MAX: f64 = 10_000.0;

/// Regression: with 10,000 waiting requests for different numbers of units, the grantor took 7 ms
/// to reject an invalid receipt, and 1.4 ms for the checkout of another engine. A flood of such
/// requests ended running calls.
#[test]
fn thousands_of_different_queue_keys_do_not_slow_the_grantor() {
    let node = NodeId(1);
    let units = 20_000;
    let mut world = CostWorld::new(1, 1, 2, units);
    let mut item_for = |client, units| {
        let lines = vec![FeatureUnits { feature: feature_id(0), units }];
        CheckoutItem { client: ClientId(client), lines, ..world.checkout_item(&[0]) }
    };
    let all_units = item_for(1, units);
    let waiting: Vec<_> =
        (1..=5_000).flat_map(|units| [item_for(2, units), item_for(3, units)]).collect();
    let other_feature: Vec<_> = (0..2_000).map(|_| world.checkout_item(&[1])).collect();
    world.time_grantor(node, |grantor, now| grantor.handle_checkout(now, all_units, 0));
    world.run_until_idle();
    let mut cost = world.time_grantor(node, |grantor, now| {
        waiting.into_iter().for_each(|item| grantor.handle_checkout(now, item, 0));
    });
    cost += world.time_grantor(node, |grantor, now| {
        for item in other_feature {
            grantor.handle_checkin(now, ClientId::ANYONE, b"", &EngineUsage::default(), 0);
            grantor.handle_checkout(now, item, 0);
        }
    });
    cost += world.run_until_idle();
    // With the regression, this takes 20 s.
    assert!(cost < Duration::from_secs(1), "{cost:?}");
}

#[test]
#[ignore = "measures a release build: make bench"]
fn cost_of_heartbeats_with_and_without_an_active_backup_set() {
    let header = "| µs of CPU | 3 nodes, 10 pools | 10, 100 | 100, 1,000".to_owned();
    let mut table = CostTable::new("by sites", header);
    for (nodes, pools) in [(3, 10), (10, 100), (100, 1_000)] {
        let mut world = CostWorld::new(nodes, 0, pools, 10_000);
        world.draw_from_all_pools(1..=nodes);
        let heartbeats = |world: &mut CostWorld| {
            let started_at = thread_cpu_time();
            (0..20).for_each(|_| world.advance_ledger_clock(50));
            (thread_cpu_time() - started_at) / 20
        };
        table.add(
            "entry of heartbeats, no outage",
            Some(20.0),
            median_us(21, || heartbeats(&mut world)),
        );
        world.keep_backup_set_active(pools, 10_000);
        let label = "entry of heartbeats, a backup set is active";
        table.add(label, Some(20.0), median_us(21, || heartbeats(&mut world)));
    }
    table.print_and_check();
}

/// Half of the first node's pools have an autonomy, so it keeps their units when it is isolated.
/// The units of the other half freeze, and their checkouts need other units when the node is back.
#[test]
#[ignore = "measures a release build: make bench"]
fn cost_of_a_node_that_becomes_isolated_and_returns() {
    let header = "| µs of CPU, pools with and without an autonomy, each | 5 | 50 | 500".to_owned();
    let mut table = CostTable::new("by autonomy", header);
    for pools in [5, 50, 500] {
        let mut world =
            CostWorld::with_entitlement(3, 1, &homed_entitlement(&[Some(0), None], pools, 1_000));
        let mut check_out_each = |features: std::ops::Range<usize>| -> Vec<Vec<u8>> {
            features.flat_map(|feature| world.check_out(FIRST_NODE, 10, &[feature]).0).collect()
        };
        let home_receipts = check_out_each(0..pools);
        let floating_receipts = check_out_each(pools..2 * pools);
        let renewal = median_us(21, || world.renew(FIRST_NODE, &floating_receipts))
            / floating_receipts.len() as f64;
        let (epoch, mut seq) = world.lease_of(FIRST_NODE);
        table.add("entry of a heartbeat", Some(20.0), {
            median_us(201, || {
                seq += 1;
                world.heartbeat(FIRST_NODE, epoch, seq)
            })
        });
        let silent_ms = Timings::default().lease_ms;
        let started_at = thread_cpu_time();
        world.apply(Command::Freeze { node: FIRST_NODE, epoch, seq, silent_ms });
        table.add(
            "entry that marks the node as isolated",
            None,
            as_micros(thread_cpu_time() - started_at),
        );
        let reconnection = world.heartbeat(FIRST_NODE, epoch, seq + 1);
        table.add("entry when the node is back", None, as_micros(reconnection));
        world.now_ms += Timings::default().heartbeat_ms;
        world.time_grantor(FIRST_NODE, Grantor::on_tick);
        world.run_until_idle();
        let renewal_after_freeze =
            as_micros(world.renew(FIRST_NODE, &floating_receipts)) / floating_receipts.len() as f64;
        world.renew(FIRST_NODE, &home_receipts);
        table.add("renewal, at the grantor", None, renewal);
        table.add("renewal that replaces frozen units", None, renewal_after_freeze);
    }
    table.print_and_check();
}

/// Makes ten sites of three nodes. The reserve has the units of each site's pools, and the
/// allocator has to spread them evenly over the nodes at home. Returns the number of commands in
/// each log entry, and the CPU time of the allocator's longest tick.
fn preallocate_at_home_sites(pools: usize) -> (Vec<usize>, Duration) {
    let homes: Vec<Option<u64>> = (0..10).map(Some).collect();
    let mut world = CostWorld::with_entitlement(30, 0, &homed_entitlement(&homes, pools, 300));
    for node in 1..=30 {
        world.open_lease(NodeId(node), Epoch::default());
    }
    let allocator = Allocator::new(now(world.now_ms));
    let mut leader = MeasuredLeader { allocator, world: &mut world };
    let mut seq = 0;
    let mut entries = Vec::new();
    let mut longest = Duration::ZERO;
    let mut idle_rounds = 0;
    while idle_rounds < 5 {
        seq += 1;
        let ledger = leader.world.replica.ledger.clone();
        leader.heartbeat_with(seq, |node| {
            let allocations = ledger.view(node).allocations;
            let free = |units| PoolUse { in_use: 0, free: units };
            allocations
                .iter()
                .map(|allocation| (allocation.pool, free(allocation.units.get())))
                .collect()
        });
        leader.world.now_ms += 1_000;
        let started_at = thread_cpu_time();
        leader.allocator.on_tick(now(leader.world.now_ms), &leader.world.replica);
        longest = longest.max(thread_cpu_time() - started_at);
        let (proposed, recalls) = leader.run_until_idle();
        assert_eq!(recalls, 0, "the allocator moves units that are spread evenly");
        idle_rounds = if proposed.is_empty() { idle_rounds + 1 } else { 0 };
        entries.extend(proposed);
    }
    let ledger = &leader.world.replica.ledger;
    let allocated_units: Vec<u64> = (1..=30)
        .flat_map(|node| ledger.view(NodeId(node)).allocations)
        .map(|allocation| allocation.units.get())
        .collect();
    assert_eq!(allocated_units, vec![100; 30 * pools], "units for each node and pool");
    (entries, longest)
}

#[test]
fn the_units_of_a_thousand_pools_move_home_in_a_few_small_log_entries() {
    let (entries, _) = preallocate_at_home_sites(100);
    assert!(entries.len() <= 5 && entries.iter().all(|commands| *commands < 1_100), "{entries:?}");
}

#[test]
#[ignore = "measures a release build: make bench"]
fn cost_of_moving_all_units_to_their_home_sites() {
    let header = "| ten sites of three nodes, pools of each site | 10 | 100".to_owned();
    let mut table = CostTable::new("by homes", header);
    for pools in [10, 100] {
        let (entries, longest) = preallocate_at_home_sites(pools);
        table.add("entries until all units are at home", Some(10.0), entries.len() as f64);
        table.add("commands in these entries", None, entries.iter().sum::<usize>() as f64);
        table.add("ms of CPU of the leader's longest tick", Some(20.0), as_micros(longest) / 1e3);
    }
    table.print_and_check();
}

#[test]
#[ignore = "measures a release build: make bench"]
fn cost_of_each_step_by_number_of_nodes_and_pools() {
    let header = "| µs of CPU | 3 nodes, 10 pools | 10, 100 | 100, 1,000".to_owned();
    let mut table = CostTable::new("by size", header);
    for (nodes, pools) in [(3, 10), (10, 100), (100, 1_000)] {
        let mut world = CostWorld::new(nodes, 1, pools, 10_000);
        world.draw_from_all_pools(2..=nodes);
        let mut receipts = Vec::new();
        for feature in 0..pools {
            receipts.extend(world.check_out(FIRST_NODE, 1, &[feature]).0);
        }
        let renewals = receipts.len() as f64;
        table.add(
            "renewal, at the grantor",
            Some(RENEWAL_US_MAX),
            median_us(21, || world.renew(FIRST_NODE, &receipts)) / renewals,
        );
        table.add(
            "checkout, at the grantor",
            None,
            median_us(21, || world.check_out(FIRST_NODE, 64, &[0]).1) / 64.0,
        );
        let pool_ids: Vec<PoolId> = world.replica.ledger.pools().keys().copied().collect();
        let allocator = Allocator::new(now(world.now_ms));
        let mut leader = MeasuredLeader { allocator, world: &mut world };
        let mut seq = 1_000;
        table.add("heartbeat, at the leader", Some(LEADER_STEP_US_MAX), {
            median_us(21, || {
                seq += 1;
                leader.heartbeat(seq)
            })
        });
        let mut next_pool = pool_ids.iter().cycle();
        table.add(
            "draw, at the leader",
            Some(LEADER_STEP_US_MAX),
            median_us(201, || leader.draw(SECOND_NODE, *next_pool.next().unwrap())),
        );
        table.add("tick of the leader", None, median_us(201, || leader.tick()));
        table.add("view of an entry, at each node", Some(20.0), {
            median_us(201, || {
                leader.draw(SECOND_NODE, *next_pool.next().unwrap());
                let started_at = thread_cpu_time();
                let synced_version = leader.world.grantors[&FIRST_NODE].synced_version();
                let view = leader.world.replica.ledger.view_since(FIRST_NODE, synced_version);
                leader.world.time_grantor(FIRST_NODE, |grantor, now| grantor.on_view(now, &view));
                let elapsed = thread_cpu_time() - started_at;
                leader.world.run_until_idle();
                elapsed
            })
        });
        table.add(
            "tick of a grantor",
            None,
            median_us(201, || world.time_grantor(FIRST_NODE, Grantor::on_tick)),
        );
        table.add("snapshot: copied while nothing is applied", None, {
            median_us(11, || {
                let started_at = thread_cpu_time();
                let copy = world.replica.ledger.clone();
                let elapsed = thread_cpu_time() - started_at;
                drop(copy);
                elapsed
            })
        });
    }
    table.print_and_check();
}

#[test]
#[ignore = "measures a release build: make bench"]
fn cost_of_requests_by_number_of_outstanding_checkouts() {
    let header = "| µs of the grantor's CPU | 100 outstanding | 10,000 | 1,000,000".to_owned();
    let mut table = CostTable::new("by checkouts", header);
    for outstanding in [100, 10_000, 1_000_000] {
        let mut world = CostWorld::new(1, 1, 1, 2_000_000);
        let (receipts, _) = world.check_out(FIRST_NODE, outstanding, &[0]);
        let sample: Vec<Vec<u8>> =
            receipts.iter().step_by(outstanding.div_ceil(5_000)).cloned().collect();
        let renewals = sample.len() as f64;
        table.add(
            "renewal",
            Some(RENEWAL_US_MAX),
            median_us(21, || world.renew(FIRST_NODE, &sample)) / renewals,
        );
        let mut granted_batches = Vec::new();
        table.add("checkout", None, {
            median_us(21, || {
                let (receipts, elapsed) = world.check_out(FIRST_NODE, 512, &[0]);
                granted_batches.push(receipts);
                elapsed
            }) / 512.0
        });
        let mut granted_batches = granted_batches.into_iter();
        table.add("check-in", None, {
            median_us(21, || {
                let receipts = granted_batches.next().unwrap();
                let elapsed = world.time_grantor(FIRST_NODE, |grantor, now| {
                    let usage = EngineUsage::default();
                    receipts.iter().for_each(|receipt| {
                        grantor.handle_checkin(now, ClientId::ANYONE, receipt, &usage, 0)
                    });
                });
                let elapsed = elapsed + world.run_until_idle();
                world.answers.clear();
                elapsed
            }) / 512.0
        });
        table.add(
            "tick",
            None,
            median_us(201, || world.time_grantor(FIRST_NODE, Grantor::on_tick)),
        );
    }
    table.print_and_check();
}

/// Measures the worst-case pause: while the grantor takes a step, no engine gets a response. A step
/// that serves engines has 64 items.
#[test]
#[ignore = "measures a release build: make bench"]
fn longest_steps_of_the_grantor() {
    let header = "| ms of CPU of the grantor's longest step | 1,000,000 known requests | 2,000,000"
        .to_owned();
    let mut table = CostTable::new("by steps", header);
    for checkouts in [1_000_000, 2_000_000] {
        let runs: Vec<_> = (0..5).map(|_| longest_steps(checkouts)).collect();
        for (row, (name, _)) in runs[0].iter().enumerate() {
            let mut runs = runs.iter();
            table.add(name, Some(10.0), median_us(5, || runs.next().unwrap()[row].1) / 1_000.0);
        }
    }
    table.print_and_check();
}

/// Takes a grantor with this many checkouts through all its steps. Returns the longest step of each
/// kind.
fn longest_steps(checkouts: usize) -> Vec<(&'static str, Duration)> {
    let mut world = CostWorld::new(1, 1, 1, 4_000_000);
    let usage = EngineUsage::default();
    let mut receipts = Vec::new();
    let growing = max_duration(checkouts / 64, |_| {
        let (granted, elapsed) = world.check_out(FIRST_NODE, 64, &[0]);
        receipts.extend(granted);
        elapsed
    });
    let batch = |round: usize| &receipts[round * 640..][..64];
    let mut steps = vec![("checkouts, while the tables grow", growing)];
    steps.push(("renewals", max_duration(1_000, |round| world.renew(FIRST_NODE, batch(round)))));
    steps.push((
        "check-ins",
        max_duration(1_000, |round| {
            world.time_grantor(FIRST_NODE, |grantor, now| {
                batch(round).iter().for_each(|receipt| {
                    grantor.handle_checkin(now, ClientId::ANYONE, receipt, &usage, 0)
                });
            }) + world.run_until_idle()
        }),
    ));
    let mut next_position = Some(0);
    let page_reads = std::iter::from_fn(|| {
        let position = next_position?;
        Some(world.time_grantor(FIRST_NODE, |grantor, now| {
            next_position = grantor.read_checkout_page(now.steady, position).next
        }))
    });
    steps.push(("a page of `leasehold who`", page_reads.max().unwrap()));
    let catalog = world.replica.ledger.catalog();
    let view = world.replica.ledger.view(FIRST_NODE);
    steps.push((
        "status, usage, and a view of the ledger",
        world.time_grantor(FIRST_NODE, |grantor, now| {
            drop((grantor.status(), grantor.take_usage(), grantor.take_checked_in()));
            grantor.on_catalog(now, catalog);
            grantor.on_view(now, &view);
        }),
    ));
    steps.push((
        "tick with a heartbeat",
        max_duration(10, |_| {
            world.now_ms += 1_000;
            world.time_grantor(FIRST_NODE, Grantor::on_tick) + world.run_until_idle()
        }),
    ));
    world.now_ms += 2 * TTL_MS;
    steps.push((
        "tick after a pause in which all expired",
        max_duration(500, |_| world.time_grantor(FIRST_NODE, Grantor::on_tick)),
    ));
    let mut discarded = None;
    steps.push((
        "end of the node's lease",
        world.time_grantor(FIRST_NODE, |grantor, now| {
            grantor.on_view(now, &NodeView { version: u64::MAX, live: false, ..view });
            discarded = grantor.take_discarded();
        }),
    ));
    assert!(discarded.is_some(), "the lease has not ended");
    steps
}

fn max_duration(times: usize, step: impl FnMut(usize) -> Duration) -> Duration {
    (0..times).map(step).max().unwrap()
}

/// A hundred nodes have used all features. Each adds its usage to the ledger's totals.
#[test]
#[ignore = "measures a release build: make bench"]
fn cost_of_usage_by_number_of_features() {
    let header = "| 100 nodes, features in use | 20 | 200 | 1,000".to_owned();
    let mut table = CostTable::new("by features used", header);
    for features in [20, 200, 1_000] {
        let mut world = CostWorld::new(100, 0, features, 1_000);
        let mut counted = UsageCounts::default();
        for feature in 0..features {
            let mut counts = CounterValues::single(UsageCounter::Checkouts, 90);
            counts.increment(UsageCounter::UnitMilliseconds, 2_700_000);
            counts.increment(UsageCounter::Recognitions, 800);
            counted.add(&feature_id(feature), SetKind::Production, &counts);
        }
        let kb_before = kilobytes(&world.replica.ledger);
        let series = world.replica.ledger.usage().totals.series;
        let mut nodes = (1..=100).map(NodeId);
        let mut log_kb = 0.0;
        table.add("µs of CPU to add a segment", Some(SEGMENT_US_MAX), {
            median_us(100, || {
                let segment =
                    Segment { series, number: 1, counted: counted.clone(), ..Segment::default() };
                let aggregate = Command::AggregateUsage { node: nodes.next().unwrap(), segment };
                log_kb = kilobytes(&aggregate);
                let started_at = thread_cpu_time();
                assert_eq!(world.apply(aggregate), CommandOutcome::Done);
                thread_cpu_time() - started_at
            })
        });
        table.add("kB of the log for a segment", Some(64.0), log_kb);
        let stored_kb = kilobytes(&world.replica.ledger) - kb_before;
        table.add("kB that the ledger stores", Some(800.0), stored_kb);
    }
    table.print_and_check();
}

/// The first node dies and its lease ends. Then all its calls renew at the second node.
#[test]
#[ignore = "measures a release build: make bench"]
fn cost_of_a_takeover_by_number_of_calls() {
    let header = "| s of CPU, calls of two features | 100 calls | 10,000 | 100,000".to_owned();
    let mut table = CostTable::new("by calls", header);
    for calls in [100, 10_000, 100_000] {
        let mut world = CostWorld::new(2, 2, 2, calls as u64 + 1_000);
        let (receipts, _) = world.check_out(FIRST_NODE, calls, &[0, 1]);
        let epoch = world.grantors.remove(&FIRST_NODE).unwrap().status().epoch.unwrap();
        let (seq, _) = world.replica.applied_times.last_heartbeat(FIRST_NODE, epoch).unwrap();
        assert_eq!(
            world.apply(Command::Freeze { node: FIRST_NODE, epoch, seq, silent_ms: 0 }),
            CommandOutcome::Done
        );
        let view = world.replica.ledger.view(SECOND_NODE);
        world.time_grantor(SECOND_NODE, |grantor, now| grantor.on_view(now, &view));
        let started_at = thread_cpu_time();
        let at_grantor = world.renew(SECOND_NODE, &receipts);
        let total = thread_cpu_time() - started_at;
        table.add("takeover, at the grantor that takes over", Some(3.0), at_grantor.as_secs_f64());
        table.add("takeover, with the ledger", None, total.as_secs_f64());
    }
    table.print_and_check();
}
