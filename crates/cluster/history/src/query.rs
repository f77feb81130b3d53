//! Range queries over the license usage history, a time series of minutes and quarter hours.
//!
//! The history actor calls [`run_query`] for an operator. It splits the requested time into *steps*
//! (buckets such as hours or days, in the customer's time zone), and adds up the stored records per
//! step, feature and location. A location is a site, or `None` for the whole cluster. *Coverage* is
//! the number of seconds of a step for which the usage is known.

use std::collections::BTreeMap;
use std::ops::Range;

use leasehold_ledger::ServiceOutage;
use leasehold_ledger::id::FeatureId;
use leasehold_wire::parse_field;
use leasehold_wire::v1::{self, HistoryDetail, HistoryStep};
use tonic::Status;

use crate::archive::{HistoryArchive, TimedBlock};
use crate::calendar::{Calendar, CalendarUnit};
use crate::{
    CallerCoverage, HistoryBlock, HistoryLocation, LocationFilter, MinuteRecord, Shortage,
    UseRecord, UsedUnits,
};

/// The maximum number of rows in a response, about five megabytes.
pub(crate) const MAX_ROWS: usize = 100_000;
/// The maximum number of features that a request can name. Each one is looked up in each block.
const MAX_FEATURES: usize = 1_000;

/// The recorder is usually two seconds behind the present.
const MAX_RECORDER_LAG_S: u64 = 5;

/// A validated request. Times are in seconds since 1970.
pub(crate) struct HistoryQuery {
    /// Sorted. Empty: all features.
    pub(crate) features: Vec<FeatureId>,
    from_s: u64,
    until_s: u64,
    /// When each step begins.
    step_starts_s: Vec<u64>,
    by_site: bool,
    detail: HistoryDetail,
}

/// The sums from which the response is built. Each list has an entry for each step.
#[derive(Default)]
struct QueryAccumulator {
    coverage_s: BTreeMap<HistoryLocation, Vec<u64>>,
    used: BTreeMap<(FeatureId, HistoryLocation), Vec<StepUsage>>,
    /// `None`: the step has no record.
    callers: Vec<Option<StepCallers>>,
}

/// How well the calls of one step are known.
#[derive(Clone, Copy, Default)]
struct StepCallers {
    coverage: CallerCoverage,
    /// Older software has recorded a part of the step. It counted callers at each node by itself.
    has_older_records: bool,
    records: u64,
}

/// What was used in one step.
#[derive(Clone, Copy, Default)]
struct StepUsage {
    used: UsedUnits,
    peak_at_s: u64,
    /// The least and the most units that were bought, and how many records know them.
    bought: Option<(u64, u64)>,
    bought_records: u64,
    shortage: Shortage,
}

/// Answers a request from the archive and from `current`, the minute that is still being recorded.
///
/// # Errors
/// `INVALID_ARGUMENT`: a field is malformed, or the answer is too long.
pub fn run_query(
    archive: &HistoryArchive,
    current: Option<MinuteRecord>,
    calendar: &Calendar,
    now_s: u64,
    request: &v1::ShowHistoryRequest,
) -> Result<v1::ShowHistoryResponse, Status> {
    let query = HistoryQuery::from_request(calendar, now_s, request)?;
    let range_s = query.range_s();
    let mut sums = QueryAccumulator::default();
    let locations = if query.by_site { LocationFilter::All } else { LocationFilter::WholeCluster };
    for timed in archive.read(range_s.clone(), now_s, &query.features, locations, query.detail) {
        sums.add(&query, &timed.map_err(unreadable)?)?;
    }
    let recorded_s = recorded_range_s(current.as_ref(), now_s);
    if let Some(mut minute) = current {
        if query.detail == HistoryDetail::Shortages {
            minute.record =
                UseRecord { shortages: minute.record.shortages, ..UseRecord::default() };
        }
        if let Some(open) = archive.open_block(&minute, &range_s) {
            sums.add(&query, &open)?;
        }
    }
    let rows = sums.into_rows(&query, &recorded_s)?;
    Ok(v1::ShowHistoryResponse {
        rows,
        time_zone: calendar.time_zone_name().to_owned(),
        outages: Vec::new(),
    })
}

