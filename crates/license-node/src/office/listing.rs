//! The output of the `list` commands of `license-node`: an aligned text table for people, or a JSON
//! array for scripts (`--json`).

use std::io::Write;

use comfy_table::{CellAlignment, Table, presets};
use serde_json::{Map, Value};

/// A table with column headers. As JSON, each row is an object whose keys are the headers.
pub(crate) struct Listing {
    headers: &'static [&'static str],
    rows: Vec<Vec<Value>>,
}

impl Listing {
    pub(crate) fn new(headers: &'static [&'static str]) -> Self {
        Self { headers, rows: Vec::new() }
    }

    pub(crate) fn add_row<const COUNT: usize>(&mut self, row: [Value; COUNT]) {
        debug_assert_eq!(COUNT, self.headers.len(), "a row must have one cell for each header");
        self.rows.push(row.into());
    }

    pub(crate) fn write(self, as_json: bool, out: &mut impl Write) -> anyhow::Result<()> {
        if as_json {
            let keys = || self.headers.iter().map(ToString::to_string);
            let rows = self.rows.into_iter().map(|row| keys().zip(row).collect::<Map<_, _>>());
            let rows: Vec<Value> = rows.map(Value::Object).collect();
            writeln!(out, "{}", serde_json::to_string_pretty(&rows)?)?;
            return Ok(());
        }
        if self.rows.is_empty() {
            writeln!(out, "none")?;
            return Ok(());
        }
        let mut table = Table::new();
        table.load_style(presets::NOTHING);
        table.set_header(self.headers.iter().map(|header| header.to_uppercase().replace('_', " ")));
        for (index, column) in table.column_iter_mut().enumerate() {
            column.set_padding((0, 2));
            // Numeric columns are right-aligned.
            if self.rows.iter().all(|row| row.get(index).is_some_and(Value::is_number)) {
                column.set_cell_alignment(CellAlignment::Right);
            }
        }
        table.add_rows(self.rows.iter().map(|row| row.iter().map(format_cell)));
        for line in table.to_string().lines() {
            writeln!(out, "{}", line.trim_end())?;
        }
        Ok(())
    }
}

fn format_cell(cell: &Value) -> String {
    match cell {
        Value::Null => "-".to_owned(),
        Value::String(text) => escape_control_chars(text),
        Value::Bool(_) | Value::Number(_) | Value::Array(_) | Value::Object(_) => cell.to_string(),
    }
}

/// Escapes control characters. The text may come from a cluster or a file, and must not control the
/// terminal.
pub(crate) fn escape_control_chars(text: &str) -> String {
    let mut escaped = String::new();
    for character in text.chars() {
        if character.is_control() {
            escaped.extend(character.escape_default());
        } else {
            escaped.push(character);
        }
    }
    escaped
}
