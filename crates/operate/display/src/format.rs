//! Formats durations, times, counts and lists, for the command line and the dashboard.

use jiff::tz::TimeZone;
use jiff::{SignedDuration, Span, SpanRelativeTo, Timestamp};

/// A duration, rounded up to the second, such as `1h 30m`.
#[must_use]
pub fn format_duration(ms: u64) -> String {
    let seconds = i64::try_from(ms.div_ceil(1_000)).unwrap_or(i64::MAX);
    format!("{:#}", SignedDuration::from_secs(seconds))
}

/// A duration, rounded up to the minute.
#[must_use]
pub fn format_minutes(ms: u64) -> String {
    format_duration(ms.div_ceil(60_000).saturating_mul(60_000))
}

/// Why a text is not a duration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum_macros::Display)]
pub enum DurationError {
    #[strum(to_string = "expected a time such as 30s, 15m or 2h 30m")]
    Malformed,
    #[strum(
        to_string = "`M` could mean minutes or months: write `m` for minutes, or days, such as 180d"
    )]
    AmbiguousUnit,
    #[strum(to_string = "months and years differ in length: write days, such as 30d")]
    CalendarUnit,
}

/// Reads what [`format_duration`] prints, and what people write, such as `90 min` or `2 Days`. Each
/// duration that a person types passes through here.
///
/// # Errors
/// If the text is malformed, or has the unit `M`.
pub fn parse_span(text: &str) -> Result<Span, DurationError> {
    let text = text.trim();
    let span = text.to_lowercase().parse().map_err(|_| DurationError::Malformed)?;
    // In ISO 8601, such as `PT6M`, the position says what `M` means.
    let mut units = text.split(|letter: char| !letter.is_alphabetic());
    if !text.contains(['P', 'p']) && units.any(|unit| unit == "M") {
        return Err(DurationError::AmbiguousUnit);
    }
    Ok(span)
}

/// Like [`parse_span`], in milliseconds.
///
/// # Errors
/// Also if the duration is negative, or has months or years.
pub fn parse_duration_ms(text: &str) -> Result<u64, DurationError> {
    let duration = parse_span(text)?.to_duration(SpanRelativeTo::days_are_24_hours());
    let duration = duration.map_err(|_| DurationError::CalendarUnit)?;
    u64::try_from(duration.as_millis()).map_err(|_| DurationError::Malformed)
}

/// A duration in a single unit: the largest unit that fits into it at least twice. For example, 90
/// minutes are `90 min`, and 150 minutes are `2 hours`.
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

/// A Unix time for people, such as `2026-12-24 18:55:52 UTC`. The API sends 0 for an unknown time.
#[must_use]
pub fn format_time(unix_ms: i64) -> String {
    format_local_time(unix_ms, &TimeZone::UTC)
}

/// Like [`format_time`], in a time zone. Outside of UTC it ends with the offset, such as
/// `2026-12-24 19:55:52+01:00`.
#[must_use]
pub fn format_local_time(unix_ms: i64, time_zone: &TimeZone) -> String {
    let is_utc = time_zone.iana_name() == Some("UTC");
    let pattern = if is_utc { "%Y-%m-%d %H:%M:%S UTC" } else { "%Y-%m-%d %H:%M:%S%:z" };
    match Timestamp::from_millisecond(unix_ms) {
        Ok(time) if unix_ms != 0 => {
            time.to_zoned_datetime(time_zone.clone()).strftime(pattern).to_string()
        }
        Ok(_) | Err(_) => "not known".to_owned(),
    }
}

/// A Unix time in RFC 3339, such as `2026-12-19T08:00:00Z`. The command line prints this format in
/// JSON and in tables. It can't switch to [`format_time`], because scripts rely on its output.
/// Returns `None` for an unknown time, which the API sends as 0.
#[must_use]
pub fn format_timestamp(unix_ms: i64) -> Option<String> {
    if unix_ms <= 0 {
        return None;
    }
    let time = Timestamp::from_millisecond(unix_ms).ok()?;
    Some(format!("{time:.0}"))
}

/// A Unix time in a time zone, to the minute, such as `2026-11-25 13:30`. CSV and JSON have this
/// format. For people, use [`format_distinct_minute`].
#[must_use]
pub fn format_local_minute(unix_s: i64, time_zone: &TimeZone) -> String {
    let time = Timestamp::from_second(unix_s).unwrap_or_default();
    time_zone.to_datetime(time).strftime("%Y-%m-%d %H:%M").to_string()
}

