//! The cluster's timings, as an operator sees and sets them.

use leasehold_core::ledger::Ledger;
use leasehold_core::ledger::command::CommandRefusal;
use leasehold_core::time::{LOST_CHECKOUT_TTL_MS, Timings};
use leasehold_proto::v1;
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
    let or = |value: u64, other: u64| if value == 0 { other } else { value };
    Timings {
        lease_ms: or(wire.lease_ms, defaults.lease_ms),
        heartbeat_ms: or(wire.heartbeat_ms, defaults.heartbeat_ms),
        checkout_ttl_ms: or(wire.checkout_ttl_ms, defaults.checkout_ttl_ms),
        clock_drift_ppm: or(wire.clock_drift_ppm, defaults.clock_drift_ppm),
        margin_ms: or(wire.margin_ms, defaults.margin_ms),
        election_max_ms: or(wire.election_max_ms, defaults.election_max_ms),
    }
}

/// The timings in force. After a change, also the longer timings that nodes may still rely on.
/// `None` before the cluster is founded.
pub(crate) fn build_response(ledger: &Ledger) -> Option<v1::ShowTimingsResponse> {
    Some(v1::ShowTimingsResponse {
        timings: Some(wire_timings(ledger.timings()?)),
        change: ledger.timings_change_number(),
        promised: ledger.pending_timings_change().map(|(_, promised)| wire_timings(promised)),
    })
}

/// Returns the timings that an operator asks for. `known_change` is the newest change that the
/// operator knows. If there was another one since, or the timings are invalid, the ledger would
/// refuse them. They are refused here already, so that they take no place in the log.
pub(crate) fn parse_requested(
    ledger: &Ledger,
    wanted: Option<v1::Timings>,
    known_change: u64,
) -> Result<Timings, Status> {
    let before = ledger.timings().ok_or_else(not_bootstrapped)?;
    let wanted = wanted.ok_or_else(|| {
        Status::invalid_argument("timings: missing; give those that are to change")
    })?;
    let number = ledger.timings_change_number();
    if number != known_change {
        return Err(Status::failed_precondition(
            CommandRefusal::TimingsChanged { number }.to_string(),
        ));
    }
    let timings = timings_from_wire(wanted, before);
    timings
        .validate()
        .map_err(|invalid| Status::invalid_argument(format!("timings: {invalid}")))?;
    Ok(timings)
}

/// Warns if checkouts outlast the default wait of a node that is restored from an earlier backup.
/// Only a cluster of one member can be restored. The advised time includes the drift and the
/// margin, because the backup may have smaller ones.
pub(crate) fn restore_warning(timings: Timings, members: usize) -> Option<String> {
    let needed_ms = timings.unfreeze_after_ms();
    let default_ms = Timings::default().wait_after_restore_ms(LOST_CHECKOUT_TTL_MS);
    (members == 1 && needed_ms > default_ms).then(|| {
        format!(
            "earlier backups don't contain these timings, so make a new backup. To restore an \
             earlier one, use `leasehold serve --restored --longest-checkout {}s`. Otherwise the \
             node may grant units that are still in use",
            needed_ms.div_ceil(1_000)
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timings_that_outlast_the_default_wait_after_a_restore_cause_a_warning() {
        let warning = |checkout_ttl_ms, clock_drift_ppm, members| {
            let timings = Timings { checkout_ttl_ms, clock_drift_ppm, ..Timings::default() };
            restore_warning(timings, members)
        };
        assert_eq!(warning(60_000, 10_000, 1), None);
        assert_eq!(warning(120_000, 10_000, 3), None);
        assert!(warning(120_000, 10_000, 1).unwrap().contains("--longest-checkout 122s`"));
        assert!(warning(60_000, 100_000, 1).unwrap().contains("--longest-checkout 67s`"));
    }
}
