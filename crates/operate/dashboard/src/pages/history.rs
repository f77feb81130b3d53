//! Fetches the history of use for pages: chooses a step that fits the time, and finds the events to
//! mark in its charts.

use std::collections::BTreeMap;
use std::fmt::{self, Display};

use jiff::Timestamp;
use jiff::tz::TimeZone;
use leasehold_display::EventType;
use leasehold_pages::Column::{Number, Text};
use leasehold_pages::{Block, ROWS_PER_PAGE, Table};
use leasehold_wire::v1::{self, HistoryDetail, HistoryStep};
use tonic::Status;

use super::PageContext;
use crate::view::chart::{ChartSource, average_tenths, format_in, offset_s};
use crate::view::seconds_cell;

pub(super) const DAY_S: i64 = 86_400;
/// How long nodes keep the history.
pub(super) const RETENTION_DAYS: i64 = 400;
/// Nodes keep minutes for 48 hours. The rest is a margin for rounding and for clocks.
const MINUTES_KEPT_S: i64 = 47 * 3_600;
/// So many features always fit on one page.
pub(super) const FEW_FEATURES: usize = 12;
/// A feature's history has a block for each day, and one for each of the last 48 hours.
const HOURLY_BLOCKS: usize = 48;
/// With more than [`FEW_FEATURES`], a page reads this many blocks: five features' whole history.
const MAX_BLOCKS_PER_PAGE: usize = 5 * (400 + HOURLY_BLOCKS);
/// The API's limit.
const MAX_FEATURES_PER_REQUEST: usize = 1_000;
/// With more steps, they would be too narrow to point at.
const MAX_CHART_STEPS: i64 = 240;
const CLOCK_STEPS: [(HistoryStep, i64); 3] =
    [(HistoryStep::Minute, 60), (HistoryStep::Quarter, 900), (HistoryStep::Hour, 3_600)];
