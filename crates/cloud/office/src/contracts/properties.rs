//! Draws orders, renewals, ends and undos while days pass. After each step, the calendar, the signed entitlement,
//! the standing orders and support's problems must agree.

use leasehold_types::entitlement::calendar::UnitCalendar;
use leasehold_types::entitlement::{Date, Entitlement, FORMAT, LicenseSet, SetKind, SigningKey};
use leasehold_types::limits::CONTACT_DAYS_MIN;
use leasehold_types::names::ClusterId;
use sha2::{Digest as _, Sha256};

use super::effects::tests::license_set;
use super::issuer::{OrderChange, apply_order};
use super::undo::{SoldTerms, is_ended, undo_order};
use crate::calendar::day_of;
use crate::operations::overview::{Urgency, contract_problems};
use crate::store::sales::Order;

/// Each contract has the feature with its name.
const CONTRACTS: [&str; 2] = ["asr", "tts"];
const STEPS: u8 = 16;

struct Books {
    today: Date,
    terms: SoldTerms,
    orders: Vec<Order>,
}

#[test]
fn orders_calendar_entitlement_and_problems_agree() {
    let (mut undos, mut refusals) = (0, 0);
    for seed in 0..150_u32 {
        let mut books = Books::new();
        for step in 0..STEPS {
            let dice =
                Sha256::new().chain_update(seed.to_be_bytes()).chain_update([step]).finalize();
            books.today = books.day([0, 0, 1, 9][usize::from(dice[0] % 4)]);
            let change = books.draw(&dice[1..]);
            let is_undo = matches!(change, OrderChange::Undo(_));
            match books.place(change) {
                Ok(()) => undos += u32::from(is_undo),
                Err(error) if is_undo && !books.orders.is_empty() => {
                    assert_eq!(error.to_string().matches("\"PO-").count(), 2, "{error}");
                    refusals += 1;
                }
                Err(_) => {}
            }
            books.check(seed);
        }
    }
    assert!(undos > 200 && refusals > 100, "{undos} undos, {refusals} refusals");
}

#[test]
fn of_a_renewal_that_is_booked_twice_the_second_is_undone_first() {
    let mut books = Books::new();
    let [running, renewal] = [books.term("asr", -9, 9), books.term("asr", 10, 99)];
    for set in [running, renewal.clone(), renewal] {
        books.place(OrderChange::Put(set)).unwrap();
    }
    let refusal = books.place(OrderChange::Undo("PO-1".into())).unwrap_err().to_string();
    assert!(refusal.ends_with("the later order \"PO-2\": undo that first"), "{refusal}");
    for (reference, terms) in [("PO-2", 2), ("PO-1", 1)] {
        books.place(OrderChange::Undo(reference.into())).unwrap();
        assert_eq!(books.terms.sets.len(), terms);
    }
}

impl Books {
    fn new() -> Self {
        let terms = SoldTerms { sets: Vec::new(), contact_days: CONTACT_DAYS_MIN };
        Self { today: "2027-01-01".parse().unwrap(), terms, orders: Vec::new() }
    }

    fn day(&self, offset: i64) -> Date {
        self.today.add_days(offset).unwrap()
    }

    fn term(&self, contract: &str, first: i64, last: i64) -> LicenseSet {
        let [first, last] = [first, last].map(|offset| self.day(offset).to_string());
        license_set(contract, (&first, &last), &[(contract, 100)])
    }

    fn draw(&self, dice: &[u8]) -> OrderChange {
        let contract = CONTRACTS[usize::from(dice[0] % 2)];
        let set = contract.parse().unwrap();
        let [first, length] = [i64::from(dice[1] % 4) * 10 - 20, i64::from(dice[2] % 30)];
        let recent = self.orders.iter().rev().nth(usize::from(dice[3] % 3));
        match (dice[4] % 16, recent) {
            (0..6, Some(order)) => OrderChange::Undo(order.reference.clone()),
            (6, Some(order)) => order.changes[0].clone(),
            (7, _) => OrderChange::End,
            (8, _) => OrderChange::Remove(set),
            (9 | 10, _) => {
                OrderChange::Units { set, feature: contract.parse().unwrap(), delta: length - 5 }
            }
            (11, _) => {
                let day = Some(self.day(length));
                OrderChange::Renew { set, contract_end: day, maintenance_until: day }
            }
            _ => OrderChange::Put(self.term(contract, first, first + length)),
        }
    }

