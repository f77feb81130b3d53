//! Any commands for a ledger, any bytes read as commands, and any bytes read as a ledger.

use std::collections::{BTreeMap, BTreeSet};

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;

use super::arbitrary::command;
use super::{cloud, proptest_config};
use crate::id::{AllocationId, NodeId};
use crate::ledger::command::{AllocationAction, Command};
use crate::ledger::tests::fixture::{bootstrapped_ledger, open_next_lease, production_set};
use crate::ledger::{AllocationView, Ledger, Replica, check_transition};
use crate::time::Moment;

proptest! {
    #![proptest_config(proptest_config(500))]

    #[test]
    fn no_command_breaks_the_ledger(
        is_founded in prop::bool::weighted(0.9),
        steps in vec((command(), prop::bool::weighted(0.8), any::<Index>()), 1..60),
    ) {
        let mut run = LedgerFuzzer::new(if is_founded { ledger_with_leases() } else { Ledger::default() });
        for (command, is_steered, index) in steps {
            let command = if is_steered { steer_command(run.ledger(), command, index) } else { command };
            run.apply_and_check(&command);
        }
    }

    #[test]
    fn no_bytes_that_are_read_as_commands_break_the_ledger(
        commands in vec((command(), any::<Index>()), 1..12),
        damage in vec((any::<Index>(), corruption()), 0..6),
    ) {
        let mut run = LedgerFuzzer::new(ledger_with_leases());
        let mut steered_commands = Vec::new();
        for (command, index) in commands {
            let command = steer_command(run.ledger(), command, index);
            run.apply_and_check(&command);
            steered_commands.push(command);
        }
        let bytes = corrupt_bytes(rmp_serde::to_vec_named(&steered_commands).unwrap(), &damage);
        let Ok(read) = rmp_serde::from_slice::<Vec<Command>>(&bytes) else { return Ok(()) };
        for command in &read {
            run.apply_and_check(command);
        }
    }

    /// A node takes a snapshot from another node only if the snapshot passes `check_untrusted`. After
    /// that, no command may break the ledger.
    #[test]
    fn a_damaged_snapshot_fails_the_check_or_works_as_a_ledger(
        before in vec((command(), any::<Index>()), 0..20),
        damage in vec((any::<Index>(), corruption()), 1..4),
        after in vec((command(), any::<Index>()), 1..12),
    ) {
        let mut run = LedgerFuzzer::new(ledger_with_leases());
        for (command, index) in before {
            run.apply_and_check(&steer_command(run.ledger(), command, index));
        }
        let bytes = corrupt_bytes(rmp_serde::to_vec_named(run.ledger()).unwrap(), &damage);
        let Ok(read) = rmp_serde::from_slice::<Ledger>(&bytes) else { return Ok(()) };
        if read.check_untrusted().is_err() {
            return Ok(());
        }
        let mut run = LedgerFuzzer::new(read);
        for (command, index) in after {
            run.apply_and_check(&steer_command(run.ledger(), command, index));
        }
    }
}

#[test]
fn the_fuzz_tests_generate_every_command() {
    let mut runner = TestRunner::deterministic();
    let mut seen = BTreeSet::new();
    for _ in 0..2_000 {
        seen.insert(command_name(&command().new_tree(&mut runner).unwrap().current()));
    }
    assert_eq!(seen.len(), COMMAND_KINDS, "generated: {seen:?}");
}

const COMMAND_KINDS: usize = 31;

/// The match has no `_`, so a new command does not compile until it is added here.
fn command_name(command: &Command) -> &'static str {
    match command {
        Command::Bootstrap(_) => "Found",
        Command::Admit { .. } => "Admit",
        Command::InstallEntitlement { .. } => "InstallEntitlement",
        Command::OpenLease { .. } => "Open",
        Command::Heartbeat { .. } => "Beat",
        Command::Operate { .. } => "Operate",
        Command::Freeze { .. } => "Freeze",
        Command::Allocate { .. } => "Allot",
        Command::Fence { .. } => "Fence",
        Command::ConfirmLeaseEnd { .. } => "Lapse",
        Command::Unfreeze { .. } => "Thaw",
        Command::Remove { .. } => "Remove",
        Command::RotateReceiptKey { .. } => "DrawReceiptKey",
        Command::RetireKeys { .. } => "RetireKeys",
        Command::Ordered { .. } => "Ordered",
        Command::Announce { .. } => "Announce",
        Command::SetDay { .. } => "Day",
        Command::CloseLease { .. } => "Close",
        Command::Unfence { .. } => "Unfence",
        Command::RecordMemberChange { .. } => "Note",
        Command::RaiseLevel { .. } => "RaiseLevel",
        Command::SetTimings { .. } => "SetTimings",
        Command::FinishTimingsChange { .. } => "Settle",
        Command::Place { .. } => "Place",
        Command::Activate { .. } => "Activate",
        Command::StandDown { .. } => "StandDown",
        Command::DrainSite { .. } => "DrainSite",
        Command::ResumeSite { .. } => "ResumeSite",
        Command::AggregateUsage { .. } => "Fold",
        Command::CountReports { .. } => "CountReports",
        Command::Cloud(_) => "Cloud",
    }
}

