//! `leasehold capacity`: compares each feature's bought units with its peaks, and each backup set
//! with its largest use. The node computes the figures, as it does for the page Capacity.

use clap::Args;
use jiff::tz::TimeZone;
use leasehold_display::{
    BACKUP_PEAK_NOTE, CAPACITY_COLUMNS, Cell, Column, FORGOTTEN_ACTIVATIONS_NOTE,
    backup_capacity_table, capacity_cells, capacity_csv, describe_capacity_coverage,
    format_distinct_minute, format_local_minute, format_rows, format_table, spare_units,
};
use leasehold_types::spreadsheet::LINE_FEED;
use leasehold_wire::v1;
use serde::Serialize;

use super::admin::AdminOptions;
use super::history::HistoryRange;
use super::print::write_stdout;
use super::timespan::{self, TimeArgument};
use super::{Failure, Output};

const YEAR_S: u64 = 365 * 86_400;

#[derive(Debug, Args)]
pub(super) struct CapacityOptions {
    /// Shows only this feature.
    feature: Option<String>,
    /// The time to examine: a day such as 2026-11-14, a month such as 2026-11, or a year. Default: the last
    /// 365 days.
    #[arg(long = "in", value_name = "PERIOD", value_parser = timespan::parse_period)]
    period: Option<TimeArgument>,
    /// Starts at this time instead, such as 90d or 2026-07-01. A time without Z or an offset is in the node's
    /// time zone.
    #[arg(long, value_name = "TIME", conflicts_with = "period")]
    from: Option<TimeArgument>,
    /// With --from: ends before this time (exclusive). The default is now.
    #[arg(long, value_name = "TIME", requires = "from")]
    until: Option<TimeArgument>,
    /// Prints comma-separated values: a line for each feature.
    #[arg(long)]
    csv: bool,
    #[command(flatten)]
    connection: AdminOptions,
}

#[derive(Debug, Serialize)]
struct CapacityOutput {
    time_zone: String,
    from: String,
    until: String,
    duration_s: u64,
    /// For how many seconds of this time the use is known.
    known_s: u64,
    features: Vec<FeatureCapacityRow>,
    backup_sets: Vec<BackupCapacityRow>,
    /// The cluster keeps only the last 1,000 activations of backup sets, and may have had more.
    may_lack_activations: bool,
}

/// A number that is not known is `null`.
#[derive(Debug, Serialize)]
struct FeatureCapacityRow {
    feature: String,
    bought_least: Option<u64>,
    bought_most: Option<u64>,
    bought_today: u64,
    peak: Option<u64>,
    peak_at: Option<String>,
    /// The peak of all but the busiest 1 % of `hours`.
    usual_peak: Option<u64>,
    /// `bought_today` less `peak`.
    spare: Option<u64>,
    /// Callers who went without because too few units were bought.
    short_callers: u64,
    /// The hours in which the feature was bought or used, and that have figures.
    hours: u64,
    known_s: u64,
}

#[derive(Debug, Serialize)]
struct BackupCapacityRow {
    set: String,
    feature: String,
    bought_today: u64,
    activations: u64,
    largest_use: u64,
}

pub(super) async fn run(options: &CapacityOptions, output: Output) -> Result<(), Failure> {
    let CapacityOptions { feature, period, from, until, csv, connection } = options;
    let target = connection.target().await?;
    let now = timespan::fetch_node_time(&target).await?;
    let range = match (from, period) {
        (Some(from), _) => Some(HistoryRange::between(from, until.as_ref(), &now)?),
        (None, Some(period)) => Some(HistoryRange::of_period(period, &now)?),
        (None, None) => None,
    };
    let (from, until) = range.map_or_default(|range| range.to_wire());
    let features = feature.iter().cloned().collect();
    let request = v1::ShowCapacityRequest { features, from, until, last_s: YEAR_S };
    let response = target.call(target.history().show_capacity(request)).await?;
    let zone = now.time_zone();
    if *csv {
        return write_stdout(&capacity_csv(&response, zone, LINE_FEED));
    }
    output.print(&CapacityOutput::new(&response, zone), |_| text(&response, zone))
}

