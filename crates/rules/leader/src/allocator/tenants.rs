//! Turns what a node reports about the [policy](leasehold_ledger::policy) into commands. They are committed
//! with its heartbeat, and only if they tell the ledger something new.

use leasehold_ledger::command::{Command, Heartbeat};
use leasehold_ledger::{Ledger, TenantCommand};
use leasehold_messages::PolicyReport;

pub(super) fn policy_commands(
    ledger: &Ledger,
    heartbeat: Heartbeat,
    report: &PolicyReport,
) -> Vec<Command> {
    let Heartbeat { node, epoch, view_version, .. } = heartbeat;
    let revision = report.confirmed_revision;
    let mut commands = Vec::new();
    if ledger.awaits_confirmation(epoch, revision, view_version) {
        commands.push(TenantCommand::ConfirmPolicy { epoch, revision, view_version });
    }
    let mut borrowed = report.borrowed.clone();
    borrowed.retain(|part, _| ledger.reserved_parts().contains_key(part));
    if !ledger.knows_borrowed(node, &borrowed) {
        let parts = borrowed.into_iter().collect();
        commands.push(TenantCommand::RecordBorrowed { node, epoch, parts });
    }
    commands.into_iter().map(Command::Tenants).collect()
}
