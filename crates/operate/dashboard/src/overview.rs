//! A snapshot of the cluster's state, from which every page is rendered. It also provides the
//! headline, which says whether phone calls get licenses.
//!
//! Licenses are sold in *license sets*, each with a number of units for some features. The admin
//! API counts units by *pool*, which is one feature of one set. Operators think in features, so
//! [`FeatureAvailability`] adds up the pools of each feature.

use std::collections::BTreeMap;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use leasehold_display::describe_lockout;
use leasehold_display::{
    configured_time_zone, describe_isolated_service, describe_present_outage,
    describe_recent_callers, format_count, format_list, format_local_time, format_rough_duration,
    to_sentence,
};
use leasehold_pages::{Headline, Tone};
use leasehold_wire::v1::{self, CallerCondition, LeaseState};
use tokio::time::Instant;
use tonic::Status;

use crate::api::InProcessApi;
use crate::callers::harm_sentence;

pub(crate) struct ClusterOverview {
    pub(crate) status: v1::StatusResponse,
    /// What callers were told in the last minutes. It is moved here out of `status`.
    pub(crate) callers: v1::CallerStatus,
    /// Present if the cluster has no leader.
    pub(crate) leaderless: Option<v1::Leaderless>,
    pub(crate) failover: v1::ShowFailoverResponse,
    /// The state of the cluster's connection to the software vendor.
    pub(crate) cloud: v1::CloudStatusResponse,
    pub(crate) features: BTreeMap<String, FeatureAvailability>,
    pub(crate) fetched_at: Instant,
    /// The time zone of the node's configuration. Pages use it if the browser runs no script.
    pub(crate) time_zone: TimeZone,
}

/// The units of a feature in all license sets.
#[derive(Clone, Debug, Default)]
pub(crate) struct FeatureAvailability {
    /// The licensed units of all sets that are active now.
    pub(crate) entitled: u64,
    pub(crate) in_use: u64,
    pub(crate) free: u64,
    /// The free units that only one tenant may use.
    pub(crate) free_reserved: u64,
    /// Units that a node held when its lease ended. They can't be granted again yet, because
    /// clients may still use them.
    pub(crate) frozen: u64,
    /// Units that are neither in use nor free: their calls have moved to other units, but an old
    /// receipt may still name them.
    pub(crate) held_back: u64,
    /// Units that queued requests wait for.
    pub(crate) waiting: u64,
    /// The sites (data centers) where the feature has run out: no pool that the site may use has a
    /// free unit. Pools for other sites may still have some.
    pub(crate) exhausted_sites: Vec<String>,
    /// Units of backup sets (spare licenses for the outage of a site) that are not active.
    pub(crate) on_standby: u64,
}

impl ClusterOverview {
    pub(crate) async fn fetch(api: &InProcessApi) -> Result<Self, Status> {
        let brief = v1::StatusRequest { is_brief: true };
        let mut status = api.admin().status(brief).await?.into_inner();
        let leaderless = match status.leader {
            Some(_) => None,
            None => {
                let request = v1::ShowLeaderRequest { skip_election_wait: true };
                api.admin().show_leader(request).await?.into_inner().leaderless
            }
        };
        if status.leader.is_none() && leaderless.is_none() {
            // An election has ended between the two requests.
            status = api.admin().status(brief).await?.into_inner();
        }
        // A node that belongs to no cluster rejects these two requests, so errors give defaults.
        let failover = api.failover().show_failover(v1::ShowFailoverRequest {}).await;
        let cloud = api.cloud().cloud_status(v1::CloudStatusRequest {}).await;
        let node = api.dashboard().show_settings(v1::ShowSettingsRequest {}).await;
        let settings = node.map(|node| node.into_inner().settings).unwrap_or_default();
        let mut overview = Self {
            leaderless,
            time_zone: TimeZone::get(configured_time_zone(&settings)).unwrap_or(TimeZone::UTC),
            failover: failover.map(tonic::Response::into_inner).unwrap_or_default(),
            cloud: cloud.map(tonic::Response::into_inner).unwrap_or_default(),
            ..Self::from_status(status)
        };
        overview.apply_local_contact();
        Ok(overview)
    }

