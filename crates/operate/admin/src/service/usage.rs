//! The `Usage` gRPC service: the cluster's metered usage, which the vendor bills.
//!
//! Each node records usage in a local *journal*, in numbered batches called *segments*. Each
//! segment is aggregated exactly once into the totals in the ledger, and the totals are reported to
//! the vendor. Aggregated usage is called `folded` in the API and `counted` in the ledger. The API
//! calls the rest `waiting`.
//!
//! After a restore from a backup, the cluster starts new totals. A *series* identifies one such
//! generation of totals.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use leasehold_ledger::command::Command;
use leasehold_ledger::id::FeatureId;
use leasehold_ledger::usage::journal::Journal;
use leasehold_ledger::usage::{CounterValues, UsageCounter, UsageCounts};
use leasehold_ledger::{Ledger, SeriesUsageTotals};
use leasehold_node::actors::node_context::NodeContext;
use leasehold_node::salvage::{SalvageOutcome, parse_journal, salvage};
use leasehold_types::entitlement::{Date, SetKind};
use leasehold_types::exchange::{Report, ReportedUse};
use leasehold_wire::v1::usage_server::Usage;
use leasehold_wire::{parse_field, v1};
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::sets::{burst_months, wire_burst_use};
use crate::service::sets::wire_set_kind;

/// How long the totals wait for spooled reports. The command line waits 10 s for the answer.
const SPOOL_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub struct UsageService {
    pub context: NodeContext,
}

#[tonic::async_trait]
impl Usage for UsageService {
    async fn usage_totals(
        &self,
        _request: Request<v1::UsageTotalsRequest>,
    ) -> Result<Response<v1::UsageTotalsResponse>, Status> {
        let (journals, mut silent_nodes) = self.fetch_journals().await;
        // Spools may not fit into memory, so a copy of the ledger adds them up.
        let mut complete = None;
        if journals.iter().any(|journal| journal.spooled_batches > 0) {
            let deadline = Some(Instant::now() + SPOOL_TIMEOUT);
            let (ledger, unfinished_nodes) = add_journals(&self.context, &journals, deadline).await;
            silent_nodes.extend(unfinished_nodes);
            complete = Some(ledger);
        }
        // Read the totals after the journals. A segment that was aggregated in between is then in
        // both, and `unaggregated_usage` skips it. In the opposite order, it would be in neither.
        let (series, rows) = self.context.consensus.read_copy(|replica| {
            let usage = replica.ledger.usage();
            let pending_vendor_report =
                replica.ledger.cloud().pending_report().and_then(|pending| pending.parse());
            let rows = usage.all_totals().flat_map(|totals| {
                let unaggregated = match &complete {
                    Some(complete) => usage_beyond(totals, complete),
                    None => usage.unaggregated_usage(totals.series, &journals),
                };
                let mut rows = usage_rows(totals, &unaggregated);
                add_reported(&mut rows, totals, pending_vendor_report.as_ref());
                rows
            });
            (usage.totals.series.0, rows.collect())
        });
        let burst_use = self.context.consensus.read_copy(|replica| burst_months(&replica.ledger));
        Ok(Response::new(v1::UsageTotalsResponse { series, rows, silent_nodes, burst_use }))
    }

    async fn usage_by_day(
        &self,
        request: Request<v1::UsageByDayRequest>,
    ) -> Result<Response<v1::UsageByDayResponse>, Status> {
        let v1::UsageByDayRequest { from, to } = request.get_ref();
        let range = DayRange::parse(from, to)?;
        // The vendor bills all series, so the days from before a restore count, too.
        let mut sums: BTreeMap<Option<Date>, UsageCounts> = BTreeMap::new();
        self.context.consensus.read_copy(|replica| {
            let days = replica.ledger.usage().all_totals().flat_map(|totals| totals.days.iter());
            for (day, record) in days.filter(|(day, _)| range.contains(*day)) {
                sums.entry(day).or_default().add_all(&record.counted);
            }
        });
        let rows = sums.iter().flat_map(|(day, counted)| {
            counted.rows().map(move |(feature, kind, counts)| v1::UsageOfDay {
                day: day.map(|day| day.to_string()).unwrap_or_default(),
                feature: feature.to_string(),
                set_kind: wire_set_kind(kind).into(),
                counted: by_counter_name(counts),
            })
        });
        let days = rows.collect();
        let burst_use = self.context.consensus.read_copy(|replica| {
            let days = replica
                .ledger
                .burst_days()
                .into_iter()
                .filter(|((day, _), _)| range.contains(Some(*day)));
            days.map(|((day, pool), counts)| wire_burst_use(day.to_string(), pool, counts))
                .collect()
        });
        Ok(Response::new(v1::UsageByDayResponse { days, burst_use }))
    }

    /// Recovers the usage of a dead node: aggregates the journal that an operator has read from its
    /// disk.
    async fn salvage_usage(
        &self,
        request: Request<v1::SalvageUsageRequest>,
    ) -> Result<Response<v1::SalvageUsageResponse>, Status> {
        let journal = parse_journal(&request.get_ref().journal)?;
        let node = journal.node();
        let SalvageOutcome { aggregated, refused } = salvage(&self.context, journal).await?;
        Ok(Response::new(v1::SalvageUsageResponse {
            node_id: node.0,
            segments_folded: aggregated as u64,
            segments_refused: refused as u64,
        }))
    }
}

impl UsageService {
    /// The journals of all members, and the ids of the members that did not answer.
    async fn fetch_journals(&self) -> (Vec<Journal>, Vec<u64>) {
        let responses = self.context.survey(|node| self.context.fetch_journal(node, 0)).await;
        let silent = responses.iter().filter(|(_, journal)| journal.is_none());
        let silent = silent.map(|(node, _)| node.0).collect();
        (responses.into_values().flatten().collect(), silent)
    }
}

