//! Value parsers for the durations, days and times in command-line options, in the forms that
//! people write: `4h`, `1h 30m`, `yesterday`, `14:30`.

use jiff::civil::{Date, DateTime, Time};
use jiff::{Span, SpanRelativeTo, Timestamp, ZonedDateTime};

/// Parses a duration into milliseconds. It must not be zero.
pub(super) fn parse(text: &str) -> Result<u64, String> {
    Some(parse_or_zero(text)?).filter(|ms| *ms > 0).ok_or_else(invalid_duration_text)
}

/// Like [`parse`], but also accepts zero: `0s`.
pub(super) fn parse_or_zero(text: &str) -> Result<u64, String> {
    let span: Span = text.parse().map_err(|_| invalid_duration_text())?;
    let duration = span
        .to_duration(SpanRelativeTo::days_are_24_hours())
        .map_err(|_| invalid_duration_text())?;
    u64::try_from(duration.as_millis()).map_err(|_| invalid_duration_text())
}

fn invalid_duration_text() -> String {
    "expected a time such as 30s, 15m or 2h 30m".to_owned()
}

/// Parses a moment in the past, such as `2h`, `yesterday`, `14:30` or `2026-12-24 14:30`. Times
/// without a time zone are interpreted in the time zone of `now`.
pub(super) fn parse_past(text: &str, now: &ZonedDateTime) -> Result<Timestamp, String> {
    let text = text.trim();
    let to_timestamp = |local: DateTime| now.time_zone().to_timestamp(local).ok();
    let start_of_day = |date: Date| to_timestamp(date.to_datetime(Time::midnight()));
    let last_occurrence = |time: Time| {
        // A time that is still to come today means yesterday's.
        let today = now.date().to_datetime(time);
        if today <= now.datetime() {
            to_timestamp(today)
        } else {
            to_timestamp(today.yesterday().ok()?)
        }
    };
    let ago = |span: Span| now.checked_sub(span).ok().map(|time| time.timestamp());
    let past = match text {
        "today" => start_of_day(now.date()),
        "yesterday" => now.date().yesterday().ok().and_then(start_of_day),
        // A `-` indicates a date, and a `:` a time of day. A text without either is a duration.
        _ => match (text.contains('-'), text.contains(':')) {
            // First with an offset such as `Z`, then as a local time.
            (true, true) => text.parse().ok().or_else(|| to_timestamp(text.parse().ok()?)),
            (true, false) => text.parse().ok().and_then(start_of_day),
            // Pads `9:05` to `09:05`.
            (false, true) => format!("{text:0>5}").parse().ok().and_then(last_occurrence),
            (false, false) => text.strip_suffix(" ago").unwrap_or(text).parse().ok().and_then(ago),
        },
    };
    let past = past.ok_or_else(|| {
        "expected a time such as 2h, yesterday, 14:30, 2026-12-24 or \"2026-12-24 14:30\""
            .to_owned()
    })?;
    if past > now.timestamp() {
        return Err(format!("expected a time in the past, and {past:.0} is still to come"));
    }
    Ok(past)
}

/// Parses a day. `today` and `yesterday` use this machine's clock and time zone.
pub(super) fn parse_day(text: &str) -> Result<String, String> {
    let today = ZonedDateTime::now().date();
    let day = match text {
        "" => return Ok(String::new()),
        "today" => Some(today),
        "yesterday" => today.yesterday().ok(),
        _ => text.parse().ok(),
    };
    let day: Date = day.ok_or("expected a day such as 2026-12-24, today or yesterday")?;
    Ok(day.to_string())
}

