//! The warnings of `leasehold status` and the dashboard about a policy that does not fully hold.

use leasehold_core::ledger::Ledger;
use leasehold_core::ledger::event::EventKind;
use leasehold_display::format_list;
use leasehold_wire::v1::WarningKind;

use crate::service::warnings::Warning;

/// Healthy nodes confirm a policy within a few heartbeats, which needs no warning.
const ROLLOUT_HEARTBEATS: u64 = 5;

pub(crate) fn collect(ledger: &Ledger) -> impl Iterator<Item = Warning> {
    short_reservations(ledger).into_iter().chain(unconfirmed_policy(ledger))
}

fn short_reservations(ledger: &Ledger) -> Option<Warning> {
    let short = ledger.reservations().into_iter().filter(|status| status.reserved < status.wanted);
    let list = format_list(short.filter_map(|status| {
        let tenant = ledger.tenant_name(status.tenant)?;
        Some(format!("{tenant} has {} of {} {}", status.reserved, status.wanted, status.feature))
    }));
    let text = format!(
        "the license sets have too few units for the reservations: {list}. Check `reserve` and \
         `reserve_site` in the policy, or buy more units"
    );
    (!list.is_empty()).then(|| Warning::new(WarningKind::ReservationShort, text))
}

fn unconfirmed_policy(ledger: &Ledger) -> Option<Warning> {
    let nodes = ledger.unconfirmed_nodes();
    let first = *nodes.first()?;
    let rollout_ms = ROLLOUT_HEARTBEATS * ledger.timings()?.heartbeat_ms;
    let applied = ledger.events().rfind(|event| matches!(event.kind, EventKind::PolicySet { .. }));
    if applied.is_some_and(|event| ledger.wall_ms().abs_diff(event.wall_ms) < rollout_ms) {
        return None;
    }
    let (noun, verb) = if nodes.len() == 1 { ("node", "has") } else { ("nodes", "have") };
    let text = format!(
        "{noun} {} {verb} not confirmed revision {} of the policy, so the earlier rules may still \
         apply there. Repair the network, or fence a machine that is off",
        format_list(&nodes),
        ledger.policy().revision()
    );
    let warning = Warning::new(WarningKind::PolicyUnconfirmed, text);
    Some(if nodes.len() == 1 { warning.about(first) } else { warning })
}