/// The events that can explain a change in the use.
const MARKED_EVENTS: [EventType; 16] = [
    EventType::ClusterRecovered,
    EventType::ContactLapsed,
    EventType::EntitlementInstalled,
    EventType::EvictionOrdered,
    EventType::LeaseEnded,
    EventType::NodeAlone,
    EventType::NodeFenced,
    EventType::PolicySet,
    EventType::SetActivated,
    EventType::SetClosed,
    EventType::SetOpened,
    EventType::SetStandingBy,
    EventType::SiteDown,
    EventType::SiteDrained,
    EventType::SiteResumed,
    EventType::SiteUp,
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Period {
    /// So many seconds, up to now.
    Last(i64),
    /// Unix times. The end is exclusive.
    Between { from_s: i64, until_s: i64 },
}

/// The time series of license units in use, by feature.
#[derive(Default)]
pub(super) struct FeatureHistory {
    pub(super) rows: BTreeMap<String, Vec<v1::HistoryRow>>,
    pub(super) step: HistoryStep,
    /// The times in which no node could grant a license, the oldest first.
    outages: Vec<v1::HistoryOutage>,
}

impl Period {
    /// A request for one row per feature. Without features, it asks for all.
    pub(super) fn request(self, features: &[String]) -> v1::ShowHistoryRequest {
        let mut request =
            v1::ShowHistoryRequest { more_features: features.to_vec(), ..Default::default() };
        match self {
            Self::Last(seconds) => request.last_s = seconds.max(1).cast_unsigned(),
            Self::Between { from_s, until_s } => {
                request.from = format_instant(from_s);
                request.until = format_instant(until_s);
            }
        }
        request
    }

    /// The options that select this period in a command, each after a space.
    pub(super) fn flags(self) -> String {
        let from = format_instant(self.bounds_s().0);
        match self {
            Self::Last(_) => format!(" --from {from}"),
            Self::Between { until_s, .. } => {
                format!(" --from {from} --until {}", format_instant(until_s))
            }
        }
    }

    pub(super) fn bounds_s(self) -> (i64, i64) {
        match self {
            Self::Last(seconds) => {
                let now_s = now_s();
                (now_s - seconds, now_s)
            }
            Self::Between { from_s, until_s } => (from_s, until_s),
        }
    }

    /// The most features that a page reads for this period, if the cluster has `all_features`.
    pub(super) fn max_features(self, all_features: usize) -> usize {
        let (from_s, until_s) = self.bounds_s();
        let days = usize::try_from((until_s - from_s) / DAY_S).unwrap_or(0);
        if days <= 1 || all_features <= FEW_FEATURES {
            ROWS_PER_PAGE
        } else {
            (MAX_BLOCKS_PER_PAGE / (days + HOURLY_BLOCKS)).clamp(1, FEW_FEATURES)
        }
    }

    /// The finest step that is still stored, and of which at most `max_steps` cover the period.
    fn step(self, max_steps: i64) -> HistoryStep {
        let (from_s, until_s) = self.bounds_s();
        let is_stored = |step| step != HistoryStep::Minute || from_s >= now_s() - MINUTES_KEPT_S;
        let fitting = CLOCK_STEPS
            .into_iter()
            .find(|(step, step_s)| is_stored(*step) && (until_s - from_s) / step_s <= max_steps);
        fitting.map_or(HistoryStep::Day, |(step, _)| step)
    }

    /// Widens the period to whole steps of its chart.
    pub(super) fn rounded(self, zone: &TimeZone) -> Self {
        let (Self::Between { from_s, until_s }, Some(step_s)) =
            (self, step_length_s(self.step(MAX_CHART_STEPS)))
        else {
            return self;
        };
        let floor = |unix_s: i64| unix_s - (unix_s + offset_s(zone, unix_s)).rem_euclid(step_s);
        Self::Between { from_s: floor(from_s), until_s: floor(until_s + step_s - 1) }
    }
}

impl FeatureHistory {
    pub(super) async fn fetch(
        context: &PageContext,
        request: v1::ShowHistoryRequest,
    ) -> Result<Self, Status> {
        let step = request.step();
        let response = context.api.history().show_history(request).await?.into_inner();
        Ok(Self { rows: group_by_feature(response.rows), step, outages: response.outages })
    }

    /// The rows have only the use, and their peaks are one-minute averages. Without `features`, it
    /// fetches all, and fails with `OUT_OF_RANGE` if they are too many for one page.
    pub(super) async fn fetch_for_tenant_chart(
        context: &PageContext,
        tenant: &str,
        features: &[String],
        period: Period,
    ) -> Result<Self, Status> {
        let max_features = period.max_features(context.overview.features.len());
        let max_series = u32::try_from(max_features.max(features.len())).unwrap_or(u32::MAX);
        let fetch = |mut query: v1::ShowHistoryRequest| async move {
            // The API names a misspelled feature only in this field.
            query.feature = query.more_features.pop().unwrap_or_default();
            let step = query.step();
            let tenant = tenant.to_owned();
            let request = v1::ShowTenantHistoryRequest { tenant, query: Some(query), max_series };
            let response = context.api.tenant_usage().show_tenant_history(request).await?;
            let rows = response.into_inner().rows.into_iter().map(from_tenant_row);
            Ok(Self { rows: group_by_feature(rows), step, outages: Vec::new() })
        };
        Self::fit_steps(features, period, MAX_CHART_STEPS, fetch).await
    }

    pub(super) async fn fetch_for_chart(
        context: &PageContext,
        features: &[String],
        period: Period,
    ) -> Result<Self, Status> {
        Self::fetch_steps(context, features, period, MAX_CHART_STEPS, HistoryDetail::Capacity).await
    }

    /// Fetches about `max_steps` rows per feature at most, or else days. A period up to now begins at
    /// its first record, so a young cluster gets a finer step.
    pub(super) async fn fetch_steps(
        context: &PageContext,
        features: &[String],
        period: Period,
        max_steps: i64,
        detail: HistoryDetail,
    ) -> Result<Self, Status> {
        if features.is_empty() {
            return Ok(Self::default());
        }
        let detail = detail.into();
        let fetch = |request| Self::fetch(context, v1::ShowHistoryRequest { detail, ..request });
        Self::fit_steps(features, period, max_steps, fetch).await
    }

    async fn fit_steps<F: Future<Output = Result<Self, Status>>>(
        features: &[String],
        mut period: Period,
        max_steps: i64,
        fetch: impl Fn(v1::ShowHistoryRequest) -> F,
    ) -> Result<Self, Status> {
        let mut step = period.step(max_steps);
        loop {
            let mut request = period.request(features);
            request.set_step(step);
            let mut history = fetch(request).await?;
            let Period::Last(asked_s) = period else { return Ok(history) };
            let Some(recorded_s) = history.trim_to_records() else { return Ok(history) };
            period = Period::Last(recorded_s.min(asked_s));
            // The steps are ordered from fine to coarse.
            if period.step(max_steps) >= step {
                return Ok(history);
            }
            step = period.step(max_steps);
        }
    }

    /// Drops the steps before the first record, and a last step that the recorder has not reached.
    /// Returns the seconds from the start of the remaining steps until now.
    fn trim_to_records(&mut self) -> Option<i64> {
        let rows = self.rows.values().next()?;
        let first = rows.iter().position(is_recorded)?;
        let last = rows.last()?;
        let recorded_s = last.until_unix_s - 1 - rows[first].from_unix_s;
        let is_pending = !is_recorded(last) && last.until_unix_s - last.from_unix_s < 10;
        let end = rows.len() - usize::from(is_pending);
        for rows in self.rows.values_mut() {
            rows.truncate(end);
            rows.drain(..first);
        }
        Some(recorded_s)
    }

    pub(super) fn feature_rows(&self, feature: &str) -> &[v1::HistoryRow] {
        self.rows.get(feature).map_or(&[], Vec::as_slice)
    }

    /// The use of all features together, in each step. Their peaks may be from different seconds, so
    /// the sum has the average as its peak.
    pub(super) fn total_rows(&self) -> Vec<v1::HistoryRow> {
        let steps = self.rows.values().next().map_or(&[][..], Vec::as_slice);
        let total = |(step, first): (usize, &v1::HistoryRow)| {
            let rows = || self.rows.values().filter_map(move |rows| rows.get(step));
            let tenths = rows().filter_map(average_tenths).reduce(u64::saturating_add);
            let used = tenths.map(|tenths| v1::HistoryUse {
                peak: tenths.div_ceil(10),
                unit_s: tenths.saturating_mul(first.known_s.max(1)).div_ceil(10),
                ..Default::default()
            });
            let v1::HistoryRow { from_unix_s, until_unix_s, known_s, .. } = *first;
            v1::HistoryRow {
                from_unix_s,
                until_unix_s,
                known_s: known_s.max(1),
                used,
                ..Default::default()
            }
        };
        steps.iter().enumerate().map(total).collect()
    }

    /// The outages, the newest first. Returns `None` if there are none.
    pub(super) fn outages_table(&self, context: &PageContext) -> Option<Block> {
        let rows = self.outages.iter().rev().map(|outage| {
            [
                context.time_cell(outage.from_unix_s.saturating_mul(1_000)),
                seconds_cell(outage.until_unix_s.abs_diff(outage.from_unix_s)).warn_if_any(),
            ]
        });
        let table = Table::new("outages", &[Text("Outage from"), Number("No service")], rows);
        (!self.outages.is_empty()).then(|| Block::Table(table.apply_query(&context.query)))
    }

    /// A chart for each feature.
    pub(super) async fn usage_charts(&self, context: &PageContext) -> Result<Vec<Block>, Status> {
        let events = self.fetch_marked_events(context, &[]).await?;
        let sources = self.rows.keys().map(|feature| self.chart_source(context, feature));
        Ok(sources.map(|source| Block::Chart(source.usage_chart(&events))).collect())
    }

    /// The times and texts of the events to mark in the charts, the oldest first.
    pub(super) async fn fetch_marked_events<'a>(
        &self,
        context: &'a PageContext,
        further_types: &[EventType],
    ) -> Result<Vec<(i64, impl Display + use<'a>)>, Status> {
        let rows = self.rows.values().next();
        let span_s =
            rows.and_then(|rows| Some(rows.first()?.from_unix_s..rows.last()?.until_unix_s));
        let Some(span_s) = span_s else { return Ok(Vec::new()) };
        let mut events = Vec::new();
        for event in context.fetch_events().await?.into_iter().rev() {
            let unix_s = event.unix_ms / 1_000;
            let marked = EventType::of(&event)
                .filter(|it| MARKED_EVENTS.contains(it) || further_types.contains(it));
            if let Some(event_type) = marked.filter(|_| span_s.contains(&unix_s)) {
                // A chart shows few of the texts, so each is made only when it is needed.
                let text = fmt::from_fn(move |formatter| {
                    let node = context.overview.node(event.node_id);
                    let name =
                        node.map_or_else(|| event.site.clone() + &event.set, |it| it.name.clone());
                    formatter.write_str(&event_type.label(&name).unwrap_or_default())
                });
                events.push((unix_s, text));
            }
        }
        Ok(events)
    }

    pub(super) fn chart_source<'a>(
        &'a self,
        context: &'a PageContext,
        feature: &'a str,
    ) -> ChartSource<'a> {
        ChartSource {
            feature,
            rows: self.feature_rows(feature),
            step_s: step_length_s(self.step),
            zone: &context.overview.time_zone,
            outages: &self.outages,
        }
    }
}

