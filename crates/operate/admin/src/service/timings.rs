//! Shows and validates the cluster's timings (lease duration, heartbeat interval, checkout TTL and
//! so on), for the `ShowTimings` and `SetTimings` requests.
//!
//! The timings are stored in the ledger. A change is a compare-and-swap: the operator sends the
//! number of the last change that they have seen, and the request fails if there was another one
//! since.

use leasehold_ledger::Ledger;
use leasehold_ledger::command::CommandRefusal;
use leasehold_ledger::time::{LOST_CHECKOUT_TTL_MS, Timings};
use leasehold_wire::v1;
use tonic::Status;

use crate::service::not_bootstrapped;

pub(crate) fn wire_timings(timings: Timings) -> v1::Timings {
    v1::Timings {
        lease_ms: timings.lease_ms,
        heartbeat_ms: timings.heartbeat_ms,
        checkout_ttl_ms: timings.checkout_ttl_ms,
        clock_drift_ppm: timings.clock_drift_ppm,
        margin_ms: timings.margin_ms,
        election_max_ms: timings.election_max_ms,
    }
}

/// Reads timings from the wire format. Fields that are 0 get their value from `defaults`.
pub(crate) fn timings_from_wire(wire: v1::Timings, defaults: Timings) -> Timings {
    let or_default = |value: u64, default: u64| if value == 0 { default } else { value };
    Timings {
        lease_ms: or_default(wire.lease_ms, defaults.lease_ms),
        heartbeat_ms: or_default(wire.heartbeat_ms, defaults.heartbeat_ms),
        checkout_ttl_ms: or_default(wire.checkout_ttl_ms, defaults.checkout_ttl_ms),
        clock_drift_ppm: or_default(wire.clock_drift_ppm, defaults.clock_drift_ppm),
        margin_ms: or_default(wire.margin_ms, defaults.margin_ms),
        election_max_ms: or_default(wire.election_max_ms, defaults.election_max_ms),
    }
}

/// Returns the timings in force, or `None` before the cluster is bootstrapped.
///
/// After a change, leases and checkouts that were granted under the old timings may still run.
/// Until they have ended, `promised` has the longest value of each timing that may apply to them.
pub(crate) fn build_response(ledger: &Ledger) -> Option<v1::ShowTimingsResponse> {
    Some(v1::ShowTimingsResponse {
        timings: Some(wire_timings(ledger.timings()?)),
        change: ledger.timings_change_number(),
        promised: ledger.pending_timings_change().map(|(_, promised)| wire_timings(promised)),
    })
}

/// Merges the requested timings into the current ones. `known_change` is the number of the last
/// change that the operator has seen. Fails if there was another change since, or if the timings
/// are invalid. The ledger checks both, too, but failing here keeps the command out of the log.
pub(crate) fn parse_requested(
    ledger: &Ledger,
    requested: Option<v1::Timings>,
    known_change: u64,
) -> Result<Timings, Status> {
    let current = ledger.timings().ok_or_else(not_bootstrapped)?;
    let requested = requested.ok_or_else(|| {
        Status::invalid_argument("timings: missing; give those that are to change")
    })?;
    let number = ledger.timings_change_number();
    if number != known_change {
        return Err(Status::failed_precondition(
            CommandRefusal::TimingsChanged { number }.to_string(),
        ));
    }
    let timings = timings_from_wire(requested, current);
    timings
        .validate()
        .map_err(|invalid| Status::invalid_argument(format!("timings: {invalid}")))?;
    Ok(timings)
}

/// Warns if the new `timings` make it unsafe to restore an older backup with the default options.
/// Only a cluster of one member can be restored, so larger clusters get no warning.
///
/// A restored node doesn't know which checkouts it granted after the backup, so it grants nothing
/// until they must have expired. By default it waits 61 s. Suppose the TTL is raised to 120 s after
/// a backup: a node restored from that backup would grant units that are still in use.
///
/// The warning advises 122 s in this example: the TTL plus the new allowance for clock drift and
/// the new safety margin. A restored node adds only the backup's values, which may be smaller.
pub(crate) fn restore_warning(timings: Timings) -> Option<String> {
    // The longest time that a checkout can stay in use: its TTL, plus drift and margin.
    let needed_wait_ms = timings.unfreeze_after_ms();
    // By default, a restored node assumes that its lost checkouts have `LOST_CHECKOUT_TTL_MS`.
    let default_wait_ms = Timings::default().wait_after_restore_ms(LOST_CHECKOUT_TTL_MS);
    (needed_wait_ms > default_wait_ms).then(|| {
        format!(
            "earlier backups don't contain these timings, so make a new backup. To restore an \
             earlier one or to recover from a lost quorum, add `--longest-checkout {}s`. Otherwise \
             nodes may grant units that are still in use",
            needed_wait_ms.div_ceil(1_000)
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timings_that_outlast_the_default_wait_after_a_restore_cause_a_warning() {
        let warning = |checkout_ttl_ms, clock_drift_ppm| {
            let timings = Timings { checkout_ttl_ms, clock_drift_ppm, ..Timings::default() };
            restore_warning(timings)
        };
        assert_eq!(warning(60_000, 10_000), None);
        assert!(warning(120_000, 10_000).unwrap().contains("--longest-checkout 122s`"));
        assert!(warning(60_000, 100_000).unwrap().contains("--longest-checkout 67s`"));
    }
}
