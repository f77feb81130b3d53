//! The tables that the benchmarks print, with their limits.

#![allow(clippy::print_stdout)] // Figures for people.

/// A table of `docs/internals/results/bench.txt`: a row for each cost, and a column for each size.
pub(crate) struct CostTable {
    /// The prefix of each printed line, by which `scripts/measure/bench` finds the table.
    name: &'static str,
    header: String,
    rows: Vec<CostRow>,
}

struct CostRow {
    label: &'static str,
    /// One value for each size, from the smallest to the largest.
    values: Vec<f64>,
    limit: Option<f64>,
}

impl CostTable {
    pub(crate) fn new(name: &'static str, header: String) -> Self {
        Self { name, header, rows: Vec::new() }
    }

    /// Appends a value to the row with this label. The first value creates the row.
    pub(crate) fn add(&mut self, label: &'static str, limit: Option<f64>, value: f64) {
        match self.rows.iter_mut().find(|row| row.label == label) {
            Some(row) => row.values.push(value),
            None => self.rows.push(CostRow { label, values: vec![value], limit }),
        }
    }

    /// Prints the table. Fails if a cost at the largest size is above its limit.
    pub(crate) fn print_and_check(self) {
        let print = |line: String| println!("{}: {line}", self.name);
        print(format!("{} | limit |", self.header));
        print(format!("|---|{}---:|", "---:|".repeat(self.header.matches('|').count() - 1)));
        let mut over_limit = Vec::new();
        for CostRow { label, values, limit } in &self.rows {
            let cells: String = values.iter().map(|value| format!(" {value:.2} |")).collect();
            let limit_cell = limit.map_or(String::new(), |limit| limit.to_string());
            print(format!("| {label} |{cells} {limit_cell} |"));
            if limit.is_some() && values.last() > limit.as_ref() {
                over_limit.push(*label);
            }
        }
        assert!(over_limit.is_empty(), "above their limits: {over_limit:?}");
    }
}

/// The size of a value in the log and in snapshots.
pub(crate) fn kilobytes(value: &impl serde::Serialize) -> f64 {
    rmp_serde::to_vec_named(value).unwrap().len() as f64 / 1_000.0
}
