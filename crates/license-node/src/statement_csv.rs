//! Writes a statement as CSV that spreadsheets open safely.

use std::io::Write;

use leasehold_types::spreadsheet::text_cell;

use crate::billing::{Account, Statement, StatementRow, UnreportedCluster};

pub(crate) fn write_csv(statement: &Statement, out: &mut impl Write) -> anyhow::Result<()> {
    // Without a byte order mark, Excel doesn't read names as UTF-8.
    write!(
        out,
        "\u{feff}month,customer,installation,name,cluster,feature,kind,period,\
         recognitions,syntheses,cpa_results,not_reported_since\r\n"
    )?;
    let first_cells = |Account { customer, installation, name, cluster }: &Account| {
        let [customer, name] = [customer, name].map(|text| text_cell(text));
        format!("{},{customer},{installation},{name},{cluster}", statement.month)
    };
    for row in &statement.rows {
        let StatementRow { kind, recognitions, syntheses, cpa_results, .. } = row;
        write!(
            out,
            "{},{},{kind},{},{recognitions},{syntheses},{cpa_results},\r\n",
            first_cells(&row.account),
            text_cell(row.feature.as_str()),
            row.period.as_str()
        )?;
    }
    for UnreportedCluster { account, last_report } in &statement.unreported {
        write!(out, "{},,,,0,0,0,{last_report}\r\n", first_cells(account))?;
    }
    Ok(())
}
