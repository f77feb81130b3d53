//! The time that a page's history shows: a preset in the URL's field `range`, or any time in `from`
//! and `until`. Also the buttons and form fields that choose it.

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use leasehold_pages::{Button, FormField, Input, PageQuery, build_url};
use tonic::Status;

use super::history::{DAY_S, Period, RETENTION_DAYS, format_instant, now_s};
use crate::view::chart::{format_in, zone_name};

/// The value of `range`, the label, and the seconds.
const PRESETS: [(&str, &str, i64); 5] = [
    ("hour", "hour", 3_600),
    ("day", "24 hours", DAY_S),
    ("week", "7 days", 7 * DAY_S),
    ("month", "31 days", 31 * DAY_S),
    ("year", "12 months", 365 * DAY_S),
];

/// Without `from`, the period is as long as the preset. Without `until`, it ends now.
pub(super) fn parse_period(query: &PageQuery, zone: &TimeZone) -> Result<Period, Status> {
    let preset = PRESETS.into_iter().find(|(key, ..)| *key == query.text("range"));
    let preset_s = preset.map_or(DAY_S, |(.., seconds)| seconds);
    let from_s = parse_time(query.text("from"), zone)?;
    let until_s = parse_time(query.text("until"), zone)?;
    if from_s.is_none() && until_s.is_none() {
        return Ok(Period::Last(preset_s));
    }
    let now_s = now_s();
    let until_s = until_s.unwrap_or(i64::MAX).min(now_s + 1);
    let from_s = from_s.unwrap_or(until_s - preset_s);
    let oldest_s = now_s - RETENTION_DAYS * DAY_S;
    if from_s >= until_s {
        return Err(Status::invalid_argument("the start must be in the past, and before the end"));
    }
    if until_s <= oldest_s {
        let text = format!("the history is kept for {RETENTION_DAYS} days: choose a later time");
        return Err(Status::invalid_argument(text));
    }
    Ok(Period::Between { from_s: from_s.max(oldest_s), until_s }.rounded(zone))
}

pub(super) fn heading(period: Option<Period>) -> String {
    match PRESETS.into_iter().find(|(.., seconds)| period == Some(Period::Last(*seconds))) {
        Some((_, label, _)) => format!("Use in the last {label}"),
        None => "Use in the chosen time".to_owned(),
    }
}

pub(super) fn preset_buttons(query: &PageQuery, period: Option<Period>) -> Vec<Button> {
    let buttons = PRESETS.map(|(key, label, seconds)| {
        let url = url_for_time(query, &[("range", key)]);
        Button::link(format!("Last {label}"), url).current(period == Some(Period::Last(seconds)))
    });
    buttons.into()
}

/// The buttons that move the period, or widen it.
pub(super) fn move_buttons(query: &PageQuery, period: Period) -> Vec<Button> {
    let (from_s, until_s) = period.bounds_s();
    let length_s = until_s - from_s;
    let button = |label: &str, from_s: i64, until_s: i64| {
        let [from, until] = [from_s, until_s].map(format_instant);
        Button::link(label, url_for_time(query, &[("from", &from), ("until", &until)]))
    };
    let mut buttons = vec![
        button("Earlier", from_s - length_s, from_s),
        button("Zoom out", from_s - length_s, until_s + length_s),
    ];
    if until_s + 1 < now_s() {
        buttons.push(button("Later", until_s, until_s + length_s));
    }
    buttons
}

pub(super) fn time_fields(query: &PageQuery, zone: &TimeZone) -> [FormField; 2] {
    [("from", "From"), ("until", "Until")].map(|(name, label)| {
        let unix_s = parse_time(query.text(name), zone).ok().flatten();
        let local = unix_s.map(|unix_s| format_in(zone, unix_s, "%FT%H:%M")).unwrap_or_default();
        let input = Input::Time(unix_s.map(format_instant).unwrap_or_default());
        FormField::new(name, format!("{label} ({})", zone_name(zone)), &local, input)
    })
}

/// The page of the same tenant, view and feature, for another time.
fn url_for_time(query: &PageQuery, time_fields: &[(&str, &str)]) -> String {
    let subject = ["name", "show", "feature"].map(|field| (field, query.text(field)));
    build_url(&query.path, &[&subject[..], time_fields].concat())
}

/// A time without `Z` or an offset is in `zone`. Returns `None` for an empty text.
fn parse_time(text: &str, zone: &TimeZone) -> Result<Option<i64>, Status> {
    if text.is_empty() {
        return Ok(None);
    }
    let local = || zone.to_timestamp(text.parse::<DateTime>().ok()?).ok();
    let time = text.parse::<Timestamp>().ok().or_else(local).ok_or_else(|| {
        Status::invalid_argument(format!("expected a time such as 2026-12-24T14:30, not `{text}`"))
    })?;
    Ok(Some(time.as_second()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_period_is_read_in_the_nodes_zone_and_widened_to_stored_steps() {
        let zone = TimeZone::get("Asia/Kolkata").unwrap();
        let parse = |fields: &str| parse_period(&PageQuery::parse("/", fields.as_bytes()), &zone);
        let midnight_s = (now_s() / DAY_S - 10) * DAY_S;
        let day = format_in(&TimeZone::UTC, midnight_s, "%F");
        let period = parse(&format!("from={day}T05:35&until={day}T00:20Z")).unwrap();
        assert_eq!(period.bounds_s(), (midnight_s, midnight_s + 1_800));
        assert_eq!(parse("range=week&from=").unwrap(), Period::Last(7 * DAY_S));
        for wrong in ["from=soon", "from=9999-01-01", "until=1970-01-01"] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }
}
