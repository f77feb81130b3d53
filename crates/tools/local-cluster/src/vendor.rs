//! Builders for test entitlements. An entitlement is the vendor-signed document that lists a
//! cluster's license sets: production sets for normal operation, and backup sets for site outages.
//! Only test clusters trust the keys that sign these.

use std::time::SystemTime;

use anyhow::Context;
use leasehold_types::date::Date;
use leasehold_types::entitlement::{
    Entitlement, FORMAT, FeatureLine, LicenseSet, SetKind, SigningKey,
};
use leasehold_types::limits::CONTACT_DAYS_MIN;
use leasehold_types::names::ClusterId;

/// Generates a vendor key. Only clusters that are bootstrapped with it trust it.
///
/// # Errors
/// If the system provides no random numbers.
pub fn new_signing_key() -> anyhow::Result<SigningKey> {
    let mut secret = [0; 32];
    getrandom::fill(&mut secret).context("the system gives no random numbers")?;
    Ok(SigningKey::from_bytes(&secret))
}

/// Returns an entitlement for `cluster`, issued today.
///
/// # Errors
/// If no cluster would accept the entitlement, or this machine's date is out of range.
pub fn entitlement(
    cluster: ClusterId,
    serial: u64,
    sets: Vec<LicenseSet>,
) -> anyhow::Result<Entitlement> {
    let entitlement = Entitlement {
        format: FORMAT,
        cluster,
        serial,
        issued: date_in_days(0)?,
        customer: "For testing".to_owned(),
        contact_days: CONTACT_DAYS_MIN,
        sets,
    };
    entitlement.validate()?;
    Ok(entitlement)
}

/// Returns a production set with these units. Without a `home` it can be used at all sites.
///
/// # Errors
/// If a name is invalid, or this machine's date is out of range.
pub fn production_set<'a>(
    name: &str,
    home: Option<&str>,
    features: impl IntoIterator<Item = (&'a str, u64)>,
) -> anyhow::Result<LicenseSet> {
    let home = home.map(str::parse).transpose()?;
    Ok(LicenseSet { home, ..license_set(SetKind::Production, name, features)? })
}

/// Returns a backup set with these units, for the time in which one of the sites `covers` is down.
///
/// # Errors
/// If a name is invalid, or this machine's date is out of range.
pub fn backup_set<'a>(
    name: &str,
    covers: &[&str],
    features: impl IntoIterator<Item = (&'a str, u64)>,
) -> anyhow::Result<LicenseSet> {
    let covers = covers.iter().map(|site| Ok(site.parse()?)).collect::<anyhow::Result<_>>()?;
    Ok(LicenseSet { covers, ..license_set(SetKind::Backup, name, features)? })
}

/// Returns a set that is valid from yesterday until a year from today.
fn license_set<'a>(
    kind: SetKind,
    name: &str,
    features: impl IntoIterator<Item = (&'a str, u64)>,
) -> anyhow::Result<LicenseSet> {
    let features = features
        .into_iter()
        .map(|(feature, units)| Ok(FeatureLine { feature: feature.parse()?, units }));
    Ok(LicenseSet {
        name: name.parse()?,
        kind,
        home: None,
        covers: Vec::new(),
        starts: date_in_days(-1)?,
        contract_end: date_in_days(365)?,
        maintenance_until: date_in_days(365)?,
        autonomy_s: None,
        features: features.collect::<anyhow::Result<_>>()?,
    })
}

/// Returns the date `days` days from today. A negative number gives a date in the past.
fn date_in_days(days: i64) -> anyhow::Result<Date> {
    let since_1970 = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let now_ms = i64::try_from(since_1970.as_millis()).unwrap_or(i64::MAX);
    let day = Date::from_unix_ms(now_ms.saturating_add(days * DAY_MS));
    day.context("this machine's date is out of range")
}

const DAY_MS: i64 = 86_400_000;
