//! `leasehold usage months`: the exact usage of each month, for the whole cluster or by tenant. With
//! the usage that has no tenant, the tenants of a month add up to the vendor's numbers.

use std::collections::BTreeMap;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use leasehold_display::set_kind_name;
use leasehold_types::spreadsheet::{LINE_FEED, csv_line, text_cell};
use leasehold_wire::v1;
use serde::Serialize;

use super::admin::AdminOptions;
use super::leaderless::LeaderCheck;
use super::print::{Code, print_notice, write_stdout};
use super::usage::{DayLimit, days_request, parse_day_limit};
use super::usage_sets::{self, SetUsageRow};
use super::{Failure, Output, burst, timespan};

#[derive(Debug, Args)]
pub(super) struct MonthsOptions {
    #[command(flatten)]
    tenants: TenantSelection,
    /// The first month to show, such as 2026-11. A day stands for its whole month.
    #[arg(long, value_name = "MONTH", value_parser = parse_day_limit)]
    from: Option<DayLimit>,
    /// The last month to show (inclusive).
    #[arg(long, value_name = "MONTH", value_parser = parse_day_limit)]
    to: Option<DayLimit>,
    /// Prints comma-separated values.
    #[arg(long)]
    csv: bool,
    /// Adds the column `undeclared` to --csv.
    #[arg(long, requires = "csv")]
    all_columns: bool,
    /// With --csv: one row for each license set, as in the vendor's statement. The table and JSON always have them.
    #[arg(long, requires = "csv", conflicts_with_all = ["all_columns", "tenant", "all_tenants"])]
    by_set: bool,
    #[command(flatten)]
    connection: AdminOptions,
}

#[derive(Debug, Args)]
pub(super) struct TenantSelection {
    /// Shows only this tenant.
    // A script with an unset variable must not bill one tenant for all.
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    pub(super) tenant: Option<String>,
    /// Shows each tenant in rows of its own.
    #[arg(long, conflicts_with = "tenant")]
    all_tenants: bool,
}

impl TenantSelection {
    pub(super) fn is_by_tenant(&self) -> bool {
        self.all_tenants || self.tenant.is_some()
    }
}

#[derive(Debug, Serialize)]
struct MonthlyUsageOutput {
    rows: Vec<MonthlyUsageRow>,
    /// What the vendor's statement has by license set. Empty if an option asks for tenants.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    sets: Vec<SetUsageRow>,
    /// Why the rows may lack usage, or its tenant.
    warnings: Vec<String>,
}

#[derive(Debug, Serialize)]
struct MonthlyUsageRow {
    /// `null` if the month is not known.
    month: Option<String>,
    /// `null`: usage without a tenant, or all usage if no option asks for tenants.
    tenant: Option<String>,
    feature: String,
    set_kind: &'static str,
    counter: String,
    counted: u64,
    /// The part of `counted` from calls that named a tenant which the policy lacked.
    undeclared: u64,
}

pub(super) async fn run(options: MonthsOptions, output: Output) -> Result<(), Failure> {
    let MonthsOptions { tenants, from, to, csv, all_columns, by_set, connection } = options;
    let target = connection.target().await?;
    let leader_check = LeaderCheck::fetch(&target).await?;
    let now = timespan::fetch_node_time(&target).await?;
    let v1::UsageByDayRequest { from, to } = days_request(from, to, &now)?;
    let by_tenant = tenants.is_by_tenant();
    let tenant = tenants.tenant.unwrap_or_default();
    let request = v1::UsageByMonthRequest { from, to, tenant, by_tenant };
    let mut months =
        MonthlyUsageOutput::from(target.call(target.tenant_usage().usage_by_month(request)).await?);
    let this_month = now.strftime("%Y-%m").to_string();
    if let Some(future) =
        months.rows.iter().flat_map(|row| &row.month).find(|month| **month > this_month)
    {
        months.warnings.push(format!(
            "the usage of {future} was dated by a wrong clock: the vendor bills it when it arrives"
        ));
    }
    if csv {
        months.warnings.iter().for_each(|warning| print_notice(Code::Incomplete, warning));
        write_stdout(&if by_set {
            usage_sets::csv(&months.sets)
        } else {
            months.csv(all_columns)
        })?;
        return leader_check.require_leader();
    }
    let zone_name = now.time_zone().iana_name().unwrap_or("UTC");
    let no_tenant = if by_tenant { "(none)" } else { "(all)" };
    leader_check.print(output, &months, |months| months.text(zone_name, no_tenant))
}

