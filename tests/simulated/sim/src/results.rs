//! Turns the summaries of simulation runs into the files of docs/internals/results, when
//! `leasehold-sim` is given `--results`. Each file tells how much was simulated, which faults
//! occurred, what was checked, and what the simulation does not cover.
//!
//! In each function, `header` has the date, the machine and the version of the run.

use std::collections::BTreeMap;

use leasehold_machines::clock::SECOND;
use leasehold_results::{LayerResults, MutationResult};

use crate::checkers::LOST_CALL_PREFIX;
use crate::coverage::known_kinds;
use crate::runner::{SeedReport, SeedsSummary};
use crate::service::missed_goals;
use crate::vendor;

/// Tells the counts of injected faults from those of state transitions.
const FAULT_PREFIX: &str = "fault ";

/// The rules that the simulator checks. Each text ends with the moments at which the rule is
/// checked.
const CHECKS: [&str; 27] = [
    "engines use no more units of a feature than its sets have had, after each grant and renewal",
    "a license has all units that its engine has asked for, after each grant and renewal",
    "units in valid checkouts <= allocated units, in true time, after each grant, renewal and \
     commit",
    "per pool reserve + live + frozen = entitled units, after every command",
    "only a new entitlement makes a reserve negative, after every command and some heartbeats",
    "a node counts every unit that an engine may still use as in use, each time its grantor wakes",
    "a node never has more units in use than the ledger allocates to it, in a sample of its events",
    "no node grants under a lease that the ledger knows to be over, or would do so if asked, at \
     each grant and renewal, and each time a lease is over",
    "no frozen units are released while an engine may still use them, at each release",
    "an ended call frees no frozen units that a running call may use, after each operation",
    "no units are reclaimed twice for one checkout, at each reclaim",
    "epochs, heartbeats, operations and entitlement serials only rise, after every command and \
     some heartbeats",
    "all processes apply each entry with the same outcome and the same digest; their ledgers are \
     equal, in a sample of their steps and at the end",
    "if a pool ends or has too many units in use, healthy nodes soon stop granting from it, at \
     each grant",
    "healthy nodes grant a term only on its days, by true time, at each grant",
    "a witness begins no call, and gets neither a share of a set nor an autonomy, at each grant and command",
    "each lost call has an excuse that the guarantees list; with one fault at a time, only an \
     autonomy is one",
    "if faults stay, a healed quorum or site grants all that the guarantees let it, at the end",
    "every request of an engine is answered in time, and no grantor is in a busy loop, each time \
     a grantor wakes",
    "a node that receives no messages loses its lease, every 50 ms",
    "a node returns only units that it holds, at each return",
    "while there is a leader, no request is denied units that have been idle at any healthy node, \
     or in the reserve, for longer than 8 round trips and 0.3 s, at each denial",
    "a request does not overtake one at another node that has waited 2 s more than twice as long, \
     at each grant, if commits take at most 0.2 s",
    "a backup set is active for a site that has been down under one leader for \
     2.5 s, unless operators ordered otherwise, each time the leader is checked",
    "an outage activates a backup set only while its site is down, after every command",
    "the reason of a denial agrees with the license sets in the node's ledger, at each denial",
    "T + TTL + 2 s and an election after the last fault, nothing is frozen, nodes count only units \
     that engines use, and every other unit can be drawn from any site that may",
];

const NOT_COVERED: [&str; 7] = [
    "Raft itself, its elections and its changes of voters: its guarantees are assumed",
    "disks: a machine keeps the state that it had applied or an earlier snapshot, or loses all",
    "wire formats, TLS, the SDK's task and the actors: tests with real processes cover them",
    "deadlines of the contact with the vendor: the simulation of the exchange covers them",
    "clock rates beyond the configured limit, and a hypervisor that freezes the wall clock, too",
    "a wall clock that is set back while the steady clock stands still: no clock shows that",
    "restoring a disk or a whole cluster from a backup",
];