impl CapacityOutput {
    fn new(response: &v1::ShowCapacityResponse, zone: &TimeZone) -> Self {
        let features = response.features.iter().map(|row| FeatureCapacityRow {
            feature: row.feature.clone(),
            bought_least: row.bought_least,
            bought_most: row.bought_most,
            bought_today: row.bought_today,
            peak: row.peak,
            peak_at: (row.peak > Some(0)).then(|| format_local_minute(row.peak_unix_s, zone)),
            usual_peak: row.usual_peak,
            spare: spare_units(row),
            short_callers: row.short_callers,
            hours: row.hours,
            known_s: row.known_s,
        });
        let backup_sets = response.backups.iter().map(|row| BackupCapacityRow {
            set: row.set.clone(),
            feature: row.feature.clone(),
            bought_today: row.bought_today,
            activations: row.activations,
            largest_use: row.peak,
        });
        Self {
            time_zone: response.time_zone.clone(),
            from: format_local_minute(response.from_unix_s, zone),
            until: format_local_minute(response.until_unix_s, zone),
            duration_s: response.until_unix_s.abs_diff(response.from_unix_s),
            known_s: response.known_s,
            features: features.collect(),
            backup_sets: backup_sets.collect(),
            may_lack_activations: response.may_lack_activations,
        }
    }
}

fn text(response: &v1::ShowCapacityResponse, zone: &TimeZone) -> String {
    let [from, until] = [response.from_unix_s, response.until_unix_s]
        .map(|unix_s| format_distinct_minute(unix_s, zone));
    let coverage = describe_capacity_coverage(response);
    let heading = format!("from {from} until {until} ({})\n{coverage}\n", response.time_zone);
    format!("{heading}\n{}{}", features_text(response, zone), backups_text(response))
}

fn features_text(response: &v1::ShowCapacityResponse, zone: &TimeZone) -> String {
    if response.features.is_empty() {
        return "no feature is recorded for this time\n".to_owned();
    }
    let columns =
        [&[Column::Text("Feature")], &CAPACITY_COLUMNS[..], &[Column::Number("Callers short")]];
    let rows = response.features.iter().map(|row| {
        let short_callers = Cell::from(row.peak.map(|_| row.short_callers));
        [&[Cell::from(&row.feature)], &capacity_cells(response, row, zone)[..], &[short_callers]]
            .concat()
    });
    format_rows(&columns.concat(), rows)
        + "\nUSUAL PEAK leaves out the busiest 1 % of the hours. SPARE is today's units above the peak\n"
}

fn backups_text(response: &v1::ShowCapacityResponse) -> String {
    if response.backups.is_empty() {
        return String::new();
    }
    let mut text =
        format!("\n{}\n{BACKUP_PEAK_NOTE}\n", format_table(&backup_capacity_table(response)));
    if response.may_lack_activations {
        text += &format!("{FORGOTTEN_ACTIVATIONS_NOTE}\n");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_feature_without_figures_has_dashes_and_nulls() {
        let features = vec![v1::FeatureCapacity {
            feature: "cpa".to_owned(),
            bought_today: 10,
            ..Default::default()
        }];
        let response =
            v1::ShowCapacityResponse { until_unix_s: 7_200, features, ..Default::default() };
        let text = text(&response, &TimeZone::UTC);
        let row = text.lines().find(|line| line.starts_with("cpa")).unwrap();
        assert_eq!(Vec::from_iter(row.split_whitespace()).join(" "), "cpa - 10 - - - 0 % -");
        assert!(text.contains("the figures cover 0 % of this time"), "{text}");
        let row = &CapacityOutput::new(&response, &TimeZone::UTC).features[0];
        assert_eq!((row.peak, row.usual_peak, row.spare), (None, None, None));
    }
}