    /// Takes an isolated node's own count of the time without the vendor, because its ledger stands still.
    fn apply_local_contact(&mut self) {
        let Some(service) = &self.status.isolated_service else { return };
        if let Some(left_ms) = service.contact_left_ms {
            self.cloud.contact_age_ms = self.cloud.contact_limit_ms.saturating_sub(left_ms);
            if left_ms == 0 {
                self.cloud.set_contact(v1::ContactState::Lapsed);
            }
        }
    }

    /// How bad the lack of a leader is for callers.
    pub(crate) fn leaderless_tone(&self) -> Tone {
        let service = self.status.isolated_service.as_ref();
        let is_served = service.is_some_and(|service| {
            service.obstacle.is_empty() && service.exhausted_features.is_empty()
        });
        if is_served || self.is_electing() { Tone::Warn } else { Tone::Bad }
    }

    /// An overview from the status only. The other responses have their default values.
    pub(crate) fn from_status(mut status: v1::StatusResponse) -> Self {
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
            failover: v1::ShowFailoverResponse::default(),
            cloud: v1::CloudStatusResponse::default(),
            features,
            fetched_at: Instant::now(),
            time_zone: TimeZone::UTC,
        }
    }

    /// The members, without nodes that were removed.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = &v1::NodeStatus> {
        self.status.nodes.iter().filter(|node| node.lease() != LeaseState::Removed)
    }

    pub(crate) fn node(&self, id: u64) -> Option<&v1::NodeStatus> {
        // The API lists the nodes in the order of their ids.
        let nodes = &self.status.nodes;
        nodes.get(nodes.binary_search_by_key(&id, |node| node.node_id).ok()?)
    }

    pub(crate) fn node_name(&self, id: u64) -> String {
        self.node(id).map_or_else(|| format!("node {id}"), |node| node.name.clone())
    }

    /// A time in the time zone of the node's configuration, with its offset.
    pub(crate) fn format_time(&self, unix_ms: i64) -> String {
        format_local_time(unix_ms, &self.time_zone)
    }

    /// Whether the leader is missing only for an ordinary election: a quorum answers, and the leases
    /// have at least half of their time left.
    pub(crate) fn is_electing(&self) -> bool {
        let lease_ms = self.status.timings.map_or(0, |timings| timings.lease_ms);
        self.leaderless.as_ref().is_some_and(|leaderless| {
            let answering = leaderless.voters.iter().filter(|voter| voter.answers).count();
            answering >= leaderless.needed as usize && leaderless.picture_age_ms < lease_ms / 2
        })
    }

    /// Whether the sums of checkouts and of units in use are from present reports of all nodes. The
    /// last report of a silent node still counts calls that have moved to other nodes.
    pub(crate) fn has_exact_use(&self) -> bool {
        let has_silent_node = self.nodes().any(|node| node.lease() == LeaseState::Silent);
        self.status.cluster_wide && self.leaderless.is_none() && !has_silent_node
    }

    /// The Unix time of a moment that was `ago_ms` before this snapshot.
    pub(crate) fn unix_ms_before(&self, ago_ms: u64) -> i64 {
        let cached_for_ms = u64::try_from(self.fetched_at.elapsed().as_millis()).unwrap_or(0);
        let now_ms = Timestamp::now().as_millisecond();
        now_ms.saturating_sub_unsigned(ago_ms.saturating_add(cached_for_ms))
    }

    /// The top of every page: the cluster's health, and the source and age of the numbers.
    pub(crate) fn headline(&self) -> Headline {
        let (tone, sentence) = self.health();
        let leader = self.status.leader.map_or("none".to_owned(), |id| self.node_name(id));
        // Without a leader, the state is as old as the last heartbeat that this node has applied.
        // `picture_age_ms` is that age. Otherwise, the age is that of the oldest node statistics.
        let leaderless_age_ms =
            self.leaderless.as_ref().map(|leaderless| leaderless.picture_age_ms);
        let age_ms = leaderless_age_ms.or(self.status.figures_age_ms).unwrap_or(0);
        let cached_for_ms = u64::try_from(self.fetched_at.elapsed().as_millis()).unwrap_or(0);
        let incomplete_notice =
            if self.status.cluster_wide { "" } else { " They lack nodes that have not reported." };
        let time = self.format_time(Timestamp::now().as_millisecond());
        let source = format!(
            "Answered by {} at {time}, with numbers up to {} old.{incomplete_notice} Leader: {leader}.",
            self.node_name(self.status.answering_node),
            format_rough_duration(age_ms.saturating_add(cached_for_ms)),
        );
        Headline {
            tone,
            sentence,
            source,
            time,
            time_zone: self.time_zone.iana_name().unwrap_or("UTC").to_owned(),
            is_outdated: self.leaderless.is_some(),
            is_development: self.status.is_development,
        }
    }

    /// Says whether calls get licenses. The tone is good only if the callers of the last minutes
    /// were served, and the next ones can be.
    fn health(&self) -> (Tone, String) {
        if self.is_electing() {
            return (
                Tone::Warn,
                "The nodes are electing a leader. Their leases still run.".to_owned(),
            );
        }
        if let Some(service) = &self.status.isolated_service {
            return (self.leaderless_tone(), to_sentence(&describe_isolated_service(service)));
        }
        if self.leaderless.is_some() {
            let own = self.node(self.status.answering_node);
            let text = if own
                .is_some_and(|node| node.units_unlimited > 0 && node.lease() != LeaseState::Fenced)
            {
                "This node has no leader. When its lease ends, only sets with an autonomy can serve."
            } else {
                "This node has no leader, so it stops granting licenses. Other nodes may have one."
            };
            return (Tone::Bad, text.to_owned());
        }
        if let Some(cause) = self.why_nothing_is_granted() {
            return (Tone::Bad, format!("New calls get no licenses: {cause}."));
        }
        let callers = &self.callers;
        let (tone, scope) = self.granting_scope();
        match callers.condition() {
            CallerCondition::Served => (tone, format!("Calls get licenses{scope}.")),
            CallerCondition::Recovered => {
                (tone.max(Tone::Warn), format!("Calls get licenses{scope}. {}", self.recent_harm()))
            }
            CallerCondition::Failing => {
                let verdict = match callers.without_service_for_s {
                    Some(for_s) => to_sentence(&describe_present_outage(for_s)),
                    None => to_sentence(
                        describe_lockout(callers)
                            .as_deref()
                            .unwrap_or("calls are left without licenses"),
                    ),
                };
                (Tone::Bad, format!("{verdict} {}", self.recent_harm()).trim_end().to_owned())
            }
            CallerCondition::Unknown | CallerCondition::Unspecified => {
                let unknown = to_sentence(&describe_recent_callers(callers));
                (tone.max(Tone::Warn), format!("{unknown} Nodes can grant licenses{scope}."))
            }
        }
    }

    /// The calls that were left without a license, with the client and reason of the worst cause.
    fn recent_harm(&self) -> String {
        let callers = &self.callers;
        match &callers.harmed[..] {
            [] => String::new(),
            [only] => harm_sentence(callers, only),
            [worst, ..] => format!("{} There are more causes.", harm_sentence(callers, worst)),
        }
    }

    /// Where nodes can grant licenses now, such as ` at 2 of 3 sites, except for cpa`.
    fn granting_scope(&self) -> (Tone, String) {
        let sites = &self.status.sites;
        let granting_site_count =
            sites.iter().filter(|site| site.live_nodes > 0 && !site.drained).count();
        let at_sites = match sites.len() {
            1 => String::new(),
            site_count if site_count == granting_site_count => {
                format!(" at all {site_count} sites")
            }
            site_count => {
                format!(" at {granting_site_count} of {}", format_count(site_count as u64, "site"))
            }
        };
        let unavailable_features =
            self.features.iter().filter_map(|(name, feature)| match &feature.exhausted_sites[..] {
                _ if feature.is_exhausted() => Some(name.clone()),
                [] => None,
                sites => Some(format!("{name} at {}", format_list(sites))),
            });
        match format_list(unavailable_features).as_str() {
            "" if granting_site_count == sites.len() => (Tone::Good, at_sites),
            "" => (Tone::Warn, at_sites),
            features => (Tone::Bad, format!("{at_sites}, except for {features}")),
        }
    }

    fn why_nothing_is_granted(&self) -> Option<&'static str> {
        let may_grant = |node: &v1::NodeStatus| {
            matches!(node.lease(), LeaseState::Live | LeaseState::Silent | LeaseState::Alone)
        };
        if self.status.standing() != v1::Standing::Member {
            Some("this node belongs to no cluster")
        } else if self.status.entitlement_serial == 0 {
            Some("no entitlement is installed")
        } else if self.cloud.contact() == v1::ContactState::Lapsed {
            Some("the vendor could not be reached for too long")
        } else if !self.nodes().any(may_grant) {
            Some("no node has a lease")
        } else if self.features.values().all(|feature| feature.entitled == 0) {
            Some("no license set is in force")
        } else {
            None
        }
    }
}

