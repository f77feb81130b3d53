//! Semantic validation of a parsed entitlement, the vendor's signed list of license sets: ranges,
//! duplicates, and rules between fields. The vendor runs it before signing, and a cluster after it
//! has verified the signature. Each error has a test case in `tests.rs`.

use std::collections::BTreeSet;

use super::{
    ANY_SITE, Entitlement, FORMAT, InvalidEntitlement, LicenseSet, PARSER, SetKind,
    UNLIMITED_AUTONOMY_S, UNLIMITED_PARSER,
};
use crate::limits::{
    AUTONOMY_S_MAX, CONTACT_DAYS_MIN, CUSTOMER_CHARACTERS_MAX, FEATURES_PER_SET_MAX, SETS_MAX,
    UNITS_PER_POOL_MAX,
};

// The sum of all units of an entitlement fits into an `i64`, so no sum of checked numbers can
// overflow.
const _: () =
    assert!(UNITS_PER_POOL_MAX < i64::MAX as u64 / (SETS_MAX * FEATURES_PER_SET_MAX) as u64);

impl Entitlement {
    /// Checks everything that can be checked without knowing the cluster and its clock.
    ///
    /// # Errors
    /// The first field that is wrong, its value and what was expected.
    pub fn validate(&self) -> Result<(), InvalidEntitlement> {
        self.validate_with_parser(PARSER)
    }

    pub(super) fn validate_with_parser(&self, parser: u32) -> Result<(), InvalidEntitlement> {
        if self.format != FORMAT {
            return Err(InvalidEntitlement::Format { format: self.format });
        }
        if self.serial == 0 {
            return Err(InvalidEntitlement::SerialZero);
        }
        check_customer(&self.customer)?;
        if self.contact_days < CONTACT_DAYS_MIN {
            return Err(InvalidEntitlement::ContactDays {
                days: self.contact_days,
                min: CONTACT_DAYS_MIN,
            });
        }
        if self.sets.len() > SETS_MAX {
            return Err(InvalidEntitlement::TooManySets { count: self.sets.len(), max: SETS_MAX });
        }
        let mut names = BTreeSet::new();
        for set in &self.sets {
            if !names.insert(&set.name) {
                return Err(InvalidEntitlement::DuplicateSet { set: set.name.clone() });
            }
            check_dates(set)?;
            check_sites(set)?;
            check_autonomy(set, parser)?;
            check_features(set)?;
        }
        Ok(())
    }
}

fn check_customer(customer: &str) -> Result<(), InvalidEntitlement> {
    let characters = customer.chars().count();
    if !(1..=CUSTOMER_CHARACTERS_MAX).contains(&characters) {
        return Err(InvalidEntitlement::CustomerLength {
            characters,
            max: CUSTOMER_CHARACTERS_MAX,
        });
    }
    match customer.chars().find(|character| !is_printable(*character)) {
        Some(character) => Err(InvalidEntitlement::CustomerNotPrintable {
            character: character.escape_unicode().to_string(),
        }),
        None => Ok(()),
    }
}

/// Whether a character is neither a control character nor an invisible one that reorders or splits
/// the text after it.
#[must_use]
pub fn is_printable(character: char) -> bool {
    // The list: soft hyphen, zero-width characters and direction marks, line separators and
    // direction overrides, invisible formatting characters, byte order mark.
    !character.is_control()
        && !matches!(
            character,
            '\u{ad}'
                | '\u{200b}'..='\u{200f}'
                | '\u{2028}'..='\u{202e}'
                | '\u{2060}'..='\u{206f}'
                | '\u{feff}'
        )
}

fn check_dates(set: &LicenseSet) -> Result<(), InvalidEntitlement> {
    if set.contract_end < set.starts {
        return Err(InvalidEntitlement::EndBeforeStart {
            set: set.name.clone(),
            starts: set.starts,
            contract_end: set.contract_end,
        });
    }
    Ok(())
}

