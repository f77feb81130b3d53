//! Lists the tenants of a ledger with two nodes and 10 units of `cpa`.

use leasehold_ledger::command::{AllocationAction, Command};
use leasehold_ledger::id::{NodeId, PoolId};
use leasehold_ledger::policy::{Policy, TenantRules};
use leasehold_ledger::units::Units;
use leasehold_ledger::{Ledger, TenantCommand};
use leasehold_messages::GrantorReport;
use leasehold_node::peers::AgedReport;
use leasehold_node::peers::tenant_use::ClusterTenantUse;
use leasehold_node::testing::ledgers::{apply, cluster_ledger, install_command, production_set};

use super::*;

#[test]
fn tenants_are_searched_and_sorted_before_they_are_paged() {
    let ledger = ledger(4);
    let snapshot = snapshot(&ledger, 2);
    for (search, order, skip, expected, count) in [
        ("", TenantOrder::Unspecified, 0, &["default", "dialer"][..], 3),
        ("", TenantOrder::Unspecified, 2, &["menu"], 3),
        ("", TenantOrder::Unspecified, u32::MAX, &[], 3),
        ("", TenantOrder::MostUnits, 0, &["menu", "dialer"], 3),
        ("", TenantOrder::FullestCap, 0, &["dialer", "default"], 3),
        ("", TenantOrder::MostIdle, 0, &["menu", "default"], 3),
        ("IAL", TenantOrder::LatestDenial, 0, &["dialer"], 1),
    ] {
        let mut request =
            v1::ListTenantsRequest { search: search.into(), skip, limit: 2, ..Default::default() };
        request.set_order(order);
        let response = TenantPage::select(&snapshot, &request).to_response(
            &ledger,
            &ClusterCalls::default(),
            0,
        );
        let names: Vec<&str> = response.tenants.iter().map(|tenant| &*tenant.name).collect();
        assert_eq!((&names[..], response.count), (expected, count), "{request:?}");
    }
}

#[test]
fn the_units_of_a_failed_node_are_frozen_instead_of_in_use_or_idle() {
    let mut ledger = ledger(4);
    let node = NodeId(2);
    let lease = ledger.node(node).unwrap().lease.clone().unwrap();
    let epoch = lease.epoch;
    let pools = ledger.policy().caps().keys().chain(ledger.reserved_parts().keys());
    let draw = |pool: &PoolId| AllocationAction::Draw { pool: *pool, units: units(2) };
    let actions = pools.map(draw).collect();
    apply(&mut ledger, &Command::Operate { node, epoch, operation: 1, actions });
    apply(&mut ledger, &Command::Freeze { node, epoch, seq: lease.seq, silent_ms: 20_000 });
    let snapshot = snapshot(&ledger, 2);
    let cap = &snapshot.caps(ledger.tenant_id("dialer").unwrap())[0];
    assert_eq!((cap.units, cap.in_use, cap.frozen_permits), (3, 1, 2));
    let reservation = snapshot.all_reservations().next().unwrap();
    assert_eq!((reservation.reserved, reservation.frozen, reservation.idle), (4, 2, 1));
}

#[test]
fn the_status_warns_of_a_short_reservation_at_once_and_of_a_rollout_when_it_is_late() {
    let mut ledger = ledger(12);
    let mut warnings_at = |wall_ms| {
        apply(&mut ledger, &Command::Heartbeat { heartbeats: Vec::new(), wall_ms, elapsed_ms: 1 });
        Vec::from_iter(crate::problems::tenants::collect(&ledger).map(|it| it.message()))
    };
    let early = warnings_at(1_000);
    assert!(early.len() == 1 && early[0].contains("menu has 10 of 12 cpa"), "{early:?}");
    assert!(warnings_at(7_000)[1].starts_with("nodes 1, 2 have not confirmed revision 1"));
}

/// `dialer` has a cap of 3, and `menu` a reservation.
pub(crate) fn ledger(reserved: u64) -> Ledger {
    let mut ledger = cluster_ledger(&["east", "west"]);
    let set = production_set("main", "2026-01-01", "2026-12-31", 10);
    apply(&mut ledger, &install_command(1, vec![set]));
    let cap = [("*".parse().unwrap(), units(3))].into();
    let reserve = [("cpa".parse().unwrap(), units(reserved))].into();
    let tenants = [
        ("dialer".parse().unwrap(), TenantRules { cap, ..TenantRules::default() }),
        ("menu".parse().unwrap(), TenantRules { reserve, ..TenantRules::default() }),
    ];
    let policy = Policy { tenants: tenants.into() };
    apply(&mut ledger, &Command::Tenants(TenantCommand::SetPolicy { after: 0, policy }));
    ledger
}

/// Each reporting node runs a shared unit for both tenants, and a reserved one for `menu`.
pub(crate) fn snapshot(ledger: &Ledger, reporting_nodes: usize) -> TenantsSnapshot {
    let [dialer, menu] = ["dialer", "menu"].map(|name| ledger.tenant_id(name).unwrap());
    let part = *ledger.reserved_parts().keys().next().unwrap();
    let mut report = GrantorReport::default();
    report.policy.in_use =
        vec![(dialer, part.whole(), 1), (menu, part.whole(), 1), (menu, part, 1)];
    let reports = ledger.leases().take(reporting_nodes).map(|(node, lease)| {
        (node, AgedReport { epoch: lease.epoch, age_ms: 0, report: report.clone() })
    });
    let leases = ClusterTenantUse::connected_leases(ledger);
    TenantsSnapshot::new(ledger, ClusterTenantUse::sum(&leases, &reports.collect()), None)
}

fn units(count: u64) -> Units {
    Units::new(count).unwrap()
}