/// The text of a `StorageError` advises on a failure of the Raft log, which would mislead here.
/// `leasehold status` shows the cause.
pub(crate) fn unreadable(_: leasehold_storage::StorageError) -> Status {
    Status::unavailable("this node can't read its history: ask another node")
}

/// The time in which a second without a record is a gap.
pub(crate) fn recorded_range_s(current: Option<&MinuteRecord>, now_s: u64) -> Range<u64> {
    let Some(state) = current.and_then(|minute| minute.state.as_ref()) else { return 0..u64::MAX };
    // Without a leader, the recorder falls behind. What it has not reached is then not exact.
    let is_current = now_s <= state.health.as_of_s + MAX_RECORDER_LAG_S;
    state.since_s..if is_current { state.health.as_of_s } else { now_s }
}

impl HistoryQuery {
    pub(crate) fn from_request(
        calendar: &Calendar,
        now_s: u64,
        request: &v1::ShowHistoryRequest,
    ) -> Result<Self, Status> {
        let v1::ShowHistoryRequest { feature, more_features, from, until, last_s, .. } = request;
        let parse_time = |field: &str, text: &str| {
            let seconds = calendar.parse_unix_s(text).map(|unix_s| unix_s.max(0).cast_unsigned());
            seconds.ok_or_else(|| {
                let expected =
                    "expected a time such as 2026-12-24, 2026-12-24T14:30 or 2026-12-24T14:30:00Z";
                Status::invalid_argument(format!("{field} `{text}`: {expected}"))
            })
        };
        let unit = step_unit(request.step());
        // Without `from`, the range starts `last_s` ago, rounded down to a step. If `last_s` is not
        // given either, it starts at midnight.
        let from_s = match (&**from, last_s) {
            ("", 0) => step_start_s(calendar, CalendarUnit::Day, now_s),
            ("", _) => {
                step_start_s(calendar, unit.unwrap_or(MINUTE), now_s.saturating_sub(*last_s))
            }
            (from, _) => parse_time("from", from)?,
        };
        let until_s = if until.is_empty() { u64::MAX } else { parse_time("until", until)? };
        // The range includes the present second. Otherwise a query for the current minute would
        // have an empty range during that minute's first second.
        let until_s = until_s.min(now_s + 1);
        if from_s > now_s {
            let text = format!("the start `{from}` is in the future by the cluster's clock");
            return Err(Status::invalid_argument(text));
        }
        if from_s >= until_s {
            let text = format!("until `{until}` is exclusive, so it must be later than the start");
            return Err(Status::invalid_argument(text));
        }
        if unit == Some(MINUTE) && from_s < HistoryArchive::minute_retention_start_s(now_s) {
            let text = "minutes are kept for 48 hours: ask for a later time, or for quarters";
            return Err(Status::invalid_argument(text));
        }
        if more_features.len() > MAX_FEATURES {
            return Err(Status::invalid_argument(format!("name at most {MAX_FEATURES} features")));
        }
        let features = more_features.iter().chain(Some(feature).filter(|name| !name.is_empty()));
        let mut features: Vec<FeatureId> =
            features.map(|name| parse_field("feature", name)).collect::<Result<_, _>>()?;
        features.sort();
        // Days and months differ in length, so jump into the next step and round down to its start.
        let next_start = |start_s: &u64| {
            let unit = unit?;
            let within_next_s = step_start_s(calendar, unit, *start_s) + max_step_length_s(unit);
            let next_s = step_start_s(calendar, unit, within_next_s);
            (start_s + 1..until_s).contains(&next_s).then_some(next_s)
        };
        let step_starts_s =
            std::iter::successors(Some(from_s), next_start).take(MAX_ROWS + 1).collect();
        let detail = if request.by_site { HistoryDetail::Unspecified } else { request.detail() };
        Ok(Self { features, from_s, until_s, step_starts_s, by_site: request.by_site, detail })
    }

