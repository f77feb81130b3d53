//! The mutations of the rules that keep callers served. Like all others, they change only what the
//! state machines receive and send. The testbed calls these functions.

use leasehold_client::state_machine::RpcItems;
use leasehold_grantor::receipt::Receipt;
use leasehold_ledger::command::{AllocationLine, Command, ListedLine};
use leasehold_ledger::testing::fixture::set_level;
use leasehold_ledger::time::{Moment, Timings};
use leasehold_ledger::{AllocationState, Catalog, Claim, Ledger, NodeView, Replica};
use leasehold_machines::NodeRole;
use leasehold_machines::commands::{announcement, first_receipt_key, parse};
use leasehold_messages::{
    AllocationResult, LedgerOperation, OperationResponse, PeerResponse, UnitBreakdown,
};

use super::layout::BACKUP_SET;
use crate::message_mutations::LEVEL_WITH_AUTONOMOUS_WITNESSES;
use crate::mutation::Mutation;
use crate::testbed::{Testbed, TestbedFault};
use crate::timing_mutations::forged_freezes;

/// Lets the witness pass for a granting node until it has got its share, at a format level that lacks the rule.
pub(super) fn mutate_witness<Timer>(cluster: &mut Testbed<Timer>, until_ms: u64) {
    let witness = cluster.machines.iter().find(|machine| machine.role == NodeRole::Witness);
    let (Some(Mutation::WitnessUnitsNoOutage), Some(node)) =
        (cluster.hooks.mutation, witness.map(|machine| machine.node))
    else {
        return;
    };
    set_level(&mut cluster.replica.ledger, LEVEL_WITH_AUTONOMOUS_WITNESSES);
    let announce = |role| Command::Announce { node, announcement: announcement(role) };
    cluster.apply(&[announce(NodeRole::Granting)]);
    cluster.plan_fault(until_ms, TestbedFault::Order(Box::new(announce(NodeRole::Witness))));
}

/// Returns what a new leader proposes before its allocator does.
pub(crate) fn on_election(
    mutation: Option<Mutation>,
    replica: &mut Replica,
    now: Moment,
) -> Vec<Command> {
    if mutation == Some(Mutation::WaitCountedFromFreeze) {
        // A snapshot does not tell when the last heartbeats were applied.
        replica.install(replica.ledger.clone(), now);
    }
    if mutation != Some(Mutation::FreezeWithoutListening) {
        return Vec::new();
    }
    let timings = Timings::default();
    forged_freezes(replica, now, timings.end_lease_after_ms(), timings.lease_ms)
}

pub(crate) fn mutate_command(mutation: Option<Mutation>, command: &mut Command) {
    if let (Some(Mutation::CallsNotListed), Command::ListCalls { lines, .. }) = (mutation, command)
    {
        lines.clear();
    }
}

/// Replaces the rules by which backup sets start in time.
pub(crate) fn mutate_suspicion(mutation: Option<Mutation>, ledger: &Ledger, command: &mut Command) {
    match (mutation, &*command) {
        (Some(Mutation::NoSuspicion), Command::Suspect { .. })
        | (Some(Mutation::UseNotCounted), Command::CountActivation { .. }) => {
            *command = Command::Unfreeze { allocations: Vec::new() };
        }
        // The set starts, but the node is not suspected.
        (Some(Mutation::SuspectedPermitsNotLocked), Command::Suspect { .. }) => {
            *command = Command::Activate { set: parse(BACKUP_SET), for_ms: None, is_drill: false };
        }
        // A crashed node's lease ends as if it had stopped.
        (Some(Mutation::FrozenUnitsNoOutage), &Command::Freeze { node, epoch, .. }) => {
            let held = ledger.view(node).allocations.into_iter();
            let used =
                held.map(|held| AllocationLine { allocation: held.allocation, units: held.units });
            *command = Command::CloseLease { node, epoch, used: used.collect() };
        }
        _ => {}
    }
}

pub(crate) fn mutate_response(mutation: Option<Mutation>, response: &mut PeerResponse) {
    if mutation == Some(Mutation::RequestsNotHeld)
        && let PeerResponse::Operated(
            OperationResponse::Applied { results, .. }
            | OperationResponse::InquiryAnswered { results, .. },
        ) = response
    {
        for result in results.iter_mut().filter(|result| **result == AllocationResult::NotServed) {
            *result = AllocationResult::Exhausted(UnitBreakdown::default());
        }
    }
}

pub(crate) fn mutate_catalog(mutation: Option<Mutation>, catalog: &mut Catalog) {
    if mutation == Some(Mutation::ActivationWaitsForLease) {
        catalog.unlimited_sets.values_mut().for_each(|set| set.starts_early = false);
    }
}

pub(crate) fn mutate_operation(mutation: Option<Mutation>, operation: &mut LedgerOperation) {
    if mutation == Some(Mutation::WaitTimesNotReported) {
        operation.requests.iter_mut().for_each(|request| request.waited_ms = 0);
    }
}

pub(crate) fn mutate_view(mutation: Option<Mutation>, view: &mut NodeView) {
    if mutation == Some(Mutation::AnyMovedCallFrees) {
        view.allocations.iter_mut().for_each(|held| held.claim = Claim::Proven);
    } else if mutation == Some(Mutation::AutonomyNeedsHome) {
        view.allocations.iter_mut().for_each(|held| held.autonomy_ms = 0);
    }
}

pub(crate) fn mutate_items(mutation: Option<Mutation>, items: &mut RpcItems) {
    match (mutation, items) {
        (Some(Mutation::LapsedCallsNotFirst), RpcItems::Checkout(items)) => {
            items.iter_mut().for_each(|item| item.replaced_receipt.clear());
        }
        (Some(Mutation::OwnUnitsNotAwaited), RpcItems::Renew(items)) => {
            // A call with so little time left takes a substitute at once.
            let urgent_age_ms = Timings::default().checkout_ttl_ms * 4 / 5;
            items.iter_mut().for_each(|item| item.age_ms = item.age_ms.max(urgent_age_ms));
        }
        (Some(Mutation::UnbrokenCheckinIgnored), RpcItems::Checkin(items)) => {
            items.iter_mut().for_each(|item| item.is_unbroken = false);
        }
        (Some(Mutation::UnansweredGrantExpires), RpcItems::Checkin(items)) => {
            items.iter_mut().for_each(|item| item.unanswered_request_id.clear());
        }
        (Some(Mutation::KeptReceiptIgnored), RpcItems::Checkin(items)) => {
            items.iter_mut().for_each(|item| item.kept_receipt.clear());
        }
        (Some(_) | None, _) => {}
    }
}

/// Lists a call in the name of its dead node, so that its next check-in frees units.
pub(super) fn forged_list(receipt: &[u8]) -> Option<Command> {
    let receipt = Receipt::open(receipt, &first_receipt_key()).ok()?;
    let lines = receipt.lines.iter().map(|line| ListedLine {
        checkout: receipt.checkout,
        line: AllocationLine { allocation: line.allocation, units: line.units },
    });
    Some(Command::ListCalls { node: receipt.node, epoch: receipt.epoch, lines: lines.collect() })
}

/// Releases all frozen units.
pub(super) fn forged_unfreeze(ledger: &Ledger) -> Command {
    let frozen =
        ledger.allocations().filter(|(_, allocation)| allocation.state != AllocationState::Live);
    Command::Unfreeze { allocations: frozen.map(|(id, _)| *id).collect() }
}
