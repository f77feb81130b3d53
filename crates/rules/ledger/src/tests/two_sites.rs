//! One decision places today's sets and all later ones.

use crate::command::Command;
use crate::policy::{Policy, TenantRules};
use crate::testing::fixture::*;
use crate::{HomeSetting, Ledger, Placement, TenantCommand, TwoSites};

fn ledger() -> Ledger {
    bootstrapped_ledger(&[(1, "east"), (2, "west")], vec![production_set("main", &[("cpa", 4)])])
}

fn fail_over(ledger: &mut Ledger) {
    let [production, standby] = ["east", "west"].map(|site| site.parse().unwrap());
    apply_ok(ledger, &Command::SetTwoSites(TwoSites::FailOver { production, standby }));
}

/// The sets with an unlimited autonomy, as `SET@HOME`.
fn homes(ledger: &Ledger) -> Vec<String> {
    let unlimited = ledger.sets().iter().filter(|(_, set)| set.is_unlimited());
    unlimited.map(|(name, set)| format!("{name}@{}", set.home.as_ref().unwrap())).collect()
}

#[test]
fn each_set_gets_a_home_until_the_failover_is_declined() {
    let mut ledger = ledger();
    fail_over(&mut ledger);
    assert_eq!(homes(&ledger), ["main@east"]);
    let set = |name| production_set(name, &[("cpa", 4)]);
    let sets = vec![
        set("add-on"),
        with_home("west", set("entitled")),
        backup_for("any", set("for-any")),
        backup_for("east", set("for-east")),
        backup_for("west", set("for-west")),
    ];
    ledger.apply(&install(2, sets));
    let expected =
        ["add-on@east", "entitled@west", "for-any@west", "for-east@west", "for-west@east"];
    assert_eq!(homes(&ledger), expected);
    apply_ok(&mut ledger, &Command::SetTwoSites(TwoSites::Declined));
    assert_eq!(homes(&ledger), [""; 0]);
}

#[test]
fn a_placement_changes_only_what_it_names() {
    let west = Some(HomeSetting::At("west".parse().unwrap()));
    for (placement, expected) in [
        (Placement { home: west, ..Placement::default() }, &["main@west"][..]),
        (Placement { home: Some(HomeSetting::Floating), ..Placement::default() }, &[]),
        (Placement { autonomy_ms: Some(0), ..Placement::default() }, &[]),
    ] {
        let mut ledger = ledger();
        fail_over(&mut ledger);
        apply_ok(
            &mut ledger,
            &Command::Place { set: "main".parse().unwrap(), after: 0, placement },
        );
        assert_eq!(homes(&ledger), expected);
        assert_eq!(ledger.sets_with_implied_autonomy().count(), 0);
    }
}

#[test]
fn caps_of_earlier_and_later_policies_are_soft_and_reservations_are_at_the_production_site() {
    let rules = TenantRules {
        cap: [("cpa".parse().unwrap(), unit_count(2))].into(),
        reserve: [("cpa".parse().unwrap(), unit_count(1))].into(),
        ..TenantRules::default()
    };
    let policy = Policy { tenants: [("acme".parse().unwrap(), rules)].into() };
    let set_policy =
        |after| Command::Tenants(TenantCommand::SetPolicy { after, policy: policy.clone() });
    let mut ledger = ledger();
    apply_ok(&mut ledger, &set_policy(0));
    fail_over(&mut ledger);
    assert!(ledger.policy().to_policy().has_soft_caps());
    apply_ok(&mut ledger, &set_policy(2));
    assert!(ledger.policy().to_policy().has_soft_caps());
    assert_eq!(ledger.reservations()[0].reserved, 1);
}
