//! The files of `docs/testing/results`: one for each layer, written by the program that did the run.
//! `docs/testing/README.md` describes every field.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result};
use serde::Serialize;

/// What one layer has shown.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct LayerResults {
    pub layer: String,
    /// The command that makes this file again.
    pub command: String,
    pub revision: String,
    /// The day of the run, UTC.
    pub date: String,
    pub machine: String,
    pub seconds: u64,
    pub volume: BTreeMap<String, u64>,
    /// Every fault the layer can make, with its count: 0 is "not tested".
    pub faults: BTreeMap<String, u64>,
    /// Every transition the layer can tell of, with its count.
    pub transitions: BTreeMap<String, u64>,
    pub checks: Vec<String>,
    pub violations: u64,
    /// The most units in use beyond those entitled, at any time.
    pub over_issued_units: u64,
    /// Running calls lost where the design promises that none is.
    pub lost_calls: u64,
    pub mutations: Vec<MutationResult>,
    pub not_covered: Vec<String>,
}

/// A rule that was removed on purpose.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct MutationResult {
    pub name: String,
    pub caught: bool,
    /// Seeds run (or states seen, in the model) until it was caught.
    pub seeds: u64,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub by: String,
}

impl LayerResults {
    /// An empty result of a run that ends now on this machine.
    #[must_use]
    pub fn new(layer: &str, command: &str, took: Duration) -> Self {
        Self {
            layer: layer.to_owned(),
            command: command.to_owned(),
            revision: revision(),
            date: today(),
            machine: machine(),
            seconds: took.as_secs(),
            ..Self::default()
        }
    }

    /// # Errors
    /// If the file can't be written.
    pub fn write(&self, path: &Path) -> Result<()> {
        let text = serde_json::to_string_pretty(self)? + "\n";
        fs::write(path, text).with_context(|| format!("can't write {}", path.display()))
    }
}

/// The commit of the work tree, with a `+` if the tree has changes.
#[must_use]
pub fn revision() -> String {
    let git = |arguments: &[&str]| {
        let output = Command::new("git").args(arguments).output().ok()?;
        let text = output.status.success().then_some(output.stdout)?;
        String::from_utf8(text).ok().map(|text| text.trim().to_owned())
    };
    let commit = git(&["rev-parse", "--short", "HEAD"]);
    // Changes of results don't count, because no test runs them.
    let changes = git(&["status", "--porcelain", "--", ".", ":!docs/testing"]);
    let mark = if changes.is_some_and(|it| it.is_empty()) { "" } else { "+" };
    commit.map_or("unknown".to_owned(), |commit| commit + mark)
}

fn machine() -> String {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let version: Vec<&str> = kernel.trim().split(['.', '-']).take(2).collect();
    format!("{cores} cores, Linux {}", version.join("."))
}

fn today() -> String {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    date_of_day(since.as_secs() / 86_400)
}

/// The proleptic Gregorian date of a day after 1970-01-01.
fn date_of_day(day: u64) -> String {
    // Years that begin in March have their leap day at the end.
    let from_march = day + 719_468;
    let (era, day_of_era) = (from_march / 146_097, from_march % 146_097);
    let year_of_era =
        (day_of_era - day_of_era / 1_460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let month_from_march = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * month_from_march + 2) / 5 + 1;
    let month = if month_from_march < 10 { month_from_march + 3 } else { month_from_march - 9 };
    let year = year_of_era + era * 400 + u64::from(month <= 2);
    format!("{year:04}-{month:02}-{day:02}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn days_become_dates() {
        let dates = [(0, "1970-01-01"), (59, "1970-03-01"), (11_016, "2000-02-29")];
        for (day, date) in dates.into_iter().chain([(20_782, "2026-11-25"), (20_818, "2026-12-31")])
        {
            assert_eq!(date_of_day(day), date);
        }
    }
}
