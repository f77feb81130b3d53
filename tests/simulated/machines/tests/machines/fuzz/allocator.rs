//! Fuzz test of the allocator, the part of the leader that manages node leases and allocates
//! license units to nodes. The test passes if nothing panics.
//!
//! It runs a random sequence of [`AllocatorStep`]s: requests from nodes, clock ticks, and results
//! of the allocator's own Raft proposals. Proposals commit in any order to a real replica of the
//! ledger, and the allocator sometimes gets fake outcomes for them.

use leasehold_leader::allocator::Allocator;
use leasehold_leader::allocator::message::{AllocatorEffect, HeartbeatRequest, OpenLeaseRequest};
use leasehold_ledger::Replica;
use leasehold_ledger::command::{Command, CommandOutcome};
use leasehold_ledger::id::{Epoch, NodeId, PoolId, ProcessId};
use leasehold_ledger::time::{Moment, Now};
use leasehold_messages::{GrantorReport, LedgerOperation};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;

use super::arbitrary::{
    command, epoch, grantor_report, node, number, operation, outcome, pool, process,
};
use super::ledger::{ledger_with_leases, steer_command};
use super::proptest_config;

#[derive(Clone, Debug)]
enum AllocatorStep {
    /// A process requests a lease for its node. The epoch is the newest one that it knows.
    Open(NodeId, ProcessId, Epoch),
    Heartbeat {
        node: NodeId,
        /// `None` stands for the node's current epoch.
        epoch: Option<Epoch>,
        seq: u64,
        last_acked_seq: u64,
        report: Box<GrantorReport>,
    },
    /// A node asks to change its allocations. If the flag is set, the operation is steered: it gets
    /// the node's current epoch and next operation number, so that it passes the first checks.
    Operate(NodeId, LedgerOperation, bool),
    /// Commits a pending proposal, and reports the ledger's outcomes or fake ones.
    Proposed {
        index: Index,
        fake_outcomes: Option<Vec<CommandOutcome>>,
    },
    /// A node's response to a recall, the request to return idle units of these pools. The last
    /// field has the units that it returns, or `None` if the node could not be reached.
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
    let report = grantor_report().prop_map(Box::new);
    prop_oneof![
        3 => (node(), process(), epoch())
            .prop_map(|(node, process, after)| AllocatorStep::Open(node, process, after)),
        4 => (node(), prop::option::of(epoch()), number(), number(), report).prop_map(
            |(node, epoch, seq, last_acked_seq, report)| {
                AllocatorStep::Heartbeat { node, epoch, seq, last_acked_seq, report }
            }
        ),
        6 => (node(), operation(), prop::bool::weighted(0.8)).prop_map(
            |(node, operation, is_steered)| AllocatorStep::Operate(node, operation, is_steered)
        ),
        8 => (any::<Index>(), prop::option::weighted(0.3, vec(outcome(), 0..3)))
            .prop_map(|(index, fake_outcomes)| AllocatorStep::Proposed { index, fake_outcomes }),
        2 => (node(), vec(pool(), 0..3), prop::option::of(vec((pool(), number()), 0..3))).prop_map(
            |(node, pools, returning)| AllocatorStep::Recalled(node, pools, returning)
        ),
        4 => (ms, any::<i64>())
            .prop_map(|(ms, wall_ms)| AllocatorStep::AdvanceTime { ms, wall_ms }),
        4 => (command(), any::<Index>())
            .prop_map(|(command, index)| AllocatorStep::Commit(command, index)),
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
            // The getters must not panic either.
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
            let request = OpenLeaseRequest {
                node,
                process,
                after,
                ended_processes: Vec::new(),
                has_surrendered: false,
            };
            allocator.handle_open(*now, replica, request, ticket);
        }
        AllocatorStep::Heartbeat { node, epoch, seq, last_acked_seq, report } => {
            let epoch = epoch.unwrap_or(replica.ledger.view(node).newest_epoch);
            // Any number will do as the version of the node's last view.
            let since = last_acked_seq;
            let request = HeartbeatRequest {
                node,
                epoch,
                seq,
                last_answered_seq: last_acked_seq,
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
        AllocatorStep::Proposed { index, fake_outcomes } => {
            if proposals.is_empty() {
                return;
            }
            let (token, commands) = proposals.remove(index.index(proposals.len()));
            let applied = replica.apply(now.steady, &commands);
            let outcomes = fake_outcomes.unwrap_or(applied);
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
