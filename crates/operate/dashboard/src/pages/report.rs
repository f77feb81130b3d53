//! The usage report as tables, for the page "Vendor and entitlement".
//!
//! Usage and machines have tables of their own. The last table is made from the report's JSON, so a
//! field that is added to reports can't be missing here.

use std::collections::BTreeMap;
use std::mem::take;

use leasehold_pages::Column::{Number, Text};
use leasehold_pages::{Block, Cell, PageQuery, Table};
use leasehold_types::exchange::{Report, ReportedNode};
use serde_json::{Value, json};

/// Keys fit. A whole entitlement does not, and is only in the exact bytes.
const MAX_VALUE_CHARACTERS: usize = 400;
/// The fields that have tables of their own.
const TABULATED_FIELDS: [&str; 3] = ["usage", "days", "nodes"];
const FIELD_MEANINGS: [(&str, &str); 22] = [
    ("backup", "How often backup sets were active"),
    ("cluster", "Random id of the cluster"),
    ("code", "Activation code"),
    ("earlier", "Usage totals from before a restore"),
    ("engines", "Versions of the speech engines"),
    ("entitlement", "The entitlement, as the vendor signed it"),
    ("entitlement_part", "A piece of the entitlement"),
    ("format", "Format of the report"),
    ("from", "Day of the last accepted report"),
    ("holders", "Nodes with an unlimited autonomy that were silent, or are gone"),
    ("identity", "Public key that verifies the next reports"),
    ("keys", "Version of the vendor's keys"),
    ("proof_key", "Public key for the vendor to certify"),
    ("reads", "Formats that the cluster reads"),
    ("replaces", "Number of longer reports that this one replaces"),
    ("reply_key", "Public key that encrypts the reply"),
    ("retired", "Another cluster has replaced this one"),
    ("seq", "Number of the report"),
    ("serial", "Serial of the entitlement"),
    ("series", "Random id of the usage totals"),
    ("test", "This is a test cluster"),
    ("to", "Day of this report"),
];

pub(super) fn tables(mut report: Report, query: &PageQuery) -> [Block; 3] {
    let usage = usage_table(&report).apply_query(query);
    let machines = machines_table(&take(&mut report.nodes)).apply_query(query);
    // These lists can be long, so they are not turned into JSON.
    report.usage.clear();
    report.days.clear();
    for earlier in &mut report.earlier {
        earlier.usage.clear();
        earlier.days.clear();
    }
    [usage, machines, other_fields_table(&json!(report))].map(Block::Table)
}

fn usage_table(report: &Report) -> Table {
    let totals = report.usage_by_series().map(|(series, rows)| (series, "total".to_owned(), rows));
    let days = report.days_by_series().map(|(series, day)| {
        (series, day.day.map_or("unknown day".to_owned(), |day| day.to_string()), &day.usage[..])
    });
    let rows = totals.chain(days).flat_map(|(series, period, rows)| {
        let suffix = if series == report.series { "" } else { ", before a restore" };
        rows.iter().map(move |row| {
            [
                Cell::from(row.feature.as_str()),
                describe_value(&json!(row.kind)).into(),
                format!("{period}{suffix}").into(),
                row.recognitions.into(),
                row.syntheses.into(),
                row.cpa_results.into(),
            ]
        })
    });
    let headers = [
        Text("Feature"),
        Text("Kind"),
        Text("Period"),
        Number("Recognitions"),
        Number("Syntheses"),
        Number("CPA results"),
    ];
    Table::new("counts", &headers, rows).with_empty_text("The report has no usage.")
}

/// Equal machines share a row.
fn machines_table(nodes: &[ReportedNode]) -> Table {
    let mut counts: BTreeMap<String, u64> = BTreeMap::new();
    for node in nodes {
        *counts.entry(describe_value(&json!(node))).or_default() += 1;
    }
    let rows = counts.into_iter().map(|(machine, count)| [Cell::from(count), machine.into()]);
    Table::new("machines", &[Text("Nodes"), Text("Machine and software")], rows)
        .with_empty_text("The report describes no machine.")
}

fn other_fields_table(report: &Value) -> Table {
    let fields = report.as_object().into_iter().flatten();
    let fields = fields.filter(|(name, _)| !TABULATED_FIELDS.contains(&name.as_str()));
    let rows = fields.map(|(name, value)| {
        let meaning = FIELD_MEANINGS.iter().find(|(field, _)| *field == name.as_str());
        let mut text = describe_value(value);
        if let Some((end, _)) = text.char_indices().nth(MAX_VALUE_CHARACTERS) {
            text.replace_range(end.., "…");
        }
        [
            Cell::prose(format!("`{name}`")),
            meaning.map(|(_, meaning)| *meaning).into(),
            if text.is_empty() { "none".into() } else { text.into() },
        ]
    });
    Table::new("fields", &[Text("Field"), Text("Meaning"), Text("Value")], rows)
}

/// For example, `{"active_seconds":7,"set":"dr"}` becomes `active seconds: 7, set: dr`.
fn describe_value(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::Bool(_) | Value::Number(_) => value.to_string(),
        Value::String(text) => text.clone(),
        Value::Array(items) => items.iter().map(describe_value).collect::<Vec<_>>().join("; "),
        Value::Object(fields) => {
            let parts = fields.iter().filter_map(|(name, value)| {
                let text = describe_value(value);
                (!text.is_empty()).then(|| format!("{}: {text}", name.replace('_', " ")))
            });
            parts.collect::<Vec<_>>().join(", ")
        }
    }
}
