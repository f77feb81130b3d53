//! Column charts and sparklines that show how many license units of a feature were in use over
//! time. Each history row is one step. A step without samples is drawn as a gap, never as zero.

use leasehold_display::{
    format_call_count, format_seconds, history_lost_calls, history_went_without,
};
use leasehold_pages::chart::{Chart, THIN_MARK_Y, columns_path, y_coordinate};
use leasehold_proto::v1;

const LEGEND: [(&str, &str); 6] = [
    ("peak", "peak"),
    ("average", "average"),
    ("lost", "lost calls"),
    ("without", "callers went without"),
    ("outage", "outage"),
    ("gap", "not known"),
];

/// `format_time` turns a Unix time in seconds into the text for the axis and the tooltips.
pub(crate) fn history_chart(
    title: String,
    rows: &[&v1::HistoryRow],
    entitled: u64,
    format_time: impl Fn(i64) -> String,
) -> Chart {
    let peaks = || rows.iter().map(|row| row.used.map(|used| used.peak));
    let top = peaks().flatten().fold(entitled.max(1), u64::max);
    // The average is the unit-seconds of use (`unit_s`) divided by the seconds with samples
    // (`known_s`). It is in hundredths, because averages are often below 1.
    let averages =
        rows.iter().map(|row| row.used?.unit_s.saturating_mul(100).checked_div(row.known_s));
    let tooltip =
        |row: &&v1::HistoryRow| format!("{}: {}", format_time(row.from_unix_s), describe_step(row));
    let marks = |y: u64, number: fn(&v1::HistoryRow) -> Option<u64>| {
        columns_path(rows.iter().map(|row| (number(row)? > 0).then_some(y)))
    };
    let average_tops =
        averages.map(|average| Some(y_coordinate(average?, top.saturating_mul(100))));
    Chart {
        title,
        alternative: "The page Usage has its numbers in a table.",
        top: format!("{top} units"),
        layers: vec![
            ("gap", columns_path(peaks().map(|peak| peak.is_none().then_some(0)))),
            ("peak", columns_path(peaks().map(|peak| Some(y_coordinate(peak?, top))))),
            ("average", columns_path(average_tops)),
            ("outage", marks(0, |row| row.without_service_s)),
            // The style moves these marks to the top of the plot.
            ("lost", marks(THIN_MARK_Y, |row| Some(history_lost_calls(row)?.count))),
            ("without", marks(THIN_MARK_Y, |row| Some(history_went_without(row)?.count))),
        ],
        legend: &LEGEND,
        entitled: (entitled > 0).then(|| (entitled, y_coordinate(entitled, top))),
        steps: rows.iter().map(tooltip).collect(),
        from: rows.first().map(|row| format_time(row.from_unix_s)).unwrap_or_default(),
        until: rows.last().map(|row| format_time(row.until_unix_s)).unwrap_or_default(),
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
        let chart = history_chart(String::new(), &rows.each_ref(), 20, |_| "t".to_owned());
        assert_eq!(layer(&chart, "peak"), "M0 100V50h2V100zM3 100V100h1V75h1V100z");
        assert_eq!(layer(&chart, "average"), "M0 100V75h2V100zM3 100V100h1V87h1V100z");
        assert_eq!(
            (layer(&chart, "gap"), &*chart.steps[2]),
            ("M2 100V0h1V100z", "t: use not known")
        );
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
        let chart = history_chart(String::new(), &[&quiet, &outage], 20, |_| "t".to_owned());
        assert_eq!(layer(&chart, "outage"), "M1 100V0h1V100z");
        assert_eq!(layer(&chart, "lost"), "M1 100V95h1V100z");
        assert_eq!(layer(&chart, "without"), "M1 100V95h1V100z");
        let expected = "t: use not known, lost calls 4?, went without 97?, no service for 20s";
        assert_eq!(chart.steps[1], expected);
    }

    fn layer<'a>(chart: &'a Chart, class: &str) -> &'a str {
        &chart.layers.iter().find(|(name, _)| *name == class).unwrap().1
    }
}
