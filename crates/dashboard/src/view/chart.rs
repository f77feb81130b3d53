//! Column charts and sparklines that show how many license units of a feature were in use over
//! time. The result is SVG path data, which the template `parts.html` puts into an `<svg>`.
//!
//! Each history row is one *step* on the x axis. A step without samples is drawn as a gap, never as
//! zero. As in all SVG, y grows downwards: 0 is the top of the plot.

use std::fmt::Write;

use leasehold_display::{
    format_call_count, format_seconds, history_lost_calls, history_went_without,
};
use leasehold_proto::v1;

/// The height of the plot in SVG coordinates. Each step has width 1. The browser scales both axes.
const PLOT_HEIGHT: u64 = 100;
/// The top of a thin mark at the bottom of the plot.
const THIN_MARK_Y: u64 = PLOT_HEIGHT - 5;

/// The use of one feature over time.
#[derive(Debug)]
pub(crate) struct Chart {
    pub(super) title: String,
    /// The number at the top of the plot.
    pub(super) top: u64,
    /// The number of licensed units, and the y coordinate of the line that marks this limit.
    pub(super) entitled: Option<(u64, u64)>,
    /// The path of the columns of peak use.
    pub(super) peak: String,
    /// The path of the columns of average use.
    pub(super) average: String,
    /// The path of full-height columns over the steps without samples.
    pub(super) gaps: String,
    /// The path of thin marks on the steps in which callers went without a license.
    pub(super) denial_marks: String,
    /// The path of thin marks on the steps in which running calls lost their license. The template
    /// moves them to the top of the plot.
    pub(super) lost_call_marks: String,
    /// The path of full-height columns over the steps with an outage.
    pub(super) outages: String,
    /// The tooltip of each step.
    pub(super) steps: Vec<String>,
    pub(super) from: String,
    pub(super) until: String,
}

impl Chart {
    /// `format_time` turns a Unix time in seconds into the text for the axis and the tooltips.
    pub(crate) fn new(
        title: String,
        rows: &[&v1::HistoryRow],
        entitled: u64,
        format_time: impl Fn(i64) -> String,
    ) -> Self {
        let peaks = || rows.iter().map(|row| row.used.map(|used| used.peak));
        let top = peaks().flatten().fold(entitled.max(1), u64::max);
        // The average is the unit-seconds of use (`unit_s`) divided by the seconds with samples
        // (`known_s`). It is in hundredths, because averages are often below 1.
        let averages =
            rows.iter().map(|row| row.used?.unit_s.saturating_mul(100).checked_div(row.known_s));
        let tooltip = |row: &&v1::HistoryRow| {
            format!("{}: {}", format_time(row.from_unix_s), describe_step(row))
        };
        let marks = |y: u64, number: fn(&v1::HistoryRow) -> Option<u64>| {
            columns_path(rows.iter().map(|row| (number(row)? > 0).then_some(y)))
        };
        Self {
            title,
            top,
            entitled: (entitled > 0).then(|| (entitled, y_coordinate(entitled, top))),
            peak: columns_path(peaks().map(|peak| Some(y_coordinate(peak?, top)))),
            average: columns_path(
                averages.map(|average| Some(y_coordinate(average?, top.saturating_mul(100)))),
            ),
            gaps: columns_path(peaks().map(|peak| peak.is_none().then_some(0))),
            denial_marks: marks(THIN_MARK_Y, |row| Some(history_went_without(row)?.count)),
            lost_call_marks: marks(THIN_MARK_Y, |row| Some(history_lost_calls(row)?.count)),
            outages: marks(0, |row| row.without_service_s),
            steps: rows.iter().map(tooltip).collect(),
            from: rows.first().map(|row| format_time(row.from_unix_s)).unwrap_or_default(),
            until: rows.last().map(|row| format_time(row.until_unix_s)).unwrap_or_default(),
        }
    }
}

