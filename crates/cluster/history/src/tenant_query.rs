//! Range queries over the tenants' share of the history: their use by step, as in [`super::query`],
//! and the days on which they would have exceeded proposed caps.

use std::collections::{BTreeMap, BTreeSet};

use leasehold_ledger::id::{FeatureId, TenantId, TenantName};
use leasehold_ledger::policy::Cap;
use leasehold_types::entitlement::Date;
use leasehold_wire::v1;
use tonic::Status;

use crate::archive::{HistoryArchive, TimedBlock};
use crate::calendar::Calendar;
use crate::query::{HistoryQuery, MAX_ROWS, recorded_range_s, too_many_rows_error, unreadable};
use crate::{MAX_SLOTS, MinuteRecord, TenantUse};

/// `days_above_caps` reads so many days, with today. An operator waits while it decodes the records
/// of all tenants.
pub const CAP_HISTORY_DAYS: u64 = 30;

/// The reserved units of each feature, by tenant.
pub type ReservedUnits = BTreeMap<FeatureId, BTreeMap<TenantId, u64>>;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CapHistory {
    /// On how many of the days the use of tenants was recorded.
    pub recorded_days: usize,
    /// In the order of the caps, the oldest day first.
    pub days_by_cap: Vec<Vec<DayAboveCap>>,
    /// For each feature with reservations: at least so many units were in use beyond them at one time.
    pub shared_peaks: BTreeMap<FeatureId, u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DayAboveCap {
    pub day: Date,
    /// For several features it is an upper bound.
    pub peak: u64,
    /// False: the cap was exceeded only if several features had their peaks at the same time.
    pub is_certain: bool,
}

pub struct TenantQuery {
    /// `None`: all tenants.
    tenant: Option<TenantId>,
    query: HistoryQuery,
    open_minute: Option<MinuteRecord>,
    now_s: u64,
    max_series: Option<usize>,
}

/// The sums of one tenant and feature in one step.
#[derive(Clone, Copy, Default)]
struct TenantStep {
    used: TenantUse,
    peak_at_s: u64,
    denied: u64,
}

/// The features of one cap in one slot.
#[derive(Clone, Copy, Default)]
struct CappedUse {
    /// Its peak is the highest of one feature.
    merged: TenantUse,
    peak_sum_unit_s: u64,
    /// The highest sampled peak of one feature, and the sum of all.
    sampled_max: u64,
    sampled_sum: u64,
}

impl TenantQuery {
    #[must_use]
    pub fn with_open_minute(self, open_minute: Option<MinuteRecord>) -> Self {
        Self { open_minute, ..self }
    }

    /// A query without the open minute.
    ///
    /// # Errors
    /// The request is not valid.
    pub fn of_archive(
        calendar: &Calendar,
        now_s: u64,
        tenant: Option<TenantId>,
        request: &v1::ShowHistoryRequest,
    ) -> Result<Self, Status> {
        let query = HistoryQuery::from_request(calendar, now_s, request)?;
        Ok(Self { tenant, query, open_minute: None, now_s, max_series: None })
    }

    /// Makes [`Self::rows`] fail as soon as it finds more pairs of a tenant and a feature. 0: no limit.
    #[must_use]
    pub fn with_max_series(self, count: u32) -> Self {
        Self { max_series: (count > 0).then_some(count as usize), ..self }
    }

    /// The blocks of the requested time, the oldest first. The open minute has all tenants.
    fn blocks<'a>(
        &'a self,
        archive: &'a HistoryArchive,
    ) -> impl Iterator<Item = Result<TimedBlock, Status>> + use<'a> {
        let range_s = self.query.range_s();
        let open = self.open_minute.as_ref().and_then(|open| archive.open_block(open, &range_s));
        let stored = archive.read_tenants(range_s, self.now_s, self.tenant, &self.query.features);
        stored.map(|block| block.map_err(unreadable)).chain(open.map(Ok))
    }

    /// # Errors
    /// The answer is too long, or the archive can't be read.
    pub fn rows(
        &self,
        archive: &HistoryArchive,
        name_of: impl Fn(TenantId) -> Option<TenantName>,
    ) -> Result<Vec<v1::TenantHistoryRow>, Status> {
        let mut sums = TenantSums::new(self)?;
        for block in self.blocks(archive) {
            sums.add(self, &block?)?;
        }
        let named: BTreeMap<(TenantName, FeatureId), Vec<TenantStep>> = (sums.used.into_iter())
            .filter_map(|((tenant, feature), steps)| Some(((name_of(tenant)?, feature), steps)))
            .collect();
        let recorded_until_s = recorded_range_s(self.open_minute.as_ref(), self.now_s).end;
        let mut rows = Vec::new();
        for (step, (from_s, until_s)) in self.query.steps().enumerate() {
            let known_s = sums.known_s[step];
            let expected_s = recorded_until_s.min(*until_s).saturating_sub(*from_s);
            rows.extend(named.iter().map(|((tenant, feature), steps)| {
                v1::TenantHistoryRow {
                    from_unix_s: from_s.cast_signed(),
                    until_unix_s: until_s.cast_signed(),
                    tenant: tenant.to_string(),
                    feature: feature.to_string(),
                    known_s,
                    is_complete: known_s >= expected_s.max(1),
                    unit_s: steps[step].used.unit_s,
                    // A minute with gaps lacks unit-seconds, but the busiest one can't be below the average.
                    peak_minute_unit_s: steps[step]
                        .used
                        .peak_minute_unit_s
                        .max(steps[step].used.unit_s.saturating_mul(60) / known_s.max(1)),
                    denied_callers: steps[step].denied,
                    peak_unix_s: steps[step].peak_at_s.cast_signed(),
                }
            }));
        }
        Ok(rows)
    }

    pub fn days_above(
        &self,
        archive: &HistoryArchive,
        caps: &[Cap],
        reserved: &ReservedUnits,
        day_of: impl Fn(u64) -> Option<Date>,
    ) -> Result<CapHistory, Status> {
        let mut recorded_days = BTreeSet::new();
        let mut shared_peaks: BTreeMap<FeatureId, u64> = BTreeMap::new();
        let mut days_by_cap = vec![Vec::new(); caps.len()];
        for timed in self.blocks(archive) {
            let TimedBlock { slot_starts_s, slot_minutes, block } = timed?;
            let known_slots: Vec<(usize, Date)> = (slot_starts_s.into_iter().enumerate())
                .filter(|(slot, _)| block.tenants().known_s(*slot) > 0)
                .filter_map(|(slot, start_s)| Some((slot, day_of(start_s?)?)))
                .collect();
            recorded_days.extend(known_slots.iter().map(|(_, day)| *day));

            let demand: BTreeMap<_, _> = block
                .tenants()
                .demand()
                .map(|(tenant, feature, at)| ((tenant, feature), at))
                .collect();
            let mut series_by_tenant: BTreeMap<TenantId, Vec<_>> = BTreeMap::new();
            let mut shared_unit_s: BTreeMap<(&FeatureId, usize), u64> = BTreeMap::new();
            for (tenant, feature, use_at) in block.tenants().series() {
                let demand_at = demand.get(&(tenant, feature));
                let use_at = move |slot| (use_at(slot), demand_at.map_or(0, |at| at(slot).peak));
                if let Some(by_tenant) = reserved.get(feature) {
                    let own = by_tenant.get(&tenant).copied().unwrap_or(0);
                    let peak = shared_peaks.entry(feature.clone()).or_default();
                    let slot_s = slot_minutes * 60;
                    for (slot, _) in &known_slots {
                        let (used, sampled) = use_at(*slot);
                        let sum = shared_unit_s.entry((feature, *slot)).or_default();
                        *sum = sum
                            .saturating_add(used.unit_s.saturating_sub(own.saturating_mul(slot_s)));
                        *peak = (*peak).max(sampled.saturating_sub(own)).max(sum.div_ceil(slot_s));
                    }
                }
                series_by_tenant.entry(tenant).or_default().push((feature, use_at));
            }
            for (cap, days) in caps.iter().zip(&mut days_by_cap) {
                let Some(series) = series_by_tenant.get(&cap.tenant) else { continue };
                let mut slots = [CappedUse::default(); MAX_SLOTS];
                for (_, use_at) in series.iter().filter(|(name, _)| cap.features.matches(name)) {
                    known_slots.iter().for_each(|(slot, _)| slots[*slot].add(use_at(*slot)));
                }
                for (slot, day) in &known_slots {
                    slots[*slot].record_excess(cap, slot_minutes, *day, days);
                }
            }
        }
        Ok(CapHistory { recorded_days: recorded_days.len(), days_by_cap, shared_peaks })
    }
}

