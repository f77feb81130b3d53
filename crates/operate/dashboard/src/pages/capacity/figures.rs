//! The capacity figures of one feature for some days, as cells of a table and as lines of a CSV file.

use jiff::tz::TimeZone;
use leasehold_display::{format_count, history_went_without, known_call_count};
use leasehold_pages::Column::{self, MinorNumber, Number};
use leasehold_pages::{Cell, Tone};
use leasehold_types::spreadsheet::{self, Terminator, text_cell};
use leasehold_wire::v1::{CallCount, HistoryBought, HistoryRow, HistoryShortage};

use crate::pages::history::{is_recorded, known_percent};
use crate::view::calls_cell;
use crate::view::chart::{format_bought, format_in, peak, zone_name};

/// The headers for [`CapacityFigures::cells`].
pub(super) const COLUMNS: [Column<'_>; 6] = [
    Number("Bought then"),
    Number("Peak"),
    MinorNumber("Peak of bought"),
    Number("Went without"),
    Number("For lack of units"),
    Number("More units (estimate)"),
];
pub(super) const CSV_HEADER: &str = "day,time_zone,feature,bought_least,bought_most,peak,\
    went_without,went_without_exact,for_lack_of_units,for_lack_of_units_exact,\
    more_units_estimate,needed_units_estimate,known_percent\r\n";

#[derive(Debug, Default)]
pub(super) struct CapacityFigures {
    bought: Option<HistoryBought>,
    /// Days with use, but without a record of what was bought.
    days_without_bought: u64,
    peak: Option<u64>,
    /// The highest share that a day's peak had of the units bought on that day.
    pub(super) peak_percent: Option<u64>,
    went_without: Option<CallCount>,
    pub(super) shortage: HistoryShortage,
    pub(super) days_short: u64,
}

impl CapacityFigures {
    /// Days before the first record don't count. A later day without one makes the counts inexact.
    pub(super) fn of(days: &[HistoryRow]) -> Self {
        let days = &days[days.iter().position(is_recorded).unwrap_or(0)..];
        let bought = days.iter().filter_map(|day| day.bought);
        let least = bought.clone().map(|units| units.least).min();
        let most = bought.map(|units| units.most).max();
        // If no caller went without, there was no shortage, whether it was recorded or not.
        let is_complete = days.iter().all(|day| {
            day.bought.is_some_and(|units| units.is_complete)
                || history_went_without(day).map(|calls| calls.count)
                    == Some(day.shortage.map_or(0, |shortage| shortage.callers))
        });
        let calls = days.iter().map(history_went_without);
        let is_exact = calls.clone().all(|calls| calls.is_some_and(|calls| calls.is_exact));
        let count = calls.flatten().map(|calls| calls.count).reduce(u64::saturating_add);
        let shortages = days.iter().filter_map(|day| day.shortage);
        let percent =
            |day: &HistoryRow| peak(day)?.saturating_mul(100).checked_div(day.bought?.most);
        Self {
            bought: least.zip(most).map(|(least, most)| HistoryBought { least, most, is_complete }),
            days_without_bought: days
                .iter()
                .filter(|day| peak(day) > Some(0) && day.bought.is_none())
                .count() as u64,
            peak: days.iter().filter_map(peak).max(),
            peak_percent: days.iter().filter_map(percent).max(),
            went_without: count.map(|count| CallCount { count, is_exact }),
            days_short: shortages.clone().count() as u64,
            shortage: shortages.fold(HistoryShortage::default(), |sum, day| HistoryShortage {
                callers: sum.callers.saturating_add(day.callers),
                missing_units: sum.missing_units.max(day.missing_units),
                needed_units: sum.needed_units.max(day.needed_units),
            }),
        }
    }

    /// The callers whom more units would have served. `None`: that was not recorded.
    pub(super) fn short_callers(&self) -> Option<CallCount> {
        let is_recorded = self.bought.is_some() || self.days_short > 0;
        let is_exact =
            self.went_without?.is_exact && self.bought.is_some_and(|units| units.is_complete);
        is_recorded.then_some(CallCount { count: self.shortage.callers, is_exact })
    }

    pub(super) fn call_counts(&self) -> impl Iterator<Item = CallCount> {
        [self.went_without, self.short_callers()].into_iter().flatten()
    }

    fn missing_units(&self) -> Option<u64> {
        known_call_count(self.short_callers()?).map(|_| self.shortage.missing_units)
    }

