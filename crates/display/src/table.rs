//! Tables for a terminal.

use comfy_table::{CellAlignment, Table, presets};

/// Makes a table without ruled lines. Two blanks separate the columns, which suits both `awk` and
/// people.
#[must_use]
pub fn new_table(head: &[&str], right_aligned: &[&str]) -> Table {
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
#[must_use]
pub fn render_table(table: &Table) -> String {
    let text = table.to_string();
    text.lines().map(|line| line.trim_end().to_owned() + "\n").collect()
}
