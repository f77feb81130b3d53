//! Microbenchmarks: the CPU time of the state machines at several sizes. `make bench` runs the
//! ignored tests in a release build, and copies their tables into `docs/internals/results/bench.txt`. A test
//! fails if a cost is above its limit.
//!
//! They run on `MeasuredCluster`. Where only the leader's side of a hundred nodes counts, most of them
//! are *idle members*: they have a lease and units in the ledger, but no grantor.

use std::ops::RangeInclusive;
use std::time::Duration;

use leasehold_grantor::Grantor;
use leasehold_grantor::message::{CheckoutItem, EngineUsage};
use leasehold_leader::allocator::message::HeartbeatRequest;
use leasehold_ledger::command::{Command, CommandOutcome};
use leasehold_ledger::id::{ClientId, NodeId, PoolId};
use leasehold_ledger::testing::fixture;
use leasehold_ledger::time::{Moment, Now, Timings};
use leasehold_ledger::usage::{CounterValues, Segment, UsageCounter, UsageCounts};
use leasehold_ledger::{HomeSetting, NodeView, Placement, Replica, SetState};
use leasehold_machines::LeaderRequest;
use leasehold_machines::commands::{parse, place_command, production_set};
use leasehold_messages::{
    AllocationRequest, FeatureUnits, GrantorReport, LedgerOperation, PoolUse,
};
use leasehold_types::entitlement::{LicenseSet, SetKind};
use leasehold_types::limits::ACTIONS_PER_OPERATION_MAX;

use crate::cost_table::{CostTable, kilobytes};
use crate::measured_cluster::{
    MeasuredCluster, checkout_item, cpu_time_of, feature_id, floating_sets, with_autonomy,
};
use crate::scale::{RENEWAL_US_MAX, run_takeover};

/// The lifetime of checkouts. It is so long that none ends during a measurement.
const TTL_MS: u64 = 3_600_000;
/// One such step a second for each of 100 nodes takes 1 % of a core.
const LEADER_STEP_US_MAX: f64 = 100.0;
/// Usage may delay a caller's draw for as long as the grantor's longest step delays a checkout.
const SEGMENT_US_MAX: f64 = 10_000.0;

/// A flood of waiting requests for different numbers of units must not slow down other engines. If it
/// did, it could end their running calls.
#[test]
fn thousands_of_different_queue_keys_do_not_slow_the_grantor() {
    let units = 20_000;
    let mut cluster = MeasuredCluster::new(1, 2, units);
    let mut tickets = cluster.new_tickets(20_000);
    let mut item_for = |client, feature, units| {
        let lines = vec![FeatureUnits { feature: feature_id(feature), units }];
        let item = checkout_item(tickets.next().unwrap(), &[], 60_000);
        CheckoutItem { client: ClientId(client), lines, ..item }
    };
    let all_units = item_for(1, 0, units);
    let waiting: Vec<_> =
        (1..=5_000).flat_map(|units| [item_for(2, 0, units), item_for(3, 0, units)]).collect();
    let other_feature: Vec<_> = (0..2_000).map(|_| item_for(1, 1, 1)).collect();
    cluster.with_grantor(1, |grantor, now| grantor.handle_checkout(now, all_units, 0));
    cluster.run_until_idle();
    let cost = cluster.step_cost(|grantor, now| {
        waiting.into_iter().for_each(|item| grantor.handle_checkout(now, item, 0));
        for item in other_feature {
            grantor.handle_checkin(now, ClientId::ANYONE, b"", &EngineUsage::default(), 0);
            grantor.handle_checkout(now, item, 0);
        }
    });
    // If each request searches the whole queue, this takes 20 s.
    assert!(cost < Duration::from_secs(1), "{cost:?}");
}

