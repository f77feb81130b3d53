//! The two safety assertions of the cluster tests: no running call lost its license, and no more
//! units were in use than the cluster is entitled to.
//!
//! Both read the [`UseLog`], in which the test's engines (SDK clients) record when they held which
//! units. So they don't depend on what the nodes report.

use leasehold_local_cluster::use_log::UseLog;
use leasehold_local_cluster::use_summary::{is_within_entitlement, use_by_feature};

/// # Panics
/// If a call was lost, or more than the entitled units of a feature were in use.
pub fn assert_no_loss_or_over_issue(use_log: &UseLog, entitled: &[(&str, u64)]) {
    assert_none_lost(use_log);
    assert_not_over_issued(use_log, entitled);
}

/// # Panics
/// If a call lost its license before it ended.
pub fn assert_none_lost(use_log: &UseLog) {
    assert_eq!(use_log.calls_lost(), 0, "calls were lost, of {} in all", use_log.calls_started());
}

/// # Panics
/// If more than the entitled units of a feature were in use at the same time.
pub fn assert_not_over_issued(use_log: &UseLog, entitled: &[(&str, u64)]) {
    assert_not_over_issued_together(&[use_log], entitled);
}

/// Like [`assert_not_over_issued`], for the sum of several groups of engines.
///
/// # Panics
/// If more than the entitled units of a feature were in use at the same time.
pub fn assert_not_over_issued_together(use_logs: &[&UseLog], entitled: &[(&str, u64)]) {
    let intervals: Vec<_> = use_logs.iter().flat_map(|use_log| use_log.intervals()).collect();
    let entitled = entitled.iter().map(|(feature, units)| ((*feature).to_owned(), *units));
    let feature_usage = use_by_feature(&intervals, &entitled.collect());
    assert!(is_within_entitlement(&feature_usage), "over-issued: {feature_usage:#?}");
}
