//! Usage by license set, as an outbox for the vendor: the work of each month, and the burst use of each day.
//! Work arrives with the totals (`usage.rs`), and burst use from the leader's [meter](crate::usage::BurstSecond).

use std::collections::BTreeMap;

use leasehold_types::entitlement::Date;
use leasehold_types::exchange::{NamedPool, ReportedSetUse, SetCounts};
use leasehold_types::limits::{DAY_ROWS_MAX, STORED_DAYS_MAX};
use serde::{Deserialize, Serialize};

use crate::usage::{BurstSecond, Series, SetUsage};
use crate::{Ledger, Level};

pub const SET_USAGE_LEVEL: Level = Level(4);
/// A second that is further ahead of the ledger's time of day comes from a clock that was wrong.
const MAX_AHEAD_S: u64 = 60;

/// The rows of one series, by the first day of their period.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UsageBySet(BTreeMap<(Option<Date>, NamedPool), SetUsageRecord>);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct SetUsageRecord {
    counts: SetCounts,
    is_acknowledged: bool,
}

impl UsageBySet {
    fn add(&mut self, from: Option<Date>, pool: NamedPool, counts: &SetCounts) {
        let row_count = self.0.len();
        let record = self.0.entry((from, pool)).or_default();
        record.counts.add(counts);
        record.is_acknowledged = false;
        if self.0.len() > row_count {
            self.prune(from);
        }
    }

    /// Drops the oldest row that the vendor has, if it is old or there are too many. Others go only for lack of room.
    fn prune(&mut self, today: Option<Date>) {
        let is_full = self.0.len() > DAY_ROWS_MAX;
        let is_old = |from: Option<Date>| {
            from.zip(today).is_some_and(|(from, today)| {
                from.days_since_epoch() + (STORED_DAYS_MAX as u64) < today.days_since_epoch()
            })
        };
        let dated = self.0.iter().skip_while(|((from, _), _)| from.is_none());
        let acknowledged = dated
            .take_while(|((from, _), _)| is_full || is_old(*from))
            .find(|(_, record)| record.is_acknowledged);
        if let Some(key) = acknowledged.map(|(key, _)| key.clone()) {
            self.0.remove(&key);
        } else if is_full {
            self.0.pop_first();
        }
    }

    pub(crate) fn unreported(&self, series: Series) -> impl Iterator<Item = ReportedSetUse> {
        self.0.iter().filter(|(_, record)| !record.is_acknowledged).map(
            move |((from, pool), record)| ReportedSetUse {
                series,
                from: *from,
                pool: pool.clone(),
                counts: record.counts,
            },
        )
    }

    /// Usage may have been added to the row since the report was made.
    pub(crate) fn acknowledge(&mut self, row: &ReportedSetUse) {
        if let Some(record) = self.0.get_mut(&(row.from, row.pool.clone())) {
            record.is_acknowledged = record.counts == row.counts;
        }
    }

    pub(crate) fn reset_acknowledged(&mut self) {
        self.0.values_mut().for_each(|record| record.is_acknowledged = false);
    }
}

impl Ledger {
    /// The billed burst use of all series, by day.
    #[must_use]
    pub fn burst_days(&self) -> BTreeMap<(Date, &NamedPool), SetCounts> {
        let mut days: BTreeMap<_, SetCounts> = BTreeMap::new();
        for ((day, pool), record) in self.usage.all_totals().flat_map(|totals| &totals.sets.0) {
            if let Some(day) = day.filter(|_| record.counts.burst_seconds > 0) {
                days.entry((day, pool)).or_default().add(&record.counts);
            }
        }
        days
    }

    /// Whether burst use in this second has yet to be counted. Seconds arrive in order, and each counts once.
    #[must_use]
    pub fn lacks_burst_second(&self, unix_s: u64) -> bool {
        let latest_s = self.wall_ms().max(0).cast_unsigned() / 1_000 + MAX_AHEAD_S;
        let last_s = self.usage.last_burst_s;
        unix_s <= latest_s && (last_s < unix_s || last_s > latest_s)
    }

    pub(crate) fn count_burst_use(&mut self, seconds: &[(Date, BurstSecond)]) {
        for (day, BurstSecond { unix_s, units }) in seconds {
            if !self.lacks_burst_second(*unix_s) {
                continue;
            }
            self.usage.last_burst_s = *unix_s;
            for &(pool, units) in units {
                if self.is_burst(pool)
                    && let Some(pool) =
                        self.pools.get(&pool).and_then(|pool| self.sets.name_pool(&pool.spec))
                {
                    let counts = SetCounts {
                        burst_seconds: units,
                        burst_peak: units,
                        ..SetCounts::default()
                    };
                    self.usage.totals.sets.add(Some(*day), pool, &counts);
                }
            }
        }
    }

    pub(super) fn add_work_by_set(&mut self, series: Series, day: Option<Date>, work: &SetUsage) {
        let Some(totals) = self.usage.totals_mut(series) else { return };
        for (pool, counts) in work.rows() {
            totals.sets.add(day.map(Date::first_of_month), pool.clone(), counts);
        }
    }
}