    pub(crate) fn range_s(&self) -> Range<u64> {
        self.from_s..self.until_s
    }

    /// When each step begins and ends.
    pub(crate) fn steps(&self) -> impl Iterator<Item = (&u64, &u64)> {
        self.step_starts_s.iter().zip(self.step_starts_s.iter().skip(1).chain([&self.until_s]))
    }

    /// Each slot of a block that was asked for, when it began, and its step.
    pub(crate) fn slots(&self, slot_starts_s: &[Option<u64>]) -> Vec<(usize, u64, usize)> {
        let steps = &self.step_starts_s;
        let mut slots = Vec::with_capacity(slot_starts_s.len());
        let mut begun_steps = 0;
        for (slot, at_s) in slot_starts_s.iter().enumerate() {
            let Some(at_s) = *at_s else { continue };
            // Most slots are in the same step as the one before.
            if steps.get(begun_steps).is_some_and(|start_s| *start_s <= at_s) {
                begun_steps = steps.partition_point(|start_s| *start_s <= at_s);
            }
            slots.extend(begun_steps.checked_sub(1).map(|step| (slot, at_s, step)));
        }
        slots
    }

    pub(crate) fn includes_feature(&self, feature: &FeatureId) -> bool {
        self.features.is_empty() || self.features.binary_search(feature).is_ok()
    }

    /// A query shows either the sites or the whole cluster, never both.
    fn includes_location(&self, location: &HistoryLocation) -> bool {
        location.is_some() == self.by_site
    }
}

const MINUTE: CalendarUnit = CalendarUnit::Seconds(60);

/// `None`: the whole time is one step.
fn step_unit(step: HistoryStep) -> Option<CalendarUnit> {
    match step {
        HistoryStep::Unspecified => None,
        HistoryStep::Minute => Some(MINUTE),
        HistoryStep::Quarter => Some(CalendarUnit::Seconds(900)),
        HistoryStep::Hour => Some(CalendarUnit::Seconds(3_600)),
        HistoryStep::Day => Some(CalendarUnit::Day),
        HistoryStep::Month => Some(CalendarUnit::Month),
    }
}

/// A step's start plus this time always falls within the next step. That holds even for the longer
/// day on which daylight saving time ends.
fn max_step_length_s(unit: CalendarUnit) -> u64 {
    match unit {
        CalendarUnit::Seconds(seconds) => seconds.cast_unsigned(),
        CalendarUnit::Day => 26 * 3_600,
        CalendarUnit::Month => 32 * 86_400,
    }
}

/// The start of the step that contains `at_s`.
fn step_start_s(calendar: &Calendar, unit: CalendarUnit, at_s: u64) -> u64 {
    calendar
        .start_of(unit, at_s.cast_signed())
        .map_or(at_s, |start_s| start_s.max(0).cast_unsigned())
}

