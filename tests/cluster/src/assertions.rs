//! Checks of a record of use: no call was lost, and no more units were in use than entitled.

use leasehold_local_cluster::use_log::UseLog;
use leasehold_local_cluster::use_summary::{is_within_entitlement, use_by_feature};

/// # Panics
/// If a call was lost, or more than the entitled units of a feature were in use.
pub fn assert_no_loss_or_over_issue(record: &UseLog, entitled: &[(&str, u64)]) {
    assert_none_lost(record);
    assert_not_over_issued(record, entitled);
}

/// # Panics
/// If a call lost its license before it ended.
pub fn assert_none_lost(record: &UseLog) {
    assert_eq!(record.calls_lost(), 0, "calls were lost, of {} in all", record.calls_started());
}

/// # Panics
/// If more than the entitled units of a feature were in use at the same time.
pub fn assert_not_over_issued(record: &UseLog, entitled: &[(&str, u64)]) {
    let entitled = entitled.iter().map(|(feature, units)| ((*feature).to_owned(), *units));
    let uses = use_by_feature(&record.intervals(), &entitled.collect());
    assert!(is_within_entitlement(&uses), "over-issued: {uses:#?}");
}