/// The features that are licensed today, and then the former ones that were bought or used in `period`.
pub(super) async fn features_of_period(
    context: &PageContext,
    period: Period,
) -> Result<Vec<String>, Status> {
    let request = v1::ListFormerFeaturesRequest {};
    let former = context.api.history().list_former_features(request).await?.into_inner().features;
    let mut names = Vec::from_iter(context.overview.features.keys().cloned());
    for former in former.chunks(MAX_FEATURES_PER_REQUEST) {
        let mut request = period.request(former);
        request.set_detail(HistoryDetail::Capacity);
        let totals = FeatureHistory::fetch(context, request).await?.rows.into_values().flatten();
        let had_units = |row: &v1::HistoryRow| {
            row.used.is_some_and(|used| used.peak > 0) || row.bought.is_some_and(|it| it.most > 0)
        };
        names.extend(totals.filter(had_units).map(|row| row.feature));
    }
    Ok(names)
}

pub(super) fn is_recorded(row: &v1::HistoryRow) -> bool {
    row.used.is_some() || row.calls.is_some() || row.without_service_s.is_some()
}

/// For how much of a row's time the use is known.
pub(super) fn known_percent(row: &v1::HistoryRow) -> u64 {
    let duration_s = row.until_unix_s.abs_diff(row.from_unix_s);
    row.known_s.saturating_mul(100).div_ceil(duration_s.max(1)).min(100)
}

