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

const WRONG_DATE: &str = "this machine's date is out of range";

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
        issued: Date::from_unix_ms(unix_ms()).context(WRONG_DATE)?,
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
    let lines = features
        .into_iter()
        .map(|(feature, units)| Ok(FeatureLine { feature: feature.parse()?, units }));
    let set =
        LicenseSet::for_a_year(name.parse()?, lines.collect::<anyhow::Result<_>>()?, unix_ms());
    Ok(LicenseSet { home, ..set.context(WRONG_DATE)? })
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
    Ok(LicenseSet { kind: SetKind::Backup, covers, ..production_set(name, None, features)? })
}

fn unix_ms() -> i64 {
    let since_1970 = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since_1970.as_millis()).unwrap_or(i64::MAX)
}
