//! Tests of the allocator: when it ends leases, what it commits, and how it answers nodes that need
//! units.

use std::collections::BTreeMap;

use super::due_commands::RAISE_LEVEL_AFTER_MS;
use super::message::{AllocatorEffect, HeartbeatRequest, OpenLeaseRequest};
use super::{Allocator, HEARTBEAT_BATCH_WINDOW_MS, TICK_INTERVAL_MS, TICK_PROPOSAL_TIMEOUT_MS};
use crate::grantor::message::{
    AllocationRequest, AllocationResult, GrantorReport, LedgerOperation, OpenLeaseOutcome,
    OpenLeaseResponse, OperationResponse, PeerResponse, PoolUse, Recall, ResponseTicket,
    UnitBreakdown, WallClockReport,
};
use crate::id::{Epoch, NodeId, PoolId};
use crate::ledger::command::{ActionOutcome, Command, CommandOutcome, Heartbeat, MemberChange};
use crate::ledger::event::EventKind;
use crate::ledger::tests::fixture::*;
use crate::ledger::{Checkpoint, Ledger, Level, Replica};
use crate::limits::WAIT_MS_MAX;
use crate::time::{Moment, Now, Timings};

#[test]
fn heartbeats_share_a_log_entry_and_are_acknowledged_once_it_is_applied() {
    let mut stage = AllocatorFixture::new(10);
    for node in 1..=2 {
        stage.heartbeat(node, 1, 0);
    }
    assert_eq!(stage.proposals(), [], "the steward waits for the third node");
    stage.advance(HEARTBEAT_BATCH_WINDOW_MS - 1);
    assert_eq!(stage.proposals(), []);
    stage.advance(1);
    let [(token, commands)] = stage.proposals().try_into().unwrap();
    let heartbeats = [1, 2].map(|node| Heartbeat {
        node: NodeId(node),
        epoch: stage.epoch(node),
        seq: 1,
        view_version: 0,
        applied: None,
    });
    let [Command::Heartbeat { heartbeats: gathered, wall_ms, .. }] = &commands[..] else {
        panic!("a beat")
    };
    assert_eq!((&gathered[..], *wall_ms), (&heartbeats[..], stage.now.wall_ms));
    assert_eq!(stage.responses, BTreeMap::new(), "nothing is acknowledged before it is applied");
    stage.commit(token, &commands);
    assert!(
        stage.responses.values().all(|it| matches!(it, PeerResponse::Heartbeat(it) if it.live))
    );
    assert_eq!(stage.responses.len(), 2);
}

#[test]
fn the_allocator_does_not_wait_after_the_heartbeat_of_the_last_node() {
    let mut stage = AllocatorFixture::new(10);
    for node in 1..=3 {
        assert_eq!(stage.proposals(), []);
        stage.heartbeat(node, 1, 0);
    }
    assert_eq!(stage.proposals().len(), 1);
}

#[test]
fn a_proposal_with_an_unknown_outcome_acknowledges_nothing() {
    let mut stage = AllocatorFixture::new(10);
    let heartbeat = stage.heartbeat(1, 1, 0);
    stage.advance(HEARTBEAT_BATCH_WINDOW_MS);
    let opening = stage.open(2);
    let operation = stage.operate(1, 1, 2, 0);
    for (token, _) in stage.proposals() {
        stage.allocator.on_proposed(stage.now, &stage.replica, token, None);
    }
    stage.run_effects();
    for ticket in [heartbeat, opening, operation] {
        assert_eq!(stage.responses[&ticket], PeerResponse::NoResponse);
    }
}

#[test]
fn heartbeats_of_a_node_that_receives_no_answers_are_not_committed() {
    let mut stage = AllocatorFixture::new(10);
    stage.committed_heartbeat(1, 1, 0);
    stage.committed_heartbeat(1, 2, 1);
    // From now on the node receives nothing: each heartbeat says that the first one was the last to
    // be answered.
    for seq in 3..=11 {
        stage.advance(1_000);
        stage.committed_heartbeat(1, seq, 1);
    }
    stage.advance(1_000);
    let ticket = stage.heartbeat(1, 12, 1);
    stage.advance(HEARTBEAT_BATCH_WINDOW_MS);
    assert!(stage.is_live_but_not_renewed(ticket));
    let seq = |stage: &AllocatorFixture| stage.replica.ledger.leases().next().unwrap().1.seq;
    assert_eq!(seq(&stage), 11);
    // The next heartbeat shows that the node has received that answer, so its lease goes on.
    stage.committed_heartbeat(1, 13, 12);
    assert_eq!(seq(&stage), 13);
    // If the lease has ended, the heartbeat is answered, so that the node can ask for a new lease.
    stage.commit_all_for(Timings::default().end_lease_after_ms() + 200);
    let ticket = stage.heartbeat(1, 14, 1);
    stage.advance(HEARTBEAT_BATCH_WINDOW_MS);
    stage.commit_all();
    let PeerResponse::Heartbeat(answer) = &stage.responses[&ticket] else { panic!("no answer") };
    assert!(!answer.live);
}

