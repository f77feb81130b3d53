//! Usage reports: engines (the licensed programs) report the work that the vendor bills, such as
//! speech recognitions. This is part of the licensing service.
//!
//! Work arrives in numbered `Report` requests. Each item carries a *receipt*: the engine's proof of
//! a checkout, which names the licensed features. The grantor (the actor that grants licenses)
//! verifies the receipt, and matches the work to those features. A report is stored in the node's
//! on-disk journal, and goes from there to the ledger. Work that can't be counted is listed in the
//! response, and logged.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};

use leasehold_ledger::Replica;
use leasehold_ledger::id::{ClientId, EngineId, Epoch, FeatureId};
use leasehold_ledger::usage::{EngineReport, MeteredUsage};
use leasehold_types::limits::{ITEMS_PER_REQUEST_MAX, REPORTS_WAITING_MAX, SEQUENCE_NUMBER_MAX};
use leasehold_wire::v1;
use tonic::Status;

use super::parse::{parse_usage, require_valid};
use super::{LicensingService, ask_error_to_status};
use crate::actors::grantor::ReceiptUsage;

/// How long an engine waits from one report to the next. Each report takes space in the Raft log.
/// With this interval, an engine may report sooner when a call has ended.
const REPORT_INTERVAL_MS: u64 = 10_000;
/// The interval when the node's report queue is more than a fortieth full. It is hardly longer, but
/// forbids the early reports, before these could cause a backlog.
const BUSY_REPORT_INTERVAL_MS: u64 = 11_000;
/// The interval under backpressure. It applies when the node's report queue is more than a tenth
/// full, because the node can't pass reports on to the ledger. Work that is reported over ten
/// minutes late would lose its day at midnight.
const BACKLOG_REPORT_INTERVAL_MS: u64 = 540_000;

/// The work that one item of a request reports.
struct ReportedItem {
    /// The position of the item in its request.
    index: u32,
    /// Reported feature names that are malformed.
    invalid_features: Vec<String>,
    work: ReceiptUsage,
}

impl ReportedItem {
    /// `bearer` is the client that presents the receipt.
    fn parse(index: u32, item: v1::ReportItem, bearer: ClientId) -> Result<Self, Status> {
        let v1::ReportItem { receipt, usage, overrun_ms } = item;
        let names = usage.iter().map(|entry| entry.feature.clone());
        let invalid_features = names.filter(|name| name.parse::<FeatureId>().is_err()).collect();
        let work = parse_usage(usage).map_err(|denial| {
            let (path, expected) = denial
                .invalid_field
                .map(|field| (field.path(), field.expected))
                .unwrap_or_default();
            Status::invalid_argument(format!("items[{index}].{path}: expected {expected}"))
        })?;
        Ok(Self {
            index,
            invalid_features,
            work: ReceiptUsage { bearer, receipt, work, overrun_ms },
        })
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
        let v1::ReportRequest { engine_instance, number, items, age_ms, first_attempt_clock_ms } =
            request;
        // Check only the number of items here. A report has no SDK version, and its
        // `engine_instance` is mandatory, which is checked below.
        require_valid(items.len(), &[], "")?;
        let engine = <[u8; 16]>::try_from(&engine_instance[..]).map(EngineId);
        let engine = engine
            .map_err(|_| Status::invalid_argument("engine_instance: expected 16 random bytes"))?;
        if !(1..=SEQUENCE_NUMBER_MAX).contains(&number) {
            return Err(Status::invalid_argument(
                "number: expected 1 for the first report of the process, and one more for each new one",
            ));
        }
        // The engine has more. If the rest always had to wait, its age would grow without end.
        let is_full = items.len() == ITEMS_PER_REQUEST_MAX;
        let reports =
            (0..).zip(items).map(|(index, item)| ReportedItem::parse(index, item, bearer));
        let (MeteredUsage { counted, by_tenant, by_set }, uncounted, epoch) =
            self.attribute_usage(client, reports.collect::<Result<_, _>>()?).await?;
        // The series identifies the usage totals that the report is added to.
        let (received_ms, series) = self.consensus.read(|Replica { ledger, .. }| {
            (ledger.report_received_ms(first_attempt_clock_ms), ledger.series_for_report(epoch))
        });
        let day = self.calendar.day_of_work(age_ms);
        let report =
            EngineReport { engine, number, received_ms, series, counted, day, by_tenant, by_set };
        let waiting =
            self.journal.store_report(report, is_full).await.map_err(ask_error_to_status)?;
        let waiting = waiting.ok_or_else(|| {
            Status::resource_exhausted(
                "too many reports wait for a leader at this node: keep this one, and send it again later"
            )
        })?;
        let next_after_ms = if waiting > REPORTS_WAITING_MAX / 10 && !is_full {
            BACKLOG_REPORT_INTERVAL_MS
        } else if waiting > REPORTS_WAITING_MAX / 40 {
            BUSY_REPORT_INTERVAL_MS
        } else {
            REPORT_INTERVAL_MS
        };
        Ok(v1::ReportResponse { uncounted, next_after_ms })
    }

    /// Splits the reported work into the usage counts, and the work that can't be counted. Also returns
    /// the newest epoch of its receipts.
    async fn attribute_usage(
        &self,
        client: ClientId,
        reports: Vec<ReportedItem>,
    ) -> Result<(MeteredUsage, Vec<v1::UncountedWork>, Epoch), Status> {
        let work = reports.iter().map(|report| report.work.clone()).collect();
        let assigned =
            self.grantor.attribute_usage(client, work).await.map_err(ask_error_to_status)?;
        let epoch = assigned.iter().flatten().map(|usage| usage.epoch).max().unwrap_or_default();
        let mut counted = MeteredUsage::default();
        let mut uncounted = Vec::new();
        for (ReportedItem { index: item, invalid_features, .. }, assigned) in
            reports.into_iter().zip(assigned)
        {
            let unknown_features = match assigned {
                Ok(assigned) => {
                    counted.add_usage(assigned.tenant, &assigned.counted);
                    counted.by_set.add_all(&assigned.by_set);
                    let unknown_features = assigned.unknown_features.into_iter().map(String::from);
                    invalid_features.into_iter().chain(unknown_features).collect()
                }
                Err(reason) if reason.is_node_specific() => {
                    return Err(Status::unavailable(
                        "this node can't verify a receipt, because its ledger may be behind: use another node",
                    ));
                }
                Err(_) => {
                    let reason =
                        "this cluster did not make the receipt, or its key is too old".to_owned();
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
        Ok((counted, uncounted, epoch))
    }
}

/// Logs work that can't be counted, once per feature name, and counts it in a metric.
#[derive(Debug, Default)]
pub(super) struct UncountedWorkLog(Mutex<BTreeSet<String>>);

/// How many different features are logged. An engine could invent more.
const MAX_LOGGED_FEATURES: usize = 100;

impl UncountedWorkLog {
    /// Shows operators why renewals or check-ins are denied. `items` has the `usage` of each.
    pub(super) fn record_misplaced<'a>(&self, items: impl Iterator<Item = &'a [v1::FeatureUsage]>) {
        let first_entries =
            (0..).zip(items).filter_map(|(item, usage)| Some((item, usage.first()?)));
        for (item, entry) in first_entries {
            let feature = entry.feature.parse::<FeatureId>().map(String::from).unwrap_or_default();
            let reason = "it is in a renewal or check-in, which the node denies: upgrade the \
                          engine's SDK, or send work with Report";
            self.record(&[v1::UncountedWork { item, feature, reason: reason.to_owned() }]);
        }
    }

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