impl CappedUse {
    /// Records of release 0.3.0 have no sampled peak.
    fn add(&mut self, (used, sampled): (TenantUse, u64)) {
        self.sampled_max = self.sampled_max.max(sampled);
        self.sampled_sum = self.sampled_sum.saturating_add(sampled);
        self.merged.add(used);
        self.peak_sum_unit_s = self.peak_sum_unit_s.saturating_add(used.peak_minute_unit_s);
    }

    /// For example, two features have peaks of 4 and 3 in a quarter, and averages of 3 and 2. Their
    /// common peak is then between 5 and 7.
    fn record_excess(&self, cap: &Cap, slot_minutes: u64, day: Date, days: &mut Vec<DayAboveCap>) {
        let peak = self.peak_sum_unit_s.div_ceil(60).max(self.sampled_sum);
        if peak <= cap.units.get() {
            return;
        }
        let least_unit_s = self.merged.peak_minute_unit_s.max(self.merged.unit_s / slot_minutes);
        let is_certain = least_unit_s.div_ceil(60).max(self.sampled_max) > cap.units.get();
        if let Some(known) = days.last_mut().filter(|known| known.day == day) {
            known.peak = known.peak.max(peak);
            known.is_certain |= is_certain;
        } else {
            days.push(DayAboveCap { day, peak, is_certain });
        }
    }
}

