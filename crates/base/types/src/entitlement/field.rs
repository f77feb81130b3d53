//! Custom serde deserializers for single fields of an entitlement (the vendor's signed list of
//! licenses), so that an error names the field and what it should be.

use std::fmt;

use serde::{Deserializer, de};

use crate::limits::UNITS_PER_POOL_MAX;

/// Reads a number of units, and rejects a value that is not a `u64`. `Entitlement::validate` checks
/// the range later.
pub(super) fn units<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    struct UnitsVisitor;

    impl de::Visitor<'_> for UnitsVisitor {
        type Value = u64;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            write!(f, "units as a whole number, 1 to {UNITS_PER_POOL_MAX}")
        }

        fn visit_u64<E: de::Error>(self, units: u64) -> Result<u64, E> {
            Ok(units)
        }

        fn visit_i64<E: de::Error>(self, units: i64) -> Result<u64, E> {
            u64::try_from(units).map_err(|_| E::invalid_value(de::Unexpected::Signed(units), &self))
        }
    }
    deserializer.deserialize_u64(UnitsVisitor)
}

/// The error of a release that knows no burst sets. All nodes must give the same text.
#[allow(dead_code, reason = "only the error of decoding these types is read")]
pub(super) fn kind_unknown_to_first_parser(payload: &[u8]) -> Option<serde_json::Error> {
    #[derive(serde::Deserialize)]
    struct Document {
        sets: Vec<Set>,
    }
    #[derive(serde::Deserialize)]
    struct Set {
        kind: Kind,
    }
    #[derive(serde::Deserialize)]
    #[serde(rename_all = "lowercase")]
    enum Kind {
        Production,
        Backup,
    }
    serde_json::from_slice::<Document>(payload)
        .err()
        .filter(|error| error.to_string().starts_with("unknown variant"))
}
