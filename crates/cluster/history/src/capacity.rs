//! Compares the units that were bought with those that were used, for the page Capacity and
//! `leasehold capacity`.
//!
//! The *usual peak* is the 99th percentile of a feature's hourly peaks. Of 250 hours, the busiest 2
//! are left out, so it is the third highest. The query streams the blocks, and keeps only so many
//! peaks of each feature. An hour without figures is no hour with a peak of 0: it doesn't count.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::ops::Range;

use leasehold_ledger::id::{FeatureId, SetName};
use leasehold_ledger::{ContractPhase, Ledger};
use leasehold_types::entitlement::SetKind;
use leasehold_types::limits::EPISODES_MAX;
use leasehold_wire::v1::{self, HistoryDetail};
use tonic::Status;

use crate::archive::{HistoryArchive, TimedBlock};
use crate::calendar::{Calendar, CalendarUnit};
use crate::query::{HistoryQuery, unreadable};
use crate::{ClusterRoster, LocationFilter, MinuteRecord};

const HOUR_S: u64 = 3_600;
/// One of so many hours is left out of the usual peak.
const HOURS_PER_OUTLIER: u64 = 100;
/// No history has more hours.
const MAX_HOURS: u64 = 500 * 24;

/// The part of the answer that the history has. [`add_licenses`] adds the rest.
///
/// # Errors
/// `INVALID_ARGUMENT`: a field is malformed. `UNAVAILABLE`: the archive can't be read.
pub fn run_query(
    archive: &HistoryArchive,
    current: Option<&MinuteRecord>,
    calendar: &Calendar,
    now_s: u64,
    request: &v1::ShowCapacityRequest,
) -> Result<v1::ShowCapacityResponse, Status> {
    let v1::ShowCapacityRequest { features, from, until, last_s } = request.clone();
    let request = v1::ShowHistoryRequest {
        more_features: features,
        from,
        until,
        last_s,
        ..v1::ShowHistoryRequest::default()
    };
    let query = HistoryQuery::from_request(calendar, now_s, &request)?;
    let range_s = query.range_s();
    let mut sums = CapacitySums::new(&query, calendar);
    let locations = LocationFilter::WholeCluster;
    let detail = HistoryDetail::Capacity;
    for timed in archive.read(range_s.clone(), now_s, &query.features, locations, detail) {
        sums.add(&query, &timed.map_err(unreadable)?);
    }
    if let Some(open) = current.and_then(|minute| archive.open_block(minute, &range_s)) {
        sums.add(&query, &open);
    }
    let features = sums.features.into_iter().map(|(name, sums)| sums.into_wire(&name));
    let is_shown = |row: &v1::FeatureCapacity| {
        !query.features.is_empty() || row.hours > 0 || row.bought_most.is_some()
    };
    Ok(v1::ShowCapacityResponse {
        from_unix_s: range_s.start.cast_signed(),
        until_unix_s: range_s.end.cast_signed(),
        time_zone: calendar.time_zone_name().to_owned(),
        known_s: sums.known_s,
        features: features.filter(is_shown).collect(),
        ..v1::ShowCapacityResponse::default()
    })
}