#[test]
#[ignore = "measures a release build: make bench"]
fn cost_of_heartbeats_with_and_without_an_active_backup_set() {
    let header = "| µs of CPU | 3 nodes, 10 pools | 10, 100 | 100, 1,000".to_owned();
    let mut table = CostTable::new("by sites", header);
    for (nodes, pools) in [(3, 10), (10, 100), (100, 1_000)] {
        let mut cluster = with_long_checkouts(0, floating_sets("set", 0..pools, 10_000));
        cluster.add_idle_members(1..=nodes);
        let entry_us = |replica: &mut Replica| {
            let entries =
                || cpu_time_of(|| (0..20).for_each(|_| advance_ledger_clock(replica, 50)));
            median_us(21, entries) / 20.0
        };
        table.add("entry of heartbeats, no outage", Some(20.0), entry_us(&mut cluster.replica));
        cluster.keep_backup_set_active();
        let label = "entry of heartbeats, a backup set is active";
        table.add(label, Some(20.0), entry_us(&mut cluster.replica));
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
        let mut sets = with_autonomy("east", floating_sets("home", 0..pools, 1_000));
        sets.extend(floating_sets("set", pools..2 * pools, 1_000));
        let mut cluster = with_long_checkouts(1, sets);
        let [home_receipts, floating_receipts] = [0..pools, pools..2 * pools].map(|features| {
            features.flat_map(|feature| cluster.check_out(1, 10, &[feature])).collect::<Vec<_>>()
        });
        let renewals = floating_receipts.len() as f64;
        let renewal = median_us(21, || cluster.renewal_cost(&floating_receipts)) / renewals;

        let mut replica = cluster.replica.clone();
        let mut entry_cost = |command| cpu_time_of(|| drop(replica.apply(Moment(0), &[command])));
        let lease = cluster.ledger().lease(NodeId(1)).unwrap();
        let (epoch, first_seq) = (lease.epoch, lease.seq);
        let silent_ms = Timings::default().lease_ms;
        let freeze = |seq| Command::Freeze { node: NodeId(1), epoch, seq, silent_ms };
        let mut seq = first_seq;
        let heartbeat = median_us(201, || {
            seq += 1;
            entry_cost(fixture::heartbeat(1, epoch, seq))
        });
        table.add("entry of a heartbeat", Some(20.0), heartbeat);
        table.add(
            "entry that marks the node as isolated",
            None,
            as_micros(entry_cost(freeze(seq))),
        );
        let reconnection = entry_cost(fixture::heartbeat(1, epoch, seq + 1));
        table.add("entry when the node is back", None, as_micros(reconnection));

        assert_eq!(cluster.apply(&[freeze(first_seq)]), [CommandOutcome::Done]);
        cluster.advance(2 * Timings::default().heartbeat_ms);
        let renewal_after_freeze = as_micros(cluster.renewal_cost(&floating_receipts)) / renewals;
        cluster.renewal_cost(&home_receipts);
        table.add("renewal, at the grantor", None, renewal);
        table.add("renewal that replaces frozen units", None, renewal_after_freeze);
    }
    table.print_and_check();
}

