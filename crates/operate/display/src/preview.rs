//! The tables of a preview, for `--dry-run` and the dashboard's confirmation.

use leasehold_pages::Column::{MinorText, Number, Text};
use leasehold_pages::{Cell, Table, Tone};
use leasehold_wire::v1;

/// Those that have rows.
pub fn preview_tables(preview: &v1::Preview) -> impl Iterator<Item = Table> {
    let capacities = preview.capacities.iter().map(|row| {
        let tone = if row.after < row.before { Tone::Warn } else { Tone::Plain };
        let after = Cell::from(row.after).with_tone(tone);
        [(&row.site).into(), (&row.feature).into(), row.before.into(), after]
    });
    let differences = preview.differences.iter().map(|row| {
        [&row.subject, &row.property, &row.before, &row.after].map(|text| crate::or_dash(text))
    });
    let units = [Text("Site"), Text("Feature"), Number("Units now"), Number("Afterwards")];
    let states = [Text("Of"), Text("What"), MinorText("Now"), Text("Afterwards")];
    let tables = [
        Table::new("capacities", &units, capacities),
        Table::new("differences", &states, differences),
    ];
    tables.into_iter().filter(|table| !table.rows.is_empty())
}

#[must_use]
pub fn describe_omitted_rows(preview: &v1::Preview) -> Option<String> {
    (preview.omitted > 0).then(|| format!("{} more rows are omitted.", preview.omitted))
}
