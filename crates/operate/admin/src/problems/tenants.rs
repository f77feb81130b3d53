//! Problems of a policy that does not fully hold.

use std::collections::BTreeSet;

use leasehold_display::format_list;
use leasehold_health::{Kind, Problem};
use leasehold_ledger::Ledger;
use leasehold_ledger::event::EventKind;
use leasehold_messages::GrantorReport;

use crate::service::policy::did_you_mean;

/// Healthy nodes confirm a policy within a few heartbeats, which needs no warning.
const ROLLOUT_HEARTBEATS: u64 = 5;
const MAX_UNDECLARED: usize = 10;

pub(crate) fn collect(ledger: &Ledger) -> impl Iterator<Item = Problem> {
    short_reservations(ledger).into_iter().chain(unconfirmed_policy(ledger)).chain(escape(ledger))
}

fn escape(ledger: &Ledger) -> Option<Problem> {
    let clients = format_list(ledger.policy().unconfined_clients());
    let cause = format!("the stored policy lets {clients} leave all limits by naming no tenant");
    let advice = "Apply it again with `leasehold policy show | leasehold policy apply -`, or with what that asks for";
    (!clients.is_empty()).then(|| Problem::new(Kind::PolicyEscape, cause, advice))
}

/// Names the clients whose calls are billed to their default tenant, although they name another.
pub(crate) fn undeclared_tenants<'a>(
    ledger: &Ledger,
    reports: impl Iterator<Item = &'a GrantorReport>,
) -> Option<Problem> {
    let policy = ledger.policy();
    let requests = reports.flat_map(|report| &report.policy.undeclared);
    let requests =
        requests.filter(|kind| policy.is_undeclared(kind.tenant.as_ref())).take(MAX_UNDECLARED);
    let texts: BTreeSet<String> = requests
        .filter_map(|kind| {
            let default = Some(policy.default_tenant(kind.client));
            let billed =
                ledger.tenant_name(default.filter(|id| policy.may_act_for(kind.client, *id))?)?;
            let named = describe_undeclared(ledger, kind.tenant.as_ref()?.as_str());
            Some(format!("client {} names {named}, which counts for {billed}", kind.client_name))
        })
        .collect();
    let requests = Vec::from_iter(texts).join("; ");
    let cause = format!("calls name tenants that the policy lacks: {requests}");
    let advice = "Correct the engines or the policy. `leasehold usage months --all-tenants` shows this usage apart";
    (!requests.is_empty()).then(|| Problem::new(Kind::UndeclaredTenant, cause, advice))
}

/// A name that resembles no tenant is left out, because it may be a caller's personal data.
fn describe_undeclared(ledger: &Ledger, name: &str) -> String {
    if ledger.tenant_id(name).is_some() {
        return format!("the removed tenant `{name}`");
    }
    let declared = ledger.policy().tenants().values().map(|tenant| tenant.name.as_str());
    match did_you_mean(name, declared).as_str() {
        "" => "an unknown tenant".to_owned(),
        suggestion => format!("`{name}`{suggestion}"),
    }
}

fn short_reservations(ledger: &Ledger) -> Option<Problem> {
    let short = ledger.reservations().into_iter().filter(|status| status.reserved < status.wanted);
    let list = format_list(short.filter_map(|status| {
        let tenant = ledger.tenant_name(status.tenant)?;
        Some(format!("{tenant} has {} of {} {}", status.reserved, status.wanted, status.feature))
    }));
    let cause = format!("the license sets have too few units for the reservations: {list}");
    let advice = "Check `reserve` and `reserve_site` in the policy, or buy more units";
    (!list.is_empty()).then(|| Problem::new(Kind::ReservationShort, cause, advice))
}

fn unconfirmed_policy(ledger: &Ledger) -> Option<Problem> {
    let nodes = ledger.unconfirmed_nodes();
    let first = *nodes.first()?;
    let rollout_ms = ROLLOUT_HEARTBEATS * ledger.timings()?.heartbeat_ms;
    let applied = ledger.events().rfind(|event| matches!(event.kind, EventKind::PolicySet { .. }));
    if applied.is_some_and(|event| ledger.wall_ms().abs_diff(event.wall_ms) < rollout_ms) {
        return None;
    }
    let (noun, verb) = if nodes.len() == 1 { ("node", "has") } else { ("nodes", "have") };
    let cause = format!(
        "{noun} {} {verb} not confirmed revision {} of the policy, so the earlier rules may still apply there",
        format_list(nodes.iter().map(|node| ledger.node_name(*node))),
        ledger.policy().revision()
    );
    let advice = "Repair the network, or fence a machine that is off";
    let problem =
        Problem::new(Kind::PolicyUnconfirmed, cause, advice).since(applied.map(|it| it.wall_ms));
    Some(if nodes.len() == 1 { problem.at_node(first.0) } else { problem })
}
