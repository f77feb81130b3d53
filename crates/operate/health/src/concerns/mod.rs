//! The health rules. Each looks at the cluster's status, and may raise a [`Concern`].
//!
//! The modules have the rules about callers, the leader, sites, nodes and features. This one orders
//! them, and adds the contact with the vendor and the node's own warnings.

mod callers;
mod features;
mod leader;
mod nodes;
mod sites;

pub(crate) use callers::harm_sentence;
pub use callers::{harm_subject, outage_concerns};
use features::feature_concerns;
use leader::no_leader_concern;
use leasehold_display::{format_list, format_minutes, format_rough_duration, to_sentence};
use leasehold_wire::v1::{self, WarningKind, WarningSeverity};
use nodes::process_concerns;
pub use nodes::{SLOW_SYNC_US, node_concerns, rejection_advice};
pub(crate) use sites::mentioned_backup_sets;
use sites::site_concerns;

use crate::incidents::warning_subject;
use crate::{ClusterOverview, Concern, Grade, NextStep, Subject};

/// Returns all concerns except ended outages. The first one of each subject names the incident.
pub(crate) fn collect_all(overview: &ClusterOverview) -> Vec<(Subject, Concern)> {
    // A node that has lost its data or has not joined yet has no cluster state to check. So these
    // two cases skip all other rules. `standing` is the node's membership state.
    if !overview.status.counted_by_cluster_id.is_empty() {
        let what = "A cluster counts this node as a member, but its data directory is empty.";
        let advice = "Start the node with its data. If that is lost, remove the node from the \
                      cluster, and let this machine join under a new id.";
        return vec![(Subject::Other, Concern::new("data_lost", Grade::Bad, what, advice))];
    }
    if overview.status.standing() != v1::Standing::Member {
        let advice = match overview.status.waiting_for.as_str() {
            "" => "Run `leasehold cluster init` to create one, or `leasehold cluster join`."
                .to_owned(),
            reason => format!("It waits: {}.", overview.name_nodes(reason)),
        };
        let concern =
            Concern::new("no_cluster", Grade::Bad, "This node belongs to no cluster.", advice);
        return vec![(Subject::Other, concern)];
    }
    if overview.is_removed() {
        let what = "This node was removed from the cluster, so it knows nothing about the others.";
        let advice = format!("Ask a member: {}.", format_list(overview.nodes().map(|it| &it.name)));
        return vec![(Subject::Other, Concern::new("removed", Grade::Warn, what, advice))];
    }
    let by_itself = |concern| (Subject::Other, concern);
    // Current harm to callers comes first, unless a failed site or a missing leader may explain it.
    let (mut concerns, effects): (Vec<_>, Vec<_>) = callers::recent_concerns(overview)
        .into_iter()
        .partition(|(subject, concern)| *subject == Subject::Other && concern.grade == Grade::Bad);
    // Without a leader, this node knows nothing new about the others.
    if let Some(leaderless) = &overview.leaderless {
        concerns.push((Subject::Service, no_leader_concern(overview, leaderless)));
    } else {
        for site in &overview.status.sites {
            let about_site = |concern| (Subject::Site(site.name.clone()), concern);
            concerns.extend(site_concerns(overview, &site.name).into_iter().map(about_site));
        }
        for node in overview.nodes() {
            let linked =
                |concern: Concern| by_itself(concern.with_steps([NextStep::SeeNode(node.node_id)]));
            concerns.extend(process_concerns(node).into_iter().map(linked));
        }
    }
    // The entitlement is the vendor's signed list of licenses. Its serial is 0 if there is none.
    if overview.status.entitlement_serial == 0 {
        let advice = "Install the file from your vendor, or run `leasehold cloud enroll`.";
        let concern =
            Concern::new("no_entitlement", Grade::Bad, "No entitlement is installed.", advice);
        concerns.push((Subject::Service, concern.with_steps([NextStep::SeeVendor])));
    }
    concerns.extend(effects);
    if overview.leaderless.is_none() {
        concerns.extend(feature_concerns(overview));
    }
    concerns.extend(vendor_unreachable_concern(overview).map(|concern| (Subject::Vendor, concern)));
    concerns.extend(overview.status.typed_warnings.iter().filter_map(|warning| {
        Some((warning_subject(overview, warning)?, status_warning_concern(overview, warning)))
    }));
    concerns
}

fn vendor_unreachable_concern(overview: &ClusterOverview) -> Option<Concern> {
    // An exchange is one attempt to send a usage report. Its verdict is empty if the vendor gave no
    // valid reply.
    let last_exchange =
        overview.cloud.exchanges.last().filter(|exchange| exchange.verdict.is_empty())?;
    let failure = last_exchange.failures.last()?;
    let what =
        format!("The last report did not reach the vendor at {}: {}", failure.url, failure.text);
    let left_ms = overview.cloud.contact_limit_ms.saturating_sub(overview.cloud.contact_age_ms);
    let outlook = if overview.cloud.contact() == v1::ContactState::Current {
        format!(
            "Calls get licenses for another {} without the vendor. ",
            format_rough_duration(left_ms)
        )
    } else {
        String::new()
    };
    let advice = format!(
        "{outlook}Run the diagnostics: they name the step that fails. After the repair, send a report."
    );
    let steps = [NextStep::RunDiagnostics, NextStep::SendReport, NextStep::SeeVendor];
    Some(Concern::new("report_failed", Grade::Warn, to_sentence(&what), advice).with_steps(steps))
}

