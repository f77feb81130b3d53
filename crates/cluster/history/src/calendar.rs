//! Calendar arithmetic in the customer's time zone. It decides on which day license usage is
//! counted, and where the hours, days and months of a history query begin.

use jiff::civil::Time;
use jiff::fmt::temporal::Pieces;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use leasehold_types::entitlement::Date;

/// The calendar of one time zone.
#[derive(Clone, Debug)]
pub struct Calendar(TimeZone);

/// A unit that times are rounded down to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CalendarUnit {
    Month,
    Day,
    /// A fixed number of seconds, an hour at most.
    Seconds(i64),
}

/// The calendar of UTC.
impl Default for Calendar {
    fn default() -> Self {
        Self(TimeZone::UTC)
    }
}

/// A client's usage report may span midnight. If its oldest usage is at most this old, the whole
/// report is assigned to the day of that oldest usage. Otherwise the report's day is unknown.
const MAX_AGE_ACROSS_MIDNIGHT_MS: u64 = 600_000;

impl Calendar {
    /// The calendar of a time zone, such as `Europe/Berlin`. `None`: there is no such time zone.
    #[must_use]
    pub fn for_time_zone(time_zone: &str) -> Option<Self> {
        TimeZone::get(time_zone).ok().map(Self)
    }

    /// Such as `04:00 PST on 2027-01-01`.
    pub fn describe_time(&self, unix_ms: u64) -> Option<String> {
        let time = Timestamp::from_millisecond(unix_ms.cast_signed()).ok()?;
        Some(time.to_zoned_datetime(self.0.clone()).strftime("%H:%M %Z on %F").to_string())
    }

    /// The name of the time zone.
    pub fn time_zone_name(&self) -> &str {
        self.0.iana_name().unwrap_or("UTC")
    }

    /// The Unix time of a day or a time of this calendar, such as `2026-12-24` or
    /// `2026-12-24T14:30`. A time with `Z` or an offset is that instant.
    pub(crate) fn parse_unix_s(&self, text: &str) -> Option<i64> {
        let pieces = Pieces::parse(text).ok()?;
        let zone = match pieces.to_numeric_offset() {
            Some(offset) => TimeZone::fixed(offset),
            None => pieces.to_time_zone().ok()?.unwrap_or_else(|| self.0.clone()),
        };
        let at = pieces.date().to_datetime(pieces.time().unwrap_or(Time::midnight()));
        Some(zone.to_timestamp(at).ok()?.as_second())
    }

    /// When the minute, hour, day or month began that contains this Unix time. `None`: the time is
    /// out of range.
    pub(crate) fn start_of(&self, unit: CalendarUnit, unix_s: i64) -> Option<i64> {
        let local = self.0.to_datetime(Timestamp::from_second(unix_s).ok()?);
        let start = match unit {
            CalendarUnit::Month => local.date().first_of_month().to_datetime(Time::midnight()),
            CalendarUnit::Day => local.date().to_datetime(Time::midnight()),
            // UTC offsets change by whole quarter hours. So this can subtract from the Unix time,
            // without converting a local time back.
            CalendarUnit::Seconds(length_s) => {
                let seconds_into_hour = i64::from(local.minute()) * 60 + i64::from(local.second());
                return Some(unix_s - seconds_into_hour % length_s);
            }
        };
        Some(self.0.to_timestamp(start).ok()?.as_second())
    }

    #[must_use]
    pub fn today(&self) -> Option<Date> {
        self.day_at(Timestamp::now())
    }

    /// The day that a usage report is assigned to, if its oldest usage was `age_ms` ago. `None`:
    /// the day is unknown.
    pub fn day_of_work(&self, age_ms: u64) -> Option<Date> {
        self.day_of_work_until(Timestamp::now(), age_ms)
    }

    fn day_of_work_until(&self, now: Timestamp, age_ms: u64) -> Option<Date> {
        let age = SignedDuration::from_millis(i64::try_from(age_ms).ok()?);
        let start_day = self.day_at(now.checked_sub(age).ok()?);
        let is_day_known = age_ms <= MAX_AGE_ACROSS_MIDNIGHT_MS || start_day == self.day_at(now);
        if is_day_known { start_day } else { None }
    }

    pub fn day_at(&self, time: Timestamp) -> Option<Date> {
        let day = self.0.to_datetime(time).date();
        let number = |part: i8| u8::try_from(part).ok();
        Date::new(u16::try_from(day.year()).ok()?, number(day.month())?, number(day.day())?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn days_and_months_begin_at_midnight_of_the_customer() {
        let berlin = Calendar::for_time_zone("Europe/Berlin").unwrap();
        let at = |text: &str| text.parse::<Timestamp>().unwrap().as_second();
        let time = at("2026-10-25T13:47:05Z");
        for (unit, start) in [
            (CalendarUnit::Seconds(60), "2026-10-25T13:47:00Z"),
            (CalendarUnit::Seconds(900), "2026-10-25T13:45:00Z"),
            (CalendarUnit::Seconds(3_600), "2026-10-25T13:00:00Z"),
            // On this day, summer time ended.
            (CalendarUnit::Day, "2026-10-24T22:00:00Z"),
            (CalendarUnit::Month, "2026-09-30T22:00:00Z"),
        ] {
            assert_eq!(berlin.start_of(unit, time), Some(at(start)), "{unit:?}");
        }
        assert_eq!(berlin.parse_unix_s("2026-10-25T14:00"), Some(at("2026-10-25T13:00:00Z")));
        assert_eq!(berlin.parse_unix_s("2026-10-25"), Some(at("2026-10-24T22:00:00Z")));
        for instant in ["2026-10-25T01:30:00Z", "2026-10-25T02:30+01:00", "2026-10-24T20:30-05:00"]
        {
            assert_eq!(berlin.parse_unix_s(instant), Some(at("2026-10-25T01:30:00Z")), "{instant}");
        }
        assert_eq!((berlin.parse_unix_s("soon"), berlin.time_zone_name()), (None, "Europe/Berlin"));
    }

    #[test]
    fn work_belongs_to_the_customers_day_unless_it_spans_midnight_and_is_old() {
        let berlin = Calendar::for_time_zone("Europe/Berlin").unwrap();
        // Ten past midnight in Berlin.
        let now: Timestamp = "2026-12-23T23:10:00Z".parse().unwrap();
        let minutes = |minutes: u64| berlin.day_of_work_until(now, minutes * 60_000);
        let days = [0, 9, 10, 11, 24 * 60].map(|age| minutes(age).map(|day| day.to_string()));
        let [today, yesterday] = ["2026-12-24", "2026-12-23"].map(|day| Some(day.to_owned()));
        assert_eq!(days, [today.clone(), today.clone(), today, None, None]);
        let now = now - SignedDuration::from_mins(5);
        let day = berlin.day_of_work_until(now, 9 * 60_000).map(|day| day.to_string());
        assert_eq!(day, yesterday);
        assert!(Calendar::for_time_zone("Europe/Nowhere").is_none());
    }
}
