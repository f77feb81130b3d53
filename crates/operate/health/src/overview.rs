//! A snapshot of the cluster's state, as one node knows it.

use std::collections::BTreeMap;
use std::time::Instant;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use leasehold_display::format_local_time;
use leasehold_wire::v1::{self, LeaseState};

use crate::availability::can_grant;
use crate::{FeatureAvailability, Grade};

#[derive(Debug)]
pub struct ClusterOverview {
    pub status: v1::StatusResponse,
    /// What callers were told in the last minutes. It is moved here out of `status`.
    pub callers: v1::CallerStatus,
    /// Present if the cluster has no leader.
    pub leaderless: Option<v1::Leaderless>,
    /// The admin address of a node that has a leader, if the answering node is known to be only cut off.
    pub leader_seen_at: Option<String>,
    pub failover: v1::ShowFailoverResponse,
    /// The state of the cluster's connection to the software vendor.
    pub cloud: v1::CloudStatusResponse,
    pub features: BTreeMap<String, FeatureAvailability>,
    pub fetched_at: Instant,
    /// The zone of the times in texts.
    pub time_zone: TimeZone,
}

impl ClusterOverview {
    /// A site with an outage has not run out while a backup set stands in for it, at whichever site.
    pub fn set_failover(&mut self, failover: v1::ShowFailoverResponse) {
        for set in &failover.sets {
            let pools = self.status.pools.iter().filter(|pool| pool.set == set.name);
            for pool in pools.filter(|pool| can_grant(pool, &self.status)) {
                let Some(feature) = self.features.get_mut(&pool.feature) else { continue };
                let is_covered = |site: &String| set.causes.iter().any(|it| it.site == *site);
                feature.exhausted_sites.retain(|site| !is_covered(site));
            }
        }
        self.failover = failover;
    }

    /// An isolated node's own count of the time without the vendor wins, because its ledger stands still.
    pub fn set_cloud(&mut self, cloud: v1::CloudStatusResponse) {
        self.cloud = cloud;
        let Some(service) = &self.status.isolated_service else { return };
        if let Some(left_ms) = service.contact_left_ms {
            self.cloud.contact_age_ms = self.cloud.contact_limit_ms.saturating_sub(left_ms);
            if left_ms == 0 {
                self.cloud.set_contact(v1::ContactState::Lapsed);
            }
        }
    }

    /// The features of which an isolated node that serves has no set. It names only those that have run out.
    pub(crate) fn features_lacking_in_isolation(&self) -> impl Iterator<Item = &String> {
        let service =
            self.status.isolated_service.as_ref().filter(|service| service.obstacle.is_empty());
        let lacking = self.features.iter().filter(move |(name, units)| {
            units.is_exhausted() && service.is_some_and(|it| !it.exhausted_features.contains(name))
        });
        lacking.map(|(name, _)| name)
    }

    /// How bad the lack of a leader is for callers.
    pub fn leaderless_grade(&self) -> Grade {
        let service = self.status.isolated_service.as_ref();
        let is_served = service.is_some_and(|service| {
            service.obstacle.is_empty() && service.exhausted_features.is_empty()
        });
        let is_served = is_served && self.features_lacking_in_isolation().next().is_none();
        if is_served || self.is_electing() { Grade::Warn } else { Grade::Bad }
    }

    /// An overview from the status only. The other responses have their default values.
    pub fn from_status(mut status: v1::StatusResponse) -> Self {
        let mut pools: Vec<&v1::PoolStatus> = status.pools.iter().collect();
        pools.sort_by_key(|pool| &pool.feature);
        let pools_by_feature = pools.chunk_by(|left, right| left.feature == right.feature);
        let features = pools_by_feature.map(|pools| {
            let mut feature = FeatureAvailability::from_pools(pools, &status);
            if let Some(service) = &status.isolated_service {
                // An isolated node can't get the units of other nodes.
                let open = pools.iter().filter(|pool| service.sets.contains(&pool.set));
                feature.free = feature.free.min(open.map(|pool| pool.free_at_nodes).sum());
            }
            (pools[0].feature.clone(), feature)
        });
        let features = features.collect();
        Self {
            callers: status.callers.take().unwrap_or_default(),
            status,
            leaderless: None,
            leader_seen_at: None,
            failover: v1::ShowFailoverResponse::default(),
            cloud: v1::CloudStatusResponse::default(),
            features,
            fetched_at: Instant::now(),
            time_zone: TimeZone::UTC,
        }
    }

    /// The members, without nodes that were removed.
    pub fn nodes(&self) -> impl Iterator<Item = &v1::NodeStatus> {
        self.status.nodes.iter().filter(|node| node.lease() != LeaseState::Removed)
    }

    /// Whether the answering node was removed. The members reject it, so it knows nothing about them.
    pub fn is_removed(&self) -> bool {
        self.node(self.status.answering_node).is_some_and(|own| own.lease() == LeaseState::Removed)
    }

    pub fn node(&self, id: u64) -> Option<&v1::NodeStatus> {
        // The API lists the nodes in the order of their ids.
        let nodes = &self.status.nodes;
        nodes.get(nodes.binary_search_by_key(&id, |node| node.node_id).ok()?)
    }

    pub fn node_name(&self, id: u64) -> String {
        self.node(id).map_or_else(|| format!("node {id}"), |node| node.name.clone())
    }

    /// The running checkouts of a node. The last report of a node that is down counts calls that have moved on.
    pub fn running_calls(&self, node: &v1::NodeStatus) -> Option<u64> {
        let is_answering = node.node_id == self.status.answering_node;
        let is_current = node.lease() == LeaseState::Live && self.leaderless.is_none();
        node.checkouts.filter(|_| is_answering || is_current)
    }

    /// A time with its zone's offset.
    pub fn format_time(&self, unix_ms: i64) -> String {
        format_local_time(unix_ms, &self.time_zone)
    }

    /// Like [`ClusterOverview::format_time`], without the date.
    pub fn format_clock(&self, unix_ms: i64) -> String {
        let is_utc = self.time_zone.iana_name() == Some("UTC");
        let time = Timestamp::from_millisecond(unix_ms).unwrap_or_default();
        let pattern = if is_utc { "%H:%M:%S UTC" } else { "%H:%M:%S%:z" };
        time.to_zoned_datetime(self.time_zone.clone()).strftime(pattern).to_string()
    }

    /// Whether the leader is missing only for an ordinary election: a quorum answers, and the leases
    /// have at least half of their time left.
    pub fn is_electing(&self) -> bool {
        let lease_ms = self.status.timings.map_or(0, |timings| timings.lease_ms);
        self.leaderless.as_ref().is_some_and(|leaderless| {
            let answering = leaderless.voters.iter().filter(|voter| voter.answers).count();
            answering >= leaderless.needed as usize && leaderless.picture_age_ms < lease_ms / 2
        })
    }

    /// Whether the sums of checkouts and of units in use are from present reports of all nodes. The
    /// last report of a silent node still counts calls that have moved to other nodes.
    pub fn has_exact_use(&self) -> bool {
        let has_silent_node = self.nodes().any(|node| node.lease() == LeaseState::Silent);
        self.status.cluster_wide && self.leaderless.is_none() && !has_silent_node
    }

    /// The Unix time of a moment that was `ago_ms` before this snapshot.
    pub fn unix_ms_before(&self, ago_ms: u64) -> i64 {
        let cached_for_ms = u64::try_from(self.fetched_at.elapsed().as_millis()).unwrap_or(0);
        let now_ms = Timestamp::now().as_millisecond();
        now_ms.saturating_sub_unsigned(ago_ms.saturating_add(cached_for_ms))
    }
}