impl QueryAccumulator {
    /// Adds each requested slot of a block to the step that contains it. A block is a run of stored
    /// records, and a slot is one of them: a minute or a quarter hour.
    fn add(
        &mut self,
        query: &HistoryQuery,
        TimedBlock { slot_starts_s, block, .. }: &TimedBlock,
    ) -> Result<(), Status> {
        let steps = &query.step_starts_s;
        let slots = query.slots(slot_starts_s);
        self.callers.resize(steps.len(), None);
        for (slot, _, step) in &slots {
            let coverage = block.caller_coverage(*slot);
            if coverage.recorded_s == 0 && block.weight(*slot) == 0 {
                continue;
            }
            let callers = self.callers[*step].get_or_insert_default();
            callers.coverage.add(coverage);
            callers.has_older_records |= coverage.recorded_s == 0;
            callers.records += 1;
        }
        for (location, coverage_s) in
            block.coverage_s().filter(|(location, _)| query.includes_location(location))
        {
            let sums =
                self.coverage_s.entry(location.clone()).or_insert_with(|| vec![0; steps.len()]);
            for (slot, _, step) in &slots {
                sums[*step] = sums[*step].saturating_add(coverage_s[*slot]);
            }
        }
        // The requested slots have no gaps, so those of one step are a range.
        let by_step = slots.chunk_by(|(.., step), (.., next_step)| step == next_step);
        let by_step = Vec::from_iter(by_step.map(|run| (run[0].0..run[0].0 + run.len(), run[0].2)));
        for (feature, location, series) in block.series() {
            let is_requested = query.includes_feature(feature);
            let is_used =
                || slots.iter().any(|(slot, ..)| series.at(*slot) != UsedUnits::default());
            if !(is_requested && query.includes_location(location) && is_used()) {
                continue;
            }
            let sums = self.series_mut(query, feature, location)?;
            for (step_slots, step) in &by_step {
                let (used, peak_slot) = series.sum(step_slots.clone());
                let sum = &mut sums[*step];
                if used.peak > sum.used.peak {
                    sum.peak_at_s = slot_starts_s[peak_slot].unwrap_or_default();
                }
                sum.used.add(&used);
            }
        }
        if query.detail != HistoryDetail::Unspecified {
            self.add_capacity(query, block, &slots)?;
        }
        Ok(())
    }

    fn add_capacity(
        &mut self,
        query: &HistoryQuery,
        block: &HistoryBlock,
        slots: &[(usize, u64, usize)],
    ) -> Result<(), Status> {
        for (feature, bought_at) in block.bought() {
            let known = slots.iter().filter_map(|(slot, _, step)| Some((*step, bought_at(*slot)?)));
            if !query.includes_feature(feature) || known.clone().next().is_none() {
                continue;
            }
            let sums = self.series_mut(query, feature, &None)?;
            for (step, units) in known {
                let (least, most) = sums[step].bought.unwrap_or((units, units));
                sums[step].bought = Some((least.min(units), most.max(units)));
                sums[step].bought_records += 1;
            }
        }
        for (feature, shortage_at) in block.shortages() {
            let known =
                slots.iter().filter_map(|(slot, _, step)| Some((*step, shortage_at(*slot)?)));
            if query.includes_feature(feature) && known.clone().next().is_some() {
                let sums = self.series_mut(query, feature, &None)?;
                known.for_each(|(step, shortage)| sums[step].shortage.add(shortage));
            }
        }
        Ok(())
    }

    /// The per-step sums of a feature at a location. Fails if a new series would exceed
    /// [`MAX_ROWS`].
    fn series_mut(
        &mut self,
        query: &HistoryQuery,
        feature: &FeatureId,
        location: &HistoryLocation,
    ) -> Result<&mut [StepUsage], Status> {
        let key = (feature.clone(), location.clone());
        let steps = query.step_starts_s.len();
        if !self.used.contains_key(&key) && (self.used.len() + 1) * steps > MAX_ROWS {
            return Err(too_many_rows_error());
        }
        Ok(self.used.entry(key).or_insert_with(|| vec![StepUsage::default(); steps]))
    }