fn free_units(pool: &v1::PoolStatus, status: &v1::StatusResponse) -> u64 {
    let reported = [pool.in_use, pool.held_back, pool.free_at_nodes];
    // If all connected nodes have reported, isolated ones hold the rest.
    let isolated = if status.cluster_wide {
        reported.into_iter().fold(pool.lent, u64::saturating_sub)
    } else {
        0
    };
    [pool.in_use, pool.held_back, pool.frozen, isolated]
        .into_iter()
        .fold(pool.entitled, u64::saturating_sub)
}

impl FeatureAvailability {
    fn from_pools(pools: &[&v1::PoolStatus], status: &v1::StatusResponse) -> Self {
        let granting_sites =
            status.sites.iter().filter(|site| site.live_nodes > 0 && !site.drained);
        // `max` is `None` at a site that may use none of the pools. Such a site is not exhausted.
        // A brief status names no sites if all pools have free units, which has the same result.
        let exhausted_sites = granting_sites.map(|site| &site.name).filter(|site| {
            let usable = pools.iter().filter(|pool| pool.usable_at.contains(site));
            usable.map(|pool| free_units(pool, status)).max() == Some(0)
        });
        let mut availability =
            Self { exhausted_sites: exhausted_sites.cloned().collect(), ..Self::default() };
        pools.iter().for_each(|pool| availability.add_pool(pool, free_units(pool, status)));
        availability
    }

