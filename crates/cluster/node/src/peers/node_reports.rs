//! The wire encoding of the leader's response with the latest reports of all nodes.
//!
//! In a large cluster, the unit counts per pool (one feature of one license set) are nearly all of
//! this response. So they are sent in columns, as protobuf lists of numbers, which decode many times
//! faster than the MessagePack of the rest.
//! The counts per tenant are left out: the leader [adds them up](super::tenant_use) on request.

use std::collections::BTreeMap;

use leasehold_ledger::id::{NodeId, PoolId};
use leasehold_messages::PoolUse;
use leasehold_wire::internal::v1 as wire;
use tonic::Status;

use super::{NodeReports, decode, encode};

/// How many log entries each node lacks.
pub type ReplicationLag = BTreeMap<NodeId, u64>;

/// Encodes the response, whose wire name is `Figures`. `accepts_columns` is the request's field
/// `takes_lists`. Older versions don't set it, and expect the pools inside the reports.
pub fn pack(
    mut reports: NodeReports,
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
                pool_ids: used.keys().map(|pool| pool.0).collect(),
                in_use: used.values().map(|used| used.in_use).collect(),
                free: used.values().map(|used| used.free).collect(),
            });
        }
    }
    Ok(wire::FiguresResponse { payload: encode(&(reports, lag))?, pools, ..Default::default() })
}

/// Decodes the response, and puts the columns back into the reports.
pub fn unpack(response: wire::FiguresResponse) -> Result<(NodeReports, ReplicationLag), Status> {
    let (mut reports, lag): (NodeReports, ReplicationLag) = decode(&response.payload)?;
    for wire::PoolsOfNode { node_id, pool_ids, in_use, free } in response.pools {
        let used = in_use.into_iter().zip(free).map(|(in_use, free)| PoolUse { in_use, free });
        if let Some(aged) = reports.get_mut(&NodeId(node_id)) {
            aged.report.pools = pool_ids.into_iter().map(PoolId).zip(used).collect();
        }
    }
    Ok((reports, lag))
}

#[cfg(test)]
mod tests {
    use leasehold_ledger::id::{Epoch, TenantId};
    use leasehold_ledger::units::Units;
    use leasehold_messages::{GrantorReport, PolicyReport};
    use leasehold_types::limits::{CAPS_MAX, REPORTED_TENANT_POOLS_MAX, RESERVATIONS_MAX};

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
            pack(reports, BTreeMap::new(), takes_lists).unwrap()
        };
        let unpacked = |takes_lists| unpack(packed(takes_lists)).unwrap().0;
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
        let packed = pack(reports, BTreeMap::new(), true).unwrap();
        let expected = PolicyReport { free: [(part, 1_000_000)].into(), ..PolicyReport::default() };
        assert_eq!(unpack(packed).unwrap().0[&NodeId(2)].report.policy, expected);
    }
}