/// Each list has an entry for each step.
struct TenantSums {
    known_s: Vec<u64>,
    used: BTreeMap<(TenantId, FeatureId), Vec<TenantStep>>,
    max_series: Option<usize>,
}

impl TenantSums {
    /// If the request names a tenant and features, they get rows even without any use.
    fn new(TenantQuery { tenant, query, max_series, .. }: &TenantQuery) -> Result<Self, Status> {
        let known_s = vec![0; query.steps().count()];
        let mut sums = Self { known_s, used: BTreeMap::new(), max_series: *max_series };
        if let Some(tenant) = tenant {
            for feature in &query.features {
                sums.steps_mut(*tenant, feature)?;
            }
        }
        Ok(sums)
    }

    fn add(&mut self, selection: &TenantQuery, timed: &TimedBlock) -> Result<(), Status> {
        let columns = timed.block.tenants();
        let slots = selection.query.slots(&timed.slot_starts_s);
        for (slot, _, step) in &slots {
            self.known_s[*step] = self.known_s[*step].saturating_add(columns.known_s(*slot));
        }
        let is_requested = |tenant, feature: &FeatureId| {
            selection.tenant.is_none_or(|only| only == tenant)
                && selection.query.includes_feature(feature)
        };
        for (tenant, feature, demand_at) in
            columns.demand().filter(|(tenant, feature, _)| is_requested(*tenant, feature))
        {
            for (slot, _, step) in slots.iter().filter(|(slot, ..)| demand_at(*slot).denied > 0) {
                let sum = &mut self.steps_mut(tenant, feature)?[*step].denied;
                *sum = sum.saturating_add(demand_at(*slot).denied);
            }
        }
        for (tenant, feature, use_at) in columns.series() {
            if !is_requested(tenant, feature)
                || slots.iter().all(|(slot, ..)| use_at(*slot).unit_s == 0)
            {
                continue;
            }
            let steps = self.steps_mut(tenant, feature)?;
            for (slot, at_s, step) in &slots {
                let used = use_at(*slot);
                let sum = &mut steps[*step];
                if used.peak_minute_unit_s > sum.used.peak_minute_unit_s {
                    sum.peak_at_s = *at_s;
                }
                sum.used.add(used);
            }
        }
        Ok(())
    }

