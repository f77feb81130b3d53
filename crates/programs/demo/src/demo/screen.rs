//! The demo's live terminal display. Messages (*notes*) scroll, and below them a table of sites and
//! features is redrawn in place. If the output is not a terminal, a plain line is printed every few
//! seconds instead of the table.
//!
//! A *unit* is one concurrent license, which an engine (a client) uses for a phone call. The
//! numbers of units come from the ledger, the replicated record of which node holds them. A unit is
//! in the *reserve* (no node has it), *allocated* to a node (`lent` in fields and columns), or
//! *frozen*: its node's lease has ended, and engines might still use it.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use leasehold_display::Column::{self, MinorNumber, MinorText, Number, Text};
use leasehold_display::{Cell, format_rows};
use leasehold_wire::v1;

/// Writes to standard output, or to standard error if standard output is for the result.
pub struct Screen {
    out: Box<dyn Write + Send>,
    is_terminal: bool,
    shows_details: bool,
    /// How many lines of the terminal the table takes. The next output replaces them.
    lines_drawn: usize,
    /// If the output is not a terminal: the time of the next plain line, counted like
    /// [`Frame::elapsed`].
    next_line_at: Duration,
}

/// The state of the demo at one moment. `running`, `ended`, `denied` and `lost` count phone calls.
#[derive(Debug)]
pub struct Frame<'a> {
    pub elapsed: Duration,
    pub running: usize,
    pub ended: u64,
    pub denied: u64,
    /// Calls whose license expired before they ended.
    pub lost: u64,
    pub sites: Vec<SiteRow>,
    /// The units that the customer has bought, by feature, without the backup units for outages.
    pub entitled: &'a BTreeMap<String, u64>,
    /// Units that engines use, by feature. This comes from the engines' own records.
    pub in_use: &'a BTreeMap<String, u64>,
    pub denied_by_feature: &'a BTreeMap<String, u64>,
    /// The status from the node with the newest data, if a node answers.
    pub status: Option<&'a v1::StatusResponse>,
}

/// A site with its engines and its node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SiteRow {
    pub site: String,
    pub node: String,
    pub role: Role,
    /// Phone calls of the site's engines, whichever node granted their licenses.
    pub calls: usize,
    /// Checkouts at the site's node, by any engine. `None` if the node does not answer.
    pub checkouts: Option<u64>,
    /// Units that the ledger has allocated to the node.
    pub lent: u64,
    /// How many of the units in `lent` are in checkouts. `None` if the node does not answer.
    pub in_use: Option<u64>,
    /// Units that are frozen under ended leases of the node.
    pub frozen: u64,
}

/// The state of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Leader,
    Follower,
    /// The node runs, but knows no leader or has no lease.
    NotReady,
    /// The node runs, but does not answer.
    Silent,
    Down,
}

/// The time between two plain lines. It is short enough to show that the demo runs, and long enough
/// for the log of a build server.
const PLAIN_LINE_INTERVAL: Duration = Duration::from_secs(5);

impl Screen {
    /// Writes to standard output.
    #[must_use]
    pub fn on_stdout() -> Self {
        let stdout = io::stdout();
        let is_terminal = stdout.is_terminal() && can_redraw();
        Self::new(Box::new(stdout), is_terminal)
    }

    /// Writes plain lines to standard error.
    #[must_use]
    pub fn on_stderr() -> Self {
        Self::new(Box::new(io::stderr()), false)
    }

    fn new(out: Box<dyn Write + Send>, is_terminal: bool) -> Self {
        Self {
            out,
            is_terminal,
            shows_details: false,
            lines_drawn: 0,
            next_line_at: Duration::ZERO,
        }
    }

    /// With details, the screen has every event, the ledger's columns and all measurements.
    #[must_use]
    pub fn with_details(self, shows_details: bool) -> Self {
        Self { shows_details, ..self }
    }

    pub(super) fn shows_details(&self) -> bool {
        self.shows_details
    }

    /// Prints a note that stays. The table is redrawn below it.
    ///
    /// # Errors
    /// If the output can't be written.
    pub fn note(&mut self, text: &str) -> io::Result<()> {
        self.clear()?;
        writeln!(self.out, "{text}")?;
        self.out.flush()
    }

