//! Problems around a recovery, a restore and an upgrade, and backups that are missing.

use std::collections::BTreeMap;

use leasehold_display::format_duration;
use leasehold_health::{Kind, Problem};
use leasehold_ledger::cloud::DAY_MS;
use leasehold_ledger::id::SiteName;
use leasehold_ledger::{Ledger, Replica};
use leasehold_node::purpose::Purpose;

use crate::service::status::StatusSources;

/// A daily backup may fail once without a warning.
const BACKUP_WARNING_DAYS: u64 = 2;

pub(super) fn collect(replica: &Replica, sources: &StatusSources) -> Vec<Problem> {
    let ledger = &replica.ledger;
    let mut problems = Vec::from_iter(sources.is_sealed.then(sealed));
    let mut add_critical = |kind, cause: &str| {
        problems.push(Problem::new(kind, cause, "").critical_if(true));
    };
    if let Some(cause) = leasehold_node::floor::advice(ledger) {
        add_critical(Kind::FormatLevel, &cause);
    }
    if let Some(reopens_at) = replica.reopens_at() {
        let wait = format_duration(reopens_at.since(sources.now));
        let cause = format!(
            "the cluster was rebuilt: nodes grant licenses again in {wait}, when all older checkouts have ended"
        );
        add_critical(Kind::Closed, &cause);
    }
    for (id, released_at) in replica.releases_of_removed_nodes() {
        if ledger.units_withheld(id) > 0 && !ledger.holds_unlimited(id) {
            let cause = format!(
                "node {} was removed, and may still grant its units, so they are free only in {}",
                ledger.node_name(id),
                format_duration(released_at.since(sources.now))
            );
            let advice =
                format!("If its machine is off, run `leasehold node fence {id} --powered-off`");
            problems.push(Problem::new(Kind::RemovedNodeHoldsUnits, cause, advice).at_node(id.0));
        }
    }
    problems.extend(sites_without_nodes(ledger));
    let days = ledger.time_without_backup_ms() / DAY_MS;
    if sources.purpose == Purpose::Rehearsal {
        let cause = "this cluster is a rehearsal of a restore: it never reports to the vendor, and real engines must not use it";
        problems.push(Problem::new(Kind::Rehearsal, cause, ""));
    } else if sources.purpose == Purpose::Production && days >= BACKUP_WARNING_DAYS {
        let cause = format!("no backup was saved for {days} days, except in data directories");
        let advice = "Give the nodes a `--backup-dir` elsewhere, or run `leasehold backup save FILE` each day. A node \
                      that can't save has its own warning";
        let problem = Problem::new(Kind::BackupOld, cause, advice);
        problems.push(problem.since(ledger.last_backup_unix_ms()));
    }
    problems
}

pub(crate) fn sealed() -> Problem {
    let cause = "this node is sealed for a recovery, and gets no lease";
    let advice = "Run the same `leasehold recover` again, to finish it";
    Problem::new(Kind::Sealed, cause, advice).critical_if(true)
}

fn sites_without_nodes(ledger: &Ledger) -> impl Iterator<Item = Problem> {
    let mut commands: BTreeMap<&SiteName, Vec<String>> = BTreeMap::new();
    for node in ledger.unreplaced_nodes() {
        let Some(site) = ledger.site_of(node) else { continue };
        commands.entry(site).or_default().push(format!("`leasehold node remove {node}`"));
    }
    commands.into_iter().map(|(site, commands)| {
        let cause = format!("site {site} has no node left since a recovery, and counts as down");
        let advice = format!(
            "Let a new node join there. If none will, confirm that with {}",
            commands.join(" and ")
        );
        Problem::new(Kind::SiteWithoutNodes, cause, advice).at_site(site)
    })
}