/// Adds today's units and the backup sets. `clock_ms` is the ledger's clock at the Unix time `now_s`.
pub fn add_licenses(
    response: &mut v1::ShowCapacityResponse,
    request: &v1::ShowCapacityRequest,
    ledger: &Ledger,
    clock_ms: u64,
    now_s: u64,
) {
    let bought = ClusterRoster::from_ledger(ledger).bought;
    let bought: BTreeMap<&str, u64> =
        bought.iter().map(|(feature, units)| (feature.as_str(), *units)).collect();
    for row in &mut response.features {
        row.bought_today = bought.get(row.feature.as_str()).copied().unwrap_or(0);
    }
    let mut backups: BTreeMap<(&SetName, &FeatureId), v1::BackupCapacity> = BTreeMap::new();
    for spec in ledger.pools().values().map(|pool| &pool.spec) {
        if let Some(set) = ledger.sets().get(&spec.set).filter(|set| set.kind == SetKind::Backup) {
            let row = backups.entry((&spec.set, &spec.feature)).or_default();
            if set.contract == ContractPhase::Running {
                row.bought_today = spec.entitled.get();
            }
        }
    }
    let unix_s = |at_ms: u64| now_s.saturating_sub(clock_ms.saturating_sub(at_ms) / 1_000);
    let [from_s, until_s] = [response.from_unix_s, response.until_unix_s].map(i64::cast_unsigned);
    let mut activations: BTreeMap<&SetName, u64> = BTreeMap::new();
    for episode in ledger.episodes() {
        let began_s = unix_s(episode.began_ms).saturating_sub(episode.uncounted_ms / 1_000);
        if began_s < until_s && episode.ended_ms.is_none_or(|ended_ms| unix_s(ended_ms) >= from_s) {
            *activations.entry(&episode.set).or_default() += 1;
            for (feature, units) in &episode.peak {
                let row = backups.entry((&episode.set, feature)).or_default();
                row.peak = row.peak.max(units.get());
            }
        }
    }
    let ends_ms = || ledger.episodes().filter_map(|episode| episode.ended_ms);
    response.may_lack_activations =
        ends_ms().count() >= EPISODES_MAX && ends_ms().all(|ended_ms| unix_s(ended_ms) >= from_s);
    backups.retain(|(_, feature), _| {
        request.features.is_empty() || request.features.iter().any(|name| name == feature.as_str())
    });
    let rows = backups.into_iter().map(|((set, feature), row)| v1::BackupCapacity {
        set: set.to_string(),
        feature: feature.to_string(),
        activations: activations.get(set).copied().unwrap_or(0),
        ..row
    });
    response.backups = rows.collect();
}

struct CapacitySums {
    /// The start of an hour in the node's time zone, which may differ from UTC by a part of an hour.
    first_hour_s: u64,
    /// How many of a feature's highest hourly peaks can matter.
    kept_peaks: usize,
    known_s: u64,
    features: BTreeMap<FeatureId, FeatureSums>,
}

/// The slots of one block that lie in one hour.
struct HourSlots {
    number: u64,
    slots: Range<usize>,
    known_s: u64,
}

#[derive(Default)]
struct FeatureSums {
    /// The least and the most units, while there were any.
    bought: Option<(u64, u64)>,
    peak: u64,
    peak_at_s: u64,
    /// The number and the peak of the newest hour, which the next block may continue.
    open_hour: Option<(u64, u64)>,
    /// The highest peaks of the hours before it.
    highest_peaks: BinaryHeap<Reverse<u64>>,
    hours: u64,
    known_s: u64,
    short_callers: u64,
}

impl CapacitySums {
    fn new(query: &HistoryQuery, calendar: &Calendar) -> Self {
        let range_s = query.range_s();
        let hour = CalendarUnit::Seconds(HOUR_S.cast_signed());
        let first_hour_s = calendar.start_of(hour, range_s.start.cast_signed()).unwrap_or(0);
        let first_hour_s = first_hour_s.max(0).cast_unsigned();
        let hours = (range_s.end - first_hour_s).div_ceil(HOUR_S).min(MAX_HOURS);
        let named = query.features.iter().map(|name| (name.clone(), FeatureSums::default()));
        Self {
            first_hour_s,
            kept_peaks: outlier_count(hours) + 1,
            known_s: 0,
            features: named.collect(),
        }
    }