/// Like [`format_local_minute`], but no two minutes get the same text. In the hour that occurs twice
/// when summer time ends, it adds the offset: `2026-10-25 02:00+02:00` and `2026-10-25 02:00+01:00`.
#[must_use]
pub fn format_distinct_minute(unix_s: i64, time_zone: &TimeZone) -> String {
    let time = Timestamp::from_second(unix_s).unwrap_or_default();
    let minute = format_local_minute(unix_s, time_zone);
    if time_zone.to_ambiguous_timestamp(time_zone.to_datetime(time)).is_ambiguous() {
        format!("{minute}{}", time.to_zoned_datetime(time_zone.clone()).strftime("%:z"))
    } else {
        minute
    }
}

/// How many milliseconds ago a Unix time was. Returns 0 for a time in the future.
#[must_use]
pub fn ms_since(unix_ms: i64) -> u64 {
    u64::try_from(Timestamp::now().as_millisecond().saturating_sub(unix_ms)).unwrap_or(0)
}

/// A number of tenths as a decimal, such as `1.5` for 15.
#[must_use]
pub fn format_tenths(tenths: u64) -> String {
    format!("{}.{}", tenths / 10, tenths % 10)
}

/// A count with its noun, such as `1 unit` or `2 units`.
#[must_use]
pub fn format_count(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// A comma-separated list that is cut after five names, such as `a, b, c, d, e and 7 more`.
#[must_use]
pub fn format_list(names: impl IntoIterator<Item = impl ToString>) -> String {
    const MAX_SHOWN: usize = 5;
    let mut names = names.into_iter();
    let shown: Vec<String> = names.by_ref().take(MAX_SHOWN).map(|name| name.to_string()).collect();
    match names.count() {
        0 => shown.join(", "),
        omitted => format!("{} and {omitted} more", shown.join(", ")),
    }
}

/// A name that stands for several, such as `cpa and 3 more`.
#[must_use]
pub fn format_with_more(name: &str, more: u64) -> String {
    if more == 0 { name.to_owned() } else { format!("{name} and {more} more") }
}

/// A text as one word of a command that people copy into a POSIX shell.
#[must_use]
pub fn quote_for_shell(text: &str) -> String {
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "-_.:@/+".contains(letter);
    if !text.is_empty() && text.chars().all(is_plain) {
        return text.to_owned();
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// Breaks a text into lines of at most `width` characters, which begin with `first` and then `rest`.
/// A word, or a command in backticks, is never broken, so that it can be copied.
#[must_use]
pub fn wrap(text: &str, width: usize, first: &str, rest: &str) -> String {
    let options = textwrap::Options::new(width)
        .initial_indent(first)
        .subsequent_indent(rest)
        .break_words(false)
        .word_splitter(textwrap::WordSplitter::NoHyphenation)
        .word_separator(textwrap::WordSeparator::Custom(words_and_commands));
    let text = text.trim();
    if text.is_empty() { String::new() } else { textwrap::fill(text, options) + "\n" }
}

fn words_and_commands(line: &str) -> Box<dyn Iterator<Item = textwrap::core::Word<'_>> + '_> {
    let mut is_command = false;
    let words = line.split_inclusive(move |character| {
        is_command ^= character == '`';
        character == ' ' && !is_command
    });
    Box::new(words.map(textwrap::core::Word::from))
}

/// A protobuf enum value in lower case and without its prefix, such as `on standby` for
/// `STATE_ON_STANDBY`.
#[must_use]
pub fn format_enum_name(name: &str, prefix: &str) -> String {
    name.trim_start_matches(prefix).to_lowercase().replace('_', " ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrapping_breaks_neither_words_nor_commands() {
        let wrapped = wrap("Run `leasehold status --details` at east-1 or west-1.", 15, "- ", "  ");
        assert_eq!(wrapped, "- Run\n  `leasehold status --details`\n  at east-1 or\n  west-1.\n");
        assert_eq!(wrap("ab cd ef", 5, "", ""), "ab cd\nef\n");
        assert_eq!(wrap("", 5, "- ", "  "), "");
    }

    #[test]
    fn a_shell_reads_any_name_as_one_word() {
        let words = ["ivr-1.east", "a b", "it's $HOME"].map(quote_for_shell);
        assert_eq!(words, ["ivr-1.east", "'a b'", r"'it'\''s $HOME'"]);
    }
}
