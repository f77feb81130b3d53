//! Fuzz tests of the ledger, the Raft state machine that records which node holds which license
//! units. They feed it random commands, corrupted log entries, and corrupted snapshots.
//!
//! [`LedgerFuzzer`] applies each command to two replicas, and checks that they stay equal and keep
//! all invariants. Most commands are first *steered* ([`steer_command`]): they get valid ids and
//! sequence numbers, so that the ledger does not refuse them at its first check.

use std::collections::{BTreeMap, BTreeSet};

use leasehold_ledger::command::{AllocationAction, Command, ListedLine};
use leasehold_ledger::id::{AllocationId, Epoch, NodeId, SiteName};
use leasehold_ledger::policy::Policy;
use leasehold_ledger::testing::fixture::{
    NEWEST_LEVEL, announce, bootstrapped_ledger, open_next_lease, production_set, set_level,
    test_bootstrap_config,
};
use leasehold_ledger::time::Moment;
use leasehold_ledger::{
    AllocationView, HolderStep, Ledger, Level, Replica, TenantCommand, check_transition,
};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;

use super::arbitrary::{command, sign_in_command};
use super::{cloud, proptest_config, tenants};

proptest! {
    #![proptest_config(proptest_config(500))]

    #[test]
    fn no_command_breaks_the_ledger(
        is_bootstrapped in prop::bool::weighted(0.9),
        policy in prop::option::of(tenants::policy()),
        steps in vec((command(), prop::bool::weighted(0.8), any::<Index>()), 1..60),
    ) {
        let ledger = if is_bootstrapped { ledger_with_leases() } else { Ledger::default() };
        let ledger = with_policy(ledger, policy.filter(|_| is_bootstrapped));
        let mut fuzzer = LedgerFuzzer::new(ledger);
        for (command, is_steered, index) in steps {
            let command =
                if is_steered { steer_command(fuzzer.ledger(), command, index) } else { command };
            fuzzer.apply_and_check(&command);
        }
    }

    #[test]
    fn no_log_of_an_earlier_level_breaks_the_ledger_before_or_after_a_raise(
        level in 1..NEWEST_LEVEL.0,
        steps in vec((command(), any::<Index>()), 1..40),
        raise_at in any::<Index>(),
    ) {
        let mut ledger = ledger_with_leases();
        set_level(&mut ledger, Level(level));
        let mut fuzzer = LedgerFuzzer::new(ledger);
        let raise_at = raise_at.index(steps.len());
        for (step, (command, index)) in steps.into_iter().enumerate() {
            if step == raise_at {
                fuzzer.raise_to_newest_level();
            }
            fuzzer.apply_and_check(&steer_command(fuzzer.ledger(), command, index));
        }
    }

    /// The other tests rarely send enough of these commands for one to build on another.
    #[test]
    fn no_sign_in_command_breaks_the_ledger(commands in vec(sign_in_command(), 1..12)) {
        let mut fuzzer = LedgerFuzzer::new(Ledger::default());
        fuzzer.apply_and_check(&Command::Bootstrap(test_bootstrap_config()));
        for command in commands {
            fuzzer.apply_and_check(&Command::SignIn(command));
        }
    }

    #[test]
    fn no_bytes_that_are_read_as_commands_break_the_ledger(
        commands in vec((command(), any::<Index>()), 1..12),
        corruptions in vec((any::<Index>(), corruption()), 0..6),
    ) {
        let mut fuzzer = LedgerFuzzer::new(ledger_with_leases());
        let mut steered_commands = Vec::new();
        for (command, index) in commands {
            let command = steer_command(fuzzer.ledger(), command, index);
            fuzzer.apply_and_check(&command);
            steered_commands.push(command);
        }
        let encoded = rmp_serde::to_vec_named(&steered_commands).unwrap();
        let bytes = corrupt_bytes(encoded, &corruptions);
        let Ok(decoded) = leasehold_codec::decode::<Vec<Command>>(&bytes) else { return Ok(()) };
        for command in &decoded {
            fuzzer.apply_and_check(command);
        }
    }

    /// A node takes a snapshot from another node only if the snapshot passes `check_untrusted`.
    /// After that, no command may break the ledger.
    #[test]
    fn a_corrupted_snapshot_fails_the_check_or_works_as_a_ledger(
        before in vec((command(), any::<Index>()), 0..20),
        corruptions in vec((any::<Index>(), corruption()), 1..4),
        after in vec((command(), any::<Index>()), 1..12),
    ) {
        let mut fuzzer = LedgerFuzzer::new(ledger_with_leases());
        for (command, index) in before {
            fuzzer.apply_and_check(&steer_command(fuzzer.ledger(), command, index));
        }
        let bytes = corrupt_bytes(rmp_serde::to_vec_named(fuzzer.ledger()).unwrap(), &corruptions);
        let Ok(decoded) = leasehold_codec::decode::<Ledger>(&bytes) else { return Ok(()) };
        if decoded.check_untrusted().is_err() {
            return Ok(());
        }
        let mut fuzzer = LedgerFuzzer::new(decoded);
        for (command, index) in after {
            fuzzer.apply_and_check(&steer_command(fuzzer.ledger(), command, index));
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

/// The number of variants of [`Command`].
const COMMAND_KINDS: usize = 47;

/// The match has no `_`, so a new command does not compile until it is added here.
fn command_name(command: &Command) -> &'static str {
    match command {
        Command::Bootstrap(_) => "Bootstrap",
        Command::Admit { .. } => "Admit",
        Command::InstallEntitlement { .. } => "InstallEntitlement",
        Command::OpenLease { .. } => "OpenLease",
        Command::Heartbeat { .. } => "Heartbeat",
        Command::Operate { .. } => "Operate",
        Command::Freeze { .. } => "Freeze",
        Command::Allocate { .. } => "Allocate",
        Command::Fence { .. } => "Fence",
        Command::ConfirmLeaseEnd { .. } => "ConfirmLeaseEnd",
        Command::Unfreeze { .. } => "Unfreeze",
        Command::Remove { .. } => "Remove",
        Command::RotateReceiptKey { .. } => "RotateReceiptKey",
        Command::RetireKeys { .. } => "RetireKeys",
        Command::Ordered { .. } => "Ordered",
        Command::Announce { .. } => "Announce",
        Command::SetDay { .. } => "SetDay",
        Command::SetMorning { .. } => "SetMorning",
        Command::CloseLease { .. } => "CloseLease",
        Command::ListCalls { .. } => "ListCalls",
        Command::RecordConfiguration { .. } => "RecordConfiguration",
        Command::ConfirmStopped { .. } => "ConfirmStopped",
        Command::RecordBackup => "RecordBackup",
        Command::Suspect { .. } => "Suspect",
        Command::CountActivation { .. } => "CountActivation",
        Command::SetTwoSites(_) => "SetTwoSites",
        Command::CountBurstUse { .. } => "CountBurstUse",
        Command::RevokeCertificate { .. } => "RevokeCertificate",
        Command::Holder { .. } => "Holder",
        Command::Unfence { .. } => "Unfence",
        Command::RecordMemberChange { .. } => "RecordMemberChange",
        Command::RaiseLevel { .. } => "RaiseLevel",
        Command::SetTimings { .. } => "SetTimings",
        Command::FinishTimingsChange { .. } => "FinishTimingsChange",
        Command::Place { .. } => "Place",
        Command::Activate { .. } => "Activate",
        Command::StandDown { .. } => "StandDown",
        Command::DrainSite { .. } => "DrainSite",
        Command::ResumeSite { .. } => "ResumeSite",
        Command::AggregateUsage { .. } => "AggregateUsage",
        Command::CountReports { .. } => "CountReports",
        Command::Reopen { .. } => "Reopen",
        Command::RecordOutage(_) => "RecordOutage",
        Command::AcknowledgeOutages { .. } => "AcknowledgeOutages",
        Command::SignIn(_) => "SignIn",
        Command::Tenants(_) => "Tenants",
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

/// The ledger may refuse the policy.
pub(super) fn with_policy(mut ledger: Ledger, policy: Option<Policy>) -> Ledger {
    let Some(policy) = policy else { return ledger };
    ledger.apply(&Command::Tenants(TenantCommand::SetPolicy { after: 0, policy }));
    ledger
}

/// Two replicas that must stay equal, each with a clock of its own.
struct LedgerFuzzer {
    replica: Replica,
    other_replica: Replica,
    now: u64,
    /// The ledger sends each node *views* of its allocations, mostly as deltas. For each node, this
    /// has the version of its last view, and the allocations that result from all its views.
    node_views: BTreeMap<NodeId, (u64, BTreeMap<AllocationId, AllocationView>)>,
}

impl LedgerFuzzer {
    fn new(ledger: Ledger) -> Self {
        let mut replica = Replica::default();
        replica.install(ledger, Moment(0));
        Self { other_replica: replica.clone(), replica, now: 0, node_views: BTreeMap::new() }
    }

    fn raise_to_newest_level(&mut self) {
        let nodes: Vec<NodeId> = self.ledger().nodes().map(|(node, _)| node).collect();
        for NodeId(node) in nodes {
            self.apply_and_check(&announce(node, NEWEST_LEVEL.0));
        }
        let from = self.ledger().level();
        self.apply_and_check(&Command::RaiseLevel { from, to: NEWEST_LEVEL });
    }

    fn ledger(&self) -> &Ledger {
        &self.replica.ledger
    }

    fn apply_and_check(&mut self, command: &Command) {
        let before = self.ledger().clone();
        self.now += 1_000;
        let outcomes = self.replica.apply(Moment(self.now), std::slice::from_ref(command));
        // The other replica's clock is far off, to show that outcomes don't depend on local time.
        let other_outcomes =
            self.other_replica.apply(Moment(u64::MAX), std::slice::from_ref(command));
        assert_eq!(outcomes, other_outcomes, "{command:?}");
        assert_eq!(self.replica.ledger, self.other_replica.ledger, "{command:?}");
        assert_eq!(self.ledger().check_invariants(), Ok(()), "{command:?}");
        assert_eq!(check_transition(&before, &self.replica.ledger), Ok(()), "{command:?}");
        for node in (1..4).map(NodeId) {
            self.check_view(node);
        }
    }

    /// Checks that the node's last view, together with the changes since then, is the same as a new
    /// full view.
    fn check_view(&mut self, node: NodeId) {
        let ledger = &self.replica.ledger;
        let (version, allocations) = self.node_views.entry(node).or_default();
        let view = ledger.view_since(node, *version);
        // A full view replaces everything.
        if view.since == 0 {
            allocations.clear();
        }
        allocations.retain(|id, _| !view.removed.contains(id));
        let tracked = |held| AllocationView { doubtful_sources: Vec::new(), ..held };
        allocations
            .extend(view.allocations.into_iter().map(|held| (held.allocation, tracked(held))));
        *version = view.version;
        let full_view: Vec<_> = ledger.view(node).allocations.into_iter().map(tracked).collect();
        assert_eq!(allocations.values().cloned().collect::<Vec<_>>(), full_view, "node {node}");
    }
}

/// Gives the command the epochs, sequence numbers and ids that the ledger expects. Where there are
/// several choices, `index` picks one.
pub(super) fn steer_command(ledger: &Ledger, mut command: Command, index: Index) -> Command {
    let view_of = |node: &NodeId| ledger.view(*node);
    match &mut command {
        Command::OpenLease { node, after, .. } => *after = view_of(node).newest_epoch,
        Command::Heartbeat { heartbeats, .. } => {
            heartbeats.iter_mut().for_each(|sent| sent.epoch = view_of(&sent.node).newest_epoch);
        }
        Command::Operate { node, epoch, operation, actions } => {
            *epoch = view_of(node).newest_epoch;
            *operation = view_of(node).operation.saturating_add(1);
            steer_actions(ledger, actions, index);
        }
        Command::Allocate { node, epoch, .. }
        | Command::Fence { node, epoch, .. }
        | Command::ConfirmStopped { node, epoch } => *epoch = view_of(node).newest_epoch,
        Command::Freeze { node, epoch, seq, .. } | Command::Suspect { node, epoch, seq } => {
            (*epoch, *seq) = ledger.lease(*node).map_or((*epoch, *seq), |it| (it.epoch, it.seq));
        }
        Command::CloseLease { node, epoch, used } => {
            *epoch = view_of(node).newest_epoch;
            for (line, held) in used.iter_mut().zip(&view_of(node).allocations) {
                line.allocation = held.allocation;
            }
        }
        Command::Holder { node, step } => steer_holder_step(step, view_of(node).newest_epoch),
        Command::ListCalls { node, epoch, lines } => steer_list(ledger, node, epoch, lines),
        Command::ConfirmLeaseEnd { allocations } | Command::Unfreeze { allocations } => {
            *allocations = ledger.allocations().map(|(id, _)| *id).step_by(2).collect();
        }
        Command::RaiseLevel { from, .. } => *from = ledger.level(),
        Command::SetTimings { after, .. } => *after = ledger.timings_change_number(),
        Command::FinishTimingsChange { change } => *change = ledger.timings_change_number(),
        Command::Place { set, after, .. } => *after = ledger.placement_number(set),
        Command::AggregateUsage { node, segment } => {
            // The last number again, the next one, or one after a gap.
            segment.number =
                ledger.usage().last_segment_number(*node).saturating_add(index.index(3) as u64);
        }
        Command::Cloud(command) => cloud::steer(ledger, command, index.index(1 << 10)),
        Command::Tenants(command) => tenants::steer(ledger, command),
        Command::ResumeSite { site, drain } => *drain = drain_number(ledger, site),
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
        | Command::SetMorning { .. }
        | Command::Unfence { .. }
        | Command::CountReports { .. }
        | Command::Reopen { .. }
        | Command::RecordOutage(_)
        | Command::AcknowledgeOutages { .. }
        | Command::SignIn(_)
        | Command::RecordConfiguration { .. }
        | Command::RecordBackup
        | Command::CountActivation { .. }
        | Command::SetTwoSites(_)
        | Command::CountBurstUse { .. }
        | Command::RevokeCertificate { .. }
        | Command::RecordMemberChange { .. } => {}
    }
    command
}

fn steer_holder_step(step: &mut HolderStep, newest: Epoch) {
    if let HolderStep::Report { epoch, .. }
    | HolderStep::AnnounceStop { epoch }
    | HolderStep::Surrender { epoch, .. } = step
    {
        *epoch = newest;
    }
}

/// The number of the site's drain, or 0.
fn drain_number(ledger: &Ledger, site: &SiteName) -> u64 {
    let drained = ledger.sites().find(|(name, _)| *name == site);
    let active = drained.and_then(|(_, record)| record.drain.as_ref());
    active.map_or(0, |drain| drain.operator_override.number)
}

/// Makes the action refer to existing allocations. `choice` picks among them.
fn steer_action(
    ledger: &Ledger,
    action: &mut AllocationAction,
    existing: &[AllocationId],
    choice: usize,
) {
    let Some(chosen) = existing.get(choice % existing.len().max(1)) else { return };
    match action {
        AllocationAction::Return { allocation, .. } | AllocationAction::Release { allocation } => {
            *allocation = *chosen
        }
        AllocationAction::Reclaim { lines, .. }
        | AllocationAction::EndCall { lines, .. }
        | AllocationAction::HandOver { lines, .. } => {
            for (number, line) in lines.iter_mut().enumerate() {
                line.allocation = existing[(choice + number) % existing.len()];
            }
            lines.truncate(existing.len());
        }
        AllocationAction::Merge { checkout, allocations } => {
            let binding_of = |id: &AllocationId| ledger.allocation(*id)?.bound;
            let Some(first_binding) = existing.iter().find_map(binding_of) else { return };
            *checkout = first_binding.checkout;
            let is_of_checkout = |id: &&AllocationId| {
                binding_of(id).is_some_and(|binding| binding.checkout == *checkout)
            };
            *allocations = existing.iter().filter(is_of_checkout).take(3).copied().collect();
        }
        AllocationAction::Draw { .. }
        | AllocationAction::Overdraw { .. }
        | AllocationAction::Forget { .. } => {}
    }
}

/// Bytes that overwrite a part of an encoded value.
pub(super) fn corruption() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        4 => vec(any::<u8>(), 1..3),
        // A number in MessagePack: the largest, and one above any limit.
        2 => Just([&[0xcf][..], &[0xff; 8]].concat()),
        1 => Just([&[0xcf, 0x40][..], &[0; 7]].concat()),
        // The headers of an array and of a map with 2^32 − 1 elements.
        1 => Just(vec![0xdd, 0xff, 0xff, 0xff, 0xff]),
        1 => Just(vec![0xdf, 0xff, 0xff, 0xff, 0xff]),
    ]
}

pub(super) fn corrupt_bytes(mut bytes: Vec<u8>, corruptions: &[(Index, Vec<u8>)]) -> Vec<u8> {
    for (index, replacement) in corruptions {
        let start = index.index(bytes.len());
        // A long replacement takes the place of a single byte. If that byte was a small number, the
        // rest can still be decoded.
        let replaced_len = if replacement.len() > 2 { 1 } else { replacement.len() };
        let end = (start + replaced_len).min(bytes.len());
        bytes.splice(start..end, replacement.iter().copied());
    }
    bytes
}

fn steer_list(ledger: &Ledger, node: &mut NodeId, epoch: &mut Epoch, lines: &mut [ListedLine]) {
    for (listed, (id, allocation)) in lines.iter_mut().zip(ledger.allocations()) {
        (*node, *epoch, listed.line.allocation) = (allocation.node, allocation.epoch, *id);
    }
}

fn steer_actions(ledger: &Ledger, actions: &mut [AllocationAction], index: Index) {
    let existing: Vec<_> = ledger.allocations().map(|(id, _)| *id).collect();
    for (number, action) in actions.iter_mut().enumerate() {
        steer_action(ledger, action, &existing, index.index(1 << 20) + number);
    }
}