/// Makes ten sites of three nodes. The reserve has the units of each site's pools, and the
/// allocator has to spread them evenly over the nodes at home. Returns the number of commands in
/// each log entry, and the CPU time of the allocator's longest tick.
fn preallocate_at_home_sites(pools: usize) -> (Vec<usize>, Duration) {
    let site = |number: usize| format!("site-{number}");
    let sets = (0..10).flat_map(|number| {
        let features = number * pools..(number + 1) * pools;
        with_autonomy(&site(number), floating_sets(&site(number), features, 300))
    });
    let sites = (0..30).map(|node| site(node / 3));
    let mut cluster = MeasuredCluster::start(sites, Timings::default(), sets.collect());
    let mut longest = Duration::ZERO;
    let mut idle_rounds = 0;
    while idle_rounds < 5 {
        let entries = cluster.hooks.preallocations.len();
        cluster.skip(1_000);
        longest = longest.max(cluster.leader_tick_cost());
        cluster.tick(0);
        idle_rounds =
            if cluster.hooks.preallocations.len() == entries { idle_rounds + 1 } else { 0 };
    }
    assert_eq!(cluster.hooks.recalls, 0, "the allocator moves units that are spread evenly");
    let allocated_units: Vec<u64> = (1..=30)
        .flat_map(|node| cluster.ledger().view(NodeId(node)).allocations)
        .map(|allocation| allocation.units.get())
        .collect();
    assert_eq!(allocated_units, vec![100; 30 * pools], "units for each node and pool");
    (cluster.hooks.preallocations.clone(), longest)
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
        let mut cluster = with_long_checkouts(1, floating_sets("set", 0..pools, 10_000));
        let receipts: Vec<_> =
            (0..pools).flat_map(|feature| cluster.check_out(1, 1, &[feature])).collect();
        cluster.add_idle_members(2..=nodes);
        let renewal = median_us(21, || cluster.renewal_cost(&receipts)) / receipts.len() as f64;
        table.add("renewal, at the grantor", Some(RENEWAL_US_MAX), renewal);
        let checkout = median_us(21, || cluster.checkout_cost(64, &mut Vec::new())) / 64.0;
        table.add("checkout, at the grantor", None, checkout);
        let heartbeat = median_us(21, || cluster.heartbeat_cost());
        table.add("heartbeat, at the leader", Some(LEADER_STEP_US_MAX), heartbeat);
        let pool_ids: Vec<PoolId> = cluster.ledger().pools().keys().copied().collect();
        let mut next_pool = pool_ids.iter().cycle();
        let draw = median_us(201, || cluster.draw_cost(*next_pool.next().unwrap()));
        table.add("draw, at the leader", Some(LEADER_STEP_US_MAX), draw);
        let view = median_us(201, || {
            let synced_version = cluster.with_grantor(1, |grantor, _| grantor.synced_version());
            fixture::draw_allocation(&mut cluster.replica.ledger, 2, *next_pool.next().unwrap(), 1);
            let mut view = NodeView::default();
            let reading =
                cpu_time_of(|| view = cluster.ledger().view_since(NodeId(1), synced_version));
            reading + cluster.call_cost(|grantor, now| grantor.on_view(now, &view))
        });
        let tick = median_us(201, || {
            cluster.skip(100);
            let cost = cluster.leader_tick_cost();
            cluster.run_until_idle();
            cost
        });
        table.add("tick of the leader", None, tick);
        table.add("view of an entry, at each node", Some(20.0), view);
        table.add(
            "tick of a grantor",
            None,
            median_us(201, || cluster.call_cost(Grantor::on_tick)),
        );
        let snapshot = median_us(11, || {
            let mut copy = None;
            cpu_time_of(|| copy = Some(cluster.ledger().clone()))
        });
        table.add("snapshot: copied while nothing is applied", None, snapshot);
    }
    table.print_and_check();
}

