//! A heat map of network paths, as an HTML table: sources in rows, and targets in columns.

use askama::Template;

use super::Tone;

#[derive(Debug, Template)]
#[template(path = "matrix.html")]
pub struct Matrix {
    pub caption: String,
    pub columns: Vec<MatrixHeader>,
    pub rows: Vec<MatrixRow>,
}

#[derive(Debug)]
pub struct MatrixHeader {
    pub name: String,
    /// A second line, such as a node's site.
    pub detail: String,
}

#[derive(Debug)]
pub struct MatrixRow {
    pub header: MatrixHeader,
    /// One for each column. `None` if no such path was checked.
    pub cells: Vec<Option<MatrixCell>>,
    /// Why the row has no results. It is shown instead of the cells.
    pub gap: Option<&'static str>,
}

#[derive(Debug)]
pub struct MatrixCell {
    pub text: String,
    pub tone: Tone,
    /// Selects the shade of a cell without a problem.
    pub round_trip_us: u64,
    pub href: String,
    pub is_selected: bool,
}

/// The shades of working paths: the round trip in microseconds at which each begins, its CSS class,
/// and its text in the legend. They stand for a data center, a region, a continent and the world.
const SHADES: [(u64, &str, &str); 4] = [
    (0, "rtt1", "below 2 ms"),
    (2_000, "rtt2", "2 to 20 ms"),
    (20_000, "rtt3", "20 to 100 ms"),
    (100_000, "rtt4", "100 ms or more"),
];

impl MatrixCell {
    fn class(&self) -> &'static str {
        if self.tone >= Tone::Warn {
            return self.tone.class();
        }
        let shade = SHADES.iter().rfind(|(from_us, ..)| self.round_trip_us >= *from_us);
        shade.map_or("", |(_, class, _)| class)
    }
}
