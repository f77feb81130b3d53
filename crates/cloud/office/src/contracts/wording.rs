//! Describes a stored order in words, for every list of orders.

use leasehold_types::entitlement::{Date, LicenseSet, SetKind, UNLIMITED_AUTONOMY_S};

use crate::contracts::issuer::OrderChange;
use crate::contracts::renewals::RenewalOfAll;
use crate::store::sales::Order;
use crate::text::join;

impl Order {
    /// For example, `production: +20 asr.tier1; 90 days without contact`.
    pub fn describe(&self) -> anyhow::Result<String> {
        let before = self.terms_before()?.map(|terms| terms.sets).unwrap_or_default();
        let changes = self.changes.iter().map(|change| describe_change(change, &before));
        let days = self.contact_days.map(|days| format!("{days} days without contact"));
        let parts: Vec<String> = changes.chain(days).collect();
        // Early releases did not store the days with their order.
        Ok(if parts.is_empty() { "other days without contact".into() } else { parts.join("; ") })
    }
}

fn describe_change(change: &OrderChange, before: &[LicenseSet]) -> String {
    let dates = |contract_end: &Option<Date>, maintenance_until: &Option<Date>| {
        let until = |what, day: &Option<Date>| day.map(|day| format!("{what} until {day}"));
        let days = [until("contract", contract_end), until("maintenance", maintenance_until)];
        join(days.iter().flatten())
    };
    match change {
        OrderChange::Put(set) => format!("{}: {}", set.name, describe_set(set, before)),
        OrderChange::Undo(reference) => format!("undoes {reference}"),
        OrderChange::End => "ends the installation".to_owned(),
        OrderChange::Remove(set) => format!("{set}: removed"),
        OrderChange::Units { set, feature, delta } => format!("{set}: {delta:+} {feature}"),
        OrderChange::Renew { set, contract_end, maintenance_until } => {
            format!("{set}: {}", dates(contract_end, maintenance_until))
        }
        OrderChange::RenewAll(RenewalOfAll { contract_end, maintenance_until, also, except }) => {
            let named = [("also", also), ("except", except)].into_iter();
            let named = named.filter(|(_, names)| !names.is_empty());
            let named =
                String::from_iter(named.map(|(word, names)| format!(", {word} {}", join(names))));
            format!("all sets{named}: {}", dates(contract_end, maintenance_until))
        }
    }
}

/// A set that keeps its units and days is described by the terms that change. Any other is described
/// whole, without the terms that are usual.
fn describe_set(set: &LicenseSet, before: &[LicenseSet]) -> String {
    let replaced = before.iter().find(|old| {
        old.contract_name() == set.contract_name()
            && (old.starts, old.contract_end) == (set.starts, set.contract_end)
            && old.features == set.features
    });
    if let Some(old) = replaced {
        let changed = terms(old).into_iter().zip(terms(set)).filter(|(old, new)| old != new);
        let changed = join(changed.map(|(old, new)| format!("{new} (was: {old})")));
        if !changed.is_empty() {
            return changed;
        }
    }
    let usual = LicenseSet {
        kind: SetKind::Production,
        home: None,
        covers: Vec::new(),
        autonomy_s: None,
        maintenance_until: set.contract_end,
        ..set.clone()
    };
    let unusual = terms(set).into_iter().zip(terms(&usual)).filter(|(own, usual)| own != usual);
    let units = set.features.iter().map(|line| format!("{} {}", line.units, line.feature));
    let days = format!("{} to {}", set.starts, set.contract_end);
    join(units.chain([days]).chain(unusual.map(|(own, _)| own)))
}

fn terms(set: &LicenseSet) -> [String; 5] {
    [
        format!("{} set", set.kind),
        set.home.as_ref().map_or("no home".to_owned(), |site| format!("at home in {site}")),
        if set.covers.is_empty() {
            "covers no site".to_owned()
        } else {
            format!("covers {}", join(&set.covers))
        },
        match set.autonomy_s {
            None => "no autonomy".to_owned(),
            Some(UNLIMITED_AUTONOMY_S) => "unlimited autonomy".to_owned(),
            Some(seconds) => format!("autonomy of {seconds} s"),
        },
        format!("maintenance until {}", set.maintenance_until),
    ]
}
