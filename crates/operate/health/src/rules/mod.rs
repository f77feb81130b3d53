//! The rules that read the cluster's status. The modules have those about callers, the leader, sites, nodes and
//! features. This one orders their problems, and adds those that the node has sent.

mod callers;
mod features;
mod leader;
mod nodes;
mod sites;

pub(crate) use callers::harm_sentence;
pub use callers::{harm_subject, outage_problems};
use features::feature_problems;
pub use leader::leaderless_advice;
use leader::no_leader_problem;
use leasehold_display::format_list;
use leasehold_wire::v1::{self, Standing};
use nodes::process_problems;
pub use nodes::{SLOW_SYNC_US, node_problems, rejection_advice, withheld_units_problem};
pub(crate) use sites::mentioned_backup_sets;
use sites::site_problems;

use crate::incidents::subject_of;
use crate::{ClusterOverview, Grade, Kind, NextStep, Problem, Subject};

/// Returns all problems except ended outages. The first one of each subject names the incident.
pub(crate) fn collect_all(overview: &ClusterOverview) -> Vec<(Subject, Problem)> {
    if let Some(problem) = membership_problem(&overview.status) {
        return vec![(Subject::Other, problem)];
    }
    if overview.is_removed() {
        let cause = "This node was removed from the cluster, so it knows nothing about the others.";
        let advice = format!("Ask a member: {}.", format_list(overview.nodes().map(|it| &it.name)));
        return vec![(Subject::Other, Problem::new(Kind::Removed, cause, advice))];
    }
    let by_itself = |problem| (Subject::Other, problem);
    // Current harm to callers comes first, unless a failed site or a missing leader may explain it.
    let (mut problems, effects): (Vec<_>, Vec<_>) =
        callers::recent_problems(overview).into_iter().partition(|(subject, problem)| {
            *subject == Subject::Other
                && problem.grade == Grade::Bad
                && overview.leaderless.is_none()
        });
    // Without a leader, this node knows nothing new about the others.
    if let Some(leaderless) = &overview.leaderless {
        problems.push((Subject::Service, no_leader_problem(overview, leaderless)));
    } else if overview.status.closed_for_ms.is_none() {
        // A cluster that was rebuilt gives no leases at first, and says so itself.
        for site in &overview.status.sites {
            let about_site = |problem| (Subject::Site(site.name.clone()), problem);
            problems.extend(site_problems(overview, &site.name).into_iter().map(about_site));
        }
        for node in overview.nodes() {
            let linked =
                |problem: Problem| by_itself(problem.with_steps([NextStep::SeeNode(node.node_id)]));
            problems.extend(process_problems(node).into_iter().map(linked));
        }
    }
    // The entitlement is the vendor's signed list of licenses. Its serial is 0 if there is none.
    if overview.status.entitlement_serial == 0 {
        let advice = "Install the file from your vendor, or run `leasehold cloud enroll`.";
        let problem = Problem::graded(
            Kind::NoEntitlement,
            Grade::Bad,
            "No entitlement is installed.",
            advice,
        );
        problems.push((Subject::Service, problem.with_steps([NextStep::SeeVendor])));
    }
    problems.extend(effects);
    if overview.leaderless.is_none() {
        problems.extend(feature_problems(overview));
    }
    for problem in overview.status.typed_warnings.iter().map(Problem::from) {
        let steps = steps_for(overview, &problem);
        problems.extend(subject_of(overview, &problem).map(|it| (it, problem.with_steps(steps))));
    }
    problems
}

