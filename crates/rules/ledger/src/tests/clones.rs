//! A clone of a node with unlimited units never gets a lease. So a true successor must not count as one.

use crate::command::{Command, Heartbeat};
use crate::id::{Epoch, NodeId, PoolId};
use crate::testing::fixture::*;
use crate::{Ledger, Level, Placement, UNLIMITED_AUTONOMY_MS};

const NODE: NodeId = NodeId(1);

/// Process 1 holds unlimited units, and process 2 has just asked for its lease.
fn contested_ledger(level: u32) -> (Ledger, Epoch) {
    let set = with_home("east", production_set("all", &[("cpa", 10)]));
    let mut ledger = bootstrapped_ledger(&[(1, "east")], vec![set]);
    ledger.level = Level(level);
    let placement = Placement { autonomy_ms: Some(UNLIMITED_AUTONOMY_MS), ..Placement::default() };
    apply_ok(&mut ledger, &Command::Place { set: "all".parse().unwrap(), after: 0, placement });
    let epoch = open_next_lease(&mut ledger, 1, 1);
    draw_allocation(&mut ledger, 1, PoolId(0), 10);
    ledger.apply(&Command::OpenLease {
        node: NODE,
        process: process(2),
        after: epoch,
        dead_processes: Vec::new(),
        takeover_seq: None,
    });
    (ledger, epoch)
}

#[test]
fn one_late_heartbeat_after_lost_ones_does_not_make_a_successor_a_clone() {
    let (mut ledger, epoch) = contested_ledger(4);
    for (seq, clone) in [(5, None), (6, Some(process(2)))] {
        ledger.apply(&heartbeat(1, epoch, seq));
        assert_eq!(ledger.clone_of_holder(NODE), clone);
    }
}

#[test]
fn heartbeats_that_were_sent_before_its_request_do_not_make_a_successor_a_clone() {
    let (mut ledger, epoch) = contested_ledger(5);
    let asked = ledger.version();
    for (seq, view_version, clone) in
        [(1, asked - 1, None), (2, asked - 1, None), (3, asked, None), (4, asked, Some(process(2)))]
    {
        let heartbeats = vec![Heartbeat { node: NODE, epoch, seq, view_version, applied: None }];
        ledger.apply(&Command::Heartbeat { heartbeats, wall_ms: 1_000, elapsed_ms: 0 });
        assert_eq!(ledger.clone_of_holder(NODE), clone, "heartbeat {seq}");
    }
}