/// Parses a year, a month or a day. Returns its first day and the day after its last, in the form
/// that the API expects: `2026-11` gives `2026-11-01` and `2026-12-01`. `today` and `yesterday` use
/// this machine's clock and time zone.
pub(super) fn parse_period(text: &str) -> Result<(String, String), String> {
    let to_range = |first: Date, day_after_last: Result<Date, jiff::Error>| {
        let day_after_last = day_after_last.map_err(|_| "this time is too far away".to_owned())?;
        Ok((first.to_string(), day_after_last.to_string()))
    };
    let parts: Vec<&str> = text.split('-').collect();
    if let [year, rest @ ..] = parts.as_slice()
        && rest.len() < 2
        && let Ok(year) = year.parse()
    {
        let (month, length) = match rest.first() {
            // A month that is not a number becomes 0, which `Date::new` rejects.
            Some(month) => (month.parse().unwrap_or(0), Span::new().months(1)),
            None => (1, Span::new().years(1)),
        };
        if let Ok(first) = Date::new(year, month, 1) {
            return to_range(first, first.checked_add(length));
        }
    }
    let day: Option<Date> = parse_day(text).ok().and_then(|day| day.parse().ok());
    let day = day.ok_or("expected today, yesterday, 2026-12-24, 2026-12 or 2026")?;
    to_range(day, day.tomorrow())
}

/// Parses a day or a time, such as `2026-12-24 14:30`. Returns it in the form that the API expects.
pub(super) fn parse_civil(text: &str) -> Result<String, String> {
    let at: DateTime =
        text.parse().map_err(|_| "expected 2026-12-24 or \"2026-12-24 14:30\"".to_owned())?;
    Ok(at.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_read_as_people_write_them() {
        for (text, ms) in [("90s", 90_000), ("2h 30m", 9_000_000), ("2 days", 172_800_000)] {
            assert_eq!(parse(text), Ok(ms), "{text}");
        }
        assert_eq!(parse_or_zero("0s"), Ok(0));
        for wrong in ["", "5", "0s", "soon", "-5m", "1 month"] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_period_ends_where_the_next_one_begins() {
        for (text, from, until) in [
            ("2026-11", "2026-11-01", "2026-12-01"),
            ("2026-12", "2026-12-01", "2027-01-01"),
            ("2026", "2026-01-01", "2027-01-01"),
            ("2026-02-28", "2026-02-28", "2026-03-01"),
        ] {
            assert_eq!(parse_period(text), Ok((from.to_owned(), until.to_owned())), "{text}");
        }
        for wrong in ["", "november", "2026-13", "11/2026", "2026-02-30", "-"] {
            assert!(parse_period(wrong).is_err(), "{wrong}");
        }
        assert_eq!(parse_civil("2026-12-24 14:30").as_deref(), Ok("2026-12-24T14:30:00"));
        assert!(parse_civil("14:30").is_err());
    }

    #[test]
    fn a_past_time_is_read_as_people_write_it() {
        let now: ZonedDateTime = "2026-12-24T10:00:00+01:00[Europe/Berlin]".parse().unwrap();
        for (text, expected) in [
            ("2h", "2026-12-24T07:00:00Z"),
            ("30m ago", "2026-12-24T08:30:00Z"),
            ("2 days", "2026-12-22T09:00:00Z"),
            ("today", "2026-12-23T23:00:00Z"),
            ("yesterday", "2026-12-22T23:00:00Z"),
            ("09:30", "2026-12-24T08:30:00Z"),
            ("9:30", "2026-12-24T08:30:00Z"),
            ("14:30", "2026-12-23T13:30:00Z"),
            ("2026-07-01", "2026-06-30T22:00:00Z"),
            ("2026-12-01 14:30", "2026-12-01T13:30:00Z"),
            ("2026-12-01T14:30:00Z", "2026-12-01T14:30:00Z"),
        ] {
            let past = parse_past(text, &now).map(|time| time.to_string());
            assert_eq!(past.as_deref(), Ok(expected), "{text}");
        }
        for wrong in ["", "soon", "24.12.2026", "25:00", "12/01/2026", "2027-01-01"] {
            assert!(parse_past(wrong, &now).is_err(), "{wrong}");
        }
    }
}