    fn steps_mut(
        &mut self,
        tenant: TenantId,
        feature: &FeatureId,
    ) -> Result<&mut [TenantStep], Status> {
        let key = (tenant, feature.clone());
        let step_count = self.known_s.len();
        let series_count = self.used.len() + usize::from(!self.used.contains_key(&key));
        if let Some(max) = self.max_series.filter(|max| series_count > *max) {
            return Err(Status::out_of_range(format!(
                "max_series: more than {max} pairs of a tenant and a feature were used"
            )));
        }
        if series_count * step_count > MAX_ROWS {
            return Err(too_many_rows_error());
        }
        Ok(self.used.entry(key).or_insert_with(|| vec![TenantStep::default(); step_count]))
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;
    use crate::archive::tests::{DAY_S, FIRST_MINUTE, minute, open};
    use crate::calendar::Calendar;

    const ACME: TenantId = TenantId(2);
    /// When the test day still has its minutes, and when it has only quarters.
    const NEXT_DAY_S: u64 = DAY_S + 86_400;
    const NEXT_WEEK_S: u64 = DAY_S + 7 * 86_400;

    /// 61 minutes. Acme has one unit of each voice, but 4 of one in minute 20, and 3 of the other next.
    fn filled_archive(home: &tempfile::TempDir) -> HistoryArchive {
        let mut archive = open(home);
        for number in 0..=60 {
            let mut minute = minute(FIRST_MINUTE + number, 60, 20);
            let tenants = &mut minute.record.tenants;
            tenants.known_s = 60;
            for (tenant, feature, units) in [
                (ACME, "tts.anna", if number == 20 { 4 } else { 1 }),
                (ACME, "tts.emma", if number == 21 { 3 } else { 1 }),
                (TenantId(21), "tts.anna", 9),
            ] {
                *tenants.used_mut(tenant, &feature.parse().unwrap()) = [units * 60, 0].into();
            }
            archive.store_minute(&minute).unwrap();
        }
        archive
    }

    fn three_hours(tenant: Option<TenantId>, now_s: u64) -> TenantQuery {
        let request = v1::ShowHistoryRequest {
            feature: "tts.anna".to_owned(),
            from: "2026-12-20".to_owned(),
            until: "2026-12-20T03:00".to_owned(),
            step: v1::HistoryStep::Hour.into(),
            ..v1::ShowHistoryRequest::default()
        };
        let query = HistoryQuery::from_request(&Calendar::default(), now_s, &request).unwrap();
        TenantQuery { tenant, query, open_minute: None, now_s, max_series: None }
    }

    #[test]
    fn the_peak_of_a_tenant_outlasts_the_minutes_and_gaps_are_marked() {
        let home = tempfile::tempdir().unwrap();
        let archive = filled_archive(&home);
        let name_of = |tenant: TenantId| format!("t{}", tenant.0).parse().ok();
        for (now_s, peak_minute) in [(NEXT_DAY_S, 20), (NEXT_WEEK_S, 15)] {
            let rows = three_hours(Some(ACME), now_s).rows(&archive, name_of).unwrap();
            assert_eq!(rows[0].peak_unix_s.cast_unsigned(), DAY_S + peak_minute * 60);
            let numbers: Vec<_> = (rows.iter())
                .map(|row| (row.known_s, row.is_complete, row.unit_s, row.peak_minute_unit_s))
                .collect();
            assert_eq!(numbers, [(3_600, true, 3_780, 240), (60, false, 60, 60), (0, false, 0, 0)]);
            assert_eq!(three_hours(None, now_s).rows(&archive, name_of).unwrap().len(), 6);
        }
    }

    #[test]
    fn a_short_burst_exceeds_a_cap_and_a_minute_with_gaps_is_not_below_the_average() {
        let home = tempfile::tempdir().unwrap();
        let mut archive = open(&home);
        let feature: FeatureId = "tts.anna".parse().unwrap();
        let mut minute = minute(FIRST_MINUTE, 20, 12);
        minute.record.tenants.known_s = 20;
        *minute.record.tenants.used_mut(ACME, &feature) = [80, 0].into();
        *minute.record.tenants.demand_mut(ACME, &feature) = [12, 36].into();
        archive.store_minute(&minute).unwrap();
        let query = three_hours(Some(ACME), NEXT_DAY_S);
        let rows = query.rows(&archive, |_| "acme".parse().ok()).unwrap();
        assert_eq!((rows[0].peak_minute_unit_s / 60, rows[0].denied_callers), (4, 36));
        let caps = [Cap {
            tenant: ACME,
            features: "*".parse().unwrap(),
            units: 6_u64.try_into().unwrap(),
        }];
        let reserved = [(feature.clone(), [(ACME, 5)].into())].into();
        let history =
            query.days_above(&archive, &caps, &reserved, |_| "2026-12-20".parse().ok()).unwrap();
        assert_eq!((history.days_by_cap[0][0].peak, history.shared_peaks[&feature]), (12, 7));
    }

    #[test]
    fn the_limit_of_series_applies_before_that_of_rows() {
        let home = tempfile::tempdir().unwrap();
        let archive = filled_archive(&home);
        // Two of the three series fit, with 38,400 steps each.
        let request = v1::ShowHistoryRequest {
            last_s: 400 * 86_400,
            step: v1::HistoryStep::Quarter.into(),
            ..v1::ShowHistoryRequest::default()
        };
        let failures = [0, 2, 3].map(|max_series| {
            let query = TenantQuery::of_archive(&Calendar::default(), NEXT_DAY_S, None, &request);
            query.unwrap().with_max_series(max_series).rows(&archive, |_| None).unwrap_err().code()
        });
        assert_eq!(failures, [Code::InvalidArgument, Code::OutOfRange, Code::InvalidArgument]);
    }

    #[test]
    fn a_day_is_certainly_above_a_cap_only_if_the_peaks_of_its_features_must_have_met() {
        let home = tempfile::tempdir().unwrap();
        let archive = filled_archive(&home);
        for (now_s, pattern, units, expected) in [
            (NEXT_DAY_S, "tts.*", 4_u64, Some((5, true))),
            (NEXT_DAY_S, "tts.*", 5, None),
            (NEXT_WEEK_S, "tts.*", 5, Some((7, false))),
            (NEXT_WEEK_S, "tts.anna", 0, Some((4, true))),
            (NEXT_WEEK_S, "tts.anna", 4, None),
            (NEXT_WEEK_S, "asr.*", 0, None),
        ] {
            let features = pattern.parse().unwrap();
            let caps = [Cap { tenant: ACME, features, units: units.try_into().unwrap() }];
            let day = "2026-12-20".parse().unwrap();
            let history =
                three_hours(None, now_s)
                    .days_above(&archive, &caps, &ReservedUnits::new(), |_| Some(day));
            let days = expected.map(|(peak, is_certain)| DayAboveCap { day, peak, is_certain });
            let expected = CapHistory {
                recorded_days: 1,
                days_by_cap: vec![Vec::from_iter(days)],
                ..CapHistory::default()
            };
            assert_eq!(history.unwrap(), expected, "{pattern} {units}");
        }
    }
}
