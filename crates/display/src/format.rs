//! Durations, times, counts and lists as text.

use jiff::{SignedDuration, Timestamp};

/// A duration, rounded up to the second, such as `1h 30m`.
#[must_use]
pub fn format_duration(ms: u64) -> String {
    let seconds = i64::try_from(ms.div_ceil(1_000)).unwrap_or(i64::MAX);
    format!("{:#}", SignedDuration::from_secs(seconds))
}

/// A duration in its largest unit that gives a number of at least 2, such as `59 days`.
#[must_use]
pub fn format_rough_duration(ms: u64) -> String {
    const UNITS: [(u64, &str); 3] = [(86_400_000, "days"), (3_600_000, "hours"), (60_000, "min")];
    match UNITS.into_iter().find(|(unit_ms, _)| ms >= 2 * unit_ms) {
        Some((unit_ms, name)) => format!("{} {name}", ms / unit_ms),
        None if ms >= 10_000 => format!("{} s", ms / 1_000),
        None => format!("{}.{} s", ms / 1_000, ms % 1_000 / 100),
    }
}

/// Microseconds as milliseconds, such as `0.4 ms`.
#[must_use]
pub fn format_us_as_ms(us: u64) -> String {
    format!("{}.{} ms", us / 1_000, us % 1_000 / 100)
}

/// A Unix time, such as `2026-12-24 18:55:52 UTC`.
#[must_use]
pub fn format_time(unix_ms: i64) -> String {
    let at = Timestamp::from_millisecond(unix_ms).ok().filter(|_| unix_ms != 0);
    at.map_or("not known".to_owned(), |at| at.strftime("%Y-%m-%d %H:%M:%S UTC").to_string())
}

/// How many milliseconds ago a Unix time was.
#[must_use]
pub fn ms_since(unix_ms: i64) -> u64 {
    u64::try_from(Timestamp::now().as_millisecond().saturating_sub(unix_ms)).unwrap_or(0)
}

/// A number of things, such as `1 unit` or `2 units`.
#[must_use]
pub fn format_count(number: u64, thing: &str) -> String {
    format!("{number} {thing}{}", if number == 1 { "" } else { "s" })
}

/// The first few of some names, such as `a, b, c, d, e and 7 more`.
#[must_use]
pub fn format_list(names: impl IntoIterator<Item = impl ToString>) -> String {
    const SHOWN: usize = 5;
    let mut names = names.into_iter();
    let first: Vec<String> = names.by_ref().take(SHOWN).map(|name| name.to_string()).collect();
    match names.count() {
        0 => first.join(", "),
        more => format!("{} and {more} more", first.join(", ")),
    }
}

/// The name of a value of an enum without its prefix, such as `on standby` for `STATE_ON_STANDBY`.
#[must_use]
pub fn format_enum_name(name: &str, prefix: &str) -> String {
    name.trim_start_matches(prefix).to_lowercase().replace('_', " ")
}

/// A message of the API as a sentence, with a capital letter and a full stop.
#[must_use]
pub fn to_sentence(text: &str) -> String {
    if text.is_empty() {
        return String::new();
    }
    let mut letters = text.trim_end_matches('.').chars();
    let first: String = letters.next().into_iter().flat_map(char::to_uppercase).collect();
    format!("{first}{}.", letters.as_str())
}