/// Heartbeats can overtake each other. Regression: a late heartbeat lowered the number of the
/// newest answer that the node had received. So the next heartbeat seemed to show another answer,
/// and a lease that should have ended went on for another T.
#[test]
fn a_late_heartbeat_is_no_sign_that_the_node_receives_answers() {
    let mut stage = AllocatorFixture::new(10);
    stage.committed_heartbeat(1, 1, 0);
    for seq in 2..=10 {
        stage.advance(1_000);
        stage.committed_heartbeat(1, seq, 1);
    }
    stage.committed_heartbeat(1, 1, 0);
    stage.advance(2_000);
    let ticket = stage.heartbeat(1, 11, 1);
    stage.advance(HEARTBEAT_BATCH_WINDOW_MS);
    assert!(stage.is_live_but_not_renewed(ticket));
}

#[test]
fn a_node_that_receives_answers_keeps_its_lease() {
    let mut stage = AllocatorFixture::new(10);
    for seq in 1..=30 {
        let ticket = stage.committed_heartbeat(1, seq, seq - 1);
        assert!(
            matches!(&stage.responses[&ticket], PeerResponse::Heartbeat(it) if it.live),
            "heartbeat {seq}"
        );
        stage.advance(1_000);
    }
}

#[test]
fn a_lease_ends_t_plus_drift_after_its_newest_heartbeat_was_applied() {
    let mut stage = AllocatorFixture::new(10);
    for node in 1..=3 {
        stage.heartbeat(node, 4, 0);
    }
    let applied_at = stage.now.steady;
    stage.commit_all();
    let wait_ms = Timings::default().end_lease_after_ms();
    assert_eq!(wait_ms, 10_100);
    stage.tick_at(applied_at + wait_ms - 1);
    assert_eq!(stage.proposals(), []);
    stage.advance(TICK_INTERVAL_MS);
    let silent_ms = Timings::default().lease_ms;
    let freeze = |node| {
        let epoch = stage.epoch(node);
        Command::Freeze { node: NodeId(node), epoch, seq: 4, silent_ms }
    };
    assert_eq!(stage.last_proposed(), [1, 2, 3].map(freeze));
}

#[test]
fn each_heartbeat_postpones_the_end_of_a_lease() {
    let mut stage = AllocatorFixture::new(10);
    stage.committed_heartbeat(1, 1, 0);
    stage.advance(9_000);
    stage.committed_heartbeat(1, 2, 1);
    let (one, wait_ms) = (stage.epoch(1), Timings::default().end_lease_after_ms());
    let applied_at = stage.now.steady;
    stage.commit_all_for(wait_ms - 200);
    assert!(stage.replica.ledger.view(NodeId(1)).live);
    stage.tick_at(applied_at + wait_ms);
    assert_eq!(
        stage.last_proposed(),
        [Command::Freeze { node: NodeId(1), epoch: one, seq: 2, silent_ms: 10_000 }],
        "the leases of the other nodes ended earlier"
    );
}

#[test]
fn a_new_leader_counts_from_its_own_notes_and_not_from_its_election() {
    let mut stage = AllocatorFixture::new(10);
    for node in 1..=3 {
        stage.heartbeat(node, 4, 0);
    }
    let applied_at = stage.now.steady;
    stage.commit_all();
    stage.tick_at(applied_at + 10_000);
    // A follower takes over that has run for as long. It has the same notes.
    stage.allocator = Allocator::new(stage.now);
    stage.tick_at(applied_at + Timings::default().end_lease_after_ms());
    assert_eq!(stage.last_proposed().len(), 3);
}

#[test]
fn after_a_snapshot_everything_counts_as_seen_now() {
    let mut stage = AllocatorFixture::new(10);
    let dead = draw_allocation(&mut stage.replica.ledger, 1, FIRST_POOL, 4);
    freeze(&mut stage.replica.ledger, 1);
    stage.advance(60_000);
    stage.proposals();
    let (ledger, installed_at) = (stage.replica.ledger.clone(), stage.now.steady);
    stage.replica.install(ledger, installed_at);
    stage.allocator = Allocator::new(stage.now);
    let timings = Timings::default();
    stage.tick_at(installed_at + timings.end_lease_after_ms() - 1);
    assert_eq!(stage.proposals(), []);
    stage.commit_all_for(TICK_INTERVAL_MS);
    stage.tick_at(installed_at + timings.unfreeze_after_ms() - 1);
    assert_eq!(stage.proposals(), []);
    stage.advance(TICK_INTERVAL_MS);
    assert_eq!(stage.last_proposed(), [Command::Unfreeze { allocations: vec![dead] }]);
}

#[test]
fn the_format_level_rises_a_day_after_every_member_supports_a_higher_one() {
    let mut stage = AllocatorFixture::new(10);
    stage.replica.supported_levels.highest = Level(2);
    let raise = Command::RaiseLevel { from: Level(1), to: Level(2) };
    let is_raised_after = |stage: &mut AllocatorFixture, ms| {
        stage.advance(ms);
        let proposals = stage.proposals();
        proposals.iter().for_each(|(token, commands)| stage.commit(*token, commands));
        proposals.iter().any(|(_, commands)| commands.contains(&raise))
    };
    for node in 1..=3 {
        assert!(
            !is_raised_after(&mut stage, RAISE_LEVEL_AFTER_MS),
            "node {node} has not announced its format level"
        );
        stage.replica.apply(stage.now.steady, &[announce(node, 3)]);
    }
    assert!(!is_raised_after(&mut stage, RAISE_LEVEL_AFTER_MS - 1));
    assert!(is_raised_after(&mut stage, TICK_INTERVAL_MS));
    assert!(!is_raised_after(&mut stage, RAISE_LEVEL_AFTER_MS), "this process supports no more");
}

