//! A week in which the backup site serves calls without a leader. Leases and checkouts last 60 times as long as
//! usual, so that the week takes few steps.

use leasehold_ledger::command::Command;
use leasehold_ledger::time::Timings;
use leasehold_ledger::usage::UsageCounter;
use leasehold_ledger::usage::journal::Journal;
use leasehold_machines::commands::parse;
use leasehold_types::entitlement::SetKind;

use super::script::run_command;
use super::world::ScenarioWorld;

const HOURS: u64 = 7 * 24;
const HOUR_MS: u64 = 3_600_000;

#[test]
fn a_week_without_a_leader_loses_no_call_and_is_billed_exactly_as_one_activation() {
    let world = &mut ScenarioWorld::new();
    let timings = Timings {
        lease_ms: 600_000,
        heartbeat_ms: 60_000,
        checkout_ttl_ms: 1_800_000,
        ..Timings::default()
    };
    world.apply_operator_command(Command::SetTimings { after: 0, timings });
    play(world, "install main cpa=5 | spare covers=east cpa=5; node east1 east; node west1 west");
    play(
        world,
        "place main home=east autonomy=unlimited; place spare home=west autonomy=unlimited",
    );
    play(world, "wait 121s; crash east1; no-leader; wait 660s; timers 60s");
    let mut journal = Journal::new(world.cluster.machines[world.index_of("west1")].node, 0);

    // C1 lasts all week, and C2 and C3 last for an hour each time.
    play(world, "checkout C1 west1 cpa=1");
    for hour in 0..HOURS {
        play(world, "checkout C2..C3 west1 cpa=1; keep C1..C3 west1 600s");
        collect_usage(world, &mut journal);
        let interruption = match hour {
            50 => "crash west1; wait 9s; start west1; wait 1s",
            100 => "stop west1; wait 8900ms; start west1; wait 1s",
            _ => "wait 10s",
        };
        play(world, interruption);
        play(world, "keep C1..C3 west1 2990s; checkin C2..C3 west1");
    }
    play(world, "checkin C1 west1; timers 1ms; start east1; leader; wait 7200s");
    collect_usage(world, &mut journal);
    journal.seal();
    for segment in journal.sealed().cloned() {
        world.apply_operator_command(Command::AggregateUsage { node: journal.node(), segment });
    }

    let ledger = world.cluster.ledger();
    let billed = ledger.usage().totals.counted.get(&parse("cpa"), SetKind::Backup);
    assert_eq!(billed.get(UsageCounter::Checkouts), 1 + 2 * HOURS);
    assert_eq!(billed.get(UsageCounter::UnitMilliseconds), 3 * HOURS * HOUR_MS);
    let episodes: Vec<_> = ledger.episodes().collect();
    let [episode] = episodes[..] else { panic!("not one activation: {episodes:?}") };
    assert!(episode.ended_ms.is_some(), "the set is still active");
    assert_eq!(episode.active_ms(ledger.clock_ms()) / HOUR_MS / 24, 7);
    assert_eq!(episode.peak.values().map(|units| units.get()).sum::<u64>(), 3);
}

/// Runs commands, each of which must succeed.
fn play(world: &mut ScenarioWorld, commands: &str) {
    for command in commands.split(';') {
        run_command(world, &command.split_whitespace().collect::<Vec<_>>()).unwrap();
        for line in world.output.drain(..) {
            assert!(line.contains(", valid ") || line.ends_with("accepted"), "{command}: {line}");
        }
    }
}

fn collect_usage(world: &mut ScenarioWorld, journal: &mut Journal) {
    let usage = world.at_node("west1", |grantor, _| grantor.take_usage());
    journal.add_usage(world.cluster.ledger().usage().totals.series, None, &usage);
}
