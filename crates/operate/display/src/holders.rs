//! The table of the engine processes that hold license units, for `leasehold who` and the dashboard.

use leasehold_pages::Column::{MinorNumber, MinorText, Number, Text};
pub use leasehold_pages::Table;
use leasehold_pages::{Cell, build_url};
use leasehold_wire::v1;

use crate::{CellFormats, format_engine_instance, format_rough_duration, format_with_more};

/// One row for each process and node. `age_ms` turns a Unix time in milliseconds into the time since then.
pub fn processes_table(
    holders: &[v1::Holder],
    formats: &impl CellFormats,
    age_ms: impl Fn(i64) -> u64,
) -> Table {
    let columns = [
        Text("Client"),
        Text("Address"),
        MinorText("SDK"),
        MinorText("Process"),
        Text("Feature"),
        MinorText("Site"),
        MinorText("Node"),
        Number("Units"),
        MinorNumber("Checkouts"),
        MinorNumber("Oldest call"),
    ];
    let rows = holders.iter().map(|holder| {
        let age_ms = (holder.since_unix_ms > 0).then(|| age_ms(holder.since_unix_ms));
        [
            or_dash(&holder.client),
            or_dash(&holder.address),
            or_dash(&holder.sdk_version),
            or_dash(&format_engine_instance(&holder.engine_instance)),
            name_cell("/feature", &holder.feature, holder.more_features),
            (&holder.site).into(),
            formats.node(holder.node_id),
            holder.units.into(),
            // A checkout of several features would count more than once.
            (holder.more_features == 0).then_some(holder.checkouts).into(),
            age_ms.map(format_rough_duration).into(),
        ]
    });
    let tenants = holders.iter().map(|holder| (&*holder.tenant, holder.more_tenants));
    insert_tenants(Table::new("holders", &columns, rows), 1, tenants)
}

/// Adds the column "Tenant", unless no row has one. Each name comes with the number of further tenants.
pub fn insert_tenants<'a>(
    mut table: Table,
    position: usize,
    names: impl Iterator<Item = (&'a str, u64)> + Clone,
) -> Table {
    if names.clone().any(|(name, _)| !name.is_empty()) {
        let cells = names.map(|(name, more)| name_cell("/tenant", name, more));
        table.insert_column(position, Text("Tenant"), cells);
    }
    table
}

/// A name that a page links to `path`, or a dash.
fn name_cell(path: &str, name: &str, more: u64) -> Cell {
    if name.is_empty() {
        return Cell::unknown();
    }
    Cell::from(format_with_more(name, more)).with_link(build_url(path, &[("name", name)]))
}

/// A text, or a dash if it is empty.
#[must_use]
pub fn or_dash(text: &str) -> Cell {
    Some(text).filter(|text| !text.is_empty()).into()
}