#[test]
fn frozen_units_unfreeze_ttl_and_drift_and_margin_after_the_note_of_the_freeze() {
    let mut stage = AllocatorFixture::new(10);
    let dead = draw_allocation(&mut stage.replica.ledger, 1, FIRST_POOL, 4);
    stage.commit_all_for(100);
    let lease = stage.replica.ledger.node(NodeId(1)).unwrap().lease.clone().unwrap();
    let freeze =
        Command::Freeze { node: NodeId(1), epoch: lease.epoch, seq: lease.seq, silent_ms: 10_000 };
    let frozen_at = stage.now.steady;
    assert_eq!(stage.replica.apply(frozen_at, &[freeze]), [CommandOutcome::Done]);
    let wait_ms = Timings::default().unfreeze_after_ms();
    assert_eq!(wait_ms, 30_550);
    // The leases of the other nodes end in this time.
    stage.commit_all_for(wait_ms - 100);
    stage.tick_at(frozen_at + wait_ms - 1);
    assert_eq!(stage.proposals(), []);
    stage.advance(TICK_INTERVAL_MS);
    assert_eq!(stage.last_proposed(), [Command::Unfreeze { allocations: vec![dead] }]);
}

#[test]
fn units_of_a_lease_that_may_still_run_unfreeze_a_ttl_after_its_end() {
    let mut stage = AllocatorFixture::new(10);
    stage.committed_heartbeat(1, 1, 0);
    let beaten_at = stage.now.steady;
    let dead = draw_allocation(&mut stage.replica.ledger, 1, FIRST_POOL, 4);
    stage.advance(1_000);
    stage.replica.apply(stage.now.steady, &[remove(NodeId(1))]);
    let timings = Timings::default();
    let unfreeze_at = beaten_at + timings.end_lease_after_ms() + timings.unfreeze_after_ms();
    while stage.now.steady + TICK_INTERVAL_MS < unfreeze_at {
        stage.commit_all_for(TICK_INTERVAL_MS);
        assert_eq!(
            allocation_units(&stage.replica.ledger, dead),
            Some(4),
            "at {:?}",
            stage.now.steady
        );
    }
    stage.commit_all_for(5 * TICK_INTERVAL_MS);
    assert_eq!(allocation_units(&stage.replica.ledger, dead), None);
}

/// A node that is cut off from the log makes receipts with the old key. Its last receipts are valid
/// for a TTL.
#[test]
fn old_receipt_keys_are_retired_a_ttl_after_every_node_has_the_new_one() {
    let mut stage = AllocatorFixture::new(10);
    stage.commit_all();
    let draw = Command::RotateReceiptKey { secret: [4; 32] };
    stage.replica.apply(stage.now.steady, &[remove(NodeId(2)), draw]);
    let with_key = stage.replica.ledger.checkpoint();
    let before_key = Checkpoint { version: with_key.version - 1, ..with_key };
    let ttl_s = Timings::default().unfreeze_after_ms() / 1_000;
    let mut seq = 0;
    for (seconds, applied, keys) in
        [(2 * ttl_s + 5, before_key, 2), (ttl_s - 1, with_key, 2), (5, with_key, 1)]
    {
        for _ in 0..seconds {
            seq += 1;
            stage.heartbeat_with_checkpoint(
                1,
                (seq, seq - 1),
                Some(applied),
                GrantorReport::default(),
            );
            stage.commit_all_for(1_000);
        }
        let known = stage.replica.ledger.catalog().receipt_keys.len();
        assert_eq!(known, keys, "node 1 has applied {}", applied.version);
    }
}

/// A node that has not received a change of the timings makes promises by the old ones. Its last
/// promises hold for a TTL. Leases that were opened after the change need no check.
#[test]
fn a_change_of_timings_settles_a_ttl_after_every_older_lease_follows_it() {
    let mut stage = AllocatorFixture::new(10);
    stage.commit_all();
    for node in [2, 3] {
        freeze(&mut stage.replica.ledger, node);
    }
    let timings = Timings { checkout_ttl_ms: 20_000, ..Timings::default() };
    apply_ok(&mut stage.replica.ledger, &Command::SetTimings { after: 0, timings });
    let change = stage.replica.ledger.timings_change_number();
    open_next_lease(&mut stage.replica.ledger, 2, 2);
    let ttl_s = Timings::default().unfreeze_after_ms() / 1_000;
    let mut seq = 0;
    for (seconds, lives_by, is_settled) in
        [(2 * ttl_s, 0, false), (ttl_s - 1, change, false), (5, change, true)]
    {
        for _ in 0..seconds {
            seq += 1;
            stage.heartbeat_with(
                1,
                seq,
                seq - 1,
                GrantorReport { timings_change: lives_by, ..GrantorReport::default() },
            );
            stage.commit_all_for(1_000);
        }
        assert_eq!(
            stage.replica.ledger.pending_timings_change().is_none(),
            is_settled,
            "following {lives_by}"
        );
    }
}

