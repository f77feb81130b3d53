//! Value parsers for the durations, days and times in command-line options, in the forms that
//! people write: `4h`, `1h 30m`, `yesterday`, `14:30`.
//!
//! Every option that takes a day or a time of the cluster is read in two steps. clap parses the
//! text into a [`TimeArgument`]. The command then resolves it with the time zone and the clock of
//! the node ([`fetch_node_time`]), so all operators get the same answer wherever they are.

use jiff::civil::{Date, Time};
use jiff::fmt::temporal::Pieces;
use jiff::tz::TimeZone;
use jiff::{Span, Timestamp, ZonedDateTime};
use leasehold_display::{DurationError, parse_duration_ms, parse_span};
use leasehold_wire::v1;
use std::str::FromStr;

use super::{AdminTarget, Failure};

/// Parses a duration into milliseconds. It must not be zero.
pub(super) fn parse(text: &str) -> Result<u64, String> {
    Some(parse_or_zero(text)?)
        .filter(|ms| *ms > 0)
        .ok_or_else(|| DurationError::Malformed.to_string())
}

/// Like [`parse`], but also accepts zero: `0s`.
pub(super) fn parse_or_zero(text: &str) -> Result<u64, String> {
    parse_duration_ms(text).map_err(|error| error.to_string())
}

/// The present by the cluster's clock, in the time zone of the node's configuration.
pub(super) async fn fetch_node_time(target: &AdminTarget) -> Result<ZonedDateTime, Failure> {
    let settings =
        target.call(target.dashboard().show_settings(v1::ShowSettingsRequest {})).await?;
    let mut name = settings.time_zone;
    if name.is_empty() {
        // Each answer about the history names the zone, too, but needs a working archive.
        let detail = v1::HistoryDetail::Shortages.into();
        let request = v1::ShowHistoryRequest { last_s: 60, detail, ..Default::default() };
        name = target.call(target.history().show_history(request)).await?.time_zone;
    }
    let zone = TimeZone::get(&name).map_err(|_| {
        Failure::failed(format!(
            "this program does not know the node's time zone {name}: use the node's version of \
             `leasehold`"
        ))
    })?;
    let now = settings
        .cluster_unix_ms
        .and_then(|ms| Timestamp::from_second((ms / 1_000).cast_signed()).ok());
    Ok(now.unwrap_or_else(Timestamp::now).to_zoned_datetime(zone))
}

/// A day or a time as the operator wrote it.
#[derive(Clone, Debug)]
pub(super) enum TimeArgument {
    /// `2h`, `30m ago` or `now`.
    Ago(Span),
    /// A day, a month or a year: its first and its last day.
    Days(Day, Day),
    /// A time of day, such as `14:30` or `2026-12-24T14:30:00Z`. Without a zone, it is the node's.
    Clock { day: Option<Day>, time: Time, zone: Option<TimeZone> },
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Day {
    Date(Date),
    /// `yesterday` is -1.
    AfterToday(i8),
}

impl TimeArgument {
    /// The instant at which this time begins. A time of day without a day is its last occurrence.
    /// With a day, a time in the hour that occurs twice is its first occurrence.
    pub(super) fn start(&self, now: &ZonedDateTime) -> Result<Timestamp, Failure> {
        let start = match self {
            Self::Ago(span) => now.checked_sub(*span).ok().map(|time| time.timestamp()),
            Self::Days(first, _) => first.at(Time::midnight(), now),
            Self::Clock { day: Some(day), time, zone } => {
                day.at(*time, &in_zone(now, zone.as_ref()))
            }
            Self::Clock { day: None, time, zone } => {
                let nearby = occurrences(*time, &in_zone(now, zone.as_ref()));
                nearby.into_iter().filter(|at| *at <= now.timestamp()).max()
            }
        };
        start.ok_or_else(out_of_range)
    }

    /// Like [`TimeArgument::start`], for the end of a range that begins at `from`. A time of day
    /// without a day is its first occurrence after `from`.
    pub(super) fn start_after(
        &self,
        from: Timestamp,
        now: &ZonedDateTime,
    ) -> Result<Timestamp, Failure> {
        let Self::Clock { day: None, time, zone } = self else { return self.start(now) };
        let zone = zone.as_ref().unwrap_or(now.time_zone());
        let nearby = occurrences(*time, &from.to_zoned_datetime(zone.clone()));
        nearby.into_iter().filter(|at| *at > from).min().ok_or_else(out_of_range)
    }

