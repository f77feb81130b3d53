//! Charts over time, drawn as SVG by the template `chart.html`. They are complete without script.
//! `chart.js` adds the values at the pointer, zooming, and the browser's time zone.
//!
//! Paths are in plot coordinates, which the browser stretches: each *step* of time has width 1, and
//! y grows downwards from 0 at the top. Labels are placed in percent, so they keep their shape.

use std::fmt::Write;

use askama::Template;

/// Finer than the pixels of any chart.
const PLOT_HEIGHT: u64 = 400;
const SPARKLINE_HEIGHT: u64 = 100;
/// More labels would touch each other. A narrow chart shows every second one.
pub const MAX_TICKS: usize = 8;

#[derive(Debug, Template)]
#[template(path = "chart.html")]
pub struct Chart {
    pub title: String,
    /// The main numbers in words, also for screen readers.
    pub summary: String,
    pub scale: Scale,
    pub axis: TimeAxis,
    /// From back to front.
    pub layers: Vec<Layer>,
    /// What the pointer shows: a name, and a text for each step. An empty text is left out.
    pub readings: Vec<(&'static str, Vec<String>)>,
    pub marks: Vec<Mark>,
    /// The page that shows a part of this time, given in the fields `from` and `until`.
    pub zoom_url: Option<String>,
}

/// A y axis from 0 to a round number.
#[derive(Clone, Copy, Debug)]
pub struct Scale {
    top: u64,
    interval: u64,
}

#[derive(Debug)]
pub struct TimeAxis {
    pub steps: usize,
    pub kind: AxisKind,
    /// Labels, and their positions in steps.
    pub ticks: Vec<(f64, String)>,
    /// The time zone of the labels.
    pub zone: String,
}

#[derive(Debug)]
pub enum AxisKind {
    /// Steps of equal length. The script labels them again in the browser's time zone.
    Clock { from_unix_s: i64, step_s: i64, tick_s: i64 },
    /// Days of the customer's calendar, from a day such as `2026-12-01` on.
    Days { first: String },
}

/// A path, with its entry in the legend. Both are left out if the path is empty.
#[derive(Debug)]
pub struct Layer {
    pub class: &'static str,
    pub meaning: &'static str,
    pub path: String,
}

/// Events in one step.
#[derive(Debug)]
pub struct Mark {
    /// In steps.
    pub position: f64,
    pub text: String,
}

impl Chart {
    fn percent(&self, position: &f64) -> String {
        format!("{:.2}%", position * 100.0 / self.axis.steps.max(1) as f64)
    }

    fn view_box(&self) -> String {
        format!("0 0 {} {PLOT_HEIGHT}", self.axis.steps.max(1))
    }

    /// Such as `Peak|4|7;Average|2.5|3.0`.
    fn packed_readings(&self) -> String {
        let packed = self
            .readings
            .iter()
            .map(|(name, texts)| format!("{name}|{}", texts.join("|").trim_end_matches('|')));
        packed.collect::<Vec<_>>().join(";")
    }
}

impl Scale {
    /// Has up to six intervals of 1, 2 or 5 times a power of ten, and room above `highest`.
    pub fn up_to(highest: u64) -> Self {
        let powers = std::iter::successors(Some(1_u64), |power| power.checked_mul(10));
        let interval = powers
            .flat_map(|power| [1, 2, 5].map(|factor| power.saturating_mul(factor)))
            .find(|interval| highest / interval < 6)
            .unwrap_or(u64::MAX);
        Self { top: (highest / interval + 1).saturating_mul(interval), interval }
    }

    /// The same scale, for values in tenths.
    pub fn in_tenths(self) -> Self {
        Self { top: self.top.saturating_mul(10), interval: self.interval.saturating_mul(10) }
    }

    /// A filled outline. In all paths, `None` leaves a step empty.
    pub fn area(self, values: impl Iterator<Item = Option<u64>>) -> String {
        stepped_path(values.map(|value| Some(self.y(value?))), Some(PLOT_HEIGHT))
    }

    /// Leaves out values above the scale.
    pub fn line(self, values: impl Iterator<Item = Option<u64>>) -> String {
        let values = values.map(|value| value.filter(|value| *value <= self.top));
        stepped_path(values.map(|value| Some(self.y(value?))), None)
    }

    pub fn bars(self, values: impl Iterator<Item = Option<u64>>) -> String {
        let bars = values.enumerate().filter_map(|(x, value)| {
            let y = self.y(value.filter(|value| *value > 0)?);
            Some(format!("M{x}.15 {y}h.7V{PLOT_HEIGHT}h-.7z"))
        });
        bars.collect()
    }

    fn y(self, value: u64) -> u64 {
        y_coordinate(value, self.top, PLOT_HEIGHT)
    }