    /// A row for each step, feature and location, even if nothing was used or known. `recorded_s` is
    /// the time in which a second without a record is a gap.
    fn into_rows(
        mut self,
        query: &HistoryQuery,
        recorded_s: &Range<u64>,
    ) -> Result<Vec<v1::HistoryRow>, Status> {
        // Features that the request names get rows even if they were never used.
        let whole_cluster = (!query.by_site).then_some(None);
        for location in self.coverage_s.keys().cloned().chain(whole_cluster).collect::<Vec<_>>() {
            for feature in &query.features {
                self.series_mut(query, feature, &location)?;
            }
        }
        let mut rows = Vec::new();
        for (step, (from_s, until_s)) in query.steps().enumerate() {
            let is_first_step = (*from_s..*until_s).contains(&recorded_s.start);
            let expected_from_s = if is_first_step { recorded_s.start } else { *from_s };
            let expected_s = recorded_s.end.min(*until_s).saturating_sub(expected_from_s);
            let callers = self.callers.get(step).and_then(Option::as_ref);
            let is_whole = callers.is_some_and(|callers| {
                !callers.has_older_records && callers.coverage.recorded_s >= expected_s
            });
            rows.extend(self.used.iter().map(|((feature, location), sums)| {
                let known_s = self.coverage_s.get(location).map_or(0, |known_s| known_s[step]);
                v1::HistoryRow {
                    from_unix_s: from_s.cast_signed(),
                    until_unix_s: until_s.cast_signed(),
                    feature: feature.to_string(),
                    site: location.as_ref().map(ToString::to_string).unwrap_or_default(),
                    known_s,
                    used: (known_s > 0).then(|| wire_usage(&sums[step])),
                    calls: callers
                        .map(|callers| wire_calls(&sums[step].used, callers.coverage, is_whole)),
                    without_service_s: is_whole.then_some(0),
                    bought: callers.and_then(|callers| wire_bought(&sums[step], callers)),
                    shortage: wire_shortage(sums[step].shortage),
                }
            }));
        }
        Ok(rows)
    }
}

fn wire_usage(sum: &StepUsage) -> v1::HistoryUse {
    let UsedUnits { unit_s, peak, waiting, unlicensed_callers, .. } = sum.used;
    v1::HistoryUse {
        unit_s,
        peak,
        peak_unix_s: sum.peak_at_s.cast_signed(),
        waiting,
        // The phone calls that went without a license.
        without: unlicensed_callers,
    }
}

fn wire_bought(sum: &StepUsage, callers: &StepCallers) -> Option<v1::HistoryBought> {
    let (least, most) = sum.bought?;
    Some(v1::HistoryBought { least, most, is_complete: sum.bought_records >= callers.records })
}

fn wire_shortage(shortage: Shortage) -> Option<v1::HistoryShortage> {
    let Shortage { callers, missing_units, needed_units } = shortage;
    (callers > 0).then_some(v1::HistoryShortage { callers, missing_units, needed_units })
}

fn wire_calls(used: &UsedUnits, coverage: CallerCoverage, is_whole: bool) -> v1::HistoryCalls {
    v1::HistoryCalls {
        went_without: used.unlicensed_callers,
        is_went_without_exact: is_whole && coverage.denied_uncertain_s == 0,
        lost_license: used.lost_calls,
        is_lost_license_exact: is_whole && coverage.lost_uncertain_s == 0,
    }
}

/// The time that a request asks for.
///
/// # Errors
/// `INVALID_ARGUMENT`: a field is malformed.
pub fn requested_range_s(
    calendar: &Calendar,
    now_s: u64,
    request: &v1::ShowHistoryRequest,
) -> Result<Range<u64>, Status> {
    HistoryQuery::from_request(calendar, now_s, request).map(|query| query.range_s())
}

/// Adds the outages that overlap `range_s`, and their seconds to each row.
pub fn add_outages(
    response: &mut v1::ShowHistoryResponse,
    outages: &[ServiceOutage],
    range_s: &Range<u64>,
) {
    let outages =
        outages.iter().filter(|outage| outage.seconds_within(range_s.start, range_s.end) > 0);
    let outages: Vec<ServiceOutage> = outages.copied().collect();
    for step in response.rows.chunk_by_mut(|row, next| row.from_unix_s == next.from_unix_s) {
        let [from_s, until_s] = [step[0].from_unix_s, step[0].until_unix_s].map(i64::cast_unsigned);
        let seconds: u64 =
            outages.iter().map(|outage| outage.seconds_within(from_s, until_s)).sum();
        if seconds > 0 {
            step.iter_mut().for_each(|row| row.without_service_s = Some(seconds));
        }
    }
    response.outages.extend(outages.iter().map(|outage| v1::HistoryOutage {
        from_unix_s: outage.from_s.cast_signed(),
        until_unix_s: outage.until_s.cast_signed(),
    }));
}

