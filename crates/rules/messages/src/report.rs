//! What a node tells the leader with each heartbeat.

use std::collections::BTreeMap;
use std::sync::Arc;

use leasehold_ledger::id::{
    ClientId, FeatureId, NodeId, PoolId, ShortText, SiteName, TenantId, TenantName,
};
use leasehold_ledger::units::Units;
use leasehold_ledger::{AutonomyReport, is_default};
use leasehold_types::certificate::CertificateExpiry;
use leasehold_types::client_certificate::AccessReport;
use serde::{Deserialize, Serialize};

use crate::FeatureUnits;

/// What a node uses and needs. The node sends a report with every heartbeat.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GrantorReport {
    /// Whole pools, including their reserved parts.
    pub pools: BTreeMap<PoolId, PoolUse>,
    /// Units that waiting requests need, by feature.
    pub waiting: BTreeMap<FeatureId, u64>,
    /// The sequence number of the newest change of the cluster's timings (lease duration, checkout
    /// TTL) that the grantor knows. The grantor bases no new lease renewal or checkout on older
    /// timings.
    #[serde(rename = "lives_by", default)]
    pub timings_change: u64,
    /// Running checkouts. Like `denied` and `overrun_ms`, this number is only for operators.
    #[serde(default)]
    pub running: u64,
    /// Denials since the node's process started, by feature.
    #[serde(default)]
    pub denied: BTreeMap<FeatureId, u64>,
    /// Units that are neither in use nor free, because an old receipt may still name them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub held_back: BTreeMap<PoolId, u64>,
    /// Milliseconds of overrun (work without a valid checkout) since the node's process started, by
    /// pool.
    #[serde(default)]
    pub overrun_ms: BTreeMap<PoolId, u64>,
    #[serde(default)]
    pub clock: WallClockReport,
    /// Peak units in use during the last few seconds, for pools that are below their peak now.
    #[serde(default)]
    pub peaks: BTreeMap<PoolId, u64>,
    /// An engine may state its site in a request. For each such site: the milliseconds since the
    /// last request from there. The grantor does not know this, so the node fills in this field and
    /// the next one.
    #[serde(default)]
    pub engine_sites: BTreeMap<SiteName, u64>,
    /// The earliest expiry among the node's certificates, as Unix time. 0: it has none.
    #[serde(default)]
    pub certificate_ends_s: u64,
    /// The certificate that the node must renew first: its expiry warning is active or comes next.
    /// `None`: the node has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub urgent_certificate: Option<CertificateExpiry>,
    /// One message for each address that the node announces but can't be reached at. The node adds
    /// them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub wrong_addresses: Vec<ShortText>,
    /// Connections of engines. The grantor does not know them: the node adds them.
    #[serde(default)]
    pub connections: Option<ConnectionUse>,
    /// The 90th percentile of the latency of recent disk syncs, in microseconds. The node fills in
    /// this field and the next one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_sync_us: Option<u64>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rejected_engines: Vec<RejectedEngines>,
    /// The node's failing dependencies, such as its DNS resolver, each with the cause. The node
    /// adds them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub failing_dependencies: BTreeMap<ShortText, ShortText>,
    /// Of `running`, the checkouts whose engines state another site than the node's, by that site.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub guest_checkouts: BTreeMap<SiteName, u64>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub policy: PolicyReport,
    #[serde(default, skip_serializing_if = "is_default")]
    pub autonomy: AutonomyReport,
    /// The process has started from an older record of unlimited units than the ledger knew.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_record_outlived: bool,
    /// The node adds this.
    #[serde(default, skip_serializing_if = "is_default")]
    pub access: Box<AccessReport>,
    /// For how long the node's current write to its log has been running. The node adds this.
    #[serde(default, skip_serializing_if = "is_default")]
    pub disk_wait_ms: u64,
    /// The node adds this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub setup: Option<Box<SetupReport>>,
}

/// What shows whether a node is set up like the others.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetupReport {
    pub time_zone: ShortText,
    /// The settings that differed between the node and its file at the last SIGHUP, or why the file is not valid.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pending_settings: Option<ShortText>,
    /// The members that the node's `cluster.members` lacks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unlisted_members: Vec<NodeId>,
    /// The node's `cluster.trust` has a key that the cluster doesn't trust.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_untrusted_key: bool,
    /// The time since the node's metrics were last read, or since its start.
    pub unscraped_ms: u64,
    /// How often they were read since its start.
    pub scrapes: u64,
    /// For how long the process has stood still in the last [`HEALTH_WINDOW_S`](crate::activity::HEALTH_WINDOW_S).
    #[serde(default)]
    pub paused_ms: u64,
}

/// What a node reports about tenants. It has its default without a policy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PolicyReport {
    /// The revision that the node follows. 0 while it lacks permits for running calls.
    pub confirmed_revision: u64,
    /// Free permits, and free units of reserved parts.
    pub free: BTreeMap<PoolId, u64>,
    /// The units of each reserved part that calls of other tenants use.
    pub borrowed: BTreeMap<PoolId, Units>,
    /// Units in running calls, for operators. A pool is a reserved part, or stands for shared units.
    pub in_use: Vec<(TenantId, PoolId, u64)>,
    /// Some recent requests that named an undeclared tenant.
    #[serde(skip_serializing_if = "is_default")]
    pub undeclared: Vec<Arc<RequestKind>>,
}

/// Connections of engines from one address that a node has rejected lately.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RejectedEngines {
    pub address: ShortText,
    /// The latest reason, in machine-readable form.
    pub reason: ShortText,
    /// The same reason, explained for people.
    pub why: ShortText,
    /// How many connections were rejected.
    pub times: u64,
}

/// A node's units of one pool.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolUse {
    /// Units in running calls.
    pub in_use: u64,
    pub free: u64,
}

impl GrantorReport {
    /// Both counts are 0 if the node has not reported the pool.
    #[must_use]
    pub fn pool_use(&self, pool: PoolId) -> PoolUse {
        self.pools.get(&pool).copied().unwrap_or_default()
    }

    /// A pool's peak units in use during the last few seconds.
    #[must_use]
    pub fn peak(&self, pool: PoolId) -> u64 {
        let in_use = self.pool_use(pool).in_use;
        self.peaks.get(&pool).map_or(in_use, |peak| in_use.max(*peak))
    }
}

impl PolicyReport {
    /// A copy with only what the status shows. The rest grows with the tenants.
    #[must_use]
    pub fn for_status(&self) -> Self {
        let free = self.free.range(PoolId::ALL_PARTS).map(|(part, units)| (*part, *units));
        Self { free: free.collect(), undeclared: self.undeclared.clone(), ..Self::default() }
    }
}

/// A node's connections to engines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectionUse {
    pub open: u64,
    /// How many more the node can accept.
    #[serde(rename = "room")]
    pub available: u64,
}

/// What a node's wall clock shows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WallClockReport {
    /// Unix time of this report. 0: the grantor has not read the clock yet.
    pub ms: i64,
    /// How far the wall clock has jumped within the last day, compared with the steady clock.
    pub jumped_ms: i64,
}

/// What equal requests of one client have in common.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestKind {
    pub client: ClientId,
    pub client_name: ShortText,
    pub tenant: Option<TenantName>,
    pub lines: Vec<FeatureUnits>,
}
