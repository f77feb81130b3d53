//! Checks of what a node shows during a breakdown, and after its repair. An error says what is
//! missing.

use std::path::Path;

use super::breakdown::{Breakdown, ServerFault, Signal};
use super::observer::Observer;
use super::visitors::CONNECTIONS;
use crate::cluster::PATIENCE;
use crate::wait::until;

/// `log` is what the node has logged since the breakdown began.
pub(super) async fn check_shown(
    node: &Observer,
    breakdown: Breakdown,
    log: &str,
) -> Result<(), String> {
    match breakdown.signal() {
        Signal::Dependency(name) => {
            check_dependency(node, name, true).await?;
            // The count may be 0, because lines wait in a queue before any is lost.
            let dropped = node.metric("leasehold_log_lines_dropped_total");
            require(dropped.is_some(), "lost log lines are not counted")
        }
        Signal::SetAside => {
            let is_named = |line: &str| line.contains("history") && line.contains("damaged");
            require(log.lines().any(is_named), "the log names no damage of the history")
        }
        Signal::WayToVendor => {
            // A report waits a minute for its answer before it fails. `doctor` gives up sooner.
            let is_slow = [Breakdown::Proxy, Breakdown::Vendor].map(|it| it(ServerFault::Slow));
            let has_failed = node.last_exchange().await.is_some_and(|it| !it.failures.is_empty());
            require(has_failed || is_slow.contains(&breakdown), "no report has failed")?;
            let warnings = node.warnings().await.unwrap_or_default();
            let is_warned = warnings.iter().any(|text| text.contains("did not reach the vendor"));
            require(is_warned || !has_failed, "status does not warn of the failed report")?;
            require(node.doctor().await == Some(false), "doctor finds no fault")
        }
        Signal::Connections(listener) => {
            require(open_at(node, listener) >= CONNECTIONS, "the connections are not counted")
        }
    }
}

/// After a repair, no dependency at all may fail.
pub(super) async fn check_cleared(node: &Observer, breakdown: Breakdown) -> Result<(), String> {
    match breakdown.signal() {
        Signal::Dependency("history") | Signal::SetAside => {
            node.history().await.map_err(|status| format!("no history: {}", status.message()))?;
        }
        Signal::Dependency(_) => {}
        Signal::WayToVendor => {
            let exchange = node.last_exchange().await;
            require(exchange.is_some_and(|it| it.verdict == "accepted"), "no report is accepted")?;
            require(node.doctor().await == Some(true), "doctor still finds a fault")?;
        }
        Signal::Connections(listener) => {
            // One connection is the observer's own.
            require(open_at(node, listener) <= 1, "connections are still open")?;
        }
    }
    for name in Breakdown::dependencies() {
        check_dependency(node, name, false).await?;
    }
    Ok(())
}

/// Waits until each line of an audit file is JSON. The last one may be in the making.
pub(super) async fn until_lines_are_whole(path: &Path) {
    until(&format!("all lines of {} are whole", path.display()), PATIENCE, async || {
        let text = std::fs::read_to_string(path).unwrap_or_default();
        text.lines()
            .all(|line| serde_json::from_str::<serde_json::Value>(line).is_ok())
            .then_some(())
    })
    .await;
}

async fn check_dependency(node: &Observer, name: &str, is_failing: bool) -> Result<(), String> {
    let gauge = node.failing(name);
    require(gauge == Some(u64::from(is_failing)), &format!("the gauge of {name} is {gauge:?}"))?;
    let warnings = node.warnings().await.map_err(|status| format!("no status: {status}"))?;
    let (own, label) = (format!("node {}", node.id), format!("({name})"));
    let is_warned = warnings.iter().any(|it| it.contains(&own) && it.contains(&label));
    require(is_warned == is_failing, &format!("for {name}, the warnings are {warnings:?}"))
}

fn open_at(node: &Observer, listener: &str) -> u64 {
    node.metric(&format!("leasehold_connections_open{{listener=\"{listener}\"}}")).unwrap_or(0)
}

fn require(condition: bool, otherwise: &str) -> Result<(), String> {
    if condition { Ok(()) } else { Err(otherwise.to_owned()) }
}