#[test]
fn the_allocator_repeats_its_own_proposal_only_after_giving_it_up() {
    let mut stage = AllocatorFixture::new(10);
    stage.tick_at(stage.now.steady + 20_000);
    let [(lost, _)] = stage.proposals().try_into().unwrap();
    stage.advance(1_900);
    assert_eq!(stage.proposals(), []);
    stage.advance(TICK_INTERVAL_MS);
    assert_eq!(stage.proposals().len(), 1, "the steward tries again");
    // The outcome of the first proposal arrives late, and changes nothing.
    stage.allocator.on_proposed(stage.now, &stage.replica, lost, Some(&[]));
    stage.advance(TICK_INTERVAL_MS);
    assert_eq!(stage.proposals(), []);
}

#[test]
fn a_new_leader_reports_the_time_and_reports_it_again_before_events() {
    let mut stage = AllocatorFixture::new(10);
    stage.advance(TICK_INTERVAL_MS);
    let first = stage.now.wall_ms;
    stage.commit_all_for(5_000);
    assert_eq!(stage.reported_times, [first], "nothing happened since");
    stage.commit_all_for(6_000);
    assert_eq!(stage.reported_times.len(), 2, "the leases of all nodes have ended");
    let ended = stage.replica.ledger.events().last().unwrap();
    assert_eq!(ended.wall_ms, stage.reported_times[1]);
}

#[test]
fn a_new_leader_repeats_a_lost_report_of_the_time() {
    let mut stage = AllocatorFixture::new(10);
    stage.applies_time = false;
    stage.advance(TICK_INTERVAL_MS);
    stage.applies_time = true;
    stage.advance(TICK_PROPOSAL_TIMEOUT_MS);
    assert_eq!(stage.reported_times.len(), 2);
    stage.advance(TICK_PROPOSAL_TIMEOUT_MS);
    assert_eq!(stage.reported_times.len(), 2, "the second report was applied");
}

#[test]
fn each_new_day_is_proposed_once() {
    let mut stage = AllocatorFixture::new(10);
    stage.commit_all_for(3_000);
    stage.now.wall_ms += 24 * 3_600_000;
    stage.advance(TICK_INTERVAL_MS);
    assert_eq!(stage.last_proposed(), [Command::SetDay { day: date("2026-11-26") }]);
    stage.commit_all();
    stage.advance(TICK_INTERVAL_MS);
    assert_eq!(stage.proposals(), []);
}

/// Regression: one node's clock was a year ahead. All contracts ended, and no event said why.
#[test]
fn one_wrong_clock_ends_no_contract_and_is_reported() {
    const YEAR_MS: i64 = 365 * 86_400_000;
    for ahead_ms in [YEAR_MS, -YEAR_MS] {
        let mut stage = AllocatorFixture::new(10);
        for node in 1..=3 {
            stage.replica.apply(stage.now.steady, &[announce(node, 2)]);
        }
        let raise = Command::RaiseLevel { from: Level(1), to: Level(2) };
        stage.replica.apply(stage.now.steady, &[raise]);
        // The allocator's clock is that of node 1.
        stage.now.wall_ms += ahead_ms;
        let mut seq = 0;
        let mut live_for = |stage: &mut AllocatorFixture, seconds: u64, ahead_ms: i64| {
            for _ in 0..seconds {
                seq += 1;
                for node in 1..=3 {
                    let ms = stage.now.wall_ms - if node == 1 { 0 } else { ahead_ms };
                    let clock = WallClockReport { ms, jumped_ms: 0 };
                    stage.heartbeat_with(
                        node,
                        seq,
                        seq - 1,
                        GrantorReport { clock, ..GrantorReport::default() },
                    );
                }
                stage.commit_all();
                stage.commit_all_for(1_000);
            }
        };
        live_for(&mut stage, 20, ahead_ms);
        assert_eq!(stage.replica.ledger.today(), Some(date("2026-11-25")));
        stage.now.wall_ms -= ahead_ms;
        live_for(&mut stage, 20, 0);
        let changes = stage.replica.ledger.events().filter_map(|event| {
            let EventKind::MemberChanged { node, change } = &event.kind else { return None };
            Some((node.0, change.clone()))
        });
        let wrong = MemberChange::ClockWrong { ahead_s: ahead_ms / 1_000 };
        assert_eq!(changes.collect::<Vec<_>>(), [(1, wrong), (1, MemberChange::ClockRight)]);
    }
}