impl From<v1::UsageByMonthResponse> for MonthlyUsageOutput {
    fn from(response: v1::UsageByMonthResponse) -> Self {
        let full = response.full_months.iter().map(|month| {
            let month = if month.is_empty() { "the unknown month" } else { month };
            format!(
                "{month} has too many tenants and features: further ones count without a tenant"
            )
        });
        let incomplete = response.incomplete_months.iter().map(|month| {
            format!(
                "{month} may lack usage whose day the cluster doesn't have: see the month `unknown`"
            )
        });
        let hidden = response.hides_unknown_month.then(|| {
            "some usage has no known month: it is shown only without --from and --to".to_owned()
        });
        let has_undeclared =
            response.rows.iter().any(|row| !row.tenant.is_empty() && !row.undeclared.is_empty());
        let undeclared = has_undeclared.then(|| "some usage is from calls that named a tenant which the policy lacked, so it may be another \
             customer's: see the column `undeclared` (in CSV with --all-columns)".to_owned());
        let warnings = full.chain(incomplete).chain(hidden).chain(undeclared).collect();
        let rows = response.rows.into_iter().flat_map(|row| {
            let set_kind = set_kind_name(row.set_kind());
            let v1::UsageOfMonth { month, tenant, feature, counted, undeclared, .. } = row;
            BTreeMap::from_iter(counted).into_iter().map(move |(counter, counted)| {
                MonthlyUsageRow {
                    month: (!month.is_empty()).then(|| month.clone()),
                    tenant: (!tenant.is_empty()).then(|| tenant.clone()),
                    feature: feature.clone(),
                    set_kind,
                    undeclared: undeclared.get(&counter).copied().unwrap_or(0),
                    counter,
                    counted,
                }
            })
        });
        let sets = response.sets.into_iter().map(SetUsageRow::from).collect();
        Self { rows: rows.collect(), sets, warnings }
    }
}

impl MonthlyUsageOutput {
    fn csv(&self, all_columns: bool) -> String {
        let line = |cells: [&str; 7]| csv_line(&cells[..7 - usize::from(!all_columns)], LINE_FEED);
        let header =
            line(["month", "tenant", "feature", "set_kind", "counter", "counted", "undeclared"]);
        let lines = self.rows.iter().map(|row| {
            line([
                row.month.as_deref().unwrap_or_default(),
                &text_cell(row.tenant.as_deref().unwrap_or_default()),
                &text_cell(&row.feature),
                row.set_kind,
                &row.counter,
                &row.counted.to_string(),
                &row.undeclared.to_string(),
            ])
        });
        let burst_use = Vec::from_iter(self.sets.iter().filter_map(SetUsageRow::burst_use));
        let burst = burst::counters(&burst_use, |row| &row.period).into_iter().map(
            |((month, feature, counter), sum)| {
                line([month, "", &text_cell(feature), "burst", counter, &sum.to_string(), "0"])
            },
        );
        std::iter::once(header).chain(lines).chain(burst).collect()
    }

    fn text(&self, zone_name: &str, no_tenant: &str) -> String {
        let warnings: String = self.warnings.iter().flat_map(|text| ["\n", text, "\n"]).collect();
        if self.rows.is_empty() && self.sets.is_empty() {
            return format!("no usage is recorded for these months\n{warnings}");
        }
        let month_header = format!("MONTH ({zone_name})");
        let headers =
            [&*month_header, "TENANT", "FEATURE", "SET KIND", "COUNTER", "COUNTED", "UNDECLARED"];
        let columns = headers.len() - usize::from(self.rows.iter().all(|row| row.undeclared == 0));
        let rows = self.rows.iter().map(|row| {
            let month = row.month.as_deref().unwrap_or("unknown");
            let tenant = row.tenant.as_deref().unwrap_or(no_tenant);
            [
                month,
                tenant,
                &row.feature,
                row.set_kind,
                &row.counter,
                &row.counted.to_string(),
                &row.undeclared.to_string(),
            ]
            .map(str::to_owned)
            .into_iter()
            .take(columns)
        });
        super::usage::format_csv_rows(&headers[..columns], 5, rows)
            + &usage_sets::section(&self.sets)
            + &warnings
    }
}
