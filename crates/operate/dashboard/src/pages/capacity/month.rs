//! The calendar month that the capacity page shows, in the time zone of the node's configuration.

use jiff::Timestamp;
use jiff::civil::{Date, Time};
use jiff::tz::TimeZone;
use tonic::Status;

use crate::pages::history::{DAY_S, Period, RETENTION_DAYS, now_s};

/// A month, as its first day.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Month(Date);

impl Month {
    /// The months of which nodes keep the history, the current one first.
    pub(super) fn all(zone: &TimeZone) -> Vec<Self> {
        let first_day = |unix_s| {
            let time = Timestamp::from_second(unix_s).unwrap_or_default();
            zone.to_datetime(time).date().first_of_month()
        };
        let oldest = first_day(now_s() - RETENTION_DAYS * DAY_S);
        let previous = |first: &Date| Some(first.yesterday().ok()?.first_of_month());
        let months = std::iter::successors(Some(first_day(now_s())), previous);
        months.take_while(|first| *first >= oldest).map(Self).collect()
    }

    /// An empty key is the current month.
    pub(super) fn from_key(key: &str, zone: &TimeZone) -> Result<Self, Status> {
        let month = Self::all(zone).into_iter().find(|month| key.is_empty() || month.key() == key);
        month.ok_or_else(|| {
            Status::invalid_argument(format!(
                "expected a month of the last {RETENTION_DAYS} days as YYYY-MM, not `{key}`"
            ))
        })
    }

    /// Such as `2026-11`.
    pub(super) fn key(self) -> String {
        self.0.strftime("%Y-%m").to_string()
    }

    /// Such as `November 2026`.
    pub(super) fn name(self) -> String {
        self.0.strftime("%B %Y").to_string()
    }

    pub(super) fn period(self, zone: &TimeZone) -> Period {
        let next = self.0.last_of_month().tomorrow().unwrap_or(self.0);
        let [from_s, until_s] = [self.0, next].map(|day| {
            zone.to_timestamp(day.to_datetime(Time::midnight())).unwrap_or_default().as_second()
        });
        Period::Between { from_s, until_s }
    }
}