/// The results of the simulation of whole clusters.
#[must_use]
pub fn simulation(header: LayerResults, summary: &SeedsSummary) -> LayerResults {
    let mut faults: BTreeMap<String, u64> = BTreeMap::new();
    let mut transitions = faults.clone();
    // Known kinds start at 0, so that the results also list those that never occurred.
    let known = known_kinds(summary).map(|kind| (kind, 0));
    let counted = summary.event_counts.iter().map(|(kind, times)| (kind.to_owned(), times));
    for (kind, times) in known.chain(counted) {
        match kind.strip_prefix(FAULT_PREFIX) {
            Some(fault) => *faults.entry(fault.to_owned()).or_default() += times,
            None => *transitions.entry(kind).or_default() += times,
        }
    }
    LayerResults {
        volume: volume(summary),
        faults,
        transitions,
        checks: CHECKS.map(str::to_owned).to_vec(),
        violations: summary.failures.len() as u64,
        over_issued_units: summary.over_issued,
        lost_calls: summary.failures.iter().map(lost_calls).sum(),
        not_covered: NOT_COVERED.map(str::to_owned).to_vec(),
        ..header
    }
}

/// The results of the simulation of whole clusters with tenants.
#[must_use]
pub fn tenants(header: LayerResults, summary: &SeedsSummary) -> LayerResults {
    let mut results = simulation(header, summary);
    results.checks.extend(TENANT_CHECKS.map(str::to_owned));
    results
}

const TENANT_CHECKS: [&str; 7] = [
    "no checkout takes a tenant above a confirmed cap, with its two exceptions, at each grant",
    "the parts of a pool never grow above the signed units, after every command",
    "no cap or reservation excuses a lost call, at each loss",
    "each tenant gets all that its caps and reservations leave it, after the last fault",
    "usage by tenant adds up to the totals, and a report to the vendor names no tenant, at the end",
    "a node that knows an eviction denies exactly the calls that it names, at each renewal",
    "a new call has an allowed tenant and features, and no units of other tenants, at each grant",
];

/// The results of the simulation of billed usage.
#[must_use]
pub fn metering(header: LayerResults, summary: &SeedsSummary) -> LayerResults {
    let faults = summary.event_counts.iter().filter_map(|(kind, times)| {
        Some((kind.strip_prefix(FAULT_PREFIX)?.strip_prefix("metering ")?.to_owned(), times))
    });
    LayerResults {
        volume: BTreeMap::from([("seeds".to_owned(), summary.seeds)]),
        faults: faults.collect(),
        checks: METERING_CHECKS.map(str::to_owned).to_vec(),
        violations: summary.failures.len() as u64,
        not_covered: vec![
            "how a node counts work: the tests of core and real processes cover that".to_owned(),
        ],
        ..header
    }
}

/// The results of the simulation with a vendor that can't always be reached.
#[must_use]
pub fn vendor(header: LayerResults, summary: &SeedsSummary) -> LayerResults {
    let faults = summary.event_counts.iter().filter_map(|(kind, times)| {
        Some((kind.strip_prefix(FAULT_PREFIX)?.strip_prefix("vendor ")?.to_owned(), times))
    });
    LayerResults {
        volume: BTreeMap::from([
            ("seeds".to_owned(), summary.seeds),
            ("virtual days".to_owned(), summary.seeds * vendor::DAYS),
            ("replies settled".to_owned(), summary.event_counts.get("vendor reply settled")),
        ]),
        faults: faults.collect(),
        checks: VENDOR_CHECKS.map(str::to_owned).to_vec(),
        violations: summary.failures.len() as u64,
        not_covered: vec![
            "the License Node itself: here it is a model; real ones are shown with real clusters"
                .to_owned(),
        ],
        ..header
    }
}

const VENDOR_CHECKS: [&str; 6] = [
    "the ledger's clock counts only time with a leader, and counts it once, every 50 seconds",
    "no license lapses before sixty days without contact, every 50 seconds",
    "after sixty-one days without contact under one leader, licenses have lapsed, every 50 seconds",
    "a vendor that answers is reached within three days, whatever others send, every 50 seconds",
    "a repeated report has the same content, at the vendor",
    "the vendor has each recognition once, and the newest entitlement is in force, at the end",
];

const METERING_CHECKS: [&str; 5] = [
    "no work item counts twice, after every command",
    "each item is in the totals of the series in which it was counted, after every command",
    "totals and the numbers of nodes' last segments only rise, after every command",
    "if no disk was set back or copied, no node drops usage that it has counted, at each refusal",
    "all usage that was not lost with a killed process, a disk or a renewal is in the totals, at the \
     end",
];