    /// As in the chart, using all units is a warning, and only a shortage is bad.
    fn peak_tone(&self) -> Tone {
        if self.days_short > 0 {
            Tone::Bad
        } else if self.peak_percent >= Some(100) {
            Tone::Warn
        } else {
            Tone::Good
        }
    }

    pub(super) fn cells(&self) -> [Cell; COLUMNS.len()] {
        let missing = self.missing_units().map(|units| match units {
            0 => Cell::from(units),
            1.. => Cell::with_sort_key(format!("about {units}"), units).with_tone(Tone::Bad),
        });
        let bought = self.bought.map(|units| {
            let cell = Cell::with_sort_key(format_bought(units), units.most);
            match self.days_without_bought {
                0 => cell,
                days => cell.with_detail(format!("not known for {}", format_count(days, "day"))),
            }
        });
        [
            bought.into(),
            self.peak.into(),
            self.peak_percent.map(|percent| Cell::bar(percent, self.peak_tone())).into(),
            self.went_without.map(calls_cell).into(),
            self.short_callers().map(calls_cell).into(),
            missing.into(),
        ]
    }
}

/// A number that is not known is an empty cell.
pub(super) fn csv_line(day: &HistoryRow, zone: &TimeZone) -> String {
    let figures = CapacityFigures::of(std::slice::from_ref(day));
    let number = |number: Option<u64>| number.map(|number| number.to_string()).unwrap_or_default();
    let calls = |calls: Option<CallCount>| {
        let is_exact = calls.is_some_and(|calls| calls.is_exact);
        (number(calls.and_then(known_call_count)), is_exact.to_string())
    };
    let (went_without, went_without_exact) = calls(figures.went_without);
    let (short_callers, short_callers_exact) = calls(figures.short_callers());
    let cells = [
        format_in(zone, day.from_unix_s, "%F"),
        text_cell(zone_name(zone)),
        text_cell(&day.feature),
        number(day.bought.map(|units| units.least)),
        number(day.bought.map(|units| units.most)),
        number(figures.peak),
        went_without,
        went_without_exact,
        short_callers,
        short_callers_exact,
        number(figures.missing_units()),
        number(day.shortage.map(|shortage| shortage.needed_units)),
        known_percent(day).to_string(),
    ];
    spreadsheet::csv_line(cells, Terminator::CRLF)
}

#[cfg(test)]
mod tests {
    use leasehold_wire::v1::{HistoryCalls, HistoryUse};

    use super::*;

    #[test]
    fn each_peak_is_compared_with_the_units_of_its_own_day() {
        let shortage = Some(HistoryShortage { callers: 7, missing_units: 3, needed_units: 13 });
        let short = HistoryRow { shortage, ..day(10, Some(10), 9) };
        let days = [HistoryRow::default(), short, day(12, Some(20), 0)];
        assert_eq!(texts(&days), ["10–20", "12", "100 %", "9", "7", "about 3"]);
        let line = csv_line(&days[1], &TimeZone::UTC);
        assert_eq!(line, "1970-01-01,UTC,'1e5,10,10,10,9,true,7,true,3,13,100\r\n");
    }

    #[test]
    fn what_an_older_release_did_not_record_is_not_shown_as_zero() {
        let days = [day(10, None, 9), day(5, Some(20), 0)];
        assert_eq!(texts(&days[..1]), ["–", "10", "–", "9", "–", "–"]);
        assert_eq!(texts(&days)[4..], ["0", "–"]);
        let line = csv_line(&days[0], &TimeZone::UTC);
        assert_eq!(line, "1970-01-01,UTC,'1e5,,,10,9,true,,false,,,100\r\n");
    }

    fn texts(days: &[HistoryRow]) -> [String; COLUMNS.len()] {
        CapacityFigures::of(days).cells().map(|cell| cell.text)
    }

    fn day(peak: u64, bought: Option<u64>, went_without: u64) -> HistoryRow {
        HistoryRow {
            feature: "1e5".to_owned(),
            until_unix_s: 86_400,
            known_s: 86_400,
            used: Some(HistoryUse { peak, ..Default::default() }),
            calls: Some(HistoryCalls {
                went_without,
                is_went_without_exact: true,
                ..Default::default()
            }),
            bought: bought.map(|most| HistoryBought { least: most, most, is_complete: true }),
            ..HistoryRow::default()
        }
    }
}
