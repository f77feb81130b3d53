//! License usage in daily buckets, so that it can be assigned to months and contracts. The ledger
//! stores these beside its running totals (`usage.rs`), and reports each day to the vendor until
//! the vendor has acknowledged it. Retention is bounded: the oldest days are dropped first.

use std::collections::BTreeMap;
use std::sync::Arc;

use leasehold_types::entitlement::Date;
use leasehold_types::limits::{DAY_ROWS_MAX, STORED_DAYS_MAX};
use serde::{Deserialize, Serialize};

use super::level::is_default;
use crate::usage::UsageCounts;

/// What was counted on each day, in the time zone of the nodes' configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageByDay {
    /// Copy-on-write. These are most of a backup, and no entry is applied while it is copied.
    days: BTreeMap<Date, Arc<DayUsageRecord>>,
    /// Usage whose day is not known. For example, a client program was not able to report it until
    /// days later.
    #[serde(default, skip_serializing_if = "is_default")]
    unknown: DayUsageRecord,
}

/// The usage of one day.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DayUsageRecord {
    pub counted: UsageCounts,
    /// The vendor has acknowledged all of this.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_acknowledged: bool,
    /// How many of the first billed rows the vendor has, while the day is spread over several
    /// reports. Always 0 below format level 3.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) acknowledged_rows: usize,
}

impl DayUsageRecord {
    fn reset_acknowledged(&mut self) {
        self.is_acknowledged = false;
        self.acknowledged_rows = 0;
    }
}

impl UsageByDay {
    /// Adds usage to a day, which then has to be reported again. `None`: the day is not known.
    pub(crate) fn add(&mut self, day: Option<Date>, counted: &UsageCounts) {
        if counted.is_empty() {
            return;
        }
        let record = match day {
            Some(day) => Arc::make_mut(self.days.entry(day).or_default()),
            None => &mut self.unknown,
        };
        record.counted.add_all(counted);
        record.reset_acknowledged();
        self.prune();
    }

    /// Drops the oldest days if there are too many days, or too many rows (one for each day and
    /// feature). The running totals still contain their usage.
    fn prune(&mut self) {
        let row_count = |days: &BTreeMap<Date, Arc<DayUsageRecord>>| {
            days.values().map(|day| day.counted.feature_count()).sum::<usize>()
        };
        while self.days.len() > STORED_DAYS_MAX
            || (self.days.len() > 1 && row_count(&self.days) > DAY_ROWS_MAX)
        {
            self.days.pop_first();
        }
    }

    /// The usage of each day, the oldest first. `None`: the day is not known.
    pub fn iter(&self) -> impl Iterator<Item = (Option<Date>, &DayUsageRecord)> {
        let unknown = (!self.unknown.counted.is_empty()).then_some((None, &self.unknown));
        unknown.into_iter().chain(self.days.iter().map(|(date, day)| (Some(*date), &**day)))
    }

    pub(crate) fn get_mut(&mut self, day: Option<Date>) -> Option<&mut DayUsageRecord> {
        match day {
            Some(day) => self.days.get_mut(&day).map(Arc::make_mut),
            None => Some(&mut self.unknown),
        }
    }

    /// Marks all days to be reported again, because the vendor has lost what it had acknowledged.
    pub(crate) fn reset_acknowledged(&mut self) {
        let days = self.days.values_mut().map(Arc::make_mut).chain([&mut self.unknown]);
        days.for_each(DayUsageRecord::reset_acknowledged);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::usage::{CounterValues, UsageCounter};
    use leasehold_types::entitlement::SetKind;

    #[test]
    fn the_oldest_days_are_dropped_first() {
        let mut counted = UsageCounts::default();
        let counts = CounterValues::single(UsageCounter::Recognitions, 1);
        counted.add(&"cpa".parse().unwrap(), SetKind::Production, &counts);
        let mut days = UsageByDay::default();
        days.add(None, &counted);
        let dates: Vec<Date> = (0..=STORED_DAYS_MAX as i64)
            .filter_map(|day| Date::from_unix_ms(day * 86_400_000))
            .collect();
        dates.iter().for_each(|date| days.add(Some(*date), &counted));
        let stored: Vec<Option<Date>> = days.iter().map(|(date, _)| date).collect();
        assert_eq!(stored.len(), STORED_DAYS_MAX + 1);
        assert_eq!(stored[..2], [None, Some(dates[1])]);
    }
}
