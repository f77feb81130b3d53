//! Groups concerns into *incidents*, so that one cause makes one entry on the screen.
//!
//! A dead site raises concerns about the site, each of its nodes, the backup set and the quorum. They
//! have the same [`Subject`]. The first one names the incident, and the others are its details.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use leasehold_wire::v1::{self, LeaseState, WarningKind};

use crate::concerns::{collect_all, mentioned_backup_sets};
use crate::{ClusterOverview, Concern};

/// More details or steps would make one incident fill the screen.
const MAX_DETAILS: usize = 8;
const MAX_STEPS: usize = 8;

/// What a concern is about.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subject {
    /// The cluster as a whole grants nothing, or this node can't tell.
    Service,
    /// A site, or the leases of its nodes.
    Site(String),
    Feature(String),
    Vendor,
    /// The concern is an incident by itself.
    Other,
}

/// The concerns with one cause.
#[derive(Debug)]
pub struct Incident {
    pub subject: Subject,
    /// Has the grade and the steps of the whole incident.
    pub cause: Concern,
    pub details: Vec<Concern>,
    pub omitted_details: usize,
}

impl ClusterOverview {
    /// What needs an operator now, the worst first.
    pub fn incidents(&self) -> Vec<Incident> {
        group(collect_all(self))
    }
}

/// Equals keep the order of their first concerns.
fn group(concerns: Vec<(Subject, Concern)>) -> Vec<Incident> {
    let mut incidents: Vec<Incident> = Vec::new();
    let mut positions: BTreeMap<Subject, usize> = BTreeMap::new();
    for (subject, concern) in concerns {
        if let Some(position) = positions.get(&subject).filter(|_| subject != Subject::Other) {
            add_detail(&mut incidents[*position], concern);
        } else {
            positions.insert(subject.clone(), incidents.len());
            incidents.push(Incident {
                subject,
                cause: concern,
                details: Vec::new(),
                omitted_details: 0,
            });
        }
    }
    incidents.sort_by_key(|incident| Reverse(incident.cause.grade));
    incidents
}

/// Adds a concern, without the advice and the steps that the incident has already.
fn add_detail(incident: &mut Incident, mut detail: Concern) {
    let Incident { cause, details, omitted_details, .. } = incident;
    cause.grade = cause.grade.max(detail.grade);
    for step in std::mem::take(&mut detail.steps) {
        let is_new = !cause.steps.contains(&step);
        if is_new && cause.steps.len() < MAX_STEPS {
            cause.steps.push(step);
        }
    }
    if details.iter().chain([&*cause]).any(|known| known.advice == detail.advice) {
        detail.advice.clear();
    }
    if details.len() < MAX_DETAILS {
        details.push(detail);
    } else {
        *omitted_details += 1;
    }
}

/// The incident that a warning of the status belongs to. `None`: another concern says the same, and
/// has steps for it.
pub(crate) fn warning_subject(
    overview: &ClusterOverview,
    warning: &v1::StatusWarning,
) -> Option<Subject> {
    let has_leader = overview.leaderless.is_none();
    let set = overview.failover.sets.iter().find(|set| set.name == warning.set);
    let sites = overview.failover.sites.iter();
    let mut down_sites = sites
        .filter(|site| has_leader && !site.up && site.drain.is_none() && site.outage.is_some())
        .map(|site| &site.name);
    let site = match warning.kind() {
        WarningKind::ReportFailed => return None,
        WarningKind::NodeIsolated if has_leader => return None,
        WarningKind::NodeIsolated => return Some(Subject::Service),
        WarningKind::VendorContact => return Some(Subject::Vendor),
        WarningKind::NodeFenced | WarningKind::PolicyUnconfirmed => {
            overview.node(warning.node_id).map(|node| &node.site)
        }
        WarningKind::SiteDrained => Some(&warning.site),
        WarningKind::NoFaultTolerance => down_sites.next().or_else(|| {
            overview.nodes().find(|node| node.lease() != LeaseState::Live).map(|node| &node.site)
        }),
        WarningKind::SetOverride => {
            set.and_then(|set| down_sites.find(|site| covers_site(set, site)))
        }
        WarningKind::BackupSetActive => {
            let mentioning = down_sites.find(|site| {
                mentioned_backup_sets(overview, site).any(|set| set.name == warning.set)
            });
            // If an operator has activated the set, the warning adds the name and the reason.
            if mentioning.is_some() && set.is_some_and(|set| set.word.is_none()) {
                return None;
            }
            let mut causes = set.into_iter().flat_map(|set| &set.causes).map(|cause| &cause.site);
            mentioning.or_else(|| causes.find(|site| !site.is_empty()))
        }
        WarningKind::Address
        | WarningKind::BackupOld
        | WarningKind::ClientCertificate
        | WarningKind::Invitation
        | WarningKind::Rotation
        | WarningKind::UndeclaredTenant
        | WarningKind::Certificate
        | WarningKind::Configuration
        | WarningKind::LeaseContested
        | WarningKind::SiteHoldsQuorum
        | WarningKind::SplitBrain
        | WarningKind::Clock
        | WarningKind::Closed
        | WarningKind::Contract
        | WarningKind::DataLost
        | WarningKind::Dependency
        | WarningKind::FormatLevel
        | WarningKind::Maintenance
        | WarningKind::Rehearsal
        | WarningKind::RemovedNodeHoldsUnits
        | WarningKind::ReservationShort
        | WarningKind::Sealed
        | WarningKind::SetNotPlaced
        | WarningKind::SiteServedElsewhere
        | WarningKind::SiteWithoutNodes
        | WarningKind::StartFlag
        | WarningKind::NotScraped
        | WarningKind::PolicyEscape
        | WarningKind::UnbilledWork
        | WarningKind::Unspecified => None,
    };
    Some(site.filter(|_| has_leader).cloned().map_or(Subject::Other, Subject::Site))
}

pub fn covers_site(set: &v1::BackupSet, site: &str) -> bool {
    set.covers.iter().any(|covered| covered == site || covered == "any")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Grade, NextStep};

    #[test]
    fn concerns_of_one_subject_make_one_incident_that_repeats_nothing() {
        let concern = |grade, what: &str| {
            Concern::new("test", grade, what, "Repair it.").with_steps([NextStep::SeeNodes])
        };
        let east = || Subject::Site("east".to_owned());
        let incidents = group(vec![
            (Subject::Other, concern(Grade::Warn, "clock")),
            (east(), concern(Grade::Warn, "node")),
            (Subject::Other, concern(Grade::Warn, "disk")),
            (east(), concern(Grade::Bad, "quorum")),
        ]);
        let causes: Vec<_> = incidents.iter().map(|incident| &incident.cause.what).collect();
        assert_eq!(causes, ["node", "clock", "disk"]);
        let Incident { cause, details, .. } = &incidents[0];
        assert_eq!((cause.grade, cause.steps.len()), (Grade::Bad, 1));
        assert_eq!((details[0].what.as_str(), details[0].advice.as_str()), ("quorum", ""));
    }
}