pub(crate) fn too_many_rows_error() -> Status {
    Status::invalid_argument(format!(
        "the answer would have more than {MAX_ROWS} rows: ask for one feature, a shorter time or a \
         longer step"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::archive::tests::{DAY_S, FIRST_MINUTE, minute, open};

    #[test]
    fn each_day_has_the_units_that_were_bought_then_or_none() {
        let home = tempfile::tempdir().unwrap();
        let mut archive = open(&home);
        let shortage = Shortage { callers: 4, missing_units: 3, needed_units: 13 };
        for (hour, bought) in [(0, None), (24, Some(10)), (25, Some(20)), (48, Some(20))] {
            let mut minute = minute(FIRST_MINUTE + hour * 60, 60, 10);
            minute.record.bought.extend(bought.map(|units| ("cpa".parse().unwrap(), units)));
            if bought == Some(10) {
                minute.record.shortages.insert("cpa".parse().unwrap(), shortage);
            }
            archive.store_minute(&minute).unwrap();
        }
        let days = |feature: &str, detail: HistoryDetail| -> Vec<_> {
            let request = v1::ShowHistoryRequest {
                feature: feature.to_owned(),
                from: "2026-12-20".to_owned(),
                until: "2026-12-23".to_owned(),
                step: HistoryStep::Day.into(),
                detail: detail.into(),
                ..v1::ShowHistoryRequest::default()
            };
            let now_s = DAY_S + 40 * 86_400;
            let response = run_query(&archive, None, &Calendar::default(), now_s, &request);
            let rows = response.unwrap().rows.into_iter();
            rows.map(|row| (row.bought.map(|units| units.least..=units.most), row.shortage))
                .collect()
        };
        let short = wire_shortage(shortage);
        let expected = [(None, None), (Some(10..=20), short), (Some(20..=20), None)];
        assert_eq!(days("cpa", HistoryDetail::Capacity), expected);
        assert_eq!(days("", HistoryDetail::Shortages), [(None, None), (None, short), (None, None)]);
    }

    #[test]
    fn a_peak_has_its_time_and_hours_without_records_have_no_numbers() {
        let home = tempfile::tempdir().unwrap();
        let mut archive = open(&home);
        for number in 0..30 {
            archive.store_minute(&minute(FIRST_MINUTE + number, 60, number)).unwrap();
        }
        let query_from = |from: &str, step: HistoryStep| {
            let request = v1::ShowHistoryRequest {
                feature: "cpa".to_owned(),
                from: from.to_owned(),
                until: "2026-12-20T03:00".to_owned(),
                step: step.into(),
                ..v1::ShowHistoryRequest::default()
            };
            let current = Some(minute(FIRST_MINUTE + 60, 20, 77));
            run_query(&archive, current, &Calendar::default(), DAY_S + 86_400, &request)
        };
        let rows = query_from("2026-12-20", HistoryStep::Hour).unwrap().rows;
        let used =
            |row: &v1::HistoryRow| row.used.map(|used| (used.peak, used.peak_unix_s, used.without));
        let peak_s = (DAY_S + 29 * 60).cast_signed();
        let actual: Vec<_> = rows.iter().map(|row| (row.known_s, used(row))).collect();
        let current_s = (DAY_S + 3_600).cast_signed();
        let current = (20, Some((77, current_s, 1)));
        assert_eq!(actual, [(1_800, Some((29, peak_s, 30))), current, (0, None)]);
        let months = query_from("2026-10-15", HistoryStep::Month).unwrap().rows;
        assert_eq!(months.iter().map(|row| row.known_s).collect::<Vec<_>>(), [0, 0, 1_820]);
        for (from, step) in [
            ("soon", HistoryStep::Hour),
            ("2026-12-18", HistoryStep::Minute),
            ("2027-01-01", HistoryStep::Day),
            ("1970-01-01", HistoryStep::Quarter),
        ] {
            let refused = query_from(from, step).unwrap_err();
            assert_eq!(refused.code(), tonic::Code::InvalidArgument, "{refused}");
        }
    }
}
