//! Usage by license set in a round of reports. These rows take the room that totals and days leave, and a cursor
//! makes each round end, although rows keep rising.

use leasehold_types::entitlement::Date;
use leasehold_types::exchange::{NamedPool, Report, ReportedSetUse, VendorReply};

use super::PageSize;
use crate::Ledger;
use crate::usage::Series;

/// A row by set is at most this many times as long as one of the totals.
pub(super) const ROWS_PER_SET_ROW: usize = 2;

/// The last row that the vendor has accepted in this round.
pub(super) type SetCursor = (Option<Date>, Series, NamedPool);

fn cursor_at(row: &ReportedSetUse) -> SetCursor {
    (row.from, row.series, row.pool.clone())
}

/// One row always fits, so that totals that keep rising can't stall a round.
fn room_in(report: &Report, size: PageSize) -> usize {
    (size.0.saturating_sub(report.row_count()) / ROWS_PER_SET_ROW).max(1)
}

impl Ledger {
    pub(super) fn add_set_rows(
        &self,
        report: &mut Report,
        size: PageSize,
        after: Option<&SetCursor>,
    ) {
        report.sets = self.set_rows_after(after).collect();
        report.sets.sort_by_cached_key(cursor_at);
        report.sets.truncate(room_in(report, size));
    }

    /// Returns whether the round must continue for further rows.
    pub(super) fn acknowledge_set_rows(&mut self, report: &Report, reply: &VendorReply) -> bool {
        let Some(cursor) = report.sets.last().filter(|_| reply.knows_sets).map(cursor_at) else {
            return false;
        };
        for row in &report.sets {
            if let Some(totals) = self.usage.totals_mut(row.series) {
                totals.sets.acknowledge(row);
            }
        }
        let has_more = report.sets.len() >= room_in(report, self.page_size())
            && self.set_rows_after(Some(&cursor)).next().is_some();
        self.cloud.reports.cursors.last_set_row = Some(cursor);
        has_more
    }

    fn set_rows_after(&self, cursor: Option<&SetCursor>) -> impl Iterator<Item = ReportedSetUse> {
        let rows =
            self.usage().all_totals().flat_map(|totals| totals.sets.unreported(totals.series));
        rows.filter(move |row| cursor.is_none_or(|cursor| *cursor < cursor_at(row)))
    }
}
