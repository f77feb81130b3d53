//! Whatever the license sets, dates and sites are, a denial agrees with the ledger.

use std::collections::BTreeMap;

use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;

use super::harness::*;
use crate::analysis::explain;
use crate::entitlement::LicenseSet;
use crate::grantor::message::{DenialKind, GrantorResponse};
use crate::ledger::command::Command;
use crate::ledger::tests::fixture::*;
use crate::ledger::{AwayPolicy, Placement};

const CASES: usize = 1_000;

/// What may differ between two sets with the feature `cpa`.
#[derive(Clone, Debug)]
struct LicenseSetCase {
    is_backup: bool,
    home: Option<&'static str>,
    away: Option<AwayPolicy>,
    /// The first and the last day of the contract. The ledger's day is 2026-11-25.
    contract: (&'static str, &'static str),
    maintenance_until: &'static str,
    units: u64,
    /// Whether an operator activates the set, if it is a backup set.
    is_activated: bool,
}

/// The rest of a case.
#[derive(Clone, Debug)]
struct CheckoutRequestCase {
    units: u64,
    build: Option<&'static str>,
    is_west_up: bool,
    is_east_drained: bool,
    /// Whether another checkout has a unit, if it can get one.
    is_unit_in_use: bool,
}

#[test]
fn each_denial_agrees_with_the_ledger() {
    let mut runner = TestRunner::deterministic();
    let mut seen: BTreeMap<Option<DenialKind>, u32> = BTreeMap::new();
    for _ in 0..CASES {
        let case = (vec(license_set_strategy(), 0..4), request_strategy())
            .new_tree(&mut runner)
            .unwrap()
            .current();
        let reason = check_case(&case.0, &case.1);
        *seen.entry(reason).or_default() += 1;
    }
    let all = [
        None,
        Some(DenialKind::Exhausted),
        Some(DenialKind::NoEntitlement),
        Some(DenialKind::NotEntitled),
        Some(DenialKind::ContractEnded),
        Some(DenialKind::MaintenanceEnded),
        Some(DenialKind::Draining),
    ];
    for reason in all {
        assert!(seen.get(&reason).is_some_and(|times| *times > 5), "{reason:?} is rare: {seen:?}");
    }
}

/// Asks for units, and compares the answer with the ledger. Returns the reason of a denial.
fn check_case(sets: &[LicenseSetCase], request: &CheckoutRequestCase) -> Option<DenialKind> {
    let named =
        sets.iter().enumerate().map(|(index, facts)| facts.to_license_set(&format!("set{index}")));
    let mut bench = GrantorFixture::without_lease(named.collect());
    bench.deliver_catalog();
    bench.advance(20);
    if request.is_west_up {
        open_next_lease(&mut bench.replica.ledger, 2, 1);
    }
    let ledger = &mut bench.replica.ledger;
    for (index, facts) in sets.iter().enumerate() {
        let set = format!("set{index}").parse().unwrap();
        if facts.is_backup && facts.is_activated {
            apply_ok(ledger, &Command::Activate { set, for_ms: None, is_drill: false });
        } else if !facts.is_backup && facts.away.is_some() && facts.home.is_some() {
            let placement = Placement { away: facts.away, ..Placement::default() };
            apply_ok(ledger, &Command::Place { set, after: 0, placement });
        }
    }
    if request.is_west_up && request.is_east_drained {
        apply_ok(ledger, &Command::DrainSite { site: "east".parse().unwrap(), for_ms: None });
    }
    // The site is up since its node has a lease. That changes the catalog, too.
    bench.deliver_catalog();
    bench.advance(AFTER_HEARTBEAT_MS);
    if request.is_unit_in_use {
        bench.checkout(2, &[("cpa", 1)]);
    }
    let mut item = checkout_item(1, &[("cpa", request.units)]);
    if let Some(build) = request.build {
        item = with_engine_build(build, item);
    }
    let (lines, build) = (item.lines.clone(), item.engine_build);
    let ticket = bench.submit(item);
    bench.advance(500);
    let (ledger, east) = (&bench.replica.ledger, "east".parse().unwrap());
    match bench.answer(ticket) {
        Some(GrantorResponse::Granted { .. }) => {
            let obstacle = explain::denial_reason(ledger, &east, &lines[0].feature, build);
            assert_eq!(obstacle, None, "{sets:?} {request:?}");
            None
        }
        Some(GrantorResponse::Denied(denial)) => {
            let agrees = explain::check_denial(ledger, &east, &lines, build, denial);
            assert_eq!(agrees, Ok(()), "{sets:?} {request:?}");
            Some(denial.reason)
        }
        other => panic!("{other:?}: {sets:?} {request:?}"),
    }
}

impl LicenseSetCase {
    fn to_license_set(&self, name: &str) -> LicenseSet {
        let (starts, contract_end) = self.contract;
        let set = LicenseSet {
            starts: date(starts),
            contract_end: date(contract_end),
            maintenance_until: date(self.maintenance_until),
            ..production_set(name, &[("cpa", self.units)])
        };
        match self.home {
            _ if self.is_backup => backup_for("west", set),
            Some(home) => with_home(home, set),
            None => set,
        }
    }
}

fn license_set_strategy() -> impl Strategy<Value = LicenseSetCase> {
    let contracts = vec![
        ("2026-01-01", "2027-12-31"),
        ("2026-01-01", "2026-06-30"),
        ("2027-01-01", "2027-12-31"),
    ];
    let one_of = |all: Vec<&'static str>| prop::sample::select(all);
    (
        any::<bool>(),
        option::of(one_of(vec!["east", "west"])),
        option::of(prop::sample::select(vec![
            AwayPolicy::Never,
            AwayPolicy::HomeDown,
            AwayPolicy::Idle,
        ])),
        prop::sample::select(contracts),
        one_of(vec!["2027-06-30", "2027-12-31"]),
        1..4_u64,
        any::<bool>(),
    )
        .prop_map(
            |(is_backup, home, away, contract, maintenance_until, units, is_activated)| {
                LicenseSetCase {
                    is_backup,
                    home,
                    away,
                    contract,
                    maintenance_until,
                    units,
                    is_activated,
                }
            },
        )
}

fn request_strategy() -> impl Strategy<Value = CheckoutRequestCase> {
    let build = option::of(Just("2027-09-01"));
    (1..6_u64, build, any::<bool>(), any::<bool>(), any::<bool>()).prop_map(
        |(units, build, is_west_up, is_east_drained, is_unit_in_use)| CheckoutRequestCase {
            units,
            build,
            is_west_up,
            is_east_drained,
            is_unit_in_use,
        },
    )
}