    /// The first and the last day of this time, in the time zone of `now`.
    pub(super) fn days(&self, now: &ZonedDateTime) -> Result<(Date, Date), Failure> {
        if let Self::Days(first, last) = self {
            return first.date(now).zip(last.date(now)).ok_or_else(out_of_range);
        }
        let day = now.time_zone().to_datetime(self.start(now)?).date();
        Ok((day, day))
    }

    /// The start of the first day, and the start of the day after the last.
    pub(super) fn whole_days(&self, now: &ZonedDateTime) -> Result<[Timestamp; 2], Failure> {
        let (first, last) = self.days(now)?;
        let after_last = last.tomorrow().map_err(|_| out_of_range())?;
        let midnight = |day| Day::Date(day).at(Time::midnight(), now).ok_or_else(out_of_range);
        Ok([midnight(first)?, midnight(after_last)?])
    }
}

impl Day {
    fn date(self, now: &ZonedDateTime) -> Option<Date> {
        match self {
            Self::Date(date) => Some(date),
            Self::AfterToday(days) => now.date().checked_add(Span::new().days(days)).ok(),
        }
    }

    fn at(self, time: Time, now: &ZonedDateTime) -> Option<Timestamp> {
        now.time_zone().to_timestamp(self.date(now)?.to_datetime(time)).ok()
    }
}

fn in_zone(now: &ZonedDateTime, zone: Option<&TimeZone>) -> ZonedDateTime {
    now.timestamp().to_zoned_datetime(zone.unwrap_or(now.time_zone()).clone())
}

/// The instants at which clocks show `time`, from the day before `around` to the day after it.
fn occurrences(time: Time, around: &ZonedDateTime) -> Vec<Timestamp> {
    let days = (-1..=1).filter_map(|days| Day::AfterToday(days).date(around));
    let instants = days.flat_map(|day| {
        let local = || around.time_zone().to_ambiguous_timestamp(day.to_datetime(time));
        // The two differ only in the hour that occurs twice.
        [local().compatible(), local().later()]
    });
    instants.flatten().collect()
}

fn out_of_range() -> Failure {
    Failure::usage("this time is too far in the past or in the future")
}

const EXPECTED_TIME: &str = "expected a time such as 2h, yesterday, 14:30, 2026-12-24, \
                             \"2026-12-24 14:30\" or 2026-12-24T14:30:00Z";

impl FromStr for TimeArgument {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim();
        if let Some(time) = parse_iso_8601(text)? {
            return Ok(time);
        }
        if let Some((before_colon, _)) = text.split_once(':') {
            // The hour is the digits before the first colon, and the day is what precedes it.
            let day = before_colon.trim_end_matches(|character: char| character.is_ascii_digit());
            let (time, zone) = parse_clock(&text[day.len()..])?;
            let day = day.trim_end_matches([' ', 'T', 't']);
            let day = (!day.is_empty()).then(|| parse_day(day)).transpose()?;
            return Ok(Self::Clock { day, time, zone });
        }
        if text.eq_ignore_ascii_case("now") {
            return Ok(Self::Ago(Span::new()));
        }
        // `2h`, `2h ago` and `-2h` mean the same, but `+2h` is not in the past.
        match parse_span(text) {
            Ok(span) if !text.starts_with('+') => return Ok(Self::Ago(span.abs())),
            Ok(_) | Err(DurationError::Malformed) => {}
            Err(error) => return Err(error.to_string()),
        }
        let (first, last) = match numbers(text, '-').as_deref() {
            Some(&[year @ 1000..=9999]) => {
                let first = to_date(year, 1, 1)?;
                (first, first.last_of_year())
            }
            Some(&[year @ 1000..=9999, month]) => {
                let first = to_date(year, month, 1)?;
                (first, first.last_of_month())
            }
            Some(&[number]) => {
                return Err(format!("a duration needs a unit, such as {number}m or {number}h"));
            }
            Some(_) | None => return parse_day(text).map(|day| Self::Days(day, day)),
        };
        Ok(Self::Days(Day::Date(first), Day::Date(last)))
    }
}

/// Parses a day, a month or a year. A time on a given day stands for that day.
pub(super) fn parse_period(text: &str) -> Result<TimeArgument, String> {
    const EXPECTED: &str = "expected today, yesterday, 2026-12-24, 2026-12 or 2026";
    match text.parse() {
        Ok(TimeArgument::Ago(_) | TimeArgument::Clock { day: None, .. }) => {
            Err(format!("{EXPECTED}: to start at a time, use --from"))
        }
        Err(error) if error == EXPECTED_TIME => Err(EXPECTED.to_owned()),
        parsed => parsed,
    }
}