    /// Blocks must come in the order of time.
    fn add(&mut self, query: &HistoryQuery, timed: &TimedBlock) {
        let TimedBlock { slot_starts_s, block, .. } = timed;
        let hours = self.hours_of(query, timed);
        self.known_s += hours.iter().map(|hour| hour.known_s).sum::<u64>();
        let mut columns: BTreeMap<&FeatureId, (Option<_>, Option<_>)> = BTreeMap::new();
        for (feature, _, series) in block.series().filter(|(_, location, _)| location.is_none()) {
            columns.entry(feature).or_default().0 = Some(series);
        }
        for (feature, bought_at) in block.bought() {
            columns.entry(feature).or_default().1 = Some(bought_at);
        }
        columns.retain(|feature, _| query.includes_feature(feature));
        for (feature, (series, bought_at)) in columns {
            let sums = self.features.entry(feature.clone()).or_default();
            for hour in &hours {
                let mut is_bought = false;
                for units in hour.slots.clone().filter_map(|slot| bought_at.as_ref()?(slot)) {
                    if units > 0 {
                        is_bought = true;
                        let (least, most) = sums.bought.unwrap_or((units, units));
                        sums.bought = Some((least.min(units), most.max(units)));
                    }
                }
                let (used, peak_slot) = series.map_or_default(|it| it.sum(hour.slots.clone()));
                if used.peak > sums.peak {
                    sums.peak = used.peak;
                    sums.peak_at_s = slot_starts_s[peak_slot].unwrap_or_default();
                }
                if used.peak > 0 || (is_bought && hour.known_s > 0) {
                    sums.add_hour(hour, used.peak, self.kept_peaks);
                }
            }
        }
        for (feature, shortage_at) in block.shortages() {
            let Some(sums) = self.features.get_mut(feature) else { continue };
            let shortages =
                hours.iter().flat_map(|hour| hour.slots.clone()).filter_map(shortage_at);
            sums.short_callers = shortages
                .fold(sums.short_callers, |sum, shortage| sum.saturating_add(shortage.callers));
        }
    }

    fn hours_of(&self, query: &HistoryQuery, timed: &TimedBlock) -> Vec<HourSlots> {
        let coverage_s = timed.block.coverage_s().find(|(location, _)| location.is_none());
        let coverage_s = coverage_s.map_or(&[][..], |(_, column)| column);
        let number = |at_s: u64| (at_s - self.first_hour_s) / HOUR_S;
        let slots = query.slots(&timed.slot_starts_s);
        let runs = slots.chunk_by(|(_, at_s, _), (_, next_s, _)| number(*at_s) == number(*next_s));
        let hours = runs.map(|run| {
            let (first, at_s, _) = run[0];
            let slots = first..first + run.len();
            let known_s = coverage_s.get(slots.clone()).unwrap_or_default().iter().sum();
            HourSlots { number: number(at_s), slots, known_s }
        });
        hours.collect()
    }
}

impl FeatureSums {
    fn add_hour(&mut self, hour: &HourSlots, peak: u64, kept_peaks: usize) {
        self.known_s += hour.known_s;
        if let Some((_, open_peak)) = self.open_hour.as_mut().filter(|open| open.0 == hour.number) {
            *open_peak = peak.max(*open_peak);
            return;
        }
        self.hours += 1;
        let Some((_, closed_peak)) = self.open_hour.replace((hour.number, peak)) else { return };
        if self.highest_peaks.len() < kept_peaks {
            self.highest_peaks.push(Reverse(closed_peak));
        } else if let Some(mut lowest) = self.highest_peaks.peek_mut()
            && lowest.0 < closed_peak
        {
            *lowest = Reverse(closed_peak);
        }
    }

    fn into_wire(mut self, feature: &FeatureId) -> v1::FeatureCapacity {
        self.highest_peaks.extend(self.open_hour.map(|(_, peak)| Reverse(peak)));
        let highest_first = self.highest_peaks.into_sorted_vec();
        v1::FeatureCapacity {
            feature: feature.to_string(),
            bought_least: self.bought.map(|(least, _)| least),
            bought_most: self.bought.map(|(_, most)| most),
            bought_today: 0,
            peak: (self.hours > 0).then_some(self.peak),
            peak_unix_s: self.peak_at_s.cast_signed(),
            usual_peak: highest_first.get(outlier_count(self.hours)).map(|Reverse(peak)| *peak),
            hours: self.hours,
            known_s: self.known_s,
            short_callers: self.short_callers,
        }
    }
}