    /// The position and the label of each grid line.
    fn grid(&self) -> Vec<(String, String)> {
        let lines = (0..=self.top / self.interval).map(|index| index * self.interval);
        let percent = |value| self.y(value) as f64 * 100.0 / PLOT_HEIGHT as f64;
        lines.map(|value| (format!("{}%", percent(value)), format_compact(value))).collect()
    }
}

impl TimeAxis {
    /// `days` are consecutive dates such as `2026-12-01`.
    pub fn of_days(days: &[String], zone: &str) -> Self {
        let labeled = days.iter().enumerate().step_by(days.len().div_ceil(MAX_TICKS).max(1));
        let ticks = labeled.filter_map(|(x, day)| Some((x as f64 + 0.5, format_day(day)?)));
        Self {
            steps: days.len(),
            kind: AxisKind::Days { first: days.first().cloned().unwrap_or_default() },
            ticks: ticks.collect(),
            zone: zone.to_owned(),
        }
    }
}

impl Layer {
    pub fn new(class: &'static str, meaning: &'static str, path: String) -> Self {
        Self { class, meaning, path }
    }
}

/// Fills the whole height of the chosen steps.
pub fn shade_path(is_shaded: impl Iterator<Item = bool>) -> String {
    stepped_path(is_shaded.map(|is_shaded| is_shaded.then_some(0)), Some(PLOT_HEIGHT))
}

/// Fills the whole height between two positions, which are in steps.
pub fn band_path(from: f64, until: f64) -> String {
    format!("M{from:.2} 0H{until:.2}V{PLOT_HEIGHT}H{from:.2}z")
}

/// A line over the chosen steps. `row` counts such lines from the top of the plot.
pub fn strip_path(row: u64, is_marked: impl Iterator<Item = bool>) -> String {
    stepped_path(is_marked.map(|is_marked| is_marked.then_some(8 + 14 * row)), None)
}

/// The path of a small chart in a table. A zero has a thin line, so that it differs from a gap.
pub fn sparkline_path(values: impl Iterator<Item = Option<u64>>, top: u64) -> String {
    let y = |value| y_coordinate(value, top.max(1), SPARKLINE_HEIGHT).min(SPARKLINE_HEIGHT - 5);
    stepped_path(values.map(|value| value.map(y)), Some(SPARKLINE_HEIGHT))
}

/// The distance of a value from the top. Its height is rounded up, so any use is visible.
fn y_coordinate(value: u64, top: u64, height: u64) -> u64 {
    height - value.saturating_mul(height).div_ceil(top).min(height)
}

/// A staircase through y coordinates. With a `bottom`, it is closed there: `[50, 50, None, 75]`
/// and 100 give `M0 100V50h2V100z` and then `M3 100V75h1V100z`.
fn stepped_path(tops: impl Iterator<Item = Option<u64>>, bottom: Option<u64>) -> String {
    let tops: Vec<Option<u64>> = tops.chain([None]).collect();
    let mut path = String::new();
    let mut x = 0;
    let mut is_open = false;
    for run in tops.chunk_by(|top, next| top == next) {
        let width = run.len();
        // Writing to a string does not fail.
        let _ = match (run[0], is_open, bottom) {
            (Some(y), false, Some(bottom)) => write!(path, "M{x} {bottom}V{y}h{width}"),
            (Some(y), false, None) => write!(path, "M{x} {y}h{width}"),
            (Some(y), true, _) => write!(path, "V{y}h{width}"),
            (None, true, Some(bottom)) => write!(path, "V{bottom}z"),
            // Chromium blurs a stretched path that has only one segment.
            (None, true, None) => write!(path, "h0"),
            (None, false, _) => Ok(()),
        };
        x += width;
        is_open = run[0].is_some();
    }
    path
}

/// A round number, such as `500`, `1.5k` or `20M`.
fn format_compact(number: u64) -> String {
    let units = [(1e12, "T"), (1e9, "G"), (1e6, "M"), (1e3, "k")];
    let number = number as f64;
    let (size, unit) = units.into_iter().find(|(size, _)| number >= *size).unwrap_or((1.0, ""));
    format!("{}{unit}", number / size)
}

/// Turns `2026-12-01` into `Dec 1`.
fn format_day(date: &str) -> Option<String> {
    let mut numbers = date.rsplit('-').filter_map(|part| part.parse::<usize>().ok());
    let day = numbers.next()?;
    let mut months = "Jan Feb Mar Apr May Jun Jul Aug Sep Oct Nov Dec".split(' ');
    Some(format!("{} {day}", months.nth(numbers.next()?.checked_sub(1)?)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scale_has_round_labels_and_room_above_the_highest_value() {
        for (highest, expected) in
            [(0, "0 1"), (6, "0 2 4 6 8"), (137, "0 50 100 150"), (1_400, "0 500 1k 1.5k")]
        {
            let labels = Scale::up_to(highest).grid().into_iter().map(|(_, label)| label);
            assert_eq!(labels.collect::<Vec<_>>().join(" "), expected);
        }
        assert_eq!(Scale::up_to(u64::MAX).grid().len(), 4);
    }

    #[test]
    fn a_step_without_a_value_is_a_gap_and_a_zero_is_not() {
        let values = || [Some(4), Some(4), None, Some(0), Some(2)].into_iter();
        let scale = Scale::up_to(6);
        assert_eq!(scale.area(values()), "M0 400V200h2V400zM3 400V400h1V300h1V400z");
        assert_eq!(scale.line(values()), "M0 200h2h0M3 400h1V300h1h0");
    }
}