/// Regression: after an operator had corrected the clock of a single node, an event named that
/// clock as wrong.
#[test]
fn no_event_calls_the_clock_of_a_single_node_wrong() {
    const YEAR_MS: i64 = 365 * 86_400_000;
    let mut stage = AllocatorFixture::new(10);
    for node in 1..=3 {
        stage.replica.apply(stage.now.steady, &[announce(node, 2)]);
    }
    let raise = Command::RaiseLevel { from: Level(1), to: Level(2) };
    stage.replica.apply(stage.now.steady, &[raise]);
    for seq in 1..=20 {
        let clock = WallClockReport { ms: stage.now.wall_ms, jumped_ms: YEAR_MS };
        stage.heartbeat_with(1, seq, seq - 1, GrantorReport { clock, ..GrantorReport::default() });
        stage.commit_all();
        stage.commit_all_for(1_000);
    }
    let mut events = stage.replica.ledger.events();
    let is_of_clock = |kind: &EventKind| {
        matches!(kind, EventKind::MemberChanged { change: MemberChange::ClockWrong { .. }, .. })
    };
    assert!(!events.any(|event| is_of_clock(&event.kind)));
}

/// Regression: a new leader relied on its own clock at once.
#[test]
fn of_two_clocks_a_new_leader_believes_the_one_that_agrees_with_the_ledger() {
    const YEAR_MS: i64 = 365 * 86_400_000;
    let mut stage = AllocatorFixture::new(10);
    stage.commit_all_for(5_000);
    stage.allocator = Allocator::new(stage.now);
    stage.now.wall_ms += YEAR_MS;
    for seq in 1..=8 {
        stage.commit_all_for(1_000);
        for (node, ahead_ms) in [(1, YEAR_MS), (2, 0)] {
            let clock =
                WallClockReport { ms: stage.now.wall_ms - YEAR_MS + ahead_ms, jumped_ms: 0 };
            stage.heartbeat_with(
                node,
                seq,
                seq - 1,
                GrantorReport { clock, ..GrantorReport::default() },
            );
        }
        stage.commit_all();
    }
    assert_eq!(stage.replica.ledger.today(), Some(date("2026-11-25")));
}

#[test]
fn a_request_for_a_lease_gets_a_new_epoch_or_the_newest_one_to_ask_with() {
    let mut stage = AllocatorFixture::new(10);
    let newest = stage.epoch(1);
    let (stale, right) = (stage.open_after(1, Epoch(0)), stage.open_after(1, newest));
    stage.commit_all();
    let PeerResponse::OpenLease(OpenLeaseResponse { outcome: OpenLeaseOutcome::Outdated, view }) =
        &stage.responses[&stale]
    else {
        panic!("{:?}", stage.responses[&stale]);
    };
    assert_eq!(view.newest_epoch, newest, "the node asks again with this epoch");
    let PeerResponse::OpenLease(OpenLeaseResponse {
        outcome: OpenLeaseOutcome::Opened(epoch), ..
    }) = &stage.responses[&right]
    else {
        panic!("{:?}", stage.responses[&right]);
    };
    assert_eq!(*epoch, stage.epoch(1));
}

#[test]
fn a_repeated_operation_is_answered_the_same() {
    let mut stage = AllocatorFixture::new(10);
    let first = stage.operate(1, 1, 3, 0);
    stage.commit_all();
    let held = stage.replica.ledger.all_pool_totals();
    let second = stage.operate(1, 1, 3, 0);
    stage.commit_all();
    let (first, second) = (stage.responses[&first].clone(), stage.responses[&second].clone());
    let (
        PeerResponse::Operated(OperationResponse::Applied { outcomes, results: supplies, view }),
        PeerResponse::Operated(OperationResponse::Applied {
            outcomes: again,
            results: and_again,
            view: later,
        }),
    ) = (first, second)
    else {
        panic!("both were applied");
    };
    assert_eq!((outcomes, supplies, view.allocations), (again, and_again, later.allocations));
    assert_eq!(stage.replica.ledger.all_pool_totals(), held, "applied once");
}

#[test]
fn an_operation_of_an_ended_epoch_is_refused_with_the_newest_view() {
    let mut stage = AllocatorFixture::new(10);
    freeze(&mut stage.replica.ledger, 1);
    let ticket = stage.operate(1, 1, 3, 0);
    stage.commit_all();
    let view = stage.replica.ledger.view(NodeId(1));
    assert!(!view.live);
    assert_eq!(
        stage.responses[&ticket],
        PeerResponse::Operated(OperationResponse::Refused { view })
    );
}

#[test]
fn need_comes_before_headroom_and_headroom_is_shared() {
    // The reserve has 10 units, and three nodes have a lease. Each row: the units needed, the units
    // wanted as headroom, and the units drawn.
    for (need, spare, drawn) in
        [(3, 0, 3), (3, 2, 5), (3, 9, 5), (10, 9, 10), (12, 9, 10), (0, 9, 3)]
    {
        let mut stage = AllocatorFixture::new(10);
        stage.operate(1, 1, need, spare);
        stage.commit_all();
        assert_eq!(
            stage.replica.ledger.all_pool_totals()[&FIRST_POOL].live.get(),
            drawn,
            "{need} and {spare}"
        );
    }
}

