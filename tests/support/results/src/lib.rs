//! The schema of the JSON test reports in `docs/internals/results`.
//!
//! There is one file for each layer of testing, such as the simulator or the model checker. The
//! program that ran the layer fills in a [`LayerResults`] and writes it. `docs/internals/testing.md`
//! describes every field.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result};
use serde::Serialize;

/// The results of one run of a test layer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct LayerResults {
    pub layer: String,
    /// The command that regenerates this file.
    pub command: String,
    pub revision: String,
    /// The day of the run, UTC.
    pub date: String,
    pub machine: String,
    pub seconds: u64,
    pub volume: BTreeMap<String, u64>,
    /// Every fault that the layer can inject, with its count. 0 means "not tested".
    pub faults: BTreeMap<String, u64>,
    /// Every state transition that the layer can observe, with its count.
    pub transitions: BTreeMap<String, u64>,
    pub checks: Vec<String>,
    pub violations: u64,
    /// The peak number of units in use beyond the entitlement.
    pub over_issued_units: u64,
    /// Running calls lost where the design promises that none is.
    pub lost_calls: u64,
    pub mutations: Vec<MutationResult>,
    pub not_covered: Vec<String>,
}

/// The result of one mutation test: a rule was removed on purpose, to see whether the layer
/// notices.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct MutationResult {
    pub name: String,
    pub caught: bool,
    /// Seeds run (or states seen, in the model) until it was caught.
    pub seeds: u64,
    /// How many of the first 100 seeds caught it, if they all ran.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub of_100_seeds: Option<u64>,
    /// The processor time of the run for each seed that caught it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub seconds_per_catch: Option<u64>,
    /// The check that caught the mutation.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub by: String,
}

impl LayerResults {
    /// Returns empty results for a run that has just ended on this machine.
    #[must_use]
    pub fn new(layer: &str, command: &str, duration: Duration) -> Self {
        Self {
            layer: layer.to_owned(),
            command: command.to_owned(),
            revision: revision(),
            date: today(),
            machine: machine(),
            seconds: duration.as_secs(),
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

/// The command that runs a package in the profile of this program. Cargo names the program's folder
/// after that profile.
#[must_use]
pub fn cargo_run(package: &str) -> String {
    let program = std::env::current_exe().unwrap_or_default();
    let profile = match program.parent().and_then(Path::file_name).and_then(|name| name.to_str()) {
        Some(name @ ("sim" | "release")) => name,
        Some(_) | None => "dev",
    };
    format!("cargo run --profile {profile} -p {package} --")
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
    // Changed result files don't count, because they are no input to any test.
    let changes = git(&["status", "--porcelain", "--", ".", ":!docs/internals/results"]);
    let is_clean = changes.is_some_and(|changes| changes.is_empty());
    let mark = if is_clean { "" } else { "+" };
    commit.map_or("unknown".to_owned(), |commit| commit + mark)
}

fn machine() -> String {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let version: Vec<&str> = kernel.trim().split(['.', '-']).take(2).collect();
    format!("{cores} cores, Linux {}", version.join("."))
}

fn today() -> String {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    date_of_day(since_epoch.as_secs() / 86_400)
}

/// Formats a number of days since 1970-01-01 as a proleptic Gregorian date, `YYYY-MM-DD`. This is
/// the `civil_from_days` algorithm.
fn date_of_day(day: u64) -> String {
    // Count from 0000-03-01, because years that begin in March have their leap day at the end. An
    // era is the calendar's cycle of 400 years, or 146,097 days.
    let from_march = day + 719_468;
    let era = from_march / 146_097;
    let day_of_era = from_march % 146_097;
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
