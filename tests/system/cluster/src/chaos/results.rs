//! The coverage report of a chaos run: how often each fault was injected, and how often the cluster
//! made each *transition*, such as a leader change or an ended lease.
//!
//! Transitions are counted from the nodes' metrics and from the cluster's event log. A count of 0
//! shows that the run did not exercise that path. `leasehold-chaos --results` writes the report to
//! a file.

use std::collections::BTreeMap;
use std::time::Duration;

use leasehold_results::LayerResults;
use leasehold_wire::v1;

use super::backup::entitled_units;
use super::{ChaosFault, ChaosOutcome, ChaosRun};
use crate::history_check::Verdict;
use crate::http::{http_get, parse_metric};

/// Metrics of nodes that count transitions, each with its name in the results.
const COUNTERS: [(&str, &str); 5] = [
    ("leasehold_checkouts_reclaimed_total", "checkout reclaimed from an ended lease"),
    ("leasehold_checkouts_covered_total", "checkout covered by free units"),
    ("leasehold_checkouts_handed_over_total", "checkout handed over between nodes"),
    ("leasehold_checkouts_expired_total", "checkout expired unrenewed"),
    ("leasehold_server_leader_changes_seen_total", "leader change seen by a node"),
];
/// Kinds of events that faults cause, each with its name in the results.
const EVENTS: [(&str, &str); 9] = [
    ("lease.opened", "lease opened"),
    ("lease.ended", "lease ended for want of beats"),
    ("lease.closed", "lease closed by its holder"),
    ("units.thawed", "units thawed"),
    ("node.admitted", "node admitted"),
    ("node.removed", "node removed"),
    ("node.contested", "node id contested"),
    ("set.activated", "backup set activated"),
    ("set.standing-by", "backup set back on standby"),
];

impl ChaosOutcome {
    /// Adds the result of another run.
    pub fn merge(&mut self, other: Self) {
        for (fault, count) in other.faults {
            *self.faults.entry(fault).or_default() += count;
        }
        for (name, count) in other.transitions {
            *self.transitions.entry(name).or_default() += count;
        }
        self.calls += other.calls;
        self.allowed_losses += other.allowed_losses;
        self.needless_denials += other.needless_denials;
        self.denials_by_load.merge(other.denials_by_load);
        self.duration += other.duration;
        self.slowest_recovery = self.slowest_recovery.max(other.slowest_recovery);
        self.max_checkout_wait = self.max_checkout_wait.max(other.max_checkout_wait);
        self.backup_use_time += other.backup_use_time;
        self.verdicts.extend(other.verdicts);
    }

    /// The results of a run with `engine_count` engines. `command` is the command line of the run.
    #[must_use]
    pub fn results(&self, command: &str, engine_count: usize) -> LayerResults {
        let rows = |count: fn(&Verdict) -> u64| self.verdicts.iter().map(count).sum::<u64>();
        let mut volume = BTreeMap::from([
            ("faults".to_owned(), self.faults.values().sum()),
            ("calls".to_owned(), self.calls as u64),
            ("engines".to_owned(), engine_count as u64),
            (
                "units entitled".to_owned(),
                entitled_units(true).iter().map(|(_, units)| units).sum(),
            ),
            ("ms with backup units in use".to_owned(), millis(self.backup_use_time)),
            (
                "ms for the slowest new call in a breakdown".to_owned(),
                millis(self.max_checkout_wait),
            ),
            ("ms for the slowest recovery".to_owned(), millis(self.slowest_recovery)),
            ("calls lost whose engines reached no quorum".to_owned(), self.allowed_losses as u64),
            ("callers denied needlessly".to_owned(), self.needless_denials as u64),
            ("rows of history judged".to_owned(), rows(|verdict| verdict.rows)),
            ("rows with fully known use".to_owned(), rows(|verdict| verdict.known_rows)),
            (
                "rows with an exact count of callers".to_owned(),
                rows(|verdict| verdict.went_without.exact_rows),
            ),
        ]);
        for load in self.denials_by_load.0 {
            let callers = format!("callers at {} % load", load.load_percent);
            volume.insert(format!("{callers}, denied needlessly"), load.denied as u64);
            volume.insert(callers, load.callers as u64);
        }
        LayerResults {
            volume,
            faults: self.fault_counts(),
            transitions: self.transition_counts(),
            checks: CHECKS.map(str::to_owned).to_vec(),
            not_covered: NOT_COVERED.map(str::to_owned).to_vec(),
            ..LayerResults::new("chaos", command, self.duration)
        }
    }