    /// Shows `frame` in place of the frame before.
    ///
    /// # Errors
    /// If the output can't be written.
    pub fn draw(&mut self, frame: &Frame<'_>) -> io::Result<()> {
        if !self.is_terminal {
            if frame.elapsed < self.next_line_at || frame.running == 0 {
                return Ok(());
            }
            self.next_line_at = frame.elapsed + PLAIN_LINE_INTERVAL;
            return self.note(&format!("{}; {}", headline(frame), sites_in_a_line(frame)));
        }
        let tables = [sites_table(frame), pools_table(frame)]
            .map(|columns| table(columns, self.shows_details));
        let text = format!("{}\n\n{}", headline(frame), tables.join("\n"));
        self.clear()?;
        self.lines_drawn = text.lines().count();
        self.out.write_all(text.as_bytes())?;
        self.out.flush()
    }

    fn clear(&mut self) -> io::Result<()> {
        let lines = std::mem::take(&mut self.lines_drawn);
        if lines > 0 {
            // Moves up to the first line of the table and deletes everything from there.
            write!(self.out, "\x1b[{lines}F\x1b[J")?;
        }
        Ok(())
    }
}

/// Whether the table can be redrawn. A terminal that is too narrow would wrap the table's lines,
/// and the demo would not know how many lines to delete.
fn can_redraw() -> bool {
    let is_dumb = std::env::var_os("TERM").is_none_or(|term| term == "dumb");
    let columns = rustix::termios::tcgetwinsize(io::stdout()).map_or(0, |size| size.ws_col);
    // Some terminals report 0 columns. They are seldom narrow.
    !is_dumb && (columns == 0 || columns >= MIN_TERMINAL_COLUMNS)
}

/// The table's width.
const MIN_TERMINAL_COLUMNS: u16 = 90;

fn headline(frame: &Frame<'_>) -> String {
    let Frame { elapsed, running, ended, denied, lost, .. } = frame;
    format!(
        "{:>4} s  {running:>4} calls run, {ended} ended, {denied} denied, {lost} lost",
        elapsed.as_secs()
    )
}

/// Names the leader and all nodes with a problem.
fn sites_in_a_line(frame: &Frame<'_>) -> String {
    let noteworthy = frame.sites.iter().filter(|row| row.role != Role::Follower);
    let descriptions = noteworthy.map(|row| format!("{} {}", row.node, row.role));
    descriptions.collect::<Vec<_>>().join(", ")
}

/// A column and its cells. Minor columns are details.
type FilledColumn = (Column<'static>, Vec<String>);

fn table(mut columns: Vec<FilledColumn>, shows_details: bool) -> String {
    columns.retain(|(column, _)| shows_details || !matches!(column, MinorText(_) | MinorNumber(_)));
    let (columns, cells): (Vec<_>, Vec<_>) = columns.into_iter().unzip();
    let row = |row: usize| Vec::from_iter(cells.iter().map(|cells| Cell::from(&cells[row])));
    format_rows(&columns, (0..cells.first().map_or(0, Vec::len)).map(row))
}

fn sites_table(frame: &Frame<'_>) -> Vec<FilledColumn> {
    let column = |cell: fn(&SiteRow) -> String| frame.sites.iter().map(cell).collect();
    vec![
        (Text("Site"), column(|row| row.site.clone())),
        (Text("Node"), column(|row| row.node.clone())),
        (Text("State"), column(|row| row.role.to_string())),
        (Number("Site's calls"), column(|row| row.calls.to_string())),
        (Number("Served here"), column(|row| or_dash(row.checkouts))),
        (MinorNumber("Units held"), column(|row| row.lent.to_string())),
        (MinorNumber("In use"), column(|row| or_dash(row.in_use))),
        (MinorNumber("Frozen"), column(|row| row.frozen.to_string())),
    ]
}

fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or("-".to_owned(), |value| value.to_string())
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Role::Leader => "leader",
            Role::Follower => "up",
            Role::NotReady => "not ready",
            Role::Silent => "no answer",
            Role::Down => "DOWN",
        })
    }
}

/// The units of one feature, as the ledger counts them.
#[derive(Default)]
struct LedgerFeatureTotals {
    allocated: u64,
    reserve: i64,
    frozen: u64,
    backup_in_use: u64,
}