    fn add_pool(&mut self, pool: &v1::PoolStatus, free: u64) {
        self.in_use = self.in_use.saturating_add(pool.in_use);
        self.frozen = self.frozen.saturating_add(pool.frozen);
        self.held_back = self.held_back.saturating_add(pool.held_back);
        // Don't add this one: each pool already carries the total for the whole feature.
        self.waiting = pool.waiting;
        // A `withheld_reason` other than 0 means that the pool grants nothing, for example because
        // its contract has ended.
        match (pool.withheld_reason, pool.state()) {
            (0, v1::SetState::Active) => {
                self.entitled += pool.entitled;
                self.free += free;
                self.free_reserved = self.free_reserved.saturating_add(pool.free_reserved);
            }
            (0, _) => self.on_standby += pool.entitled,
            _ => {}
        }
    }

    pub(crate) fn is_exhausted(&self) -> bool {
        self.entitled > 0 && self.free == 0
    }

    /// How much of the feature is not free, in thousandths.
    pub(crate) fn utilization_per_mille(&self) -> u64 {
        ((self.entitled - self.free) * 1_000).checked_div(self.entitled).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn healthy_status() -> v1::StatusResponse {
        let site = v1::SiteStatus { live_nodes: 1, ..v1::SiteStatus::default() };
        let pool = |state: v1::SetState| v1::PoolStatus {
            feature: "cpa".to_owned(),
            entitled: 5,
            state: state.into(),
            ..v1::PoolStatus::default()
        };
        v1::StatusResponse {
            standing: v1::Standing::Member.into(),
            entitlement_serial: 1,
            callers: Some(v1::CallerStatus {
                condition: CallerCondition::Served.into(),
                ..Default::default()
            }),
            nodes: vec![v1::NodeStatus { lease: LeaseState::Live.into(), ..Default::default() }],
            sites: vec![site; 2],
            pools: vec![pool(v1::SetState::Active), pool(v1::SetState::Standby)],
            ..v1::StatusResponse::default()
        }
    }

    /// Adds a pool whose units are all in use, and which is the only one that site west may use.
    fn exhaust_west_set(status: &mut v1::StatusResponse) {
        status.sites[0].name = "west".to_owned();
        let usable_at = vec!["west".to_owned()];
        status.pools.push(v1::PoolStatus { in_use: 5, usable_at, ..status.pools[0].clone() });
    }

    #[test]
    fn the_headline_is_good_only_if_calls_get_licenses_everywhere() {
        type Change = fn(&mut v1::StatusResponse);
        // A change to a healthy status, and the expected tone and end of the headline.
        let cases: [(Change, Tone, &str); 9] = [
            (
                |status| (status.cluster_wide, status.pools[0].lent) = (true, 5),
                Tone::Bad,
                "except for cpa.",
            ),
            (exhaust_west_set, Tone::Bad, "except for cpa at west."),
            (|_| {}, Tone::Good, "at all 2 sites."),
            (|status| status.sites[0].live_nodes = 0, Tone::Warn, "at 1 of 2 sites."),
            (|status| status.sites[0].drained = true, Tone::Warn, "at 1 of 2 sites."),
            (
                |status| (status.pools[0].in_use, status.pools[0].frozen) = (3, 2),
                Tone::Bad,
                "except for cpa.",
            ),
            (
                |status| status.pools[0].withheld_reason = 1,
                Tone::Bad,
                "no license set is in force.",
            ),
            (
                |status| status.nodes[0].lease = LeaseState::Fenced.into(),
                Tone::Bad,
                "no node has a lease.",
            ),
            (|status| status.entitlement_serial = 0, Tone::Bad, "no entitlement is installed."),
        ];
        for (change, tone, expected_end) in cases {
            let mut status = healthy_status();
            change(&mut status);
            let health = ClusterOverview::from_status(status).health();
            assert!(health.0 == tone && health.1.ends_with(expected_end), "{health:?}");
        }
        let mut lapsed = ClusterOverview::from_status(healthy_status());
        lapsed.cloud.contact = v1::ContactState::Lapsed.into();
        let leaderless = ClusterOverview {
            leaderless: Some(Default::default()),
            ..ClusterOverview::from_status(healthy_status())
        };
        assert_eq!([lapsed, leaderless].map(|overview| overview.health().0), [Tone::Bad; 2]);
    }

    #[test]
    fn the_headline_follows_callers_although_all_nodes_are_healthy() {
        let harmed = vec![v1::HarmedCalls {
            reason: v1::Reason::NotEntitled as u32,
            client: "ivr-2".to_owned(),
            count: 3,
            ..Default::default()
        }];
        for (condition, without_service_for_s, tone, expected) in [
            (CallerCondition::Failing, None, Tone::Bad, "(NOT_ENTITLED)"),
            (CallerCondition::Failing, Some(7), Tone::Bad, "to grant a license for 7s"),
            (CallerCondition::Recovered, None, Tone::Warn, "(client ivr-2)"),
            (CallerCondition::Unknown, None, Tone::Warn, "can't tell"),
        ] {
            let mut overview = ClusterOverview::from_status(healthy_status());
            overview.callers = v1::CallerStatus {
                condition: condition.into(),
                harmed: harmed.clone(),
                without_service_for_s,
                ..Default::default()
            };
            let health = overview.health();
            assert!(health.0 == tone && health.1.contains(expected), "{health:?}");
        }
    }

    #[test]
    fn units_that_are_held_back_are_neither_in_use_nor_free() {
        let mut status = healthy_status();
        status.pools[0].in_use = 1;
        status.pools[0].held_back = 3;
        let feature = &ClusterOverview::from_status(status).features["cpa"];
        assert_eq!((feature.in_use, feature.held_back, feature.free), (1, 3, 1));
    }
}
