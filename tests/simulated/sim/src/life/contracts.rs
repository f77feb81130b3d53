//! The vendor's part of the life simulation. Terms have the names that the License Node gives them.

use leasehold_ledger::policy::TenantRules;
use leasehold_ledger::testing::fixture::{backup_for, unit_count};
use leasehold_machines::commands::{parse, production_set};
use leasehold_types::date::DAY_MS;
use leasehold_types::entitlement::{Date, LicenseSet, SetKind};

use super::Verdict;
use super::site::{FEATURE, TwoSites};

/// What each of the two sets has on the first day.
pub(super) const FIRST_UNITS: u64 = 20;

pub(super) fn first_sets() -> Vec<LicenseSet> {
    vec![new_set("main", FIRST_UNITS), backup_for("east", new_set("spare", FIRST_UNITS))]
}

fn new_set(name: &str, units: u64) -> LicenseSet {
    production_set(name, [(FEATURE, units)])
}

impl TwoSites {
    pub(super) fn bought_units(&self) -> u64 {
        let today = self.day(0);
        let running =
            self.sets.iter().filter(|set| (set.starts..=set.contract_end).contains(&today));
        running.filter(|set| set.kind == SetKind::Production).map(|set| set.features[0].units).sum()
    }

    /// The next terms are installed a day ahead.
    pub(super) fn renew_early(&mut self) -> Verdict {
        let starts = self.day(1);
        for (contract, term) in self.end_terms_today() {
            self.sets.push(LicenseSet {
                name: parse(&format!("{contract}-{starts}")),
                starts,
                ..term
            });
        }
        self.without_lost_calls("midnight", |sites| {
            sites.send_entitlement();
            sites.begin_next_day();
        })
    }

    /// The terms have ended, and the next ones replace them.
    pub(super) fn renew_late(&mut self) -> Verdict {
        let terms = self.end_terms_today();
        self.send_entitlement();
        self.end_all_calls();
        self.begin_next_day();
        for (contract, term) in terms {
            self.sets.retain(|set| !set.name.as_str().starts_with(contract));
            self.sets.push(LicenseSet { name: parse(contract), starts: self.day(0), ..term });
        }
        self.send_entitlement();
        Ok(())
    }

    /// The customer may forget the backup set.
    pub(super) fn add_units(&mut self) -> Verdict {
        let units = self.rng.between(1, 15);
        let contracts =
            if self.rng.chance_per_mille(500) { &["main"][..] } else { &["main", "spare"] };
        for set in &mut self.sets {
            if contracts.iter().any(|contract| set.name.as_str().starts_with(contract)) {
                set.features[0].units += units;
            }
        }
        self.send_entitlement();
        Ok(())
    }

    /// Its maintenance outlasts that of the other sets.
    pub(super) fn buy_add_on(&mut self) -> Verdict {
        let units = self.rng.between(1, 15);
        let maintenance_until = parse("2100-12-31");
        self.add_set("add-on", |name| LicenseSet { maintenance_until, ..new_set(name, units) })
    }

    /// It ends with the next midnight.
    pub(super) fn begin_trial(&mut self) -> Verdict {
        let contract_end = self.day(0);
        self.add_set("trial", |name| LicenseSet { contract_end, ..new_set(name, 3) })
    }

    pub(super) fn buy_burst_set(&mut self) -> Verdict {
        self.add_set("extra", |name| LicenseSet { kind: SetKind::Burst, ..new_set(name, 5) })
    }

    pub(super) fn change_policy(&mut self) -> Verdict {
        let cap = [(parse(FEATURE), unit_count(self.rng.between(200, 300)))].into();
        let rules = TenantRules { cap, has_soft_caps: true, ..TenantRules::default() };
        self.cluster.set_policy([("default", rules)]);
        Ok(())
    }

    fn add_set(&mut self, stem: &str, new_set: impl FnOnce(&str) -> LicenseSet) -> Verdict {
        let serial = self.cluster.ledger().entitlement_serial().unwrap_or(0);
        self.sets.push(new_set(&format!("{stem}{serial}")));
        self.send_entitlement();
        Ok(())
    }

    /// Shortens the running terms of both contracts. Returns them as they were.
    fn end_terms_today(&mut self) -> Vec<(&'static str, LicenseSet)> {
        let today = self.day(0);
        let mut terms = Vec::new();
        for contract in ["main", "spare"] {
            let is_term = |set: &&mut LicenseSet| set.name.as_str().starts_with(contract);
            if let Some(term) = self.sets.iter_mut().rfind(is_term) {
                terms.push((contract, term.clone()));
                term.contract_end = today;
            }
        }
        terms
    }

    fn send_entitlement(&mut self) {
        self.cluster.install(self.sets.clone());
        self.wait(10_000);
    }

    fn begin_next_day(&mut self) {
        let by_ms = DAY_MS.cast_signed();
        self.cluster.leader_clock.step_wall(by_ms);
        self.cluster.machines.iter_mut().for_each(|machine| machine.clock.step_wall(by_ms));
        self.wait(40_000);
    }

    fn day(&self, days_ahead: i64) -> Date {
        Date::from_unix_ms(self.cluster.leader_now().wall_ms + days_ahead * DAY_MS.cast_signed())
            .expect("a day of this century")
    }
}