/// Returns a table with one row per feature. A feature may be in several license sets (bundles of
/// licenses). The status has one *pool* for each of them, and the row adds these pools up.
fn pools_table(frame: &Frame<'_>) -> Vec<FilledColumn> {
    let mut totals_by_feature: BTreeMap<&str, LedgerFeatureTotals> = BTreeMap::new();
    for pool in frame.status.iter().flat_map(|status| &status.pools) {
        let totals = totals_by_feature.entry(&pool.feature).or_default();
        totals.allocated += pool.lent;
        totals.reserve += pool.reserve;
        totals.frozen += pool.frozen;
        totals.backup_in_use += if pool.kind() == v1::SetKind::Backup { pool.in_use } else { 0 };
    }
    let features = || frame.entitled.keys();
    let count = |map: &BTreeMap<String, u64>, feature: &str| map.get(feature).copied().unwrap_or(0);
    let counts = |map| features().map(|feature| count(map, feature).to_string()).collect();
    let ledger = |cell: fn(&LedgerFeatureTotals) -> String| {
        features()
            .map(|feature| or_dash(totals_by_feature.get(feature.as_str()).map(cell)))
            .collect()
    };
    let bars = frame
        .entitled
        .iter()
        .map(|(feature, units)| usage_bar(count(frame.in_use, feature), *units));
    vec![
        (Text("Feature"), features().cloned().collect()),
        (Number("Entitled"), counts(frame.entitled)),
        (Number("In use"), counts(frame.in_use)),
        (Number("Backup"), ledger(|totals| totals.backup_in_use.to_string())),
        (MinorNumber("Held"), ledger(|totals| totals.allocated.to_string())),
        (MinorNumber("Reserve"), ledger(|totals| totals.reserve.to_string())),
        (Number("Frozen"), ledger(|totals| totals.frozen.to_string())),
        (Number("Denied"), counts(frame.denied_by_feature)),
        (Text(""), bars.collect()),
    ]
}

const BAR_CELLS: u64 = 20;

/// Returns a bar such as `#####...............`. It rounds up, so any use fills a cell.
fn usage_bar(used: u64, entitled: u64) -> String {
    let filled = (used * BAR_CELLS).div_ceil(entitled.max(1)).min(BAR_CELLS);
    (0..BAR_CELLS).map(|cell| if cell < filled { '#' } else { '.' }).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use super::*;

    /// Keeps the output of a [`Screen`].
    #[derive(Clone, Default)]
    struct CapturedScreen(Arc<Mutex<Vec<u8>>>);

    impl Write for CapturedScreen {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    /// Draws a frame at 0 s and another one at 1 s. Returns the output.
    fn draw_twice(is_terminal: bool) -> String {
        let output = CapturedScreen::default();
        let mut screen = Screen::new(Box::new(output.clone()), is_terminal);
        let entitled = BTreeMap::from([("cpa".to_owned(), 10)]);
        let in_use = BTreeMap::from([("cpa".to_owned(), 5)]);
        for seconds in [0, 1] {
            let frame = Frame {
                elapsed: Duration::from_secs(seconds),
                running: 5,
                ended: 7,
                denied: 0,
                lost: 0,
                sites: vec![SiteRow {
                    site: "east".to_owned(),
                    node: "east-1".to_owned(),
                    role: Role::Down,
                    calls: 5,
                    checkouts: None,
                    lent: 9,
                    in_use: None,
                    frozen: 0,
                }],
                entitled: &entitled,
                in_use: &in_use,
                denied_by_feature: &BTreeMap::new(),
                status: None,
            };
            screen.draw(&frame).unwrap();
        }
        let bytes = output.0.lock().unwrap().clone();
        String::from_utf8(bytes).unwrap()
    }

    #[test]
    fn on_a_terminal_each_frame_replaces_the_one_before() {
        let output = draw_twice(true);
        assert!(output.contains("\x1b[7F\x1b[J"), "{output:?}");
        assert!(output.contains("##########.........."), "{output}");
        assert!(output.contains("DOWN"), "{output}");
    }

    #[test]
    fn without_a_terminal_the_screen_prints_a_plain_line_every_few_seconds() {
        assert_eq!(
            draw_twice(false),
            "   0 s     5 calls run, 7 ended, 0 denied, 0 lost; east-1 DOWN\n"
        );
    }
}