/// Parses the forms that programs print, such as RFC 3339. `None`: the text has another form.
fn parse_iso_8601(text: &str) -> Result<Option<TimeArgument>, String> {
    let Ok(pieces) = Pieces::parse(text) else { return Ok(None) };
    let day = Day::Date(pieces.date());
    let Some(time) = pieces.time() else { return Ok(Some(TimeArgument::Days(day, day))) };
    let zone = match pieces.to_numeric_offset() {
        Some(offset) => Some(TimeZone::fixed(offset)),
        None => pieces.to_time_zone().map_err(|_| "the time zone in brackets is unknown")?,
    };
    Ok(Some(TimeArgument::Clock { day: Some(day), time, zone }))
}

fn parse_day(text: &str) -> Result<Day, String> {
    let words = [("yesterday", -1), ("today", 0), ("tomorrow", 1)];
    if let Some((_, days)) = words.iter().find(|(word, _)| text.eq_ignore_ascii_case(word)) {
        return Ok(Day::AfterToday(*days));
    }
    if let Some(&[year @ 1000..=9999, month, day]) = numbers(text, '-').as_deref() {
        return to_date(year, month, day).map(Day::Date);
    }
    // `01/12/2026` is in January for some, and in December for others.
    if ['-', '.', '/'].iter().any(|separator| numbers(text, *separator).is_some()) {
        return Err("write a day as year-month-day, such as 2026-12-24".to_owned());
    }
    Err(EXPECTED_TIME.to_owned())
}

fn to_date(year: i16, month: i16, day: i16) -> Result<Date, String> {
    let date = |day| Date::new(year, i8::try_from(month).ok()?, i8::try_from(day).ok()?).ok();
    date(1_i16).ok_or_else(|| format!("there is no month {month}: the order is year-month-day"))?;
    date(day).ok_or_else(|| format!("{year}-{month:02} has no day {day}"))
}

/// The numbers between the separators. `None`: a part is not a number.
fn numbers(text: &str, separator: char) -> Option<Vec<i16>> {
    let is_digits = |part: &str| part.bytes().all(|byte| byte.is_ascii_digit());
    text.split(separator).map(|part| part.parse().ok().filter(|_| is_digits(part))).collect()
}

/// Parses a time of day and its optional zone, such as `9:05` or `18:55:52 UTC`.
fn parse_clock(text: &str) -> Result<(Time, Option<TimeZone>), String> {
    let zone = text.trim_start_matches(|character| matches!(character, '0'..='9' | ':' | '.'));
    let clock = &text[..text.len() - zone.len()];
    let padding = if clock.find(':') == Some(1) { "0" } else { "" };
    let zone = zone.trim();
    let is_12_hour = ["am", "pm"].iter().any(|suffix| zone.eq_ignore_ascii_case(suffix));
    let time = format!("{padding}{clock}").parse().ok().filter(|_| !is_12_hour);
    let time = time.ok_or("expected a time of day from 00:00 to 23:59, without am or pm")?;
    Ok((time, (!zone.is_empty()).then(|| parse_zone(zone)).transpose()?))
}