/// Turns a warning of the node into a concern.
fn status_warning_concern(overview: &ClusterOverview, warning: &v1::StatusWarning) -> Concern {
    let grade = match warning.severity() {
        WarningSeverity::Critical => Grade::Bad,
        WarningSeverity::Warning | WarningSeverity::Unspecified => Grade::Warn,
    };
    let text = overview.name_nodes(&warning.text);
    let ends_soon = grade == Grade::Warn
        && matches!(warning.kind(), WarningKind::Contract | WarningKind::Maintenance);
    let site = overview.failover.sites.iter().find(|site| site.name == warning.site);
    let drain = site.and_then(|site| site.drain.as_ref());
    let drain_end = drain.filter(|_| warning.kind() == WarningKind::SiteDrained).map(|drain| {
        drain.ends_in_ms.map_or("The drain lasts until you resume the site".to_owned(), |ms| {
            format!("The drain ends by itself in {}", format_minutes(ms))
        })
    });
    let (what, advice) = match text.rsplit_once(". ") {
        _ if let Some(drain_end) = &drain_end => (text.as_str(), drain_end.as_str()),
        _ if ends_soon => (text.as_str(), "Order a renewal from the vendor before that day"),
        // After its colon, this warning counts voters and the quorum.
        Some((what, advice)) if warning.kind() == WarningKind::NoFaultTolerance => {
            (what.split_once(": ").map_or(what, |(risk, _)| risk), advice)
        }
        Some(_) | None => (text.as_str(), ""),
    };
    let code = warning.kind().as_str_name().trim_start_matches("WARNING_KIND_").to_lowercase();
    Concern::new(&code, grade, to_sentence(what), to_sentence(advice))
        .with_steps(warning_step(overview, warning))
}

fn warning_step(overview: &ClusterOverview, warning: &v1::StatusWarning) -> Option<NextStep> {
    Some(match warning.kind() {
        WarningKind::Contract | WarningKind::Maintenance => NextStep::SeeEntitlement,
        WarningKind::ReportFailed | WarningKind::VendorContact => NextStep::SeeVendor,
        WarningKind::SetNotPlaced | WarningKind::SetOverride | WarningKind::BackupSetActive => {
            NextStep::SeeSets
        }
        // The settings page shows only the certificates of the answering node.
        WarningKind::Certificate if warning.node_id == overview.status.answering_node => {
            NextStep::SeeCertificates
        }
        WarningKind::ReservationShort
        | WarningKind::UndeclaredTenant
        | WarningKind::PolicyEscape
        | WarningKind::PolicyUnconfirmed => NextStep::SeeTenants,
        WarningKind::Invitation => NextStep::SeePeople,
        WarningKind::Address | WarningKind::Dependency => NextStep::RunDiagnostics,
        WarningKind::Certificate
        | WarningKind::Clock
        | WarningKind::Configuration
        | WarningKind::LeaseContested
        | WarningKind::NotScraped
        | WarningKind::StartFlag
        | WarningKind::NodeFenced
        | WarningKind::NodeIsolated
        | WarningKind::RemovedNodeHoldsUnits => {
            NextStep::SeeNode(overview.node(warning.node_id)?.node_id)
        }
        WarningKind::SiteDrained
        | WarningKind::SiteServedElsewhere
        | WarningKind::SiteHoldsQuorum
        | WarningKind::SplitBrain
        | WarningKind::SiteWithoutNodes
        | WarningKind::NoFaultTolerance => NextStep::SeeNodes,
        WarningKind::DataLost
        | WarningKind::BackupOld
        | WarningKind::UnbilledWork
        | WarningKind::ClientCertificate
        | WarningKind::Rotation
        | WarningKind::FormatLevel
        | WarningKind::Sealed
        | WarningKind::Closed
        | WarningKind::Rehearsal
        | WarningKind::Unspecified => return None,
    })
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
    fn the_text_of_a_warning_chooses_neither_its_step_nor_its_severity() {
        let overview = overview(&[LeaseState::Live; 2]);
        for (kind, node_id, severity, step, expected) in [
            (WarningKind::Clock, 2, WarningSeverity::Warning, NextStep::SeeNode(2), Grade::Warn),
            (
                WarningKind::Certificate,
                1,
                WarningSeverity::Critical,
                NextStep::SeeCertificates,
                Grade::Bad,
            ),
            (
                WarningKind::Certificate,
                2,
                WarningSeverity::Warning,
                NextStep::SeeNode(2),
                Grade::Warn,
            ),
        ] {
            let text = "ENDED: the vendor's contract has expired, set it right".to_owned();
            let warning = v1::StatusWarning {
                kind: kind.into(),
                severity: severity.into(),
                text,
                node_id,
                ..Default::default()
            };
            let concern = status_warning_concern(&overview, &warning);
            assert_eq!((concern.steps, concern.grade), (vec![step], expected));
        }
    }

    #[test]
    fn a_removed_node_blames_no_other_node() {
        let mut overview = overview(&[LeaseState::Removed, LeaseState::Live]);
        overview.status.set_standing(v1::Standing::Member);
        overview.leaderless = Some(v1::Leaderless::default());
        let advice: Vec<_> = collect_all(&overview).into_iter().map(|(_, it)| it.advice).collect();
        assert_eq!(advice, ["Ask a member: n2."]);
    }
}