/// A backup set must list the sites whose outage activates it (`covers`), and a production set must
/// list none. A set can't cover its own home site, and `any` can't be combined with other sites.
fn check_sites(set: &LicenseSet) -> Result<(), InvalidEntitlement> {
    match (set.kind, set.covers.first()) {
        (SetKind::Backup, None) => {
            return Err(InvalidEntitlement::BackupWithoutCovers { set: set.name.clone() });
        }
        (SetKind::Production, Some(site)) => {
            return Err(InvalidEntitlement::ProductionWithCovers {
                set: set.name.clone(),
                site: site.clone(),
            });
        }
        (SetKind::Burst, covered)
            if covered.is_some() || set.home.is_some() || set.autonomy_s.is_some() =>
        {
            return Err(InvalidEntitlement::BurstWithSites { set: set.name.clone() });
        }
        (SetKind::Backup, Some(_)) | (SetKind::Production, None) | (SetKind::Burst, _) => {}
    }
    let mut covered = BTreeSet::new();
    for site in &set.covers {
        let set_name = || set.name.clone();
        if !covered.insert(site) {
            return Err(InvalidEntitlement::DuplicateCover { set: set_name(), site: site.clone() });
        }
        if site.as_str() == ANY_SITE && set.covers.len() > 1 {
            return Err(InvalidEntitlement::AnyWithOtherSites { set: set_name() });
        }
        if set.home.as_ref() == Some(site) {
            return Err(InvalidEntitlement::HomeIsCovered { set: set_name(), site: site.clone() });
        }
    }
    Ok(())
}

/// A set's *home* is the site that it is for. Its *autonomy* is how long that site may keep
/// granting the set while the site is cut off from the cluster. So only a set with a home site
/// can have an autonomy, and only a production set a timed one.
fn check_autonomy(set: &LicenseSet, parser: u32) -> Result<(), InvalidEntitlement> {
    let Some(autonomy_s) = set.autonomy_s else { return Ok(()) };
    let set_name = || set.name.clone();
    if parser >= UNLIMITED_PARSER {
        if autonomy_s == UNLIMITED_AUTONOMY_S {
            return match set.home {
                Some(_) => Ok(()),
                None => Err(InvalidEntitlement::UnlimitedWithoutHome { set: set_name() }),
            };
        }
        if set.kind == SetKind::Backup {
            return Err(InvalidEntitlement::TimedBackupAutonomy { set: set_name(), autonomy_s });
        }
    }
    if set.kind == SetKind::Backup || set.home.is_none() {
        return Err(InvalidEntitlement::AutonomyWithoutHome { set: set_name(), autonomy_s });
    }
    if !(1..=AUTONOMY_S_MAX).contains(&autonomy_s) {
        return Err(InvalidEntitlement::Autonomy {
            set: set_name(),
            autonomy_s,
            max: AUTONOMY_S_MAX,
        });
    }
    Ok(())
}

fn check_features(set: &LicenseSet) -> Result<(), InvalidEntitlement> {
    let set_name = || set.name.clone();
    match set.features.len() {
        0 => return Err(InvalidEntitlement::NoFeatures { set: set_name() }),
        1..=FEATURES_PER_SET_MAX => {}
        count => {
            return Err(InvalidEntitlement::TooManyFeatures {
                set: set_name(),
                count,
                max: FEATURES_PER_SET_MAX,
            });
        }
    }
    let mut seen = BTreeSet::new();
    for line in &set.features {
        let feature = || line.feature.clone();
        if !seen.insert(&line.feature) {
            return Err(InvalidEntitlement::DuplicateFeature {
                set: set_name(),
                feature: feature(),
            });
        }
        if !(1..=UNITS_PER_POOL_MAX).contains(&line.units) {
            return Err(InvalidEntitlement::Units {
                set: set_name(),
                feature: feature(),
                units: line.units,
                max: UNITS_PER_POOL_MAX,
            });
        }
    }
    Ok(())
}
