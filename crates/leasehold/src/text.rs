//! Tables and denial reasons as text for people, for every command.

use comfy_table::{CellAlignment, Table, presets};
use leasehold_proto::v1;

/// Makes a table without ruled lines. Two blanks separate the columns, which suits both `awk` and
/// people.
pub(crate) fn new_table(head: &[&str], right_aligned: &[&str]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    table.set_header(head.iter().copied());
    for (index, name) in head.iter().enumerate() {
        if let Some(column) = table.column_mut(index) {
            column.set_padding((0, 2));
            if right_aligned.contains(name) {
                column.set_cell_alignment(CellAlignment::Right);
            }
        }
    }
    table
}

/// Returns the table as text. No line ends with blanks.
pub(crate) fn render_table(table: &Table) -> String {
    let text = table.to_string();
    text.lines().map(|line| line.trim_end().to_owned() + "\n").collect()
}

/// Returns a reason's name without the API's prefix, such as `EXHAUSTED`.
pub(crate) fn reason_name(reason: v1::Reason) -> String {
    reason.as_str_name().trim_start_matches("REASON_").to_owned()
}
