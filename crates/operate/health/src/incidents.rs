//! Groups problems into *incidents*, so that one cause makes one entry on the screen.
//!
//! A dead site raises problems about the site, each of its nodes, the backup set and the quorum. They
//! have the same [`Subject`]. The first one names the incident, and the others are its details.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use leasehold_wire::v1::{self, LeaseState};

use crate::rules::{collect_all, mentioned_backup_sets};
use crate::{ClusterOverview, Kind, Problem};

/// More details or steps would make one incident fill the screen.
const MAX_DETAILS: usize = 8;
const MAX_STEPS: usize = 8;

/// What a problem is about.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subject {
    /// The cluster as a whole grants nothing, or this node can't tell.
    Service,
    /// A site, or the leases of its nodes.
    Site(String),
    Feature(String),
    Vendor,
    /// The problem is an incident by itself.
    Other,
}

/// The problems with one cause.
#[derive(Debug)]
pub struct Incident {
    pub subject: Subject,
    /// Has the grade and the steps of the whole incident.
    pub cause: Problem,
    pub details: Vec<Problem>,
    pub omitted_details: usize,
}

impl ClusterOverview {
    /// What needs an operator now, the worst first.
    pub fn incidents(&self) -> Vec<Incident> {
        group(collect_all(self))
    }
}

/// Equals keep the order of their first problems.
fn group(problems: Vec<(Subject, Problem)>) -> Vec<Incident> {
    let mut incidents: Vec<Incident> = Vec::new();
    let mut positions: BTreeMap<Subject, usize> = BTreeMap::new();
    for (subject, problem) in problems {
        if let Some(position) = positions.get(&subject).filter(|_| subject != Subject::Other) {
            add_detail(&mut incidents[*position], problem);
        } else {
            positions.insert(subject.clone(), incidents.len());
            incidents.push(Incident {
                subject,
                cause: problem,
                details: Vec::new(),
                omitted_details: 0,
            });
        }
    }
    incidents.sort_by_key(|incident| Reverse(incident.cause.grade));
    incidents
}

/// Adds a problem, without what the incident has already.
fn add_detail(incident: &mut Incident, mut detail: Problem) {
    let Incident { cause, details, omitted_details, .. } = incident;
    cause.grade = cause.grade.max(detail.grade);
    for step in std::mem::take(&mut detail.steps) {
        let is_new = !cause.steps.contains(&step);
        if is_new && cause.steps.len() < MAX_STEPS {
            cause.steps.push(step);
        }
    }
    let known = || details.iter().chain([&*cause]);
    if known().any(|known| known.cause() == detail.cause()) {
        return;
    }
    if known().any(|known| known.advice() == detail.advice()) {
        detail.drop_advice();
    }
    if details.len() < MAX_DETAILS {
        details.push(detail);
    } else {
        *omitted_details += 1;
    }
}

/// The incident that a problem from the node belongs to. `None`: the advice for a site says the same.
#[allow(clippy::wildcard_enum_match_arm, reason = "most problems stand by themselves")]
pub(crate) fn subject_of(overview: &ClusterOverview, problem: &Problem) -> Option<Subject> {
    let has_leader = overview.leaderless.is_none();
    let set = overview.failover.sets.iter().find(|set| problem.set.as_ref() == Some(&set.name));
    let sites = overview.failover.sites.iter();
    let mut down_sites = sites
        .filter(|site| has_leader && !site.up && site.drain.is_none() && site.outage.is_some())
        .map(|site| &site.name);
    let site = match problem.kind {
        Kind::NodeIsolated if !has_leader => return Some(Subject::Service),
        Kind::ReportFailed | Kind::VendorContact => return Some(Subject::Vendor),
        Kind::NodeFenced | Kind::NodeIsolated | Kind::PolicyUnconfirmed => {
            problem.node.and_then(|id| overview.node(id)).map(|node| &node.site)
        }
        Kind::SiteDrained => problem.site.as_ref(),
        Kind::NoFaultTolerance => down_sites.next().or_else(|| {
            overview.nodes().find(|node| node.lease() != LeaseState::Live).map(|node| &node.site)
        }),
        Kind::SetOverride => set.and_then(|set| down_sites.find(|site| covers_site(set, site))),
        Kind::BackupSetActive => {
            let mentioning = down_sites
                .find(|site| mentioned_backup_sets(overview, site).any(|other| Some(other) == set));
            // If an operator has activated the set, the problem adds the name and the reason.
            if mentioning.is_some() && set.is_some_and(|set| set.word.is_none()) {
                return None;
            }
            let mut causes = set.into_iter().flat_map(|set| &set.causes).map(|cause| &cause.site);
            mentioning.or_else(|| causes.find(|site| !site.is_empty()))
        }
        _ => None,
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
    fn problems_of_one_subject_make_one_incident_that_repeats_nothing() {
        let problem = |grade, what: &str| {
            Problem::graded(Kind::Clock, grade, what, "Repair it.").with_steps([NextStep::SeeNodes])
        };
        let east = || Subject::Site("east".to_owned());
        let incidents = group(vec![
            (Subject::Other, problem(Grade::Warn, "clock")),
            (east(), problem(Grade::Warn, "node")),
            (Subject::Other, problem(Grade::Warn, "disk")),
            (east(), problem(Grade::Bad, "quorum")),
            (east(), problem(Grade::Warn, "node")),
        ]);
        let causes: Vec<_> = incidents.iter().map(|incident| incident.cause.cause()).collect();
        assert_eq!(causes, ["Node.", "Clock.", "Disk."]);
        let Incident { cause, details, .. } = &incidents[0];
        assert_eq!((cause.grade, cause.steps.len()), (Grade::Bad, 1));
        assert_eq!(Vec::from_iter(details.iter().map(Problem::message)), ["quorum"]);
    }
}