/// Rejects abbreviations, because they are ambiguous: `IST` is used in India, Ireland and Israel.
fn parse_zone(text: &str) -> Result<TimeZone, String> {
    let zone = if ["Z", "UTC", "GMT"].iter().any(|name| text.eq_ignore_ascii_case(name)) {
        Some(TimeZone::UTC)
    } else if text.starts_with(['+', '-']) {
        let on_any_day = format!("2000-01-01T00:00{text}");
        let offset = Pieces::parse(&on_any_day).ok().and_then(|pieces| pieces.to_numeric_offset());
        offset.map(TimeZone::fixed)
    } else {
        TimeZone::get(text).ok().filter(|_| text.contains('/'))
    };
    zone.ok_or_else(|| {
        format!(
            "`{text}` is not a time zone: expected Z, UTC, an offset such as +01:00, or a name \
             such as Europe/Berlin"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn berlin(time: &str) -> ZonedDateTime {
        format!("{time}[Europe/Berlin]").parse().unwrap()
    }

    fn argument(text: &str) -> TimeArgument {
        text.parse().unwrap_or_else(|error| panic!("{text}: {error}"))
    }

    #[test]
    fn durations_are_read_as_people_write_them() {
        for (text, ms) in [("90s", 90_000), ("2h 30m", 9_000_000), ("2 days", 172_800_000)] {
            assert_eq!(parse(text), Ok(ms), "{text}");
        }
        assert_eq!(parse_or_zero("0s"), Ok(0));
        assert_eq!([parse(" 4H "), parse("PT240M")], [Ok(14_400_000), Ok(14_400_000)]);
        assert!(parse("1h 6M").unwrap_err().contains("minutes or months"));
        assert!(parse("6mo").unwrap_err().contains("differ in length"));
        for wrong in ["", "5", "0s", "soon", "-5m", "1 month"] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_period_ends_where_the_next_one_begins() {
        // In UTC, it is still December 23.
        let now = berlin("2026-12-24T00:10+01:00");
        for (text, from, until) in [
            ("today", "2026-12-23T23:00:00Z", "2026-12-24T23:00:00Z"),
            ("2026-10", "2026-09-30T22:00:00Z", "2026-10-31T23:00:00Z"),
            ("2026-12", "2026-11-30T23:00:00Z", "2026-12-31T23:00:00Z"),
            ("2026", "2025-12-31T23:00:00Z", "2026-12-31T23:00:00Z"),
            ("2026-02-28", "2026-02-27T23:00:00Z", "2026-02-28T23:00:00Z"),
            ("2026-02-27T23:30:00Z", "2026-02-27T23:00:00Z", "2026-02-28T23:00:00Z"),
        ] {
            let period = parse_period(text).unwrap().whole_days(&now).unwrap();
            assert_eq!(period.map(|time| time.to_string()), [from, until], "{text}");
        }
        for wrong in ["", "november", "2026-13", "11/2026", "2026-02-30", "-", "2h", "14:30"] {
            assert!(parse_period(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_time_is_read_as_people_write_it() {
        let now = berlin("2026-12-24T10:00+01:00");
        for (text, expected) in [
            ("now", "2026-12-24T09:00:00Z"),
            ("2h", "2026-12-24T07:00:00Z"),
            ("30m ago", "2026-12-24T08:30:00Z"),
            ("2 days", "2026-12-22T09:00:00Z"),
            ("6 Months", "2026-06-24T08:00:00Z"),
            (" Today ", "2026-12-23T23:00:00Z"),
            ("yesterday", "2026-12-22T23:00:00Z"),
            ("yesterday 9:30", "2026-12-23T08:30:00Z"),
            ("9:30", "2026-12-24T08:30:00Z"),
            ("14:30", "2026-12-23T13:30:00Z"),
            ("08:30Z", "2026-12-24T08:30:00Z"),
            ("2026-07-01", "2026-06-30T22:00:00Z"),
            ("2026-7-1", "2026-06-30T22:00:00Z"),
            ("2026-12-01 14:30", "2026-12-01T13:30:00Z"),
            ("2026-12-01T14:30:00.250Z", "2026-12-01T14:30:00.25Z"),
            ("2026-12-01T14:30:00-05:00", "2026-12-01T19:30:00Z"),
            ("2026-12-01 14:30:00 +0530", "2026-12-01T09:00:00Z"),
            ("2026-12-01 14:30:52 UTC", "2026-12-01T14:30:52Z"),
            ("2026-12-01 14:30 Asia/Tokyo", "2026-12-01T05:30:00Z"),
            ("2026-10-25 02:00", "2026-10-25T00:00:00Z"),
            ("2026-10-25 02:00+01:00", "2026-10-25T01:00:00Z"),
        ] {
            assert_eq!(argument(text).start(&now).unwrap().to_string(), expected, "{text}");
        }
    }

    #[test]
    fn a_time_of_day_is_the_last_one_before_now_or_the_first_one_after_the_start() {
        let now = berlin("2026-10-25T02:45+01:00");
        let from = argument("2:30").start(&now).unwrap();
        assert_eq!(from.to_string(), "2026-10-25T01:30:00Z");
        let until = argument("15:00").start_after(from, &now).unwrap();
        assert_eq!(until.to_string(), "2026-10-25T14:00:00Z");
    }

    #[test]
    fn the_error_for_a_wrong_time_names_the_cause() {
        for (text, cause) in [
            ("", "expected a time such as"),
            ("+2h", "expected a time such as"),
            ("größer:ü", "time of day"),
            ("5", "needs a unit"),
            ("6M", "minutes or months"),
            ("6 M ago", "minutes or months"),
            ("24.12.2026", "year-month-day"),
            ("12/01/2026 14:30", "year-month-day"),
            ("2026-24-12", "no month 24"),
            ("2026-02-30", "2026-02 has no day 30"),
            ("25:00", "00:00 to 23:59"),
            ("2:30 pm", "without am or pm"),
            ("2026-07-01 14:30 CET", "`CET` is not a time zone"),
        ] {
            let error = text.parse::<TimeArgument>().unwrap_err();
            assert!(error.contains(cause), "{text}: {error}");
        }
    }
}
