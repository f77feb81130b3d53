//! Prometheus metrics of tenants, which only the leader publishes.
//! They vanish when the node stops leading or a tenant is removed.

use leasehold_ledger::id::TenantId;
use leasehold_ledger::policy::{PolicyRule, Tenant};
use metrics::{counter, gauge};

use super::publish::to_gauge;
use crate::service::tenants::snapshot::TenantsSnapshot;

/// `now_s` is the cluster's time of day.
pub(super) fn publish(snapshot: &TenantsSnapshot, now_s: u64) {
    if snapshot.policy.revision() == 0 {
        return;
    }
    gauge!("leasehold_policy_revision").set(to_gauge(snapshot.policy.revision()));
    gauge!("leasehold_policy_unconfirmed_nodes")
        .set(to_gauge(snapshot.unconfirmed_nodes.len() as u64));
    publish_reservations(snapshot);
    for (id, tenant) in snapshot.policy.tenants() {
        publish_caps(snapshot, *id, tenant);
        if snapshot.has_all_reports() {
            publish_use(snapshot, *id, tenant);
        }
        if snapshot.are_denials_current(now_s) {
            publish_denials(snapshot, *id, tenant);
        }
    }
}

fn publish_reservations(snapshot: &TenantsSnapshot) {
    for status in snapshot.all_reservations() {
        let states =
            [("wanted", status.wanted), ("reserved", status.reserved), ("frozen", status.frozen)];
        let idle = snapshot.has_all_reports().then_some(("idle", status.idle));
        for (state, units) in states.into_iter().chain(idle) {
            let labels = [
                ("tenant", status.tenant.clone()),
                ("feature", status.feature.clone()),
                ("state", state.to_owned()),
            ];
            gauge!("leasehold_tenant_reservation_units", &labels).set(to_gauge(units));
        }
    }
}

fn publish_caps(snapshot: &TenantsSnapshot, id: TenantId, tenant: &Tenant) {
    for cap in snapshot.caps(id) {
        let in_use = snapshot.has_all_reports().then_some(("in_use", cap.in_use));
        // A policy may have 10,000 caps, and this number is nearly always 0.
        let frozen = (cap.frozen_permits > 0).then_some(("frozen", cap.frozen_permits));
        for (state, units) in [("cap", cap.units)].into_iter().chain(in_use).chain(frozen) {
            let labels = [
                ("tenant", tenant.name.to_string()),
                ("features", cap.features.clone()),
                ("state", state.to_owned()),
            ];
            gauge!("leasehold_tenant_cap_units", &labels).set(to_gauge(units));
        }
    }
}

fn publish_use(snapshot: &TenantsSnapshot, id: TenantId, tenant: &Tenant) {
    for (feature, units) in snapshot.units_in_use(id) {
        let labels = [("tenant", tenant.name.to_string()), ("feature", feature.to_string())];
        gauge!("leasehold_tenant_in_use_units", &labels).set(to_gauge(units));
    }
}

fn publish_denials(snapshot: &TenantsSnapshot, id: TenantId, tenant: &Tenant) {
    // The usual rule begins at 0, because Prometheus can't see a rise from "no counter" to 1.
    let usual = (!tenant.rules.cap.is_empty()).then_some((PolicyRule::CapReached, 0));
    let counted = snapshot.denials(id).map(|(rule, denied)| (rule, denied.count));
    for (rule, count) in usual.into_iter().chain(counted) {
        let labels = [("tenant", tenant.name.to_string()), ("rule", rule.as_str().to_owned())];
        counter!("leasehold_tenant_denials_total", &labels).absolute(count);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::monitor::tests::render_series;
    use crate::service::tenants::tests::{ledger, snapshot};

    #[test]
    fn a_cluster_that_never_had_a_policy_has_no_series() {
        assert!(render_series(|| publish(&TenantsSnapshot::default(), 0)).is_empty());
    }

    #[test]
    fn the_use_is_absent_while_a_node_has_not_reported() {
        let [partial, mut complete] =
            [1, 2].map(|nodes| render_series(|| publish(&snapshot(&ledger(4), nodes), 0)));
        complete.retain(|series| !partial.contains(series));
        let expected = [
            r#"leasehold_tenant_cap_units{tenant="dialer",features="*",state="in_use"} 2"#,
            r#"leasehold_tenant_in_use_units{tenant="dialer",feature="cpa"} 2"#,
            r#"leasehold_tenant_in_use_units{tenant="menu",feature="cpa"} 4"#,
            r#"leasehold_tenant_reservation_units{tenant="menu",feature="cpa",state="idle"} 2"#,
        ];
        assert_eq!(complete, expected);
        assert_eq!(partial.len(), 6, "{partial:?}");
    }
}
