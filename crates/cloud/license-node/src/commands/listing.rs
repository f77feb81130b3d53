//! The output of the `list` commands of `license-node`: an aligned text table for people, or a JSON
//! array for scripts (`--json`). Rows are written as they come, so a list may be of any length.

use std::io::{BufWriter, Write};

use clap::Args;
use leasehold_office::text::escape_unprintable;
use serde_json::Value;
use unicode_width::UnicodeWidthStr as _;

#[derive(Args)]
pub(crate) struct ListOptions {
    /// Prints JSON, for scripts.
    #[arg(long)]
    pub(super) json: bool,
}

/// A table is aligned in blocks of this many rows. A later block may widen a column.
const BLOCK_ROWS: usize = 10_000;
const BUFFER_BYTES: usize = 64 * 1_024;

/// A table with column headers. As JSON, each row is an object whose keys are the headers.
pub(super) struct Listing<'a> {
    out: BufWriter<&'a mut dyn Write>,
    columns: Vec<Column>,
    is_json: bool,
    is_empty: bool,
    block: Vec<Vec<String>>,
}

struct Column {
    header: &'static str,
    width: usize,
    /// Numeric columns are right-aligned.
    is_numeric: bool,
}

impl<'a> Listing<'a> {
    pub(super) fn new(headers: &[&'static str], is_json: bool, out: &'a mut dyn Write) -> Self {
        let column =
            |header: &&'static str| Column { header, width: header.len(), is_numeric: true };
        let titles = headers.iter().map(|header| header.to_uppercase().replace('_', " "));
        Self {
            out: BufWriter::with_capacity(BUFFER_BYTES, out),
            columns: headers.iter().map(column).collect(),
            is_json,
            is_empty: true,
            block: vec![titles.collect()],
        }
    }

    /// Adds a row, which has one cell for each header.
    pub(super) fn add_row(&mut self, row: impl IntoIterator<Item = Value>) -> anyhow::Result<()> {
        let is_first = std::mem::replace(&mut self.is_empty, false);
        let cells = self.columns.iter_mut().zip(row);
        if self.is_json {
            let mut separator = if is_first { "[\n  {" } else { ",\n  {" };
            for (column, cell) in cells {
                for text in [separator, "\n    \"", column.header, "\": "] {
                    self.out.write_all(text.as_bytes())?;
                }
                serde_json::to_writer(&mut self.out, &cell).map_err(std::io::Error::from)?;
                separator = ",";
            }
            return Ok(self.out.write_all(b"\n  }")?);
        }
        let texts = cells.map(|(column, cell)| {
            column.is_numeric &= cell.is_number();
            let text = format_cell(cell);
            column.width = column.width.max(width(&text));
            text
        });
        self.block.push(texts.collect());
        if self.block.len() > BLOCK_ROWS {
            self.write_block()?;
        }
        Ok(())
    }

    pub(super) fn finish(mut self) -> anyhow::Result<()> {
        match (self.is_json, self.is_empty) {
            (true, true) => writeln!(self.out, "[]")?,
            (true, false) => writeln!(self.out, "\n]")?,
            (false, true) => writeln!(self.out, "none")?,
            (false, false) => self.write_block()?,
        }
        Ok(self.out.flush()?)
    }

    fn write_block(&mut self) -> anyhow::Result<()> {
        let spaces = " ".repeat(self.columns.iter().map(|column| column.width).max().unwrap_or(0));
        let mut line = String::new();
        for row in self.block.drain(..) {
            line.clear();
            for (column, text) in self.columns.iter().zip(&row) {
                let padding = &spaces[..column.width - width(text)];
                line.extend(if column.is_numeric {
                    [padding, text, "  "]
                } else {
                    [text, padding, "  "]
                });
            }
            writeln!(self.out, "{}", line.trim_end())?;
        }
        Ok(())
    }
}

fn width(text: &str) -> usize {
    if text.is_ascii() { text.len() } else { text.width() }
}

fn format_cell(cell: Value) -> String {
    match cell {
        Value::Null => "-".to_owned(),
        Value::String(text) if text.bytes().all(|byte| byte.is_ascii_graphic()) => text,
        Value::String(text) => escape_unprintable(&text),
        Value::Bool(_) | Value::Number(_) | Value::Array(_) | Value::Object(_) => cell.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_aligned_as_a_terminal_shows_them() {
        let mut out = Vec::new();
        let mut listing = Listing::new(&["name", "left_days"], false, &mut out);
        for name in ["銀行名", "Mu\u{308}ller", "a\tb"] {
            listing.add_row([name.into(), 7.into()]).unwrap();
        }
        listing.finish().unwrap();
        let expected =
            "NAME    LEFT DAYS\n銀行名          7\nMu\u{308}ller          7\na\\tb            7\n";
        assert_eq!(String::from_utf8(out).unwrap(), expected);
    }
}
