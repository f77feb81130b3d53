//! `leasehold node remove` for a cluster's last node. No other node can take its usage, so the vendor must get it.

use std::time::{Duration, Instant};

use leasehold_wire::v1;

use super::members::node_name;
use super::preview::DRY_RUN_LINE;
use super::{AdminTarget, Failure, cloud, status};

/// A node adds what it has counted to the totals every 10 s.
const WAITING_USAGE_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The counters that the vendor gets.
const BILLED: [&str; 3] = ["recognitions", "syntheses", "cpa_results"];

/// Succeeds only if the vendor has acknowledged all work. A dry run only checks that no call runs.
pub(super) async fn send_last_report(
    target: &AdminTarget,
    reason: String,
    dry_run: bool,
) -> Result<(), Failure> {
    let refuse =
        |cause: &str| Err(Failure::failed(format!("this is the cluster's last node, and {cause}")));
    let calls: u64 =
        status::fetch(target).await?.nodes.iter().filter_map(|node| node.checkouts).sum();
    if calls > 0 {
        return refuse(&format!(
            "{calls} calls still run: to end the cluster, stop the engines first"
        ));
    }
    if dry_run {
        return Ok(());
    }
    let started_at = Instant::now();
    while unreported(target).await?[0] > 0 && started_at.elapsed() < WAITING_USAGE_TIMEOUT {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let vendor = cloud::fetch_status(target).await?;
    if !vendor.urls.is_empty()
        && let Err(failure) = cloud::sync(target, reason).await
    {
        return refuse(&format!(
            "the last report is not sent, so keep it running, and repeat this: {failure}"
        ));
    }
    match unreported(target).await?.iter().sum() {
        0_u64 => Ok(()),
        _ if !vendor.is_enrolled => refuse(
            "it has work that no vendor will get, because it is not enrolled. If none expects a report, stop it",
        ),
        _ if vendor.urls.is_empty() => refuse(
            "the vendor lacks some of its work: run `leasehold cloud export FILE`, import the reply, and repeat this",
        ),
        _ => refuse("the vendor still lacks some of its work: stop all engines, and repeat this"),
    }
}

/// The work that is not in the totals yet, and the work there that the vendor has not acknowledged.
async fn unreported(target: &AdminTarget) -> Result<[u64; 2], Failure> {
    let totals = target.call(target.usage().usage_totals(v1::UsageTotalsRequest {})).await?;
    let mut sums = [0_u64; 2];
    for (row, counter) in totals.rows.iter().flat_map(|row| BILLED.map(|counter| (row, counter))) {
        let [waiting, folded, acknowledged] = [&row.waiting, &row.folded, &row.acknowledged]
            .map(|it| it.get(counter).copied().unwrap_or(0));
        sums = [
            sums[0].saturating_add(waiting),
            sums[1].saturating_add(folded.saturating_sub(acknowledged)),
        ];
    }
    Ok(sums)
}

pub(super) fn text(node: u64, dry_run: bool) -> String {
    let start = format!("node {} is the cluster's last, so it stays a member", node_name(node));
    if dry_run {
        return format!("{start}, and would send the last report\n{DRY_RUN_LINE}");
    }
    format!(
        "{start}. The vendor has all work that the cluster knows. Stop the node now, because later work would not be reported.\n\
         Not checked: the disks of nodes that were down at their removal. Salvage their usage, and repeat this\n"
    )
}
