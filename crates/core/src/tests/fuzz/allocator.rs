//! An allocator that gets any requests, and any outcomes of its proposals.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;

use super::arbitrary::{
    command, epoch, grantor_report, node, number, operation, outcome, pool, process,
};
use super::ledger::{ledger_with_leases, steer_command};
use super::proptest_config;
use crate::allocator::Allocator;
use crate::allocator::message::{AllocatorEffect, HeartbeatRequest, OpenLeaseRequest};
use crate::grantor::message::{GrantorReport, LedgerOperation};
use crate::id::{Epoch, NodeId, PoolId, ProcessId};
use crate::ledger::Replica;
use crate::ledger::command::{Command, CommandOutcome};
use crate::time::{Moment, Now};

#[derive(Clone, Debug)]
enum AllocatorStep {
    /// The epoch is the newest one that the node knows.
    Open(NodeId, ProcessId, Epoch),
    Heartbeat {
        node: NodeId,
        epoch: Option<Epoch>,
        seq: u64,
        last_acked_seq: u64,
        report: Box<GrantorReport>,
    },
    /// The last field says whether the operation is steered: see `fuzz/mod.rs`.
    Operate(NodeId, LedgerOperation, bool),
    /// Answers a proposal with the ledger's outcomes, or with made-up ones.
    Proposed {
        index: Index,
        fake_outcomes: Option<Vec<CommandOutcome>>,
    },
    /// The answer to a recall of units of these pools: the units that the node returns. `None`: the
    /// node could not be reached.
    Recalled(NodeId, Vec<PoolId>, Option<Vec<(PoolId, u64)>>),
    AdvanceTime {
        ms: u64,
        wall_ms: i64,
    },
    /// A command that the allocator did not propose is committed.
    Commit(Command, Index),
}

fn step() -> impl Strategy<Value = AllocatorStep> {
    let ms = prop_oneof![8 => 0..3_000_u64, 1 => number()];
    prop_oneof![
        3 => (node(), process(), epoch()).prop_map(|(node, by, after)| AllocatorStep::Open(node, by, after)),
        4 => (node(), prop::option::of(epoch()), number(), number(), grantor_report().prop_map(Box::new)).prop_map(
            |(node, epoch, seq, heard, report)| AllocatorStep::Heartbeat { node, epoch, seq, last_acked_seq: heard, report }
        ),
        6 => (node(), operation(), prop::bool::weighted(0.8))
            .prop_map(|(node, operation, is_steered)| AllocatorStep::Operate(node, operation, is_steered)),
        8 => (any::<Index>(), prop::option::weighted(0.3, vec(outcome(), 0..3)))
            .prop_map(|(index, made_up)| AllocatorStep::Proposed { index, fake_outcomes: made_up }),
        2 => (node(), vec(pool(), 0..3), prop::option::of(vec((pool(), number()), 0..3))).prop_map(
            |(node, pools, returning)| AllocatorStep::Recalled(node, pools, returning)
        ),
        4 => (ms, any::<i64>()).prop_map(|(ms, wall_ms)| AllocatorStep::AdvanceTime { ms, wall_ms }),
        4 => (command(), any::<Index>()).prop_map(|(command, index)| AllocatorStep::Commit(command, index)),
    ]
}

proptest! {
    #![proptest_config(proptest_config(1_000))]

    #[test]
    fn no_requests_or_outcomes_break_an_allocator(steps in vec(step(), 1..80)) {
        let mut replica = Replica::default();
        replica.install(ledger_with_leases(), Moment(0));
        let mut now = Now { steady: Moment(1_000), wall_ms: 1_795_608_000_000 };
        let mut allocator = Allocator::new(now);
        let mut proposals: Vec<(u64, Vec<Command>)> = Vec::new();
        for (ticket, step) in (0..).zip(steps) {
            apply_step(&mut allocator, &mut replica, &mut now, &mut proposals, ticket, step);
            for effect in allocator.take_effects() {
                if let AllocatorEffect::Propose { token, commands } = effect {
                    proposals.push((token, commands));
                }
            }
            let _ = (allocator.next_wake(), allocator.reports());
        }
    }
}

fn apply_step(
    allocator: &mut Allocator,
    replica: &mut Replica,
    now: &mut Now,
    proposals: &mut Vec<(u64, Vec<Command>)>,
    ticket: u64,
    step: AllocatorStep,
) {
    match step {
        AllocatorStep::Open(node, process, after) => {
            let request = OpenLeaseRequest { node, process, after, ended_processes: Vec::new() };
            allocator.handle_open(*now, replica, request, ticket);
        }
        AllocatorStep::Heartbeat { node, epoch, seq, last_acked_seq: heard, report } => {
            let epoch = epoch.unwrap_or(replica.ledger.view(node).newest_epoch);
            let since = heard;
            let request = HeartbeatRequest {
                node,
                epoch,
                seq,
                last_answered_seq: heard,
                since,
                applied: None,
                report: *report,
            };
            allocator.handle_heartbeat(*now, replica, request, ticket);
        }
        AllocatorStep::Operate(node, mut operation, is_steered) => {
            if is_steered {
                let view = replica.ledger.view(node);
                operation.epoch = view.newest_epoch;
                operation.number = view.operation.saturating_add(1);
            }
            allocator.handle_operate(replica, node, operation, ticket);
        }
        AllocatorStep::Proposed { index, fake_outcomes: made_up } => {
            if proposals.is_empty() {
                return;
            }
            let (token, commands) = proposals.remove(index.index(proposals.len()));
            let applied = replica.apply(now.steady, &commands);
            let outcomes = made_up.unwrap_or(applied);
            allocator.on_proposed(*now, replica, token, Some(&outcomes));
        }
        AllocatorStep::Recalled(node, pools, returning) => {
            allocator.on_recall_response(node, &pools, returning.as_deref());
        }
        AllocatorStep::AdvanceTime { ms, wall_ms } => {
            *now = Now { steady: now.steady + ms, wall_ms };
            allocator.on_tick(*now, replica);
        }
        AllocatorStep::Commit(command, index) => {
            let command = steer_command(&replica.ledger, command, index);
            replica.apply(now.steady, &[command]);
        }
    }
}
