//! The vendor's clock and calendar. All days and months are in UTC.

use std::fmt;
use std::str::FromStr;

use anyhow::Context;
use jiff::Timestamp;
use leasehold_types::entitlement::Date;
use serde::{Deserialize, Serialize};

/// Times in the database are Unix seconds. This is a day in that unit.
pub const DAY_S: i64 = 86_400;

/// Returns the Unix time in seconds.
pub fn now_s() -> i64 {
    Timestamp::now().as_second()
}

/// Converts a time from [`now_s`] for output.
pub fn timestamp(unix_s: i64) -> Timestamp {
    Timestamp::from_second(unix_s).unwrap_or(Timestamp::MAX)
}

pub fn today() -> anyhow::Result<Date> {
    day_of(now_s())
}

pub fn day_of(unix_s: i64) -> anyhow::Result<Date> {
    Date::from_unix_ms(unix_s.saturating_mul(1_000)).context("this machine's clock is wrong")
}

/// A calendar month, written as `2027-01`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Month {
    pub first_day: Date,
    pub last_day: Date,
}

impl Month {
    pub fn of(day: Date) -> Option<Self> {
        day.to_string().rsplit_once('-')?.0.parse().ok()
    }

    pub fn next(self) -> Option<Self> {
        Self::of(self.last_day.add_days(1)?)
    }
}

impl FromStr for Month {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let day = |number: u8| format!("{text}-{number:02}").parse::<Date>().ok();
        let days = day(1).zip((28..=31).rev().find_map(day));
        let (first_day, last_day) = days.ok_or("expected a year and a month, such as 2027-01")?;
        Ok(Self { first_day, last_day })
    }
}

impl fmt::Display for Month {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.first_day.to_string()[.."2027-01".len()])
    }
}

impl From<Month> for String {
    fn from(month: Month) -> Self {
        month.to_string()
    }
}

impl TryFrom<String> for Month {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_month_knows_its_last_day_and_its_successor() {
        for (text, last_day, next) in
            [("2028-02", "2028-02-29", "2028-03"), ("2026-12", "2026-12-31", "2027-01")]
        {
            let month: Month = text.parse().unwrap();
            assert_eq!(month.last_day.to_string(), last_day);
            assert_eq!(month.next().unwrap().to_string(), next);
        }
        for text in ["2027", "2027-13", "2027-01-01", "01/2027"] {
            assert!(text.parse::<Month>().is_err(), "{text}");
        }
    }
}
