//! A differential property test of denials. It generates random license sets, dates and site
//! states, and requests a checkout from a grantor (the part of a node that grants license units to
//! clients). The response must agree with `analysis::explain`, which derives the reason for a
//! denial from the ledger only.
//!
//! The grantor runs in the site east. A set may have a *home* site, with a policy for its use
//! *away* from there, or be a *backup* set for outages of the site west.

use std::collections::BTreeMap;

use leasehold_analysis::explain;
use leasehold_ledger::command::Command;
use leasehold_ledger::testing::fixture::*;
use leasehold_ledger::{AwayPolicy, Placement};
use leasehold_messages::DenialKind;
use leasehold_types::entitlement::{Date, LicenseSet};
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;

use super::harness::*;
use crate::message::GrantorResponse;

const CASES: usize = 1_000;

/// A randomly generated license set with the feature `cpa`.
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

/// The request of a case, and the state of the cluster when it arrives.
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
    let mut outcome_counts: BTreeMap<Option<DenialKind>, u32> = BTreeMap::new();
    for _ in 0..CASES {
        let (sets, request) = (vec(license_set_strategy(), 0..4), request_strategy())
            .new_tree(&mut runner)
            .unwrap()
            .current();
        let reason = check_case(&sets, &request);
        *outcome_counts.entry(reason).or_default() += 1;
    }
    // Guard against a generator that misses outcomes. `None` stands for a grant.
    let expected_outcomes = [
        None,
        Some(DenialKind::Exhausted),
        Some(DenialKind::NoEntitlement),
        Some(DenialKind::NotEntitled),
        Some(DenialKind::ContractEnded),
        Some(DenialKind::MaintenanceEnded),
        Some(DenialKind::Draining),
    ];
    for reason in expected_outcomes {
        assert!(
            outcome_counts.get(&reason).is_some_and(|count| *count > 5),
            "{reason:?} is rare: {outcome_counts:?}"
        );
    }
}

/// The denial that an engine expects after a start check, even if all units are free.
fn predict_denial(
    fixture: &mut GrantorFixture,
    build: Option<Date>,
    units: u64,
) -> Option<DenialKind> {
    match fixture.grantor.start_check(fixture.now(), Default::default(), build).features {
        Err(denial) => Some(denial.reason),
        Ok(features) if features.usable.iter().any(|feature| feature.units >= units) => None,
        Ok(features) => Some(
            features.unavailable.first().map_or(DenialKind::NotEntitled, |denial| denial.reason),
        ),
    }
}

/// Asks for units, and compares the answer with the ledger. Returns the reason of a denial.
fn check_case(sets: &[LicenseSetCase], request: &CheckoutRequestCase) -> Option<DenialKind> {
    let license_sets = sets
        .iter()
        .enumerate()
        .map(|(index, set_case)| set_case.to_license_set(&format!("set{index}")));
    let mut fixture = GrantorFixture::without_lease(license_sets.collect());
    fixture.deliver_catalog();
    fixture.advance(20);
    if request.is_west_up {
        open_next_lease(&mut fixture.replica.ledger, 2, 1);
    }
    let ledger = &mut fixture.replica.ledger;
    for (index, set_case) in sets.iter().enumerate() {
        let set = format!("set{index}").parse().unwrap();
        if set_case.is_backup && set_case.is_activated {
            apply_ok(ledger, &Command::Activate { set, for_ms: None, is_drill: false });
        } else if !set_case.is_backup && set_case.away.is_some() && set_case.home.is_some() {
            let placement = Placement { away: set_case.away, ..Placement::default() };
            apply_ok(ledger, &Command::Place { set, after: 0, placement });
        }
    }
    if request.is_west_up && request.is_east_drained {
        apply_ok(ledger, &Command::DrainSite { site: "east".parse().unwrap(), for_ms: None });
    }
    // The site is up since its node has a lease. That changes the catalog, too.
    fixture.deliver_catalog();
    fixture.advance(AFTER_HEARTBEAT_MS);
    if request.is_unit_in_use {
        fixture.checkout(2, &[("cpa", 1)]);
    }
    let mut item = checkout_item(1, &[("cpa", request.units)]);
    if let Some(build) = request.build {
        item = with_engine_build(build, item);
    }
    let lines = item.lines.clone();
    let build = item.engine_build;
    let predicted = predict_denial(&mut fixture, build, request.units);
    let ticket = fixture.submit(item);
    fixture.advance(500);
    if let Some(GrantorResponse::Denied(denial)) = fixture.answer(ticket) {
        let predicted = predicted.unwrap_or(DenialKind::Exhausted);
        assert_eq!(predicted, denial.reason, "{sets:?} {request:?}");
    } else {
        assert_eq!(predicted, None, "{sets:?} {request:?}");
    }
    let ledger = &fixture.replica.ledger;
    let east = "east".parse().unwrap();
    match fixture.answer(ticket) {
        Some(GrantorResponse::Granted { .. }) => {
            let expected_reason = explain::denial_reason(ledger, &east, &lines[0].feature, build);
            assert_eq!(expected_reason, None, "{sets:?} {request:?}");
            None
        }
        Some(GrantorResponse::Denied(denial)) => {
            let verdict = explain::check_denial(ledger, &east, &lines, build, denial);
            assert_eq!(verdict, Ok(()), "{sets:?} {request:?}");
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
    let one_of = |options: Vec<&'static str>| prop::sample::select(options);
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