#[test]
fn a_home_pool_is_drawn_from_before_a_floating_one() {
    let sets = vec![
        production_set("all", &[("cpa", 10)]),
        with_home("east", production_set("east", &[("cpa", 4)])),
    ];
    let mut stage = AllocatorFixture::with_sets(sets);
    stage.operate(1, 1, 6, 0);
    stage.commit_all();
    let totals = stage.replica.ledger.all_pool_totals();
    assert_eq!((totals[&FIRST_POOL].live.get(), totals[&SECOND_POOL].live.get()), (2, 4));
}

#[test]
fn the_answer_is_exhausted_only_when_no_node_has_idle_units() {
    // Each row: the units that node 2 reports as free, the units that it then returns, and the
    // answers before and after the recall.
    let exhausted = AllocationResult::Exhausted(breakdown_of_ten(10, 0));
    let recalling = AllocationResult::Recalling(breakdown_of_ten(10, 0));
    let two_idle = AllocationResult::Recalling(breakdown_of_ten(8, 0));
    let rows = [
        ("nothing idle", Some(0), None, exhausted, exhausted),
        ("idle and returned", Some(2), Some(2), two_idle, two_idle),
        ("idle, but used meanwhile", Some(2), Some(0), two_idle, exhausted),
        ("never reported", None, Some(0), recalling, exhausted),
        ("never reported, unreachable", None, None, recalling, exhausted),
    ];
    for (what, reported, returned, before, after) in rows {
        let mut stage = AllocatorFixture::new(10);
        draw_allocation(&mut stage.replica.ledger, 2, FIRST_POOL, 10);
        stage.report_free_units(3, 0);
        if let Some(free) = reported {
            stage.report_free_units(2, free);
        }
        assert_eq!(stage.request_one_unit(1, 1), before, "{what}");
        let returning = returned.map(|units| vec![(FIRST_POOL, units)]);
        if matches!(before, AllocationResult::Recalling { .. }) {
            stage.allocator.on_recall_response(NodeId(2), &[FIRST_POOL], returning.as_deref());
        }
        stage.advance(50);
        assert_eq!(stage.request_one_unit(1, 2), after, "{what}, after the recall");
    }
}

#[test]
fn the_reserve_serves_the_node_with_the_longest_wait_first() {
    // Each row: how long a request has waited at node 1 and at node 2, and whether node 1 gets the
    // unit. Running calls count with the longest wait, so neither node has to leave the unit to the
    // other.
    let rows = [(500, 1_000, false), (1_000, 500, true), (WAIT_MS_MAX, WAIT_MS_MAX, true)];
    for (at_1, at_2, is_had) in rows {
        let mut stage = AllocatorFixture::new(1);
        stage.advance(50);
        let allocation = draw_allocation(&mut stage.replica.ledger, 3, FIRST_POOL, 1);
        for (node, waited_ms) in [(1, at_1), (2, at_2)] {
            stage.waited_ms = waited_ms;
            assert_ne!(stage.request_one_unit(node, 1), AllocationResult::Fulfilled);
        }
        apply_next_operation(&mut stage.replica.ledger, 3, &[return_units(allocation, 1)]);
        stage.advance(50);
        stage.waited_ms = at_1;
        assert_eq!(
            stage.request_one_unit(1, 2) == AllocationResult::Fulfilled,
            is_had,
            "waits of {at_1} and {at_2} ms"
        );
    }
}

/// The answer's numbers, if ten units are entitled.
fn breakdown_of_ten(in_use: u64, frozen: u64) -> UnitBreakdown {
    UnitBreakdown { in_use, frozen, entitled: 10, backup_activates_in_ms: 0 }
}

/// Regression: units that were free at a node before its lease ended counted as free after that,
/// and in a later version as in use.
#[test]
fn frozen_units_count_neither_as_free_nor_as_in_use() {
    let mut stage = AllocatorFixture::new(10);
    draw_allocation(&mut stage.replica.ledger, 2, FIRST_POOL, 6);
    draw_allocation(&mut stage.replica.ledger, 1, FIRST_POOL, 4);
    stage.report_free_units(1, 0);
    stage.report_free_units(2, 6);
    stage.report_free_units(3, 0);
    freeze(&mut stage.replica.ledger, 2);
    let totals = stage.replica.ledger.all_pool_totals()[&FIRST_POOL];
    assert_eq!((totals.live.get(), totals.frozen.get()), (4, 6));
    assert_eq!(stage.request_one_unit(1, 2), AllocationResult::Exhausted(breakdown_of_ten(4, 6)));

    // The node is back. The report of its former process says nothing about the units that this one
    // has free.
    open_next_lease(&mut stage.replica.ledger, 2, 12);
    assert_eq!(stage.request_one_unit(1, 3), AllocationResult::Recalling(breakdown_of_ten(4, 6)));
}

#[test]
fn a_node_gets_at_most_four_recalls_of_a_pool_each_second() {
    let mut stage = AllocatorFixture::new(10);
    draw_allocation(&mut stage.replica.ledger, 2, FIRST_POOL, 10);
    stage.report_free_units(3, 0);
    let mut recalls = Vec::new();
    for step in 1..=100 {
        stage.report_free_units(2, 5);
        stage.request_one_unit(1, step);
        recalls.extend(std::mem::take(&mut stage.recalls).into_iter().map(|_| stage.now.steady));
        stage.allocator.on_recall_response(NodeId(2), &[FIRST_POOL], Some(&[(FIRST_POOL, 1)]));
        stage.advance(10);
    }
    assert!(recalls.len() > 10, "the recalls stopped: {recalls:?}");
    assert!(recalls.windows(2).all(|pair| pair[1].since(pair[0]) >= 250), "{recalls:?}");
}

