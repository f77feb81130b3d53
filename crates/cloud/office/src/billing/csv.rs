//! Writes a statement as CSV that spreadsheets open safely.

use std::io::Write;

use leasehold_types::spreadsheet::text_cell;

use crate::billing::{Account, Statement, StatementRow, UnreportedCluster};

/// The table `by_set` has the columns of the other one, and four more.
pub fn write_csv(statement: &Statement, by_set: bool, out: &mut impl Write) -> anyhow::Result<()> {
    let (set_headers, no_set) =
        if by_set { (",set,burst_seconds,burst_peak,burst_peak_sum", ",,0,0,0") } else { ("", "") };
    // Without a byte order mark, Excel doesn't read names as UTF-8.
    write!(
        out,
        "\u{feff}month,customer,installation,name,cluster,feature,kind,period,\
         recognitions,syntheses,cpa_results,not_reported_since{set_headers}\r\n"
    )?;
    let first_cells = |Account { customer, installation, name, cluster }: &Account| {
        let [customer, name] = [customer, name].map(|text| text_cell(text));
        format!("{},{customer},{installation},{name},{cluster}", statement.month)
    };
    let work_cells = |row: &StatementRow| {
        let StatementRow { kind, recognitions, syntheses, cpa_results, .. } = row;
        format!(
            "{},{},{kind},{},{recognitions},{syntheses},{cpa_results},",
            first_cells(&row.account),
            text_cell(row.feature.as_str()),
            row.period.as_str()
        )
    };
    if by_set && !statement.sets.is_empty() {
        for row in &statement.sets {
            write!(
                out,
                "{},{},{},{},{}\r\n",
                work_cells(&row.work),
                text_cell(row.set_name()),
                row.burst_seconds,
                row.highest_peak(),
                row.burst_peak_sum
            )?;
            // A mark is a row that adds nothing to any sum.
            for day in &row.undelivered_days {
                let StatementRow { account, feature, kind, .. } = &row.work;
                let [feature, set] = [feature.as_str(), row.set_name()].map(text_cell);
                let first = first_cells(account);
                write!(out, "{first},{feature},{kind},undelivered {day},0,0,0,,{set},0,0,0\r\n")?;
            }
        }
    } else {
        for row in &statement.rows {
            write!(out, "{}{no_set}\r\n", work_cells(row))?;
        }
    }
    for UnreportedCluster { account, last_report } in &statement.unreported {
        write!(out, "{},,,,0,0,0,{last_report}{no_set}\r\n", first_cells(account))?;
    }
    Ok(())
}
