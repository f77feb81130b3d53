//! Whether phone calls get licenses, in a sentence or two.

use leasehold_display::{
    SiteState, describe_isolated_service, describe_lockout, describe_present_outage,
    describe_recent_callers, format_count, format_list, is_site_fenced, to_sentence,
};
use leasehold_wire::v1::{self, CallerCondition, LeaseState};

use crate::rules::harm_sentence;
use crate::{CheckoutFlows, ClusterOverview, Grade};

#[derive(Clone, Debug)]
pub struct Verdict {
    pub grade: Grade,
    pub sentence: String,
}

impl ClusterOverview {
    /// The grade is good only if the callers of the last minutes were served, and the next ones can be.
    pub fn verdict(&self) -> Verdict {
        let (grade, mut sentence) = self.judge();
        if grade == Grade::Good && !self.incidents().is_empty() {
            sentence += " But something needs you.";
        }
        Verdict { grade, sentence }
    }

    fn judge(&self) -> (Grade, String) {
        if let Some(address) = &self.leader_seen_at {
            let text = format!(
                "This node is cut off. The cluster has a leader: ask the node at {address}."
            );
            return (self.leaderless_grade(), text);
        }
        if self.is_electing() {
            return (
                Grade::Warn,
                "The nodes are electing a leader. Calls continue meanwhile.".to_owned(),
            );
        }
        if let Some(service) = &self.status.isolated_service {
            return (self.leaderless_grade(), self.isolation_text(service));
        }
        if self.leaderless.is_some() {
            let own = self.node(self.status.answering_node);
            let text = if own
                .is_some_and(|node| node.units_unlimited > 0 && node.lease() != LeaseState::Fenced)
            {
                "This node has no leader. Within seconds, only its own sets with an autonomy can serve."
            } else {
                "This node has no leader, so it stops granting licenses, except from sets with an autonomy. Other nodes may have one."
            };
            return (Grade::Bad, text.to_owned());
        }
        if let Some(cause) = self.why_nothing_is_granted() {
            return (Grade::Bad, format!("New calls get no licenses: {cause}."));
        }
        let callers = &self.callers;
        let (grade, scope) = self.granting_scope();
        let sites = self.sites_out_of_service();
        match callers.condition() {
            CallerCondition::Served => (grade, format!("Calls get licenses{scope}.{sites}")),
            CallerCondition::Recovered => (
                grade.max(Grade::Warn),
                format!("Calls get licenses{scope}.{sites} {}", self.recent_harm()),
            ),
            CallerCondition::Failing => {
                let verdict = match callers.without_service_for_s {
                    Some(for_s) => to_sentence(&describe_present_outage(for_s)),
                    None => to_sentence(
                        describe_lockout(callers)
                            .as_deref()
                            .unwrap_or("some calls are left without licenses"),
                    ),
                };
                (
                    Grade::Bad,
                    format!("{verdict}{sites} {}", self.recent_harm()).trim_end().to_owned(),
                )
            }
            CallerCondition::Unknown | CallerCondition::Unspecified => {
                let unknown = to_sentence(&describe_recent_callers(callers));
                (
                    grade.max(Grade::Warn),
                    format!("{unknown} Nodes can grant licenses{scope}.{sites}"),
                )
            }
        }
    }