/// A ledger with three nodes, which all have a lease.
pub(super) fn ledger_with_leases() -> Ledger {
    let nodes = [(1, "east"), (2, "east"), (3, "west")];
    let mut ledger =
        bootstrapped_ledger(&nodes, vec![production_set("all", &[("cpa", 20), ("asr.tier1", 10)])]);
    for (node, _) in nodes {
        open_next_lease(&mut ledger, node, 1);
    }
    ledger
}

/// Two replicas that must stay equal, each with a clock of its own.
struct LedgerFuzzer {
    replica: Replica,
    other_replica: Replica,
    now: u64,
    /// For each node: the version of its last view, and what it holds according to all its views.
    node_views: BTreeMap<NodeId, (u64, BTreeMap<AllocationId, AllocationView>)>,
}

impl LedgerFuzzer {
    fn new(ledger: Ledger) -> Self {
        let mut one = Replica::default();
        one.install(ledger, Moment(0));
        Self { other_replica: one.clone(), replica: one, now: 0, node_views: BTreeMap::new() }
    }

    fn ledger(&self) -> &Ledger {
        &self.replica.ledger
    }

    fn apply_and_check(&mut self, command: &Command) {
        let before = self.replica.ledger.clone();
        self.now += 1_000;
        let outcomes = self.replica.apply(Moment(self.now), std::slice::from_ref(command));
        let others = self.other_replica.apply(Moment(u64::MAX), std::slice::from_ref(command));
        assert_eq!(outcomes, others, "{command:?}");
        assert_eq!(self.replica.ledger, self.other_replica.ledger, "{command:?}");
        assert_eq!(self.replica.ledger.check_invariants(), Ok(()), "{command:?}");
        assert_eq!(check_transition(&before, &self.replica.ledger), Ok(()), "{command:?}");
        for node in (1..4).map(NodeId) {
            self.check_view(node);
        }
    }

    /// Checks that the node's last view, together with the changes since then, is the same as a new
    /// full view.
    fn check_view(&mut self, node: NodeId) {
        let ledger = &self.replica.ledger;
        let (version, held) = self.node_views.entry(node).or_default();
        let view = ledger.view_since(node, *version);
        if view.since == 0 {
            held.clear();
        }
        held.retain(|id, _| !view.removed.contains(id));
        held.extend(view.allocations.iter().map(|it| (it.allocation, *it)));
        *version = view.version;
        let whole = ledger.view(node).allocations;
        assert_eq!(held.values().copied().collect::<Vec<_>>(), whole, "node {node}");
    }
}

