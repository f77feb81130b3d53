//! Answers an operator's question about the history of use.

use std::collections::BTreeMap;

use leasehold_core::history::{Minute, Place, UsedUnits};
use leasehold_core::id::FeatureId;
use leasehold_proto::v1;
use leasehold_proto::v1::HistoryStep;
use tonic::Status;

use super::archive::{Archive, Timed};
use crate::calendar::{Calendar, Unit};
use crate::peers::parsed;

/// The most rows of an answer, with about five megabytes.
const ROWS_MAX: usize = 100_000;

/// What is asked, in seconds since 1970.
struct Question<'a> {
    calendar: &'a Calendar,
    feature: Option<FeatureId>,
    from_s: u64,
    until_s: u64,
    step: HistoryStep,
    by_site: bool,
}

/// What was used in one step, while it is added up.
#[derive(Default)]
struct Sum {
    used: UsedUnits,
    peak_at_s: u64,
}

/// `current` is the minute that is not over yet.
///
/// # Errors
/// `INVALID_ARGUMENT`: a field is malformed, or the answer is too long.
pub(super) fn answer(
    archive: &Archive,
    current: Option<Minute>,
    calendar: &Calendar,
    now_s: u64,
    request: &v1::ShowHistoryRequest,
) -> Result<v1::ShowHistoryResponse, Status> {
    let question = Question::of(calendar, now_s, request)?;
    let mut known_s: BTreeMap<(u64, Place), u64> = BTreeMap::new();
    let mut sums: BTreeMap<(u64, FeatureId, Place), Sum> = BTreeMap::new();
    let features = question.feature.as_ref().map(std::slice::from_ref);
    let Question { from_s, until_s, .. } = question;
    let mut see = |timed: Timed| {
        let step = question.step_of(timed.from_s);
        let record = timed.record;
        for (place, seconds) in record.known_s.into_iter().filter(|(it, _)| question.asks_for(it)) {
            *known_s.entry((step, place)).or_default() += seconds;
        }
        let is_asked =
            |feature: &FeatureId| question.feature.as_ref().is_none_or(|it| it == feature);
        for (feature, places) in record.used.into_iter().filter(|(it, _)| is_asked(it)) {
            for (place, used) in places.into_iter().filter(|(it, _)| question.asks_for(it)) {
                let sum = sums.entry((step, feature.clone(), place)).or_default();
                if used.peak > sum.used.peak {
                    sum.peak_at_s = timed.from_s;
                }
                sum.used.add(&used);
            }
        }
    };
    let read = archive.read(from_s, until_s, now_s, features, &mut see);
    read.map_err(|error| Status::unavailable(error.to_string()))?;
    if let Some(minute) = current.filter(|minute| minute.number > archive.newest()) {
        let began_s = minute.number * 60;
        if (from_s..until_s).contains(&began_s) {
            see(Timed { from_s: began_s, record: minute.record });
        }
    }
    let rows = question.rows(&known_s, &sums)?;
    Ok(v1::ShowHistoryResponse { rows, time_zone: calendar.name().to_owned() })
}

impl<'a> Question<'a> {
    fn of(
        calendar: &'a Calendar,
        now_s: u64,
        request: &v1::ShowHistoryRequest,
    ) -> Result<Self, Status> {
        let v1::ShowHistoryRequest { feature, from, until, by_site, .. } = request;
        let time = |field: &str, text: &str| {
            let seconds = calendar.unix_s(text).and_then(|it| u64::try_from(it).ok());
            seconds.ok_or_else(|| {
                let expected = "expected a day or a time such as 2026-12-24 or 2026-12-24T14:30";
                Status::invalid_argument(format!("{field} `{text}`: {expected}"))
            })
        };
        let today = i64::try_from(now_s).ok().and_then(|now| calendar.beginning(Unit::Day, now));
        let from_s = match &**from {
            "" => today.and_then(|it| u64::try_from(it).ok()).unwrap_or(now_s),
            from => time("from", from)?,
        };
        let until_s = if until.is_empty() { now_s } else { time("until", until)?.min(now_s) };
        let feature = (!feature.is_empty()).then(|| parsed("feature", feature)).transpose()?;
        Ok(Self { calendar, feature, from_s, until_s, step: request.step(), by_site: *by_site })
    }

    fn asks_for(&self, place: &Place) -> bool {
        place.is_some() == self.by_site
    }