    fn place(&mut self, change: OrderChange) -> anyhow::Result<()> {
        let after = if let OrderChange::Undo(reference) = &change {
            undo_order(&self.orders, reference, &self.terms, self.today)?
        } else {
            let sets = apply_order(&self.terms.sets, std::slice::from_ref(&change), self.today)?;
            SoldTerms { sets, ..self.terms }
        };
        self.entitlement(&after.sets).validate()?;
        let reference = format!("PO-{}", self.orders.len());
        self.orders.push(Order::stored(&reference, change, self.today, &self.terms));
        self.terms = after;
        Ok(())
    }

    fn entitlement(&self, sets: &[LicenseSet]) -> Entitlement {
        Entitlement {
            format: FORMAT,
            cluster: ClusterId::default(),
            serial: 1,
            issued: self.today,
            customer: "Bank".to_owned(),
            contact_days: CONTACT_DAYS_MIN,
            sets: sets.to_vec(),
        }
    }

    fn is_undone(&self, order: &Order) -> bool {
        let undo = [OrderChange::Undo(order.reference.clone())];
        self.orders.iter().any(|other| other.changes == undo && !self.is_undone(other))
    }

    fn check(&self, seed: u32) {
        let story =
            Vec::from_iter(self.orders.iter().map(|order| (order.placed_at, &order.changes)));
        let is_undo = |order: &Order| matches!(order.changes[0], OrderChange::Undo(_));
        let standing = self.orders.iter().filter(|order| !is_undo(order) && !self.is_undone(order));
        let ordered = standing.clone().try_fold(Vec::new(), |sets, order| {
            apply_order(&sets, &order.changes, day_of(order.placed_at)?)
        });
        let ordered = ordered.unwrap_or_else(|error| panic!("seed {seed}: {error}, {story:?}"));
        let key = SigningKey::from_bytes(&[7; 32]);
        let envelope = self.entitlement(&self.terms.sets).sign(&key);
        let signed = Entitlement::open(
            &envelope,
            &[key.verifying_key().to_bytes()],
            ClusterId::default(),
            None,
        );
        let signed = signed.unwrap().sets;
        let calendar = UnitCalendar::new(&self.terms.sets);
        let (mut has_lost, mut has_fewer, mut has_any) = (false, false, false);
        for contract in CONTRACTS {
            let feature = contract.parse().unwrap();
            for day in (0..50).map(|offset| self.day(offset)) {
                let units = calendar.units((SetKind::Production, &feature), day);
                let counted = [&ordered, &signed].map(|sets| count(sets, contract, day));
                assert_eq!(counted, [units; 2], "seed {seed}, {day}: {story:?}");
            }
            let recent = (-30..0).map(|offset| count(&signed, contract, self.day(offset))).max();
            let now = count(&signed, contract, self.today);
            has_lost |= now == 0 && recent > Some(0);
            has_fewer |= Some(now) < recent;
            has_any |= now > 0;
        }
        let problems = contract_problems(&self.terms.sets, self.today);
        let has_outage = problems.iter().any(|(urgency, _)| *urgency == Urgency::Outage);
        assert!(has_outage || (has_any && !has_lost), "seed {seed}: {story:?}");
        assert!(!has_outage || has_fewer || !has_any, "seed {seed}: {story:?}");
        let has_left =
            standing.map(|order| &order.changes[0]).next_back() == Some(&OrderChange::End);
        assert_eq!(is_ended(&self.orders), has_left, "seed {seed}: {story:?}");
    }
}

fn count(sets: &[LicenseSet], feature: &str, day: Date) -> u64 {
    let running = sets.iter().filter(|set| set.starts <= day && day <= set.contract_end);
    let lines = running.flat_map(|set| &set.features);
    lines.filter(|line| line.feature.as_str() == feature).map(|line| line.units).sum()
}