#[test]
fn a_recall_names_the_missing_units_and_goes_only_to_other_nodes() {
    let mut stage = AllocatorFixture::new(10);
    draw_allocation(&mut stage.replica.ledger, 2, FIRST_POOL, 8);
    stage.report_free_units(1, 4);
    stage.report_free_units(2, 5);
    stage.report_free_units(3, 0);
    stage.request_units(1, 1, 6);
    let recall = Recall { pool: FIRST_POOL, units: 4, waited_ms: 0 };
    assert_eq!(stage.recalls, [(NodeId(2), vec![recall])], "the reserve had two of the six units");
}

#[test]
fn a_feature_that_only_a_standby_set_has_is_not_served() {
    let mut stage = AllocatorFixture::with_sets(vec![backup_for(
        "west",
        production_set("spare", &[("cpa", 5)]),
    )]);
    assert_eq!(stage.request_one_unit(1, 1), AllocationResult::NotServed);
}

/// An allocator, and a ledger in which the nodes 1 to 3 of the site east have live leases.
struct AllocatorFixture {
    allocator: Allocator,
    replica: Replica,
    now: Now,
    last_ticket: ResponseTicket,
    responses: BTreeMap<ResponseTicket, PeerResponse>,
    proposals: Vec<(u64, Vec<Command>)>,
    reported_times: Vec<i64>,
    /// Whether an entry that only reports the time is applied.
    applies_time: bool,
    recalls: Vec<(NodeId, Vec<Recall>)>,
    /// How long the requests have waited for which a node asks for units.
    waited_ms: u64,
}

impl AllocatorFixture {
    fn new(cpa: u64) -> Self {
        Self::with_sets(vec![production_set("all", &[("cpa", cpa)])])
    }

    fn with_sets(sets: Vec<crate::entitlement::LicenseSet>) -> Self {
        let mut ledger: Ledger =
            bootstrapped_ledger(&[(1, "east"), (2, "east"), (3, "east")], sets);
        for (node, by) in [(1, 1), (2, 2), (3, 3)] {
            open_next_lease(&mut ledger, node, by);
        }
        let now = Now { steady: Moment(1_000_000), wall_ms: 1_795_608_000_000 };
        let mut replica = Replica::default();
        replica.install(ledger, now.steady);
        let allocator = Allocator::new(now);
        let (answers, proposals, times_told, recalls) = Default::default();
        let applies_time = true;
        Self {
            allocator,
            replica,
            now,
            last_ticket: 0,
            responses: answers,
            proposals,
            reported_times: times_told,
            applies_time,
            recalls,
            waited_ms: 0,
        }
    }

    /// Whether the answer to this heartbeat says that the lease is live, but was not renewed.
    fn is_live_but_not_renewed(&self, ticket: ResponseTicket) -> bool {
        matches!(self.responses.get(&ticket), Some(PeerResponse::Heartbeat(it)) if it.live && !it.is_renewed)
    }

    fn epoch(&self, node: u64) -> Epoch {
        newest_epoch(&self.replica.ledger, node)
    }

    fn next_ticket(&mut self) -> ResponseTicket {
        self.last_ticket += 1;
        self.last_ticket
    }

    fn heartbeat(&mut self, node: u64, seq: u64, heard: u64) -> ResponseTicket {
        self.heartbeat_with(node, seq, heard, GrantorReport::default())
    }

    fn heartbeat_with(
        &mut self,
        node: u64,
        seq: u64,
        heard: u64,
        report: GrantorReport,
    ) -> ResponseTicket {
        self.heartbeat_with_checkpoint(node, (seq, heard), None, report)
    }

    fn heartbeat_with_checkpoint(
        &mut self,
        node: u64,
        (seq, heard): (u64, u64),
        applied: Option<Checkpoint>,
        report: GrantorReport,
    ) -> ResponseTicket {
        let ticket = self.next_ticket();
        let (node, epoch) = (NodeId(node), self.epoch(node));
        let since = 0;
        let request =
            HeartbeatRequest { node, epoch, seq, last_answered_seq: heard, since, applied, report };
        self.allocator.handle_heartbeat(self.now, &self.replica, request, ticket);
        self.run_effects();
        ticket
    }

    /// Sends a heartbeat, and commits the entry that it becomes part of.
    fn committed_heartbeat(&mut self, node: u64, seq: u64, heard: u64) -> ResponseTicket {
        let ticket = self.heartbeat(node, seq, heard);
        self.advance(HEARTBEAT_BATCH_WINDOW_MS);
        self.commit_all();
        ticket
    }

    /// Sends a heartbeat of `node` that reports `free` free units of the first pool.
    fn report_free_units(&mut self, node: u64, free: u64) {
        let pools = BTreeMap::from([(FIRST_POOL, PoolUse { in_use: 0, free })]).into();
        self.heartbeat_with(node, 1, 0, GrantorReport { pools, ..GrantorReport::default() });
        self.advance(HEARTBEAT_BATCH_WINDOW_MS);
        self.commit_all();
    }