/// Running calls that were lost although the design promises to keep them. Only the violation of a
/// seed reports such calls.
fn lost_calls(report: &SeedReport) -> u64 {
    report
        .violation
        .as_ref()
        .is_some_and(|violation| violation.starts_with(LOST_CALL_PREFIX))
        .into()
}

fn volume(summary: &SeedsSummary) -> BTreeMap<String, u64> {
    let count_of = |kind| summary.event_counts.get(kind);
    BTreeMap::from([
        ("seeds".to_owned(), summary.seeds),
        ("simulated hours".to_owned(), summary.duration / SECOND / 3_600),
        ("calls begun".to_owned(), count_of("call begun")),
        ("renewals".to_owned(), count_of("renewed")),
    ])
}

/// For each mutation, how many seeds detect it.
#[must_use]
pub fn mutations(header: LayerResults, mutations: &[MutationResult]) -> LayerResults {
    let seeds = mutations.iter().map(|result| result.seeds.max(100)).sum();
    LayerResults {
        volume: BTreeMap::from([("seeds".to_owned(), seeds)]),
        checks: vec![
            "each rule, removed by itself, is detected by a check of the simulation".to_owned(),
        ],
        mutations: mutations.to_vec(),
        not_covered: vec![
            "rules inside one state machine: the tests of core cover them".to_owned(),
        ],
        ..header
    }
}

/// The results of the comparison between the cluster's numbers and what engines saw.
#[must_use]
pub fn history_check(header: LayerResults, summary: &SeedsSummary) -> LayerResults {
    let mut volume = BTreeMap::from([("seeds".to_owned(), summary.seeds)]);
    let mut faults = BTreeMap::new();
    for (kind, times) in summary.event_counts.iter() {
        match kind.strip_prefix(FAULT_PREFIX) {
            Some(fault) => faults.insert(fault.to_owned(), times),
            None => volume.insert(kind.to_owned(), times),
        };
    }
    LayerResults {
        volume,
        faults,
        checks: HISTORY_CHECKS.map(str::to_owned).to_vec(),
        violations: summary.failures.len() as u64,
        not_covered: vec![
            "the stored history, and how commands merge and print it: `make chaos` covers them"
                .to_owned(),
            "most combinations of faults, lost single messages, and wrong wall clocks".to_owned(),
        ],
        ..header
    }
}

const HISTORY_CHECKS: [&str; 7] = [
    "no peak is above the units in force, or more than 2 % or one unit above the truth, each minute",
    "peak and average are within 2 % or one unit of the truth, in each minute that is fully known",
    "counts of callers and lost calls are right or marked as not exact, each minute and each scenario",
    "all numbers are known in scenarios in which no node fails, and at the end of every scenario",
    "the list of denials has each engine's callers and lost calls once, after each scenario",
    "the list of holders has each engine's calls under its address, every 5 seconds",
    "no license was granted in a recorded outage, and each long time without one is recorded",
];

/// The results of the count of callers who were denied needlessly.
#[must_use]
pub fn service(header: LayerResults, summary: &SeedsSummary) -> LayerResults {
    let counts = summary.event_counts.iter().chain([("seeds", summary.seeds)]);
    LayerResults {
        volume: counts.map(|(kind, times)| (kind.to_owned(), times)).collect(),
        checks: SERVICE_CHECKS.map(str::to_owned).to_vec(),
        violations: (summary.failures.len() + missed_goals(summary).len()) as u64,
        not_covered: vec!["Raft, slow disks, and combinations of faults".to_owned()],
        ..header
    }
}

/// The results of the simulation of two data centers' ordinary life.
#[must_use]
pub fn life(header: LayerResults, summary: &SeedsSummary) -> LayerResults {
    let checks = [
        "the failover is as good as on the first day, or there was a warning",
        "without a fault, an engine at either site gets every bought unit",
        "the loss of a site costs exactly the calls and units that `failover what-if` has predicted",
    ];
    LayerResults {
        checks: checks.map(str::to_owned).to_vec(),
        violations: summary.failures.len() as u64,
        not_covered: vec!["Raft, the License Node, and faults during maintenance".to_owned()],
        ..service(header, summary)
    }
}

const SERVICE_CHECKS: [&str; 4] = [
    "an activation counts within two heartbeats after an engine has got its first unit",
    "no call is lost unless the outage outlasts its license, in each run",
    "service is normal after the time that the fault may take, in each run",
    "the share of denied callers is within the goal for the fault and the load, over all runs",
];
