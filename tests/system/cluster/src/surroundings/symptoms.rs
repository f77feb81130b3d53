//! Checks that a node makes a broken dependency visible to operators, in its metrics, status
//! warnings, log or `doctor` diagnostics, and that these symptoms disappear after the repair.
//!
//! `failover.rs` polls the checks until they pass. So they don't panic, but return an error that
//! says what is missing.

use std::path::Path;

use super::fault::{DependencyFault, FaultSymptom, ServerFault};
use super::observer::{NodeObserver, VendorPathCheck};
use super::stalled_clients::STALLED_CONNECTIONS;
use crate::cluster::DEFAULT_TIMEOUT;
use crate::wait::wait_until;

/// Checks that `node` shows the symptom of `fault`. `log` is what it has logged since the fault
/// began.
pub(super) async fn check_shown(
    node: &NodeObserver,
    fault: DependencyFault,
    log: &str,
) -> Result<(), String> {
    match fault.symptom() {
        FaultSymptom::Dependency(name) => {
            check_dependency(node, name, true).await?;
            // The count may be 0, because lines wait in a queue before any is lost.
            let dropped = node.metric("leasehold_log_lines_dropped_total");
            require(dropped.is_some(), "lost log lines are not counted")
        }
        FaultSymptom::LoggedDamage => {
            let names_damage = |line: &str| line.contains("history") && line.contains("damaged");
            require(log.lines().any(names_damage), "the log names no damage of the history")
        }
        FaultSymptom::VendorPath => {
            // A report to a slow server takes a minute to time out, so it need not have failed yet.
            // `doctor` gives up sooner.
            let is_slow = matches!(
                fault,
                DependencyFault::Proxy(ServerFault::Slow)
                    | DependencyFault::Vendor(ServerFault::Slow)
            );
            let has_failed =
                node.last_exchange().await.is_some_and(|exchange| !exchange.failures.is_empty());
            require(has_failed || is_slow, "no report has failed")?;
            let warnings = node.warnings().await.unwrap_or_default();
            let is_warned = warnings.iter().any(|text| text.contains("did not reach the vendor"));
            require(is_warned || !has_failed, "status does not warn of the failed report")?;
            require(node.run_doctor().await == VendorPathCheck::Failed, "doctor finds no fault")
        }
        FaultSymptom::Connections(listener) => require(
            open_connections(node, listener) >= STALLED_CONNECTIONS,
            "the connections are not counted",
        ),
    }
}

/// Checks that the symptom of `fault` is gone, and that `node` reports no dependency at all as
/// failing.
pub(super) async fn check_cleared(
    node: &NodeObserver,
    fault: DependencyFault,
) -> Result<(), String> {
    match fault.symptom() {
        FaultSymptom::Dependency("history") | FaultSymptom::LoggedDamage => {
            node.query_history()
                .await
                .map_err(|status| format!("no history: {}", status.message()))?;
        }
        FaultSymptom::Dependency(_) => {}
        FaultSymptom::VendorPath => {
            let exchange = node.last_exchange().await;
            require(
                exchange.is_some_and(|exchange| exchange.verdict == "accepted"),
                "no report is accepted",
            )?;
            require(
                node.run_doctor().await == VendorPathCheck::Works,
                "doctor still finds a fault",
            )?;
        }
        FaultSymptom::Connections(listener) => {
            // One connection is the observer's own.
            require(open_connections(node, listener) <= 1, "connections are still open")?;
        }
    }
    for name in DependencyFault::dependency_labels() {
        check_dependency(node, name, false).await?;
    }
    Ok(())
}

/// Waits until each line of an audit file is JSON. The node may still be writing the last one.
pub(super) async fn wait_for_complete_lines(path: &Path) {
    wait_until(
        &format!("all lines of {} are whole", path.display()),
        DEFAULT_TIMEOUT,
        async || {
            let text = std::fs::read_to_string(path).unwrap_or_default();
            text.lines()
                .all(|line| serde_json::from_str::<serde_json::Value>(line).is_ok())
                .then_some(())
        },
    )
    .await;
}

/// Checks that the gauge and the status warning for the dependency `name` both agree with
/// `is_failing`.
async fn check_dependency(node: &NodeObserver, name: &str, is_failing: bool) -> Result<(), String> {
    let gauge = node.failing_gauge(name);
    require(gauge == Some(u64::from(is_failing)), &format!("the gauge of {name} is {gauge:?}"))?;
    let warnings = node.warnings().await.map_err(|status| format!("no status: {status}"))?;
    let node_name = format!("node {}", node.id);
    let label = format!("({name})");
    let is_warned =
        warnings.iter().any(|warning| warning.contains(&node_name) && warning.contains(&label));
    require(is_warned == is_failing, &format!("for {name}, the warnings are {warnings:?}"))
}

fn open_connections(node: &NodeObserver, listener: &str) -> u64 {
    node.metric(&format!("leasehold_connections_open{{listener=\"{listener}\"}}")).unwrap_or(0)
}

fn require(condition: bool, error: &str) -> Result<(), String> {
    if condition { Ok(()) } else { Err(error.to_owned()) }
}
