//! Usage reports: engines (the licensed programs) report the work that the vendor bills, such as
//! speech recognitions. This is part of the licensing service.
//!
//! Work arrives in numbered `Report` requests, or from older engines with renewals and check-ins.
//! Each item carries the receipt of its checkout, by which the grantor actor attributes the work to
//! a feature. A numbered report is stored in the node's journal, and goes from there to the ledger
//! (the Raft state machine). Work that can't be counted is listed in the response, and logged.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};

use bytes::Bytes;
use leasehold_core::grantor::message::EngineUsage;
use leasehold_core::id::{ClientId, EngineId, FeatureId};
use leasehold_core::limits::{REPORTS_WAITING_MAX, SEQUENCE_NUMBER_MAX};
use leasehold_core::usage::{EngineReport, UsageCounts};
use leasehold_proto::v1;
use tonic::Status;

use super::parse::{parse_work, require_valid};
use super::{LicensingService, ask_error_to_status};
use crate::actors::grantor::Checkin;

/// How long an engine waits from one report to the next. A report takes a part of a log entry.
const REPORT_INTERVAL_MS: u64 = 10_000;
/// The interval under backpressure: while this node can't pass reports on to the ledger, and a
/// tenth of its report queue is full. At this rate, the rest of the queue lasts for a day.
const BACKLOG_REPORT_INTERVAL_MS: u64 = 600_000;

/// The work that one item of a request reports.
pub(super) struct ReportedItem {
    /// The index of the item.
    index: u32,
    /// Reported feature names that are malformed.
    invalid_features: Vec<String>,
    work: Checkin,
}

impl ReportedItem {
    /// The reports in renewals or check-ins, which are given by their receipts and usage. Items
    /// whose usage is outside its limits are denied, so they are left out here.
    pub(super) fn parse_all<'a>(
        items: impl Iterator<Item = (&'a Bytes, &'a [v1::FeatureUsage])>,
        bearer: ClientId,
    ) -> Vec<Self> {
        let reporting = (0..).zip(items).filter(|(_, (_, usage))| !usage.is_empty());
        let reports = reporting.filter_map(|(index, (receipt, usage))| {
            Self::parse(index, receipt.clone(), usage.to_vec(), 0, bearer).ok()
        });
        reports.collect()
    }

    fn parse(
        index: u32,
        receipt: Bytes,
        usage: Vec<v1::FeatureUsage>,
        overrun_ms: u64,
        bearer: ClientId,
    ) -> Result<Self, Status> {
        let names = usage.iter().map(|entry| entry.feature.clone());
        let invalid_features = names.filter(|name| name.parse::<FeatureId>().is_err()).collect();
        let work = parse_work(usage).map_err(|denial| {
            let (path, expected) = denial
                .invalid_field
                .map(|field| (field.path(), field.expected))
                .unwrap_or_default();
            Status::invalid_argument(format!("items[{index}].{path}: expected {expected}"))
        })?;
        let usage = EngineUsage { work, overrun_ms };
        Ok(Self { index, invalid_features, work: Checkin { bearer, receipt, usage } })
    }
}