/// Such as `2026-12-24T14:30Z`.
pub(super) fn format_instant(unix_s: i64) -> String {
    format_in(&TimeZone::UTC, unix_s, "%FT%H:%MZ")
}

pub(super) fn now_s() -> i64 {
    Timestamp::now().as_second()
}

fn group_by_feature(
    rows: impl IntoIterator<Item = v1::HistoryRow>,
) -> BTreeMap<String, Vec<v1::HistoryRow>> {
    let mut by_feature: BTreeMap<String, Vec<v1::HistoryRow>> = BTreeMap::new();
    for row in rows {
        by_feature.entry(row.feature.clone()).or_default().push(row);
    }
    by_feature
}

fn from_tenant_row(row: v1::TenantHistoryRow) -> v1::HistoryRow {
    let v1::TenantHistoryRow { from_unix_s, until_unix_s, feature, known_s, unit_s, .. } = row;
    let used = (known_s > 0).then(|| {
        // The peak of a minute that has only begun would be below its average.
        let peak = row.peak_minute_unit_s.div_ceil(60).max(unit_s.div_ceil(known_s));
        v1::HistoryUse { peak, unit_s, ..v1::HistoryUse::default() }
    });
    v1::HistoryRow { from_unix_s, until_unix_s, feature, known_s, used, ..Default::default() }
}

fn step_length_s(step: HistoryStep) -> Option<i64> {
    CLOCK_STEPS.into_iter().find(|(known, _)| *known == step).map(|(_, step_s)| step_s)
}
