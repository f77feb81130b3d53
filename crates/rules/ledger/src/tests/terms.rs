//! Renewals of placed sets: see `sites/terms.rs`.

use leasehold_types::entitlement::{LicenseSet, SetKind};

use crate::command::Command;
use crate::testing::fixture::*;
use crate::{HomeSetting, Ledger, Level, Placement, UNLIMITED_AUTONOMY_MS};

const LONG: &str = "production-of-the-contact-center-in-frankfurt-a";
const LONG_RENEWED: &str = "production-of-the-contact-center-in-f-2027-01-01";

fn term(name: &str, starts: &str) -> LicenseSet {
    LicenseSet { starts: date(starts), ..production_set(name, &[("cpa", 10)]) }
}

fn burst(name: &str, starts: &str) -> LicenseSet {
    LicenseSet { kind: SetKind::Burst, ..term(name, starts) }
}

fn at(site: &str) -> Placement {
    let home = Some(HomeSetting::At(site.parse().unwrap()));
    Placement { home, autonomy_ms: Some(UNLIMITED_AUTONOMY_MS), ..Placement::default() }
}

fn limit(units: u64) -> Placement {
    Placement { limit: Some(units), ..Placement::default() }
}

fn ledger_at(level: u32, sets: Vec<LicenseSet>) -> Ledger {
    let mut ledger = bootstrapped_ledger(&[(1, "east")], vec![]);
    ledger.level = Level(level);
    renew(&mut ledger, sets);
    ledger
}

fn renew(ledger: &mut Ledger, sets: Vec<LicenseSet>) {
    let serial = ledger.entitlement_serial().unwrap_or(0) + 1;
    let envelope = entitlement(serial, sets).sign(&vendor_key());
    ledger.apply(&Command::InstallEntitlement { envelope, parser: 4 });
    assert_eq!(ledger.entitlement_serial(), Some(serial));
}

fn place(ledger: &mut Ledger, set: &str, placement: Placement) {
    let set = set.parse().unwrap();
    let after = ledger.placement_number(&set);
    apply_ok(ledger, &Command::Place { set, after, placement });
}

fn home_of<'a>(ledger: &'a Ledger, set: &str) -> &'a str {
    let record = ledger.sets().get(&set.parse().unwrap()).unwrap();
    record.home.as_ref().filter(|_| record.is_unlimited()).map_or("", |home| home.as_str())
}

fn advice(ledger: &Ledger, today: &str) -> String {
    let pairs = ledger.unplaced_successors(date(today), 30);
    pairs.iter().map(|(old, new)| format!("{new} like {old}")).collect()
}

#[test]
fn a_new_term_gets_the_last_placement_or_a_warning() {
    let next = |name| term(name, "2027-01-01");
    for (level, old, new, is_copied) in [
        (5, "main", next("main-2027-01-01"), true),
        (5, LONG, next(LONG_RENEWED), true),
        (4, "main", next("main-2027-01-01"), false),
        (4, LONG, next(LONG_RENEWED), false),
        (5, "main-2026", next("main-2027"), false),
        (5, "main", with_home("west", next("main-2027-01-01")), false),
    ] {
        for keeps_old in [true, false] {
            let first = term(old, "2026-01-01");
            let mut ledger = ledger_at(level, vec![first.clone()]);
            place(&mut ledger, old, at("east"));
            renew(
                &mut ledger,
                keeps_old.then_some(first).into_iter().chain([new.clone()]).collect(),
            );
            let name = new.name.as_str();
            assert_eq!(home_of(&ledger, name) == "east", is_copied, "{name}");
            let expected = if is_copied { String::new() } else { format!("{name} like {old}") };
            assert_eq!(advice(&ledger, "2026-12-01"), expected);
            assert_eq!(advice(&ledger, "2027-06-01"), expected, "the failover is still off");
        }
    }
}

