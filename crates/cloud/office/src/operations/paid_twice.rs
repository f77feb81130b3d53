//! Tells the staff where burst use has met units that were ordered, but not delivered: before an order, and in a
//! statement. Daily figures allow no exact credit, so nothing is credited automatically.

use std::collections::BTreeMap;

use leasehold_types::entitlement::{Date, LicenseSet, SetKind};
use leasehold_types::names::{ClusterId, FeatureId};

use crate::billing::Period;
use crate::billing::by_set::SetRow;
use crate::calendar::{DAY_S, Month, now_s};
use crate::contracts::late_units::LateUnits;
use crate::contracts::undo::{SoldTerms, terms_after, undone_references};
use crate::store::sales::{self, Installation};
use crate::store::usage::{self, UsageDetail, UsageRow};
use crate::store::{Connection, clusters, deliveries};
use crate::text::join;

/// If no order check gets through, the daily report fetches an order within this time.
const DAILY_DELIVERY_S: i64 = 2 * DAY_S;

/// The lines of an order's preview about burst use.
pub(super) async fn order_warnings(
    connection: &mut Connection,
    installation: &Installation,
    [before, after]: [&[LicenseSet]; 2],
) -> anyhow::Result<Vec<String>> {
    let Some(cluster) = installation.cluster else { return Ok(Vec::new()) };
    if !before.iter().any(|set| set.kind == SetKind::Burst) {
        return Ok(Vec::new());
    }
    let now = now_s();
    let days = usage::of_cluster(connection, cluster, UsageDetail::AllDays).await?;
    let mut covered = BTreeMap::<&FeatureId, Vec<(Date, &UsageRow)>>::new();
    for (day, row) in LateUnits::of_order(before, after, now..now).burst_days(&days) {
        covered.entry(&row.usage.feature).or_default().push((day, row));
    }
    let mut lines: Vec<String> =
        covered.iter().map(|(feature, days)| describe_covered(feature, days)).collect();
    let uses_files = clusters::get(connection, cluster).await?.uses_files();
    let delivered_by = if uses_files {
        now + i64::from(installation.contact_days) * DAY_S
    } else {
        now + DAILY_DELIVERY_S
    };
    let coming = LateUnits::of_order(before, after, now..delivered_by);
    let features = coming.features_since(now);
    if !features.is_empty() {
        let command = if uses_files { "export" } else { "sync" };
        lines.push(format!(
            "use of these units of {} is billed as burst until the cluster fetches the order: to do \
             that now, the customer runs `leasehold cloud {command}`",
            join(features)
        ));
    }
    Ok(lines)
}

fn describe_covered(feature: &FeatureId, days: &[(Date, &UsageRow)]) -> String {
    let seconds = days.iter().fold(0, |sum: u64, (_, row)| sum.saturating_add(row.burst_seconds));
    let peak = days.iter().map(|(_, row)| row.burst_peak_sum).max().unwrap_or(0);
    let days = match days {
        [(first, _), .., (last, _)] => format!("from {first} to {last}"),
        _ => format!("on {}", join(days.iter().map(|(day, _)| day))),
    };
    format!(
        "the order is backdated over burst use of {feature} {days}: {seconds} unit-seconds, with a \
         peak of {peak}. That is still billed, so consider a credit"
    )
}

/// Marks the days in `rows`, which are those of one cluster in the statement of `month`.
pub(super) async fn mark_undelivered_days(
    connection: &mut Connection,
    installation: &Installation,
    cluster: ClusterId,
    month: Month,
    rows: &mut [SetRow],
) -> anyhow::Result<()> {
    let orders = sales::orders(connection, installation.id).await?;
    let undone = undone_references(&orders);
    let sets = sales::sets(connection, installation.id).await?;
    let current = SoldTerms { sets, contact_days: installation.contact_days };
    let deliveries = deliveries::of_installation(connection, installation.id).await?;
    let days = usage::of_cluster(connection, cluster, UsageDetail::AllDays).await?;
    for (index, order) in orders.iter().enumerate() {
        let delivered_at = deliveries.range(order.serial..).map(|(_, at)| *at).min();
        let delivered_at = delivered_at.unwrap_or(i64::MAX);
        if delivered_at < earliest_s(month) || undone.contains(order.reference.as_str()) {
            continue;
        }
        let Some((before, after)) =
            order.terms_before()?.zip(terms_after(&orders, index, &current)?)
        else {
            continue;
        };
        let late = LateUnits::of_order(&before.sets, &after.sets, order.placed_at..delivered_at);
        for (day, used) in late.burst_days(&days).filter(|(day, _)| *day <= month.last_day) {
            let bills_it = |row: &&mut SetRow| {
                let is_late_report = day < month.first_day && row.work.period == Period::Earlier;
                row.work.feature == used.usage.feature
                    && row.burst_seconds > 0
                    && (is_late_report || row.burst_peaks.contains_key(&day))
            };
            if let Some(row) = rows.iter_mut().find(bills_it) {
                row.undelivered_days.insert(day);
            }
        }
    }
    Ok(())
}

/// A Unix time before the start of the month in any time zone.
pub(super) fn earliest_s(month: Month) -> i64 {
    (month.first_day.days_since_epoch().cast_signed() - 1) * DAY_S
}
