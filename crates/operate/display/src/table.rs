//! Plain-text tables for a terminal, built with `comfy_table`.

use comfy_table::{CellAlignment, ContentArrangement, Table, presets};
pub use leasehold_pages::{Cell, Column};

/// A table that only a terminal shows.
pub fn format_rows<R: Into<Vec<Cell>>>(
    columns: &[Column<'_>],
    rows: impl IntoIterator<Item = R>,
) -> String {
    format_table(&leasehold_pages::Table::new("", columns, rows))
}

/// A page's table for a terminal, with its labels in capitals.
#[must_use]
pub fn format_table(table: &leasehold_pages::Table) -> String {
    render(&lay_out(table))
}

/// Like [`format_rows`], but wraps the text of cells if the table is wider than `width`.
pub fn format_rows_within<R: Into<Vec<Cell>>>(
    width: usize,
    columns: &[Column<'_>],
    rows: impl IntoIterator<Item = R>,
) -> String {
    let mut layout = lay_out(&leasehold_pages::Table::new("", columns, rows));
    layout.set_content_arrangement(ContentArrangement::Dynamic);
    layout.set_width(u16::try_from(width).unwrap_or(u16::MAX));
    render(&layout)
}

/// No lines are ruled. Two spaces separate the columns, which suits both `awk` and people.
fn lay_out(table: &leasehold_pages::Table) -> Table {
    let mut layout = Table::new();
    layout.load_style(presets::NOTHING);
    layout.set_header(table.labels().map(|(label, _)| label.to_uppercase()));
    for (column, (_, is_numeric)) in layout.column_iter_mut().zip(table.labels()) {
        column.set_padding((0, 2));
        if is_numeric {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    layout.add_rows(table.rows.iter().map(|row| row.iter().map(Cell::plain_text)));
    layout
}

/// No line has trailing spaces.
fn render(layout: &Table) -> String {
    layout.to_string().lines().map(|line| line.trim_end().to_owned() + "\n").collect()
}