/// The days that a request selects. Both ends are inclusive, and `None` is no limit.
pub(super) struct DayRange {
    pub(super) from: Option<Date>,
    to: Option<Date>,
}

impl DayRange {
    pub(super) fn parse(from: &str, to: &str) -> Result<Self, Status> {
        let parse_day = |field: &str, day: &str| -> Result<Option<Date>, Status> {
            (!day.is_empty()).then(|| parse_field(field, day)).transpose()
        };
        Ok(Self { from: parse_day("from", from)?, to: parse_day("to", to)? })
    }

    /// Usage without a date is shown only if the request has no limit.
    pub(super) fn contains(&self, day: Option<Date>) -> bool {
        let Self { from, to } = *self;
        match day {
            Some(day) => from.is_none_or(|from| from <= day) && to.is_none_or(|to| day <= to),
            None => from.is_none() && to.is_none(),
        }
    }
}

/// A copy of this node's ledger, whose totals include the journals of all nodes that answer. It is
/// for a report without a quorum. The vendor keeps the higher of two totals, so this usage is billed
/// once, even if the cluster aggregates and reports it later.
pub(super) async fn ledger_with_journals(context: &NodeContext) -> Ledger {
    let journals = context.fan_out(|node| context.fetch_journal(node, 0)).await;
    let journals: Vec<Journal> = journals.into_values().flatten().collect();
    add_journals(context, &journals, None).await.0
}

/// Adds journals and their spools to a copy of the ledger. Also returns the nodes whose spool could
/// not be read in full.
async fn add_journals(
    context: &NodeContext,
    journals: &[Journal],
    deadline: Option<Instant>,
) -> (Ledger, Vec<u64>) {
    let mut unfinished_nodes = Vec::new();
    let mut ledger = context.consensus.read(|replica| replica.ledger.without_allocations());
    for journal in journals.iter().cloned().map(Journal::with_open_segment_sealed) {
        let node = journal.node();
        // The ledger refuses what its totals have already.
        for segment in journal.sealed().cloned() {
            ledger.apply(&Command::AggregateUsage { node, segment });
        }
        let count = |part: &Journal| Command::CountReports {
            node,
            reports: part.reports().cloned().collect(),
        };
        ledger.apply(&count(&journal));
        for part in 1..=journal.spooled_batches as u64 {
            if deadline.is_none_or(|deadline| Instant::now() < deadline)
                && let Some(batch) = context.fetch_journal(node, part).await
            {
                ledger.apply(&count(&batch));
            } else {
                unfinished_nodes.push(node.0);
                break;
            }
        }
    }
    (ledger, unfinished_nodes)
}

/// The usage that `complete` has in addition to `totals`, in the same series.
fn usage_beyond(totals: &SeriesUsageTotals, complete: &Ledger) -> UsageCounts {
    let same_series = complete.usage().all_totals().find(|other| other.series == totals.series);
    let mut usage = same_series.map(|other| other.counted.clone()).unwrap_or_default();
    usage.subtract_all(&totals.counted);
    usage
}

/// The rows of one series: its aggregated totals, and the usage that still waits in journals.
fn usage_rows(totals: &SeriesUsageTotals, unaggregated: &UsageCounts) -> Vec<v1::UsageRow> {
    let mut rows: BTreeMap<(FeatureId, SetKind), v1::UsageRow> = BTreeMap::new();
    for (feature, kind, counts) in totals.counted.rows() {
        rows.entry((feature.clone(), kind)).or_default().folded = by_counter_name(counts);
    }
    for (feature, kind, counts) in unaggregated.rows() {
        rows.entry((feature.clone(), kind)).or_default().waiting = by_counter_name(counts);
    }
    let rows = rows.into_iter().map(|((feature, kind), row)| {
        let series = totals.series.0;
        let set_kind = wire_set_kind(kind).into();
        v1::UsageRow { series, feature: feature.into(), set_kind, ..row }
    });
    rows.collect()
}

/// Adds the counts that were reported to the vendor, and those that the vendor has acknowledged.
/// `pending_vendor_report` is the report that has no reply yet. Without one, everything that was
/// reported is acknowledged.
fn add_reported(
    rows: &mut [v1::UsageRow],
    totals: &SeriesUsageTotals,
    pending_vendor_report: Option<&Report>,
) {
    let all_series = pending_vendor_report.into_iter().flat_map(Report::usage_by_series);
    let this_series = all_series.filter(|(series, _)| *series == totals.series);
    let reported: Vec<&ReportedUse> = this_series.flat_map(|(_, rows)| rows).collect();
    for row in rows {
        let Ok(feature) = row.feature.parse::<FeatureId>() else { continue };
        let kind = if row.set_kind() == v1::SetKind::Backup {
            SetKind::Backup
        } else {
            SetKind::Production
        };
        row.acknowledged = by_counter_name(&totals.acknowledged.get(&feature, kind));
        let reported_entry =
            reported.iter().find(|entry| (&entry.feature, entry.kind) == (&feature, kind));
        row.reported = reported_entry.map_or_else(
            || row.acknowledged.clone(),
            |entry| by_counter_name(&CounterValues::from(*entry)),
        );
    }
}

/// Maps the name of each counter to its value, without those that are 0.
pub(super) fn by_counter_name(counts: &CounterValues) -> HashMap<String, u64> {
    let counted =
        UsageCounter::ALL.into_iter().map(|counter| (counter.as_str(), counts.get(counter)));
    counted.filter(|(_, count)| *count > 0).map(|(name, count)| (name.to_owned(), count)).collect()
}