/// Such as `peak 12, lost calls 0, went without 4?, no service for 20s`.
fn describe_step(row: &v1::HistoryRow) -> String {
    let without_service_s = row.without_service_s.filter(|seconds| *seconds > 0);
    let parts = [
        Some(row.used.map_or("use not known".to_owned(), |used| format!("peak {}", used.peak))),
        history_lost_calls(row).map(|count| format!("lost calls {}", format_call_count(count))),
        history_went_without(row).map(|count| format!("went without {}", format_call_count(count))),
        without_service_s.map(|seconds| format!("no service for {}", format_seconds(seconds))),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

/// The path of a small chart of peaks. Its scale ends at `entitled` or at the highest peak,
/// whichever is larger.
pub(crate) fn sparkline(rows: &[&v1::HistoryRow], entitled: u64) -> String {
    let peaks = || rows.iter().map(|row| row.used.map(|used| used.peak));
    let top = peaks().flatten().fold(entitled.max(1), u64::max);
    // A known zero has a thin line, so that it differs from a gap.
    columns_path(peaks().map(|peak| Some(y_coordinate(peak?, top).min(THIN_MARK_Y))))
}

/// The distance of a value from the top. The height is rounded up, so any use is visible.
fn y_coordinate(value: u64, top: u64) -> u64 {
    PLOT_HEIGHT - value.saturating_mul(PLOT_HEIGHT).div_ceil(top).min(PLOT_HEIGHT)
}

/// A filled path with one column for each step, from the bottom up to its y coordinate. `None`
/// leaves a step empty.
///
/// Adjacent columns share one outline, and equal neighbors share one top edge. For example,
/// `[50, 50, None, 75]` gives `M0 100V50h2V100z` and then `M3 100V75h1V100z`.
fn columns_path(column_tops: impl Iterator<Item = Option<u64>>) -> String {
    let column_tops: Vec<Option<u64>> = column_tops.collect();
    let mut path = String::new();
    let mut x = 0;
    let mut is_outline_open = false;
    for run in column_tops.chunk_by(|top, next| top == next) {
        // Writing to a string does not fail.
        let _ = match (run[0], is_outline_open) {
            (Some(y), false) => write!(path, "M{x} {PLOT_HEIGHT}V{y}h{}", run.len()),
            (Some(y), true) => write!(path, "V{y}h{}", run.len()),
            (None, true) => write!(path, "V{PLOT_HEIGHT}z"),
            (None, false) => Ok(()),
        };
        x += run.len();
        is_outline_open = run[0].is_some();
    }
    if is_outline_open { format!("{path}V{PLOT_HEIGHT}z") } else { path }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_without_samples_is_a_gap_and_a_zero_is_not() {
        let rows = [Some(10), Some(10), None, Some(0), Some(5)].map(|peak| v1::HistoryRow {
            known_s: 60,
            used: peak.map(|peak| v1::HistoryUse { peak, unit_s: 30 * peak, ..Default::default() }),
            ..v1::HistoryRow::default()
        });
        let chart = Chart::new(String::new(), &rows.each_ref(), 20, |_| "t".to_owned());
        assert_eq!(chart.peak, "M0 100V50h2V100zM3 100V100h1V75h1V100z");
        assert_eq!(chart.average, "M0 100V75h2V100zM3 100V100h1V87h1V100z");
        assert_eq!((&*chart.gaps, &*chart.steps[2]), ("M2 100V0h1V100z", "t: use not known"));
    }

    #[test]
    fn an_outage_and_its_callers_are_marked_although_the_use_is_not_known() {
        let quiet = v1::HistoryRow { without_service_s: Some(0), ..Default::default() };
        let calls = v1::HistoryCalls { went_without: 97, lost_license: 4, ..Default::default() };
        let outage = v1::HistoryRow {
            calls: Some(calls),
            without_service_s: Some(20),
            ..Default::default()
        };
        let chart = Chart::new(String::new(), &[&quiet, &outage], 20, |_| "t".to_owned());
        assert_eq!(chart.outages, "M1 100V0h1V100z");
        assert_eq!(chart.lost_call_marks, "M1 100V95h1V100z");
        assert_eq!(chart.denial_marks, "M1 100V95h1V100z");
        let expected = "t: use not known, lost calls 4?, went without 97?, no service for 20s";
        assert_eq!(chart.steps[1], expected);
    }
}