/// Why the answering node has no cluster, if so. No other rule has anything to check then.
pub fn membership_problem(status: &v1::StatusResponse) -> Option<Problem> {
    let cluster = hex::encode(&status.standing_cluster_id);
    let mut kind = Kind::NoCluster;
    let (cause, advice) = match status.standing() {
        _ if !status.counted_by_cluster_id.is_empty() => {
            kind = Kind::DataLost;
            (
                format!(
                    "this node has an empty data directory, but cluster {} counts it as a member",
                    hex::encode(&status.counted_by_cluster_id)
                ),
                format!(
                    "If its data still exists, start the node with that data. Otherwise run `leasehold node remove \
                     {}` at another node, and let this machine join under a new id",
                    status.answering_node
                ),
            )
        }
        Standing::Member => return None,
        _ if !status.waiting_for.is_empty() => {
            (format!("this node is in no cluster yet, and waits: {}", status.waiting_for), String::new())
        }
        Standing::Founding => (
            format!("this node was interrupted when it founded cluster {cluster}"),
            "Run `leasehold cluster init` again".to_owned(),
        ),
        Standing::Joining => (
            format!("this node has asked to join cluster {cluster} and has no answer yet"),
            "Run `leasehold cluster join` again, or wait".to_owned(),
        ),
        Standing::Fresh | Standing::Unspecified => (
            "this node belongs to no cluster yet".to_owned(),
            "Found one with `leasehold cluster init`, or join one with `leasehold cluster join`. If all nodes of a \
             cluster are lost, see `leasehold backup restore` instead"
                .to_owned(),
        ),
    };
    Some(Problem::graded(kind, Grade::Bad, cause, advice))
}

/// Where an operator goes on after a problem from the node. By default, that is what it is about.
#[allow(clippy::wildcard_enum_match_arm, reason = "most problems need no page of their own")]
fn steps_for(overview: &ClusterOverview, problem: &Problem) -> Vec<NextStep> {
    let step = match problem.kind {
        Kind::ReportFailed => {
            return vec![NextStep::RunDiagnostics, NextStep::SendReport, NextStep::SeeVendor];
        }
        Kind::VendorContact => NextStep::SeeVendor,
        Kind::Contract | Kind::Maintenance => NextStep::SeeEntitlement,
        // The settings page shows only the certificates of the answering node.
        Kind::Certificate if problem.node == Some(overview.status.answering_node) => {
            NextStep::SeeCertificates
        }
        Kind::ReservationShort
        | Kind::UndeclaredTenant
        | Kind::PolicyEscape
        | Kind::PolicyUnconfirmed => NextStep::SeeTenants,
        Kind::Invitation => NextStep::SeePeople,
        Kind::Address | Kind::Dependency => NextStep::RunDiagnostics,
        Kind::SplitBrain | Kind::NoFaultTolerance | Kind::SiteHoldsQuorum => NextStep::SeeNodes,
        _ if let Some(node) = problem.node => NextStep::SeeNode(node),
        _ if problem.set.is_some() => NextStep::SeeSets,
        _ if problem.site.is_some() => NextStep::SeeNodes,
        _ => return Vec::new(),
    };
    vec![step]
}

#[cfg(test)]
pub(crate) mod tests {
    use leasehold_wire::v1::LeaseState;

    use super::*;

    /// Site east has the nodes `n1`, `n2` and so on, with these leases.
    pub(crate) fn overview(leases: &[LeaseState]) -> ClusterOverview {
        let nodes = (1..).zip(leases).map(|(node_id, lease)| v1::NodeStatus {
            node_id,
            name: format!("n{node_id}"),
            site: "east".to_owned(),
            lease: (*lease).into(),
            ..v1::NodeStatus::default()
        });
        let nodes = nodes.collect();
        ClusterOverview::from_status(v1::StatusResponse {
            answering_node: 1,
            nodes,
            ..Default::default()
        })
    }

    #[test]
    fn a_rebuilt_cluster_blames_no_node() {
        let mut overview = overview(&[LeaseState::Ended]);
        overview.status.set_standing(Standing::Member);
        overview.status.sites = vec![v1::SiteStatus { name: "east".into(), ..Default::default() }];
        let is_blamed = |overview: &ClusterOverview| {
            collect_all(overview).iter().any(|(_, problem)| problem.kind == Kind::NodeDown)
        };
        assert!(is_blamed(&overview));
        overview.status.closed_for_ms = Some(9_000);
        assert!(!is_blamed(&overview));
    }

    #[test]
    fn a_removed_node_blames_no_other_node() {
        let mut overview = overview(&[LeaseState::Removed, LeaseState::Live]);
        overview.status.set_standing(Standing::Member);
        overview.leaderless = Some(v1::Leaderless::default());
        let advice: Vec<_> =
            collect_all(&overview).into_iter().map(|(_, it)| it.advice()).collect();
        assert_eq!(advice, ["Ask a member: n2."]);
    }
}