    /// Every fault with its count, which may be 0.
    #[must_use]
    pub fn fault_counts(&self) -> BTreeMap<String, u64> {
        let count = |fault: ChaosFault| self.faults.get(&fault).copied().unwrap_or(0);
        ChaosFault::all().map(|fault| (fault.to_string(), count(fault))).collect()
    }

    /// Every transition with its count, which may be 0.
    #[must_use]
    pub fn transition_counts(&self) -> BTreeMap<String, u64> {
        let names = COUNTERS.iter().chain(&EVENTS).map(|(_, name)| *name);
        let count = |name: &str| self.transitions.get(name).copied().unwrap_or(0);
        names.map(|name| (name.to_owned(), count(name))).collect()
    }
}

impl ChaosRun {
    /// Adds the increase of each member's counters since the last call.
    pub(super) async fn count_metrics(&mut self) {
        for id in self.members.clone() {
            let http = self.cluster.layout(id).ports.http;
            let Some((200, page)) = http_get(http, "/metrics").await else { continue };
            for (metric, name) in COUNTERS {
                let value = parse_metric(&page, metric).unwrap_or(0);
                let previous = self.last_counters.insert((id, metric), value).unwrap_or(0);
                // A counter that went down was reset to 0 by a restart of its node.
                let increase = if value >= previous { value - previous } else { value };
                *self.outcome.transitions.entry(name.to_owned()).or_default() += increase;
            }
        }
    }

    /// Counts the events since the last call, as far as the cluster's event log still has them.
    pub(super) async fn count_events(&mut self) {
        let via = *self.members.first().expect("a cluster has members");
        let request = v1::EventsRequest { since: self.last_event_number, follow: false };
        let response = self.cluster.admin_client(via).await.events(request).await;
        let mut events = response.expect("the event log").into_inner();
        while let Some(message) = events.message().await.expect("one more event") {
            let Some(event) = message.event else { continue };
            self.last_event_number = self.last_event_number.max(event.number);
            let counted_kind = EVENTS.iter().find(|(kind, _)| *kind == event.kind);
            if let Some((_, name)) = counted_kind {
                *self.outcome.transitions.entry((*name).to_owned()).or_default() += 1;
            }
        }
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// What a run checks. It ends at the first failure, so all of this holds if there is a results
/// file.
const CHECKS: [&str; 11] = [
    "units in valid use by all engines <= units entitled, at every moment, after every fault",
    "while the backup set is on standby, units in valid use <= units of the production sets",
    "no running call loses its license while a majority lives or is back in time",
    "callers are denied while a unit is free only within the bound of a fault",
    "after every fault each member is ready and draws units from the leader",
    "a node whose files were damaged serves, or ends with an error that says what to do",
    "with something broken around all nodes, a failover delays no new call 3 s more than without",
    "nodes show what is broken around them until it is repaired, and /livez stays 200",
    "at the end every unit of every feature can be taken out within T + TTL + 2 s",
    "peaks in the history are within 2 % or one unit of the engines' own, or lower and marked",
    "counts of callers and lost calls are right or marked, and exact in a minute without faults",
];
/// The faults that no run injects. The results file lists them.
const NOT_COVERED: [&str; 4] = [
    "clocks that run too fast or too slow: all processes share the machine's",
    "a suspended machine, and a hypervisor that freezes one",
    "a device that keeps nothing of what it has confirmed: the kernel here has no device mapper",
    "memory that changes by itself",
];