#[test]
fn another_contract_or_kind_gets_no_placement() {
    let twin = LONG.replace("-a", "-b");
    let old = vec![term("main", "2026-01-01"), term(LONG, "2026-01-01"), term(&twin, "2026-01-01")];
    for new in [
        term("add-on-2027-01-01", "2027-01-01"),
        backup_for("east", term("main-2027-01-01", "2027-01-01")),
        term(LONG_RENEWED, "2027-01-01"),
    ] {
        let mut ledger = ledger_at(5, old.clone());
        for set in ["main", LONG, &twin] {
            place(&mut ledger, set, at("east"));
        }
        renew(&mut ledger, old.iter().chain([&new]).cloned().collect());
        assert_eq!(ledger.placement(&new.name), None, "{}", new.name);
    }
}

#[test]
fn a_late_renewal_continues_the_last_term_and_not_the_first_of_its_name() {
    for (last, home) in [(at("west"), "west"), (Placement::default(), "")] {
        let mut ledger = ledger_at(5, vec![term("main", "2025-01-01")]);
        place(&mut ledger, "main", at("east"));
        renew(&mut ledger, vec![term("main-2026-01-01", "2026-01-01")]);
        place(&mut ledger, "main-2026-01-01", last);
        renew(&mut ledger, vec![term("main", "2026-11-01")]);
        assert_eq!(home_of(&ledger, "main"), home);
        assert_eq!(advice(&ledger, "2026-11-25"), "");
    }
}

#[test]
fn operators_can_undo_a_copy_and_hear_of_one_that_is_outdated() {
    let sets = vec![term("main", "2026-01-01"), term("main-2027-01-01", "2027-01-01")];
    let mut ledger = ledger_at(5, sets[..1].to_vec());
    place(&mut ledger, "main", at("east"));
    renew(&mut ledger, sets.clone());
    place(&mut ledger, "main", at("west"));
    assert_eq!(advice(&ledger, "2026-12-01"), "main-2027-01-01 like main");
    place(&mut ledger, "main-2027-01-01", Placement::default());
    renew(&mut ledger, sets);
    assert_eq!(home_of(&ledger, "main-2027-01-01"), "");
}

#[test]
fn a_burst_limit_outlasts_early_and_late_renewals() {
    let limit_of = |ledger: &Ledger| {
        ledger.burst_limit(ledger.installed_entitlement()?.entitlement.sets.last()?)
    };
    let mut ledger = ledger_at(5, vec![burst("extra-2026-01-01", "2026-01-01")]);
    place(&mut ledger, "extra-2026-01-01", limit(0));
    let late = burst("extra", "2026-11-01");
    renew(&mut ledger, vec![late.clone()]);
    assert_eq!(limit_of(&ledger), Some(0));
    renew(&mut ledger, vec![late, burst("extra-2027-01-01", "2027-01-01")]);
    place(&mut ledger, "extra", limit(3));
    assert_eq!(limit_of(&ledger), Some(3));
    assert!(ledger.pools().values().all(|pool| pool.spec.entitled.get() == 3));
}

#[test]
fn the_loss_of_units_is_remembered_until_some_come_back() {
    let set = term("main", "2026-01-01");
    for (level, expected) in [(4, None), (5, Some(0))] {
        let mut ledger = ledger_at(level, vec![set.clone()]);
        ledger.today = Some(date("2026-12-01"));
        for (sets, expected) in [(vec![], expected), (vec![], expected), (vec![set.clone()], None)]
        {
            renew(&mut ledger, sets);
            assert_eq!(ledger.since_withdrawal_ms(), expected);
        }
    }
}

#[test]
fn a_day_has_one_burst_peak_although_the_term_changes_in_it() {
    let sets = vec![burst("extra", "2026-01-01"), burst("extra-2026-12-01", "2026-12-01")];
    for (level, expected) in [(4, [7, 9]), (5, [7, 2])] {
        let mut ledger = ledger_at(level, sets.clone());
        let uses = ledger.pools().keys().copied().zip([7, 9]).zip(1..);
        let seconds = uses.map(|(units, unix_s)| {
            (date("2026-11-30"), crate::usage::BurstSecond { unix_s, units: vec![units] })
        });
        let seconds = seconds.collect();
        ledger.apply(&Command::CountBurstUse { seconds });
        let days = ledger.burst_days();
        assert_eq!(Vec::from_iter(days.values().map(|counts| counts.burst_peak)), expected);
    }
}