    fn open(&mut self, node: u64) -> ResponseTicket {
        self.open_after(node, self.epoch(node))
    }

    fn open_after(&mut self, node: u64, after: Epoch) -> ResponseTicket {
        let ticket = self.next_ticket();
        let process = process(100 + u8::try_from(ticket).unwrap());
        let lease = self.replica.ledger.node(NodeId(node)).and_then(|it| it.lease.as_ref());
        let gone = lease.map(|lease| lease.process).into_iter().collect();
        let request =
            OpenLeaseRequest { node: NodeId(node), process, after, ended_processes: gone };
        self.allocator.handle_open(self.now, &self.replica, request, ticket);
        self.run_effects();
        ticket
    }

    fn operate(&mut self, node: u64, number: u64, need: u64, spare: u64) -> ResponseTicket {
        let ticket = self.next_ticket();
        let ledger = &self.replica.ledger;
        let floats = |pool: &PoolId| {
            let set = ledger.sets().get(&ledger.pools()[pool].spec.set);
            set.is_none_or(|set| set.home.is_none())
        };
        let mut pools: Vec<PoolId> = ledger.pools().keys().copied().collect();
        pools.sort_by_key(floats);
        let wants = vec![AllocationRequest {
            pools,
            needed_units: need,
            headroom_units: spare,
            waited_ms: self.waited_ms,
        }];
        let epoch = self.epoch(node);
        let operation =
            LedgerOperation { epoch, number, since: 0, actions: vec![], requests: wants };
        self.allocator.handle_operate(&self.replica, NodeId(node), operation, ticket);
        self.run_effects();
        ticket
    }

    /// How the allocator answers a node that needs one unit.
    fn request_one_unit(&mut self, node: u64, number: u64) -> AllocationResult {
        self.request_units(node, number, 1)
    }

    fn request_units(&mut self, node: u64, number: u64, need: u64) -> AllocationResult {
        let ticket = self.operate(node, number, need, 0);
        self.commit_all();
        let PeerResponse::Operated(OperationResponse::Applied {
            results: supplies, outcomes, ..
        }) = &self.responses[&ticket]
        else {
            panic!("{:?}", self.responses[&ticket]);
        };
        assert_eq!(*outcomes, Vec::<ActionOutcome>::new(), "the node itself asked for no actions");
        supplies[0]
    }

    fn tick_at(&mut self, at: Moment) {
        self.advance(at.since(self.now.steady));
    }

    /// Lets time pass in one step, and wakes the allocator at its end.
    fn advance(&mut self, ms: u64) {
        self.now.steady = self.now.steady + ms;
        self.now.wall_ms += i64::try_from(ms).unwrap();
        self.allocator.on_tick(self.now, &self.replica);
        self.run_effects();
    }

    fn proposals(&mut self) -> Vec<(u64, Vec<Command>)> {
        std::mem::take(&mut self.proposals)
    }

    fn last_proposed(&self) -> &[Command] {
        &self.proposals.last().expect("something was proposed").1
    }

    fn commit(&mut self, token: u64, commands: &[Command]) {
        let outcomes = self.replica.apply(self.now.steady, commands);
        self.allocator.on_proposed(self.now, &self.replica, token, Some(&outcomes));
        self.run_effects();
    }

    fn commit_all(&mut self) {
        for (token, commands) in self.proposals() {
            self.commit(token, &commands);
        }
    }

    /// Lets time pass in ticks of the allocator, and commits its proposals after each.
    fn commit_all_for(&mut self, ms: u64) {
        let end = self.now.steady + ms;
        while self.now.steady < end {
            self.advance(TICK_INTERVAL_MS.min(end.since(self.now.steady)));
            self.commit_all();
        }
    }

    /// Keeps a proposal for the test, without its first command if that only reports the time. A
    /// proposal of nothing else is answered at once.
    fn record_proposal(&mut self, token: u64, mut commands: Vec<Command>) {
        if matches!(&commands[0], Command::Heartbeat { heartbeats, .. } if heartbeats.is_empty()) {
            self.reported_times.push(self.now.wall_ms);
            let time = commands.remove(0);
            if !self.applies_time {
                return;
            }
            self.replica.apply(self.now.steady, &[time]);
        }
        if commands.is_empty() {
            let told = [CommandOutcome::LeasesRenewed(Vec::new())];
            self.allocator.on_proposed(self.now, &self.replica, token, Some(&told));
        } else {
            self.proposals.push((token, commands));
        }
    }

    fn run_effects(&mut self) {
        for effect in self.allocator.take_effects() {
            match effect {
                AllocatorEffect::Respond { ticket, response: reply } => {
                    let before = self.responses.insert(ticket, reply);
                    assert_eq!(before, None, "a request was answered twice");
                }
                AllocatorEffect::Propose { token, commands } => {
                    self.record_proposal(token, commands)
                }
                AllocatorEffect::Recall { node, recalls } => self.recalls.push((node, recalls)),
            }
        }
    }
}
