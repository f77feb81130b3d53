//! Column charts as SVG path data, which the template `parts.html` puts into an `<svg>`.
//!
//! A column is one *step* on the x axis. As in all SVG, y grows downwards: 0 is the top of the plot.

use std::fmt::Write;

/// The height of the plot in SVG coordinates. Each step has width 1. The browser scales both axes.
const PLOT_HEIGHT: u64 = 100;
/// The top of a thin mark at the bottom of the plot.
pub const THIN_MARK_Y: u64 = PLOT_HEIGHT - 5;

#[derive(Debug)]
pub struct Chart {
    pub title: String,
    /// Tells the users of screen readers where the numbers are.
    pub alternative: &'static str,
    /// The label at the top of the plot.
    pub top: String,
    /// The CSS class and the path of each layer, from back to front.
    pub layers: Vec<(&'static str, String)>,
    /// CSS classes and their meanings.
    pub legend: &'static [(&'static str, &'static str)],
    /// The number of licensed units, and the y coordinate of the line that marks this limit.
    pub entitled: Option<(u64, u64)>,
    /// The tooltip of each step.
    pub steps: Vec<String>,
    pub from: String,
    pub until: String,
}

/// The distance of a value from the top. The height is rounded up, so any use is visible.
pub fn y_coordinate(value: u64, top: u64) -> u64 {
    PLOT_HEIGHT - value.saturating_mul(PLOT_HEIGHT).div_ceil(top).min(PLOT_HEIGHT)
}

/// A filled path with one column for each step, from the bottom up to its y coordinate. `None`
/// leaves a step empty.
///
/// Adjacent columns share one outline, and equal neighbors share one top edge. For example,
/// `[50, 50, None, 75]` gives `M0 100V50h2V100z` and then `M3 100V75h1V100z`.
pub fn columns_path(column_tops: impl Iterator<Item = Option<u64>>) -> String {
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