/// Changes the command into one that a sender who knows the ledger would send.
pub(super) fn steer_command(ledger: &Ledger, mut command: Command, index: Index) -> Command {
    let view_of = |node: &NodeId| ledger.view(*node);
    match &mut command {
        Command::OpenLease { node, after, .. } => *after = view_of(node).newest_epoch,
        Command::Heartbeat { heartbeats, .. } => {
            for heartbeat in heartbeats {
                heartbeat.epoch = view_of(&heartbeat.node).newest_epoch;
            }
        }
        Command::Operate { node, epoch, operation, actions } => {
            let view = view_of(node);
            (*epoch, *operation) = (view.newest_epoch, view.operation.saturating_add(1));
            let known: Vec<_> = ledger.allocations().map(|(id, _)| *id).collect();
            for (number, action) in actions.iter_mut().enumerate() {
                steer_action(ledger, action, &known, index.index(1 << 20) + number);
            }
        }
        Command::Allocate { node, epoch, .. } => *epoch = view_of(node).newest_epoch,
        Command::Freeze { node, epoch, seq, .. } => {
            if let Some(lease) = ledger.node(*node).and_then(|it| it.lease.as_ref()) {
                (*epoch, *seq) = (lease.epoch, lease.seq);
            }
        }
        Command::Fence { node, epoch, .. } => *epoch = view_of(node).newest_epoch,
        Command::CloseLease { node, epoch, used } => {
            let view = view_of(node);
            *epoch = view.newest_epoch;
            for (line, held) in used.iter_mut().zip(&view.allocations) {
                line.allocation = held.allocation;
            }
        }
        Command::ConfirmLeaseEnd { allocations } | Command::Unfreeze { allocations } => {
            *allocations = ledger.allocations().map(|(id, _)| *id).step_by(2).collect();
        }
        Command::RaiseLevel { from, .. } => *from = ledger.level(),
        Command::SetTimings { after, .. } => *after = ledger.timings_change_number(),
        Command::FinishTimingsChange { change } => *change = ledger.timings_change_number(),
        Command::Place { set, after, .. } => {
            *after = ledger.placement_number(set);
        }
        Command::AggregateUsage { node, segment } => {
            segment.number =
                ledger.usage().last_segment_number(*node).saturating_add(index.index(3) as u64);
        }
        Command::Cloud(command) => cloud::steer(ledger, command, index.index(1 << 10)),
        Command::ResumeSite { site, drain } => {
            let drained = ledger.sites().find(|(name, _)| *name == site);
            *drain = drained
                .and_then(|(_, it)| it.drain.as_ref())
                .map_or(0, |drain| drain.operator_override.number);
        }
        Command::Bootstrap(_)
        | Command::Admit { .. }
        | Command::InstallEntitlement { .. }
        | Command::Activate { .. }
        | Command::StandDown { .. }
        | Command::DrainSite { .. }
        | Command::Remove { .. }
        | Command::RotateReceiptKey { .. }
        | Command::RetireKeys { .. }
        | Command::Ordered { .. }
        | Command::Announce { .. }
        | Command::SetDay { .. }
        | Command::Unfence { .. }
        | Command::CountReports { .. }
        | Command::RecordMemberChange { .. } => {}
    }
    command
}

fn steer_action(ledger: &Ledger, action: &mut AllocationAction, known: &[AllocationId], at: usize) {
    let Some(one) = known.get(at % known.len().max(1)) else { return };
    match action {
        AllocationAction::Return { allocation, .. } => *allocation = *one,
        AllocationAction::Reclaim { lines, .. } | AllocationAction::HandOver { lines, .. } => {
            for (number, line) in lines.iter_mut().enumerate() {
                line.allocation = known[(at + number) % known.len()];
            }
            lines.truncate(known.len());
        }
        AllocationAction::Merge { checkout, allocations } => {
            let bound = |id: &AllocationId| ledger.allocation(*id)?.bound;
            let Some(of_some_checkout) = known.iter().find_map(bound) else { return };
            *checkout = of_some_checkout.checkout;
            let is_of_checkout =
                |id: &&AllocationId| bound(id).is_some_and(|it| it.checkout == *checkout);
            *allocations = known.iter().filter(is_of_checkout).take(3).copied().collect();
        }
        AllocationAction::Draw { .. } | AllocationAction::Forget { .. } => {}
    }
}

/// Bytes that are written over others at one place.
pub(super) fn corruption() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        4 => vec(any::<u8>(), 1..3),
        // A number in MessagePack: the largest, and one above any limit.
        2 => Just([&[0xcf][..], &[0xff; 8]].concat()),
        1 => Just([&[0xcf, 0x40][..], &[0; 7]].concat()),
        // Arrays and maps that claim to be long.
        1 => Just(vec![0xdd, 0xff, 0xff, 0xff, 0xff]),
        1 => Just(vec![0xdf, 0xff, 0xff, 0xff, 0xff]),
    ]
}

pub(super) fn corrupt_bytes(mut bytes: Vec<u8>, damage: &[(Index, Vec<u8>)]) -> Vec<u8> {
    for (index, new) in damage {
        let at = index.index(bytes.len());
        // A number of one byte is replaced by a long one, so that the rest can still be read.
        let old = if new.len() > 2 { 1 } else { new.len() };
        let end = (at + old).min(bytes.len());
        bytes.splice(at..end, new.iter().copied());
    }
    bytes
}
