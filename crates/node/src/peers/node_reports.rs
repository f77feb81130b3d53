//! The leader's answer with the reports of all nodes.
//!
//! In a large cluster, the use of pools is nearly all of this answer, and each `status` reads it. So
//! it is sent as lists of numbers, which are read many times faster than MessagePack.

use std::collections::BTreeMap;

use leasehold_core::grantor::message::PoolUse;
use leasehold_core::id::{NodeId, PoolId};
use leasehold_proto::internal::v1 as wire;
use tonic::Status;

use super::{NodeReports, decode, encode};

/// The reports, and how many log entries each node lacks.
pub(crate) type ReportsAndLag = (NodeReports, BTreeMap<NodeId, u64>);

/// `takes_lists` is not set by nodes of older software, which look for the pools in the reports.
pub fn pack(
    mut figures: ReportsAndLag,
    takes_lists: bool,
) -> Result<wire::FiguresResponse, Status> {
    let mut pools = Vec::new();
    for (node, known) in figures.0.iter_mut().filter(|_| takes_lists) {
        let used = std::mem::take(&mut known.report.pools);
        pools.push(wire::PoolsOfNode {
            node_id: node.0,
            pool_ids: used.iter().map(|(pool, _)| pool.0).collect(),
            in_use: used.iter().map(|(_, used)| used.in_use).collect(),
            free: used.iter().map(|(_, used)| used.free).collect(),
        });
    }
    Ok(wire::FiguresResponse { payload: encode(&figures)?, pools })
}

pub fn unpack(response: wire::FiguresResponse) -> Result<ReportsAndLag, Status> {
    let (mut reports, behind): ReportsAndLag = decode(&response.payload)?;
    for wire::PoolsOfNode { node_id, pool_ids, in_use, free } in response.pools {
        let used = in_use.into_iter().zip(free).map(|(in_use, free)| PoolUse { in_use, free });
        if let Some(known) = reports.get_mut(&NodeId(node_id)) {
            known.report.pools = pool_ids.into_iter().map(PoolId).zip(used).collect();
        }
    }
    Ok((reports, behind))
}

#[cfg(test)]
mod tests {
    use leasehold_core::grantor::message::GrantorReport;
    use leasehold_core::id::Epoch;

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
        let known = AgedReport { epoch: Epoch(1), age_ms: 9, report: report.clone() };
        let packed = |takes_lists| {
            pack(([(NodeId(2), known.clone())].into(), BTreeMap::new()), takes_lists).unwrap()
        };
        let of_older_node: ReportsAndLag = decode(&packed(false).payload).unwrap();
        for (reports, _) in
            [of_older_node, unpack(packed(false)).unwrap(), unpack(packed(true)).unwrap()]
        {
            assert_eq!(reports[&NodeId(2)].report, report);
        }
    }
}