    /// When the step began that contains this time.
    fn step_of(&self, at_s: u64) -> u64 {
        let unit = match self.step {
            HistoryStep::Unspecified => return self.from_s,
            HistoryStep::Minute => Unit::Seconds(60),
            HistoryStep::Quarter => Unit::Seconds(900),
            HistoryStep::Hour => Unit::Seconds(3_600),
            HistoryStep::Day => Unit::Day,
            HistoryStep::Month => Unit::Month,
        };
        let began = i64::try_from(at_s).ok().and_then(|at| self.calendar.beginning(unit, at));
        began.and_then(|it| u64::try_from(it).ok()).unwrap_or(at_s).max(self.from_s)
    }

    /// The beginnings of all steps.
    fn steps(&self) -> Result<Vec<u64>, Status> {
        // No step is shorter than a minute, and none is skipped.
        let minutes = (self.from_s..self.until_s).step_by(60).map(|at| self.step_of(at));
        let mut steps: Vec<u64> = Vec::new();
        for step in minutes {
            if steps.last() != Some(&step) {
                steps.push(step);
            }
            if steps.len() > ROWS_MAX {
                return Err(too_long());
            }
        }
        Ok(steps)
    }

    /// A row for each step, feature and place, also if nothing was used or known.
    fn rows(
        &self,
        known_s: &BTreeMap<(u64, Place), u64>,
        sums: &BTreeMap<(u64, FeatureId, Place), Sum>,
    ) -> Result<Vec<v1::HistoryRow>, Status> {
        let mut series: Vec<(&FeatureId, &Place)> =
            sums.keys().map(|(_, feature, place)| (feature, place)).collect();
        if let Some(feature) = &self.feature {
            series.extend(known_s.keys().map(|(_, place)| (feature, place)));
            series.extend((!self.by_site).then_some((feature, &None)));
        }
        series.sort();
        series.dedup();
        let steps = self.steps()?;
        if steps.len().saturating_mul(series.len()) > ROWS_MAX {
            return Err(too_long());
        }
        let ends = steps.iter().skip(1).copied().chain([self.until_s]);
        let rows = steps.iter().zip(ends).flat_map(|(step, end)| {
            series.iter().map(move |(feature, place)| {
                let known_s = known_s.get(&(*step, (*place).clone())).copied().unwrap_or(0);
                let sum = sums.get(&(*step, (*feature).clone(), (*place).clone()));
                v1::HistoryRow {
                    from_unix_s: step.cast_signed(),
                    until_unix_s: end.cast_signed(),
                    feature: feature.to_string(),
                    site: place.as_ref().map(ToString::to_string).unwrap_or_default(),
                    known_s,
                    used: (known_s > 0).then(|| sum.map(wire).unwrap_or_default()),
                }
            })
        });
        Ok(rows.collect())
    }
}

fn wire(sum: &Sum) -> v1::HistoryUse {
    let Sum { used: UsedUnits { unit_s, peak, waiting, without }, peak_at_s } = *sum;
    v1::HistoryUse { unit_s, peak, peak_unix_s: peak_at_s.cast_signed(), waiting, without }
}

fn too_long() -> Status {
    Status::invalid_argument(format!(
        "the answer would have more than {ROWS_MAX} rows: ask for one feature, a shorter time or a \
         longer step"
    ))
}

#[cfg(test)]
mod tests {
    use super::super::archive::tests::{DAY_S, FIRST, minute, open};
    use super::*;

    #[test]
    fn a_peak_has_its_time_and_hours_without_records_have_no_numbers() {
        let home = tempfile::tempdir().unwrap();
        let mut archive = open(&home);
        for number in 0..30 {
            archive.keep(&minute(FIRST + number, 60, number)).unwrap();
        }
        let ask = |from: &str, step: HistoryStep| {
            let request = v1::ShowHistoryRequest {
                feature: "cpa".to_owned(),
                from: from.to_owned(),
                until: "2026-12-20T03:00".to_owned(),
                step: step.into(),
                by_site: false,
            };
            let current = Some(minute(FIRST + 60, 20, 77));
            answer(&archive, current, &Calendar::default(), DAY_S + 86_400, &request)
        };
        let rows = ask("2026-12-20", HistoryStep::Hour).unwrap().rows;
        let used = |row: &v1::HistoryRow| row.used.map(|it| (it.peak, it.peak_unix_s, it.without));
        let peak_s = (DAY_S + 29 * 60).cast_signed();
        let seen: Vec<_> = rows.iter().map(|row| (row.known_s, used(row))).collect();
        let current_s = (DAY_S + 3_600).cast_signed();
        let current = (20, Some((77, current_s, 1)));
        assert_eq!(seen, [(1_800, Some((29, peak_s, 30))), current, (0, None)]);
        for (from, step) in [("soon", HistoryStep::Hour), ("2026-01-01", HistoryStep::Minute)] {
            let refused = ask(from, step).unwrap_err();
            assert_eq!(refused.code(), tonic::Code::InvalidArgument, "{refused}");
        }
    }
}