impl LicensingService {
    /// Stores a numbered report on this node's disk, from where it goes to the ledger.
    pub(super) async fn store_report(
        &self,
        client: ClientId,
        bearer: ClientId,
        request: v1::ReportRequest,
    ) -> Result<v1::ReportResponse, Status> {
        let v1::ReportRequest { engine_instance, number, items, age_ms } = request;
        require_valid(items.len(), &[], "")?;
        let engine = <[u8; 16]>::try_from(&engine_instance[..]).map(EngineId);
        let engine = engine
            .map_err(|_| Status::invalid_argument("engine_instance: expected 16 random bytes"))?;
        if !(1..=SEQUENCE_NUMBER_MAX).contains(&number) {
            return Err(Status::invalid_argument(
                "number: expected 1 for the first report of the process, and one more for each new one",
            ));
        }
        let reports = (0..).zip(items).map(|(index, item)| {
            let v1::ReportItem { receipt, usage, overrun_ms } = item;
            ReportedItem::parse(index, receipt, usage, overrun_ms, bearer)
        });
        let (counted, uncounted) =
            self.assign_work(client, reports.collect::<Result<_, _>>()?).await?;
        let (received_ms, series) = self
            .consensus
            .read(|replica| (replica.ledger.clock_ms(), replica.ledger.usage().totals.series));
        let day = self.calendar.day_of_work(age_ms);
        let report = EngineReport { engine, number, received_ms, series, counted, day };
        let waiting = self.journal.store_report(report).await.map_err(ask_error_to_status)?;
        let waiting = waiting.ok_or_else(|| {
            Status::resource_exhausted(format!(
                "{REPORTS_WAITING_MAX} reports wait for a leader at this node: keep this one, and send \
                 it again later"
            ))
        })?;
        let is_backed_up = waiting > REPORTS_WAITING_MAX / 10;
        let next_after_ms =
            if is_backed_up { BACKLOG_REPORT_INTERVAL_MS } else { REPORT_INTERVAL_MS };
        Ok(v1::ReportResponse { uncounted, next_after_ms })
    }

    /// The work in renewals or check-ins that was not counted. The grantor has counted the rest.
    pub(super) async fn find_uncounted(
        &self,
        client: ClientId,
        reports: Vec<ReportedItem>,
    ) -> Vec<v1::UncountedWork> {
        if reports.is_empty() {
            return Vec::new();
        }
        // The request itself was answered, so an overloaded grantor must not make it fail.
        self.assign_work(client, reports).await.map(|(_, uncounted)| uncounted).unwrap_or_default()
    }

    /// Splits the reported work into the usage counts, and the work that can't be counted.
    async fn assign_work(
        &self,
        client: ClientId,
        reports: Vec<ReportedItem>,
    ) -> Result<(UsageCounts, Vec<v1::UncountedWork>), Status> {
        let work = reports.iter().map(|report| report.work.clone()).collect();
        let assigned = self.grantor.assign_work(client, work).await.map_err(ask_error_to_status)?;
        let mut counted = UsageCounts::default();
        let mut uncounted = Vec::new();
        for (ReportedItem { index: item, invalid_features, .. }, assigned) in
            reports.into_iter().zip(assigned)
        {
            let unknown_features = match assigned {
                Ok(assigned) => {
                    counted.add_all(&assigned.counted);
                    let unknown_features = assigned.unknown_features.into_iter().map(String::from);
                    invalid_features.into_iter().chain(unknown_features).collect()
                }
                Err(reason) if reason.is_node_specific() => {
                    return Err(Status::unavailable(
                        "this node can't verify a receipt, because its ledger may be behind: use another node",
                    ));
                }
                Err(_) => {
                    let reason = "this cluster did not make the receipt for this client".to_owned();
                    uncounted.push(v1::UncountedWork { item, feature: String::new(), reason });
                    Vec::new()
                }
            };
            uncounted.extend(unknown_features.into_iter().map(|feature| {
                let reason = "the checkout does not have this feature: is it misspelt?".to_owned();
                v1::UncountedWork { item, feature, reason }
            }));
        }
        self.uncounted_log.record(&uncounted);
        Ok((counted, uncounted))
    }
}

/// Logs work that can't be counted, once per feature name, and counts it in a metric.
#[derive(Debug, Default)]
pub(super) struct UncountedWorkLog(Mutex<BTreeSet<String>>);

/// How many different features are logged. An engine could invent more.
const MAX_LOGGED_FEATURES: usize = 100;

impl UncountedWorkLog {
    pub(super) fn record(&self, uncounted: &[v1::UncountedWork]) {
        metrics::counter!("leasehold_uncounted_work_total").increment(uncounted.len() as u64);
        let mut logged = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        for v1::UncountedWork { feature, reason, .. } in uncounted {
            if logged.len() < MAX_LOGGED_FEATURES && logged.insert(feature.clone()) {
                tracing::warn!(?feature, reason, "an engine reports work that can't be counted");
            }
        }
    }
}
