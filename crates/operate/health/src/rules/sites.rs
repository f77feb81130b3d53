//! The problems about a site that is down, and about its nodes.

use leasehold_display::{format_list, format_rough_duration, is_site_fenced};
use leasehold_wire::v1::{self, LeaseState};

use super::nodes::lease_problem;
use crate::{ClusterOverview, Grade, Kind, NextStep, Problem, covers_site};

/// How many backup sets the advice for a failed site mentions.
const MAX_BACKUP_SETS_MENTIONED: usize = 3;
/// How many nodes of one site get a problem about their lease. The others are only named.
const MAX_LEASE_CONCERNS_PER_SITE: usize = 3;

/// The outage of a site, and then its nodes without a live lease.
pub(super) fn site_problems(overview: &ClusterOverview, site: &str) -> Vec<Problem> {
    let record = overview.failover.sites.iter().find(|record| record.name == site);
    let down = record.and_then(|record| site_down_problem(overview, record));
    let is_down = down.is_some();
    let nodes = overview.nodes().filter(|node| node.site == site);
    let mut failed: Vec<_> =
        nodes.filter_map(|node| Some((node, lease_problem(overview, node)?))).collect();
    // Isolated nodes come first, because they withhold units until an operator acts.
    failed.sort_by_key(|(node, _)| node.lease() != LeaseState::Alone);
    let omitted = failed.split_off(failed.len().min(MAX_LEASE_CONCERNS_PER_SITE));
    let mut problems: Vec<Problem> = down.into_iter().collect();
    for (node, mut problem) in failed {
        if is_down && problem.kind == Kind::NodeDown && node.lease() != LeaseState::Alone {
            // The advice for the site says the same.
            problem.drop_advice();
        }
        problems.push(problem.with_steps([NextStep::SeeNode(node.node_id)]));
    }
    if !omitted.is_empty() {
        let names = format_list(omitted.iter().map(|(node, _)| &node.name));
        let problem = Problem::new(Kind::NodeDown, format!("Also out of service: {names}."), "");
        problems.push(problem.with_steps([NextStep::SeeNodes]));
    }
    problems.extend(record.and_then(|record| site_back_problem(overview, record)));
    problems
}

/// Explains why a backup set is still active, although the site is healthy again.
fn site_back_problem(overview: &ClusterOverview, site: &v1::SiteRecord) -> Option<Problem> {
    let ends_in = format_rough_duration(site.outage.as_ref()?.ends_in_ms?);
    let mut causes = overview.failover.sets.iter().flat_map(|set| &set.causes);
    causes.any(|cause| cause.site == site.name).then(|| {
        let advice = format!("If it stays healthy, its failover ends in {ends_in}.");
        Problem::new(Kind::SiteBack, format!("Site {} is back.", site.name), advice)
    })
}

/// What to do about the nodes of a site that is down. It never is to start a fenced node.
fn site_repair_advice(overview: &ClusterOverview, site: &str) -> String {
    let nodes = overview.nodes().filter(|node| node.site == site);
    let (fenced, others): (Vec<_>, Vec<_>) =
        nodes.partition(|node| node.lease() == LeaseState::Fenced);
    match (&fenced[..], &others[..]) {
        ([], []) => "It has no nodes: let a new node join there.".to_owned(),
        ([], running) if running.iter().all(|node| node.is_up) => {
            "Its nodes run, and get their leases by themselves.".to_owned()
        }
        ([], _) => "Start its nodes, or repair its network.".to_owned(),
        (_, []) => "Its nodes are fenced: unfence them when they are repaired.".to_owned(),
        (_, others) => {
            let others = format_list(others.iter().map(|node| &node.name));
            format!("Start {others}, or repair the site's network. Its other nodes are fenced.")
        }
    }
}

/// The backup sets whose state is part of the advice for a site that is down.
pub(crate) fn mentioned_backup_sets<'a>(
    overview: &'a ClusterOverview,
    site: &'a str,
) -> impl Iterator<Item = &'a v1::BackupSet> {
    let sets = overview.failover.sets.iter();
    sets.filter(move |set| covers_site(set, site)).take(MAX_BACKUP_SETS_MENTIONED)
}

fn site_down_problem(overview: &ClusterOverview, site: &v1::SiteRecord) -> Option<Problem> {
    // A site also has an `outage` while an operator has drained it, and for a while after it is up
    // again. Neither case needs a repair.
    if site.up || site.drain.is_some() {
        return None;
    }
    let outage = site.outage.as_ref()?;
    let mut advice =
        format!("Its engines use other sites. {}", site_repair_advice(overview, &site.name));
    let is_fenced = is_site_fenced(&overview.status, &site.name);
    let mut steps = Vec::from_iter((!is_fenced).then_some(NextStep::RunDiagnostics));
    for set in mentioned_backup_sets(overview, &site.name) {
        let name = &set.name;
        // `next` is the pending automatic activation of the set, if there is one.
        advice += &match (set.state(), &set.next) {
            (v1::SetState::Active, _) => format!(" The backup set {name} is active."),
            (_, Some(activation)) => {
                format!(
                    " The backup set {name} becomes active in {}.",
                    format_rough_duration(activation.in_ms)
                )
            }
            (_, None) => format!(" The backup set {name} waits for you to activate it."),
        };
        if set.state() != v1::SetState::Active {
            steps.push(NextStep::ActivateSet(name.clone()));
        }
    }
    // The outage begins only when the leases have ended, which is some seconds after the failure.
    let nodes = overview.nodes().filter(|node| node.site == site.name);
    let nodes = Vec::from_iter(nodes);
    let silent_ms = nodes.iter().filter_map(|node| node.last_beat_ms_ago).min().unwrap_or(0);
    let down_ms = outage.for_ms.max(silent_ms);
    let runs = !nodes.is_empty() && nodes.iter().all(|node| node.is_up);
    let state = if runs { "runs, but has granted nothing" } else { "has been down" };
    let cause = format!("Site {} {state} for {}.", site.name, format_rough_duration(down_ms));
    let problem = Problem::graded(Kind::SiteDown, Grade::Bad, cause, advice);
    Some(problem.since(overview.unix_ms_before(down_ms)).with_steps(steps))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::tests::overview;

    #[test]
    fn the_advice_never_is_to_start_a_fenced_node() {
        let advice = |leases: &[LeaseState]| site_repair_advice(&overview(leases), "east");
        assert!(advice(&[LeaseState::Ended]).starts_with("Start its nodes"));
        assert!(advice(&[LeaseState::Fenced, LeaseState::Ended]).starts_with("Start n2,"));
        assert!(!advice(&[LeaseState::Fenced]).contains("Start"));
    }
}
