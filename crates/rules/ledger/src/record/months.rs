//! License usage in monthly buckets, by tenant, so that operators can divide the vendor's bill.
//! Reports to the vendor are made from the totals (`usage.rs`), and never read this.
//!
//! A month has all usage that the totals got for its days, in all series. What has no tenant is the
//! *remainder*, under [`TenantId::NONE`]. So the rows of a month always add up to its bill.

use std::collections::BTreeMap;
use std::sync::Arc;

use leasehold_types::entitlement::Date;
use leasehold_types::limits::{MONTH_ROWS_MAX, STORED_MONTHS_MAX};
use serde::{Deserialize, Serialize};

use crate::SeriesUsageTotals;
use crate::id::TenantId;
use crate::usage::{TenantUsage, UsageCounts};

/// What each tenant has used in each month. A month is named by its first day.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageByMonth {
    /// Copy-on-write, like the days.
    months: BTreeMap<Date, Arc<TenantUsage>>,
    /// Usage whose day is not known.
    unknown: Arc<TenantUsage>,
    /// Usage up to this day may be in `unknown`, because its day was dropped or never stored.
    incomplete_until: Option<Date>,
}

impl UsageByMonth {
    /// The months of a cluster that has not counted for any tenant yet.
    pub(crate) fn from_days<'a>(all_totals: impl Iterator<Item = &'a SeriesUsageTotals>) -> Self {
        let mut months = Self::default();
        for totals in all_totals {
            let mut without_day = totals.counted.clone();
            for (day, record) in totals.days.iter() {
                months.add(day, &record.counted, &TenantUsage::default());
                without_day.subtract_all(&record.counted);
            }
            if !without_day.is_empty() {
                months.add(None, &without_day, &TenantUsage::default());
                let first_day = totals.days.iter().find_map(|(day, _)| day);
                months.incomplete_until = months.incomplete_until.max(first_day);
            }
        }
        months
    }

    /// Adds exactly `counted` to the month of `day`. `by_tenant` only says how to divide it.
    pub(crate) fn add(
        &mut self,
        day: Option<Date>,
        counted: &UsageCounts,
        by_tenant: &TenantUsage,
    ) {
        if counted.is_empty() {
            return;
        }
        let month = Arc::make_mut(match day {
            Some(day) => self.months.entry(day.first_of_month()).or_default(),
            None => &mut self.unknown,
        });
        let mut room = MONTH_ROWS_MAX.saturating_sub(month.row_count());
        let mut remainder = counted.clone();
        for (tenant, feature, kind, counts) in by_tenant.rows() {
            let is_new = !month.has_row(tenant, feature, kind);
            if is_new && room == 0 {
                continue;
            }
            let share = remainder.take(feature, kind, counts);
            month.add(tenant, feature, kind, &share);
            room -= usize::from(is_new && !share.is_zero());
        }
        month.add_usage(TenantId::NONE, &remainder);
        if self.months.len() > STORED_MONTHS_MAX {
            self.months.pop_first();
        }
    }

    /// The usage of each month, the oldest first. `None`: the month is not known.
    pub fn iter(&self) -> impl Iterator<Item = (Option<Date>, &TenantUsage)> {
        let unknown = (!self.unknown.is_empty()).then_some((None, &*self.unknown));
        unknown.into_iter().chain(self.months.iter().map(|(month, usage)| (Some(*month), &**usage)))
    }

    /// Whether the month may lack usage from before the first policy.
    #[must_use]
    pub fn is_incomplete(&self, month: Date) -> bool {
        Some(month) <= self.incomplete_until
    }
}
