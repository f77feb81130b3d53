//! The wire encoding of the leader's response with the latest reports of all nodes.
//!
//! In a large cluster, the unit counts per pool (one feature of one license set) are nearly all of
//! this response. So they are sent in columns, as protobuf lists of numbers, which decode many times
//! faster than the MessagePack of the rest. A status gets only [their sums](super::summed_reports).
//! The counts per tenant are left out: the leader [adds them up](super::tenant_use) on request.

use std::collections::BTreeMap;

use leasehold_core::grantor::message::PoolUse;
use leasehold_core::id::{NodeId, PoolId};
use leasehold_wire::internal::v1 as wire;
use tonic::Status;

use super::summed_reports::SummedReports;
use super::{NodeReports, decode, encode};

/// How many log entries each node lacks.
pub type ReplicationLag = BTreeMap<NodeId, u64>;

/// Encodes the response, whose wire name is `Figures`. `accepts_columns` is the request's field
/// `takes_lists`. Older versions don't set it, and expect the pools inside the reports.
pub fn pack(
    SummedReports { mut reports, other_nodes }: SummedReports,
    lag: ReplicationLag,
    accepts_columns: bool,
) -> Result<wire::FiguresResponse, Status> {
    let mut pools = Vec::new();
    if accepts_columns {
        for (node, aged) in &mut reports {
            aged.report.policy = aged.report.policy.for_status();
            let used = std::mem::take(&mut aged.report.pools);
            pools.push(wire::PoolsOfNode {
                node_id: node.0,
                pool_ids: used.iter().map(|(pool, _)| pool.0).collect(),
                in_use: used.iter().map(|(_, used)| used.in_use).collect(),
                free: used.iter().map(|(_, used)| used.free).collect(),
            });
        }
    }
    let sums = other_nodes.as_ref().map(encode).transpose()?.unwrap_or_default();
    Ok(wire::FiguresResponse { payload: encode(&(reports, lag))?, pools, sums })
}

/// Decodes the response, and puts the columns back into the reports.
pub fn unpack(response: wire::FiguresResponse) -> Result<(SummedReports, ReplicationLag), Status> {
    let (mut reports, lag): (NodeReports, ReplicationLag) = decode(&response.payload)?;
    for wire::PoolsOfNode { node_id, pool_ids, in_use, free } in response.pools {
        let used = in_use.into_iter().zip(free).map(|(in_use, free)| PoolUse { in_use, free });
        if let Some(aged) = reports.get_mut(&NodeId(node_id)) {
            aged.report.pools = pool_ids.into_iter().map(PoolId).zip(used).collect();
        }
    }
    let other_nodes = if response.sums.is_empty() { None } else { Some(decode(&response.sums)?) };
    Ok((SummedReports { reports, other_nodes }, lag))
}

#[cfg(test)]
mod tests {
    use leasehold_core::grantor::message::{GrantorReport, PolicyReport};
    use leasehold_core::id::{Epoch, TenantId};
    use leasehold_core::limits::{CAPS_MAX, REPORTED_TENANT_POOLS_MAX, RESERVATIONS_MAX};
    use leasehold_core::units::Units;

    use super::super::AgedReport;
    use super::*;

    #[test]
    fn nodes_of_older_and_of_this_software_get_the_same_reports() {
        let pools = [(3, 1), (7, 2)].map(|(id, free)| (PoolId(id), PoolUse { in_use: 5, free }));
        let report = GrantorReport {
            pools: pools.into_iter().collect(),
            running: 4,
            ..GrantorReport::default()
        };
        let aged = AgedReport { epoch: Epoch(1), age_ms: 9, report: report.clone() };
        let packed = |takes_lists| {
            let reports = NodeReports::from([(NodeId(2), aged.clone())]);
            pack(reports.into(), BTreeMap::new(), takes_lists).unwrap()
        };
        let unpacked = |takes_lists| unpack(packed(takes_lists)).unwrap().0.reports;
        let (of_older_node, _): (NodeReports, ReplicationLag) =
            decode(&packed(false).payload).unwrap();
        for reports in [of_older_node, unpacked(false), unpacked(true)] {
            assert_eq!(reports[&NodeId(2)].report, report);
        }
    }

    #[test]
    fn the_largest_report_about_tenants_fits_a_heartbeat_and_followers_get_its_free_parts() {
        let part = PoolId(0).parts().start;
        let pools = || (0..).map(|number| PoolId(u32::MAX - number));
        let in_use = pools().map(|pool| (TenantId(u32::MAX), pool, 1_000_000));
        let policy = PolicyReport {
            undeclared: Vec::new(),
            confirmed_revision: 7,
            free: pools()
                .take(CAPS_MAX + RESERVATIONS_MAX)
                .chain([part])
                .map(|pool| (pool, 1_000_000))
                .collect(),
            borrowed: pools().take(RESERVATIONS_MAX).map(|pool| (pool, Units::MAX)).collect(),
            in_use: in_use.take(REPORTED_TENANT_POOLS_MAX).collect(),
        };
        let report = GrantorReport { policy, ..GrantorReport::default() };
        let bytes = encode(&report).unwrap().len();
        assert!(bytes < 2 << 20, "{bytes} bytes are more than half of a heartbeat");
        let aged = AgedReport { epoch: Epoch(1), age_ms: 9, report };
        let reports = NodeReports::from([(NodeId(2), aged)]);
        let packed = pack(reports.into(), BTreeMap::new(), true).unwrap();
        let expected = PolicyReport { free: [(part, 1_000_000)].into(), ..PolicyReport::default() };
        assert_eq!(unpack(packed).unwrap().0.reports[&NodeId(2)].report.policy, expected);
    }
}