    fn isolation_text(&self, service: &v1::IsolatedService) -> String {
        let text = to_sentence(&describe_isolated_service(service));
        match format_list(self.features_lacking_in_isolation()).as_str() {
            "" => text,
            features => format!(
                "Callers of {features} are denied, unless they reach another node that has units. {text}"
            ),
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

    /// Where nodes can grant licenses now, such as ` at all 3 sites, except for cpa`.
    fn granting_scope(&self) -> (Grade, String) {
        let is_witness = |site: &str| {
            let mut nodes = self.nodes().filter(|node| node.site == site).peekable();
            nodes.peek().is_some() && nodes.all(|node| node.is_witness)
        };
        let sites = Vec::from_iter(self.status.sites.iter().filter(|site| !is_witness(&site.name)));
        let granting_site_count =
            sites.iter().filter(|site| site.live_nodes > 0 && !site.drained).count();
        let at_sites = match sites.len() {
            2 if granting_site_count == 2 => " at both sites".to_owned(),
            count if count > 2 && count == granting_site_count => format!(" at all {count} sites"),
            _ => String::new(),
        };
        let unavailable_features = self.features.iter().filter_map(|(name, feature)| {
            match format_list(feature.exhausted_sites.iter().chain(&feature.ended_sites)).as_str() {
                _ if feature.is_exhausted() || feature.has_ended => Some(name.clone()),
                "" => None,
                sites => Some(format!("{name} at {sites}")),
            }
        });
        match format_list(unavailable_features).as_str() {
            "" if granting_site_count == sites.len() => (Grade::Good, at_sites),
            "" => (Grade::Warn, at_sites),
            features => (Grade::Bad, format!("{at_sites}, except for {features}")),
        }
    }

    /// Such as ` Site east is down, and its calls run at central, west.`
    fn sites_out_of_service(&self) -> String {
        let states =
            self.status.sites.iter().map(|site| (&site.name, SiteState::from_status(site)));
        let out: Vec<_> = states.filter(|(_, state)| *state != SiteState::Up).collect();
        match out[..] {
            [] => String::new(),
            [(site, state)] => {
                let hosts =
                    format_list(CheckoutFlows::new(self).leaving(site).map(|(host, _)| host));
                let record = self.status.sites.iter().find(|it| it.name == *site);
                let staying = record.filter(|it| it.live_nodes > 0).map_or(0, |it| it.checkouts);
                let calls = match staying {
                    0 if hosts.is_empty() => hosts,
                    0 => format!(", and its calls run at {hosts}"),
                    count => format!(", and still has {}", format_count(count, "running call")),
                };
                let state =
                    if is_site_fenced(&self.status, site) { "fenced" } else { state.label() };
                format!(" Site {site} is {state}{calls}.")
            }
            _ => format!(
                " Sites {} are out of service.",
                format_list(out.iter().map(|(site, _)| site))
            ),
        }
    }

    fn why_nothing_is_granted(&self) -> Option<&'static str> {
        let may_grant = |node: &v1::NodeStatus| {
            matches!(node.lease(), LeaseState::Live | LeaseState::Silent | LeaseState::Alone)
        };
        let is_below_floor =
            |warning: &v1::StatusWarning| warning.kind() == v1::WarningKind::FormatLevel;
        if self.status.standing() != v1::Standing::Member {
            Some("this node belongs to no cluster")
        } else if self.status.typed_warnings.iter().any(is_below_floor) {
            Some("the cluster's format level must rise first")
        } else if self.status.closed_for_ms.is_some() {
            Some("the cluster was rebuilt, and waits until older checkouts have ended")
        } else if self.status.entitlement_serial == 0 {
            Some("no entitlement is installed")
        } else if self.cloud.contact() == v1::ContactState::Lapsed {
            Some("there was no reply from the vendor for too long")
        } else if !self.nodes().any(may_grant) {
            Some("all nodes are down or fenced")
        } else if self.features.values().all(|feature| feature.entitled == 0) {
            Some("no license set is in force")
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn healthy_status() -> v1::StatusResponse {
        let site =
            v1::SiteStatus { name: "east".to_owned(), live_nodes: 1, ..v1::SiteStatus::default() };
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

    fn make_west_a_witness(status: &mut v1::StatusResponse) {
        status.sites[0].name = "west".to_owned();
        status.nodes.push(v1::NodeStatus {
            site: "west".to_owned(),
            is_witness: true,
            ..status.nodes[0].clone()
        });
    }

    fn move_calls_to_west(status: &mut v1::StatusResponse) {
        status.sites[0].live_nodes = 0;
        status.nodes[0].site = "west".to_owned();
        status.nodes[0].guest_checkouts =
            vec![v1::GuestCheckouts { site: "east".to_owned(), checkouts: 4 }];
    }

    /// Adds a pool whose units are all in use, and which is the only one that site west may use.
    fn exhaust_west_set(status: &mut v1::StatusResponse) {
        status.sites[0].name = "west".to_owned();
        let usable_at = vec!["west".to_owned()];
        status.pools.push(v1::PoolStatus { in_use: 5, usable_at, ..status.pools[0].clone() });
    }

    fn end_contract_of_tts(status: &mut v1::StatusResponse) {
        let withheld_reason = v1::Reason::ContractEnded as u32;
        status.pools.push(v1::PoolStatus {
            feature: "tts".to_owned(),
            withheld_reason,
            ..status.pools[0].clone()
        });
    }

    fn end_contract_of_west(status: &mut v1::StatusResponse) {
        exhaust_west_set(status);
        (status.pools[2].in_use, status.pools[2].withheld_reason) =
            (0, v1::Reason::ContractEnded as u32);
    }

    #[test]
    fn the_verdict_is_good_only_if_calls_get_licenses_everywhere() {
        type Change = fn(&mut v1::StatusResponse);
        // A change to a healthy status, and the expected grade and end of the verdict.
        let cases: [(Change, Grade, &str); 15] = [
            (|status| status.closed_for_ms = Some(1), Grade::Bad, "older checkouts have ended."),
            (
                |status| {
                    move_calls_to_west(status);
                    let east = &mut status.sites[0];
                    (east.live_nodes, east.drained, east.checkouts) = (1, true, 9);
                },
                Grade::Warn,
                "Site east is drained, and still has 9 running calls.",
            ),
            (end_contract_of_tts, Grade::Bad, "except for tts."),
            (end_contract_of_west, Grade::Bad, "except for cpa at west."),
            (move_calls_to_west, Grade::Warn, "Site east is down, and its calls run at west."),
            (
                |status| (status.cluster_wide, status.pools[0].lent) = (true, 5),
                Grade::Bad,
                "except for cpa.",
            ),
            (exhaust_west_set, Grade::Bad, "except for cpa at west."),
            (|_| {}, Grade::Good, "at both sites."),
            (make_west_a_witness, Grade::Good, "Calls get licenses."),
            (|status| status.sites[0].live_nodes = 0, Grade::Warn, "licenses. Site east is down."),
            (|status| status.sites[0].drained = true, Grade::Warn, "Site east is drained."),
            (
                |status| (status.pools[0].in_use, status.pools[0].frozen) = (3, 2),
                Grade::Bad,
                "except for cpa.",
            ),
            (
                |status| status.pools[0].withheld_reason = 1,
                Grade::Bad,
                "no license set is in force.",
            ),
            (
                |status| status.nodes[0].lease = LeaseState::Fenced.into(),
                Grade::Bad,
                "all nodes are down or fenced.",
            ),
            (|status| status.entitlement_serial = 0, Grade::Bad, "no entitlement is installed."),
        ];
        for (change, grade, expected_end) in cases {
            let mut status = healthy_status();
            change(&mut status);
            let health = ClusterOverview::from_status(status).judge();
            assert!(health.0 == grade && health.1.ends_with(expected_end), "{health:?}");
        }
        let mut lapsed = ClusterOverview::from_status(healthy_status());
        lapsed.cloud.contact = v1::ContactState::Lapsed.into();
        let leaderless = ClusterOverview {
            leaderless: Some(Default::default()),
            ..ClusterOverview::from_status(healthy_status())
        };
        assert_eq!([lapsed, leaderless].map(|overview| overview.verdict().grade), [Grade::Bad; 2]);
    }

    #[test]
    fn the_verdict_follows_callers_although_all_nodes_are_healthy() {
        let harmed = vec![v1::HarmedCalls {
            reason: v1::Reason::NotEntitled as u32,
            client: "ivr-2".to_owned(),
            count: 3,
            ..Default::default()
        }];
        for (condition, without_service_for_s, grade, expected) in [
            (CallerCondition::Failing, None, Grade::Bad, "(NOT_ENTITLED)"),
            (CallerCondition::Failing, Some(7), Grade::Bad, "to grant a license for 7s"),
            (CallerCondition::Recovered, None, Grade::Warn, "(client ivr-2)"),
            (CallerCondition::Unknown, None, Grade::Warn, "can't tell"),
        ] {
            let mut overview = ClusterOverview::from_status(healthy_status());
            overview.callers = v1::CallerStatus {
                condition: condition.into(),
                harmed: harmed.clone(),
                without_service_for_s,
                ..Default::default()
            };
            let health = overview.judge();
            assert!(health.0 == grade && health.1.contains(expected), "{health:?}");
        }
    }
}
