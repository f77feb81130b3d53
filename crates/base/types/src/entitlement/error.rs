//! The errors for rejecting an entitlement, the vendor's signed list of a cluster's license sets. A
//! rejected entitlement changes nothing.
//!
//! The error texts are stored in the cluster's replicated event log, so all nodes must produce the
//! same text for the same document. A released text must therefore never change. Different texts
//! need a new *parser*, which is a version of the validation rules (see [`crate::parsers`]).

use super::{Date, FORMAT, PARSERS};
use crate::dsse::DsseError;
use crate::names::{ClusterId, FeatureId, SetName, SiteName};

/// Why [`Entitlement::open`](super::Entitlement::open) rejected a signed entitlement.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EntitlementError {
    #[error(transparent)]
    Envelope(#[from] DsseError),
    #[error("format {format} is newer than this software, which reads {FORMAT}: upgrade first")]
    NewerFormat { format: u32 },
    /// The text names the next older parser, so that a newer one doesn't change it.
    #[error(
        "parser {parser} is not known to this software, which has {}: upgrade first",
        PARSERS.at_level(*parser)
    )]
    UnknownParser { parser: u32 },
    #[error("payload refused: {reason}")]
    Payload { reason: String },
    #[error(
        "cluster is {found}, but this cluster is {expected}: ask the vendor for this cluster's \
         entitlement"
    )]
    OtherCluster { found: ClusterId, expected: ClusterId },
    #[error(
        "serial {serial} is not above {current}, the one in force: ask the vendor for the newest \
         entitlement"
    )]
    OldSerial { serial: u64, current: u64 },
    #[error(transparent)]
    Invalid(#[from] InvalidEntitlement),
}

/// Fields that contradict each other, or are out of range.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidEntitlement {
    #[error("format = {format} is not known: expected {FORMAT}")]
    Format { format: u32 },
    #[error("serial = 0 is out of range: expected 1 or more")]
    SerialZero,
    #[error("customer has {characters} characters: expected 1 to {max}")]
    CustomerLength { characters: usize, max: usize },
    #[error("customer contains {character}: expected printable characters only")]
    CustomerNotPrintable { character: String },
    #[error("contact_days = {days} is too short: expected {min} or more")]
    ContactDays { days: u32, min: u32 },
    #[error("sets has {count} entries: expected at most {max}")]
    TooManySets { count: usize, max: usize },
    #[error("set `{set}` is listed twice: give each set its own name")]
    DuplicateSet { set: SetName },
    #[error(
        "set `{set}`: contract_end = {contract_end} is before starts = {starts}: expected that \
         day or later"
    )]
    EndBeforeStart { set: SetName, starts: Date, contract_end: Date },
    #[error("set `{set}`: covers is empty: a backup set needs at least one site to stand in for")]
    BackupWithoutCovers { set: SetName },
    #[error(
        "set `{set}`: covers names `{site}`, but the set is of kind production: expected none, or \
         kind = \"backup\""
    )]
    ProductionWithCovers { set: SetName, site: SiteName },
    #[error("set `{set}`: a burst set serves all sites alike: remove home, covers and autonomy_s")]
    BurstWithSites { set: SetName },
    #[error("set `{set}`: covers names `{site}` twice: expected each site once")]
    DuplicateCover { set: SetName, site: SiteName },
    #[error("set `{set}`: covers names other sites beside `any`: expected `any` alone, or sites")]
    AnyWithOtherSites { set: SetName },
    #[error(
        "set `{set}`: home `{site}` is also in covers: a set cannot stand in for the site it is \
         at; remove it from one of them"
    )]
    HomeIsCovered { set: SetName, site: SiteName },
    #[error(
        "set `{set}`: autonomy_s = {autonomy_s}, but only a production set with a home has \
         autonomy: give it a home, or remove autonomy_s"
    )]
    AutonomyWithoutHome { set: SetName, autonomy_s: u64 },
    #[error("set `{set}`: autonomy_s = {autonomy_s} is out of range: expected 1 to {max}")]
    Autonomy { set: SetName, autonomy_s: u64, max: u64 },
    #[error("set `{set}`: an unlimited autonomy needs a home: give it one, or remove autonomy_s")]
    UnlimitedWithoutHome { set: SetName },
    #[error(
        "set `{set}`: autonomy_s = {autonomy_s}, but a backup set can't have a timed autonomy: \
         expected \"unlimited\", or remove autonomy_s"
    )]
    TimedBackupAutonomy { set: SetName, autonomy_s: u64 },
    #[error("set `{set}`: features is empty: expected at least one")]
    NoFeatures { set: SetName },
    #[error("set `{set}`: features has {count} entries: expected at most {max}")]
    TooManyFeatures { set: SetName, count: usize, max: usize },
    #[error("set `{set}`: feature `{feature}` is listed twice: add its units up in one line")]
    DuplicateFeature { set: SetName, feature: FeatureId },
    #[error(
        "set `{set}`: feature `{feature}`: units = {units} is out of range: expected 1 to {max}"
    )]
    Units { set: SetName, feature: FeatureId, units: u64, max: u64 },
}