#[test]
#[ignore = "measures a release build: make bench"]
fn cost_of_requests_by_number_of_outstanding_checkouts() {
    let header = "| µs of the grantor's CPU | 100 outstanding | 10,000 | 1,000,000".to_owned();
    let mut table = CostTable::new("by checkouts", header);
    for outstanding in [100, 10_000, 1_000_000] {
        let mut cluster = with_long_checkouts(1, floating_sets("set", 0..1, 2_000_000));
        let receipts = cluster.check_out(1, outstanding, &[0]);
        let sample: Vec<Vec<u8>> =
            receipts.iter().step_by(outstanding.div_ceil(5_000)).cloned().collect();
        let renewal = median_us(21, || cluster.renewal_cost(&sample)) / sample.len() as f64;
        table.add("renewal", Some(RENEWAL_US_MAX), renewal);
        let mut granted = Vec::new();
        table.add(
            "checkout",
            None,
            median_us(21, || cluster.checkout_cost(512, &mut granted)) / 512.0,
        );
        let mut batches = granted.chunks(512);
        let checkin = median_us(21, || cluster.checkin_cost(batches.next().unwrap())) / 512.0;
        table.add("check-in", None, checkin);
        table.add("tick", None, median_us(201, || cluster.call_cost(Grantor::on_tick)));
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
    let mut cluster = with_long_checkouts(1, floating_sets("set", 0..1, 4_000_000));
    let mut receipts = Vec::new();
    let growing = max_duration(checkouts / 64, |_| cluster.checkout_cost(64, &mut receipts));
    let batch = |round: usize| &receipts[round * 640..][..64];
    let mut steps = vec![("checkouts, while the tables grow", growing)];
    steps.push(("renewals", max_duration(1_000, |round| cluster.renewal_cost(batch(round)))));
    steps.push(("check-ins", max_duration(1_000, |round| cluster.checkin_cost(batch(round)))));
    let mut next_position = Some(0);
    let page_reads = std::iter::from_fn(|| {
        let position = next_position?;
        Some(cluster.call_cost(|grantor, now| {
            next_position = grantor.read_checkout_page(now.steady, position).next
        }))
    });
    steps.push(("a page of `leasehold who`", page_reads.max().unwrap()));
    let (catalog, view) = (cluster.ledger().catalog(), cluster.ledger().view(NodeId(1)));
    let reading = cluster.call_cost(|grantor, now| {
        drop((grantor.status(), grantor.take_usage(), grantor.take_checked_in()));
        grantor.on_catalog(now, catalog);
        grantor.on_view(now, &view);
    });
    steps.push(("status, usage, and a view of the ledger", reading));
    let heartbeat = max_duration(10, |_| {
        cluster.skip(1_000);
        cluster.step_cost(Grantor::on_tick)
    });
    steps.push(("tick with a heartbeat", heartbeat));
    cluster.skip(2 * TTL_MS);
    let expiry = max_duration(250, |_| cluster.call_cost(Grantor::on_tick));
    steps.push(("tick after a pause in which all expired", expiry));
    let mut discarded = None;
    let lease_end = cluster.call_cost(|grantor, now| {
        grantor.on_view(now, &NodeView { version: u64::MAX, live: false, ..view });
        discarded = grantor.take_discarded();
    });
    steps.push(("end of the node's lease", lease_end));
    assert!(discarded.is_some(), "the lease has not ended");
    steps
}

/// A hundred nodes have used all features. Each adds its usage to the ledger's totals.
#[test]
#[ignore = "measures a release build: make bench"]
fn cost_of_usage_by_number_of_features() {
    let header = "| 100 nodes, features in use | 20 | 200 | 1,000".to_owned();
    let mut table = CostTable::new("by features used", header);
    for features in [20, 200, 1_000] {
        let mut replica = MeasuredCluster::new(0, features, 1_000).replica.clone();
        (1..=100)
            .for_each(|node| fixture::apply_ok(&mut replica.ledger, &fixture::admit(node, "east")));
        let mut counted = UsageCounts::default();
        for feature in 0..features {
            let mut counts = CounterValues::single(UsageCounter::Checkouts, 90);
            counts.increment(UsageCounter::UnitMilliseconds, 2_700_000);
            counts.increment(UsageCounter::Recognitions, 800);
            counted.add(&feature_id(feature), SetKind::Production, &counts);
        }
        let kb_before = kilobytes(&replica.ledger);
        let series = replica.ledger.usage().totals.series;
        let mut nodes = (1..=100).map(NodeId);
        let mut log_kb = 0.0;
        let segment_us = median_us(100, || {
            let segment =
                Segment { series, number: 1, counted: counted.clone(), ..Segment::default() };
            let aggregate = Command::AggregateUsage { node: nodes.next().unwrap(), segment };
            log_kb = kilobytes(&aggregate);
            cpu_time_of(|| {
                assert_eq!(replica.apply(Moment(0), &[aggregate]), [CommandOutcome::Done])
            })
        });
        table.add("µs of CPU to add a segment", Some(SEGMENT_US_MAX), segment_us);
        table.add("kB of the log for a segment", Some(64.0), log_kb);
        table.add("kB that the ledger stores", Some(800.0), kilobytes(&replica.ledger) - kb_before);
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
        let cluster = run_takeover(calls);
        let at_grantor = cluster.hooks.grantor_cost[&NodeId(2)];
        table.add("takeover, at the grantor that takes over", Some(3.0), at_grantor.as_secs_f64());
        table.add("takeover, with the ledger", None, cluster.cost().as_secs_f64());
    }
    table.print_and_check();
}

/// The costs of single steps: at the grantor of node 1, and at the leader.
impl MeasuredCluster {
    /// Only this call of the grantor, without the tick and the responses that follow it.
    fn call_cost(&mut self, work: impl FnOnce(&mut Grantor, Now)) -> Duration {
        self.with_grantor(1, |grantor, now| cpu_time_of(|| work(grantor, now)))
    }

    /// A call of the grantor, with all that follows it there.
    fn step_cost(&mut self, work: impl FnOnce(&mut Grantor, Now)) -> Duration {
        self.cost_at(1, |cluster| {
            cluster.with_grantor(1, work);
            cluster.run_until_idle();
        })
    }

    fn checkout_cost(&mut self, count: usize, receipts: &mut Vec<Vec<u8>>) -> Duration {
        self.cost_at(1, |cluster| receipts.extend(cluster.check_out(1, count, &[0])))
    }

    fn renewal_cost(&mut self, receipts: &[Vec<u8>]) -> Duration {
        self.cost_at(1, |cluster| assert_eq!(cluster.renew(1, receipts), receipts.len()))
    }

    fn checkin_cost(&mut self, receipts: &[Vec<u8>]) -> Duration {
        let usage = EngineUsage::default();
        self.step_cost(|grantor, now| {
            receipts.iter().for_each(|receipt| {
                grantor.handle_checkin(now, ClientId::ANYONE, receipt, &usage, 0)
            });
        })
    }

    fn leader_tick_cost(&mut self) -> Duration {
        let before = self.hooks.ledger_cost;
        self.at_leader(|allocator, now, replica| allocator.on_tick(now, replica));
        self.hooks.ledger_cost - before
    }

    /// What the leader and the ledger spend on requests that arrive together.
    fn leader_cost(&mut self, requests: Vec<LeaderRequest>) -> Duration {
        let before = self.hooks.ledger_cost;
        self.at_leader(|allocator, now, replica| {
            requests.into_iter().for_each(|request| request.deliver(allocator, now, replica, 0));
        });
        self.run_until_idle();
        self.hooks.ledger_cost - before
    }

    /// One idle member's heartbeat, if those of all share a log entry.
    fn heartbeat_cost(&mut self) -> Duration {
        self.skip(1_000);
        self.step_cost(Grantor::on_tick);
        let ledger = self.ledger();
        let idle_members = ledger.leases().filter(|(node, _)| *node != NodeId(1));
        let heartbeats = idle_members.map(|(node, lease)| {
            let pools = ledger.pools().keys().map(|pool| (*pool, PoolUse { in_use: 1, free: 1 }));
            LeaderRequest::Heartbeat(Box::new(HeartbeatRequest {
                node,
                epoch: lease.epoch,
                seq: lease.seq + 1,
                last_answered_seq: lease.seq,
                since: ledger.version(),
                applied: Some(ledger.checkpoint()),
                report: GrantorReport { pools: pools.collect(), ..GrantorReport::default() },
            }))
        });
        let heartbeats: Vec<_> = heartbeats.collect();
        let count = u32::try_from(heartbeats.len()).unwrap();
        self.leader_cost(heartbeats) / count
    }

    /// Node 2 asks for one unit.
    fn draw_cost(&mut self, pool: PoolId) -> Duration {
        let node = NodeId(2);
        let lease = self.ledger().lease(node).unwrap();
        let request = AllocationRequest {
            pools: vec![pool],
            needed_units: 1,
            headroom_units: 0,
            waited_ms: 0,
        };
        let operation = LedgerOperation {
            epoch: lease.epoch,
            number: lease.operation + 1,
            since: self.ledger().version(),
            actions: Vec::new(),
            requests: vec![request],
        };
        self.leader_cost(vec![LeaderRequest::Operate { node, operation }])
    }

    /// Each gets a lease, and two units of every pool.
    fn add_idle_members(&mut self, nodes: RangeInclusive<u64>) {
        let draws: Vec<_> =
            self.ledger().pools().keys().map(|pool| fixture::draw(*pool, 2)).collect();
        for node in nodes {
            self.apply(&[fixture::admit(node, "east"), fixture::open(node, 1, Default::default())]);
            let epoch = fixture::newest_epoch(self.ledger(), node);
            for (number, draws) in (1..).zip(draws.chunks(ACTIONS_PER_OPERATION_MAX)) {
                self.apply(&[fixture::operate(node, epoch, number, draws)]);
            }
        }
        self.run_until_idle();
    }

    /// Gives every set a home site that was down and is healthy again, while nodes elsewhere still
    /// hold units of each pool. The backup set stays active until these units are back.
    fn keep_backup_set_active(&mut self) {
        let (home, home_node) = ("north", 100_000);
        let sets = self.ledger().entitled_sets().to_vec();
        let spare = fixture::backup_for(home, production_set("spare", [(feature_id(0), 10_000)]));
        self.install([&sets[..], &[spare]].concat());
        let ledger = &mut self.replica.ledger;
        fixture::apply_ok(ledger, &fixture::admit(home_node, home));
        for set in sets {
            let placement =
                Placement { home: Some(HomeSetting::At(parse(home))), ..Placement::default() };
            fixture::apply_ok(ledger, &place_command(ledger, set.name.as_str(), placement));
        }
        // The only node of the home site loses its lease, which activates the backup set.
        fixture::open_next_lease(ledger, home_node, 1);
        fixture::freeze(ledger, home_node);
        fixture::advance_clock(ledger, 60_000);
        // The node returns, and stays healthy for a checkout's lifetime. That ends the outage.
        fixture::open_next_lease(ledger, home_node, 1);
        (0..=TTL_MS / 60_000).for_each(|_| fixture::advance_clock(ledger, 60_000));
        assert_eq!(ledger.sets().get(&parse("spare")).unwrap().state, SetState::Active);
        assert!(ledger.sites().all(|(_, site)| site.outage.is_none()));
    }
}

fn with_long_checkouts(nodes: u64, sets: Vec<LicenseSet>) -> MeasuredCluster {
    MeasuredCluster::with_sets(
        nodes,
        Timings { checkout_ttl_ms: TTL_MS, ..Timings::default() },
        sets,
    )
}

fn advance_ledger_clock(replica: &mut Replica, elapsed_ms: u64) {
    replica
        .apply(Moment(0), &[Command::Heartbeat { heartbeats: Vec::new(), wall_ms: 0, elapsed_ms }]);
}

/// The median of several measurements, because other programs use the same core and its caches.
fn median_us(tries: usize, mut measure: impl FnMut() -> Duration) -> f64 {
    let mut samples: Vec<Duration> = (0..tries).map(|_| measure()).collect();
    samples.sort_unstable();
    as_micros(samples[tries / 2])
}

fn max_duration(times: usize, step: impl FnMut(usize) -> Duration) -> Duration {
    (0..times).map(step).max().unwrap()
}

fn as_micros(elapsed: Duration) -> f64 {
    elapsed.as_secs_f64() * 1e6
}