fn outlier_count(hours: u64) -> usize {
    usize::try_from(hours / HOURS_PER_OUTLIER).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use leasehold_ledger::testing::fixture::{backup_for, bootstrapped_ledger, production_set};

    use super::*;
    use crate::archive::tests::{DAY_S, FIRST_MINUTE, minute, open};

    /// Each record is the minute of the test, the known seconds, the peak, and the units bought.
    fn capacity(zone: &str, records: &[(u64, u64, u64, u64)]) -> v1::ShowCapacityResponse {
        let home = tempfile::tempdir().unwrap();
        let mut archive = open(&home);
        for (number, known_s, peak, bought) in records {
            let mut minute = minute(FIRST_MINUTE + number, *known_s, *peak);
            minute.record.callers.recorded_s = 60;
            minute.record.bought.insert("cpa".parse().unwrap(), *bought);
            archive.store_minute(&minute).unwrap();
        }
        let request = v1::ShowCapacityRequest { last_s: 365 * 86_400, ..Default::default() };
        let now_s = DAY_S + 60 * (records.last().unwrap().0 + 1);
        run_query(&archive, None, &Calendar::for_time_zone(zone).unwrap(), now_s, &request).unwrap()
    }

    #[test]
    fn a_backup_set_on_standby_shows_the_units_that_were_bought() {
        let spare = backup_for("east", production_set("spare", &[("cpa", 7)]));
        let ledger = bootstrapped_ledger(&[(1, "east")], vec![spare]);
        let mut response = v1::ShowCapacityResponse::default();
        add_licenses(&mut response, &v1::ShowCapacityRequest::default(), &ledger, 0, DAY_S);
        assert_eq!(response.backups[0].bought_today, 7);
    }

    #[test]
    fn the_usual_peak_leaves_out_one_of_a_hundred_hours_that_have_figures() {
        for (hours, usual_peak) in [(1, 1), (99, 99), (100, 99), (250, 248)] {
            // The peaks are 1 to `hours`, shuffled. An hour whose use is not known follows each.
            let records = (0..hours).flat_map(|hour| {
                [(120 * hour, 60, hour * 7 % hours + 1, 300), (120 * hour + 60, 0, 0, 400)]
            });
            let response = capacity("UTC", &Vec::from_iter(records));
            let [row] = &response.features[..] else { panic!("{response:?}") };
            assert_eq!((row.peak, row.usual_peak), (Some(hours), Some(usual_peak)));
            assert_eq!((row.hours, row.known_s, response.known_s), (hours, 60 * hours, 60 * hours));
            assert_eq!((row.bought_least, row.bought_most), (Some(300), Some(400)));
        }
    }

    #[test]
    fn an_idle_hour_counts_only_while_the_feature_is_bought() {
        let response = capacity("UTC", &[(0, 60, 0, 0), (60, 60, 0, 10), (120, 60, 3, 0)]);
        let row = &response.features[0];
        assert_eq!((row.hours, row.known_s, response.known_s), (2, 120, 180));
        assert_eq!((row.bought_least, row.peak_unix_s), (Some(10), DAY_S.cast_signed() + 7_200));
    }

    #[test]
    fn a_feature_without_figures_has_no_peak() {
        let row = &capacity("UTC", &[(0, 0, 0, 10)]).features[0];
        assert_eq!((row.bought_most, row.peak, row.usual_peak), (Some(10), None, None));
    }

    #[test]
    fn an_hour_of_the_nodes_zone_counts_once_although_it_lies_in_two_blocks() {
        let records = [(45, 60, 5, 10), (75, 60, 2, 10)];
        let hours = |zone| capacity(zone, &records).features[0].hours;
        assert_eq!((hours("Asia/Kolkata"), hours("UTC")), (1, 2));
    }
}
