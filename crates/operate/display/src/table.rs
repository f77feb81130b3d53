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
    render_table(&lay_out(table))
}

/// Like [`format_rows`], but wraps the text of cells if the table is wider than `width`.
pub fn format_rows_within<R: Into<Vec<Cell>>>(
    width: usize,
    columns: &[Column<'_>],
    rows: impl IntoIterator<Item = R>,
) -> String {
    render_table_within(lay_out(&leasehold_pages::Table::new("", columns, rows)), width)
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

/// Makes a table without ruled lines. Two spaces separate the columns, which suits both `awk` and
/// people. `right_aligned` lists the headers of the columns that are aligned to the right.
#[must_use]
pub fn new_table(headers: &[&str], right_aligned: &[&str]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    table.set_header(headers.iter().copied());
    for (index, name) in headers.iter().enumerate() {
        if let Some(column) = table.column_mut(index) {
            column.set_padding((0, 2));
            if right_aligned.contains(name) {
                column.set_cell_alignment(CellAlignment::Right);
            }
        }
    }
    table
}

/// Like [`new_table`], with its rows. If any row has a tenant, the table gets `TENANT` as its last
/// column, so that the others keep their positions.
pub fn new_tenant_table<'a, const COLUMNS: usize>(
    headers: [&str; COLUMNS],
    right_aligned: &[&str],
    rows: impl Iterator<Item = ([String; COLUMNS], Option<&'a str>)>,
) -> Table {
    let rows: Vec<_> = rows.collect();
    let has_tenants = rows.iter().any(|(_, tenant)| tenant.is_some());
    let headers: Vec<&str> = headers.into_iter().chain(has_tenants.then_some("TENANT")).collect();
    let mut table = new_table(&headers, right_aligned);
    for (cells, tenant) in rows {
        let tenant = has_tenants.then(|| tenant.unwrap_or("-").to_owned());
        table.add_row(cells.into_iter().chain(tenant));
    }
    table
}

/// Returns the table as text. No line has trailing spaces.
#[must_use]
pub fn render_table(table: &Table) -> String {
    let text = table.to_string();
    text.lines().map(|line| line.trim_end().to_owned() + "\n").collect()
}

/// Like [`render_table`], but wraps the text of cells if the table is wider than `width`.
#[must_use]
pub fn render_table_within(mut table: Table, width: usize) -> String {
    table.set_content_arrangement(ContentArrangement::Dynamic);
    table.set_width(u16::try_from(width).unwrap_or(u16::MAX));
    render_table(&table)
}
