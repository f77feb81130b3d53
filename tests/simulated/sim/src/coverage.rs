//! Coverage goals of the simulator: the names of all faults and state transitions that it counts in
//! `EventCounts`. A run of many seeds fails if a required kind never occurs, because then that kind
//! is not tested. It also fails if it counts a kind that is not listed here.
//!
//! The name of an injected fault begins with `fault`.

use crate::checkers::Excuse;
use crate::runner::SeedsSummary;

/// The kinds that must occur in a run with at least this many seeds. If one does not, the run has
/// not tested it.
const REQUIRED_KINDS: [(u64, &[&str]); 3] = [(300, FREQUENT), (2_000, RARE), (100_000, RAREST)];

/// Kinds that occur within some hundred seeds.
const FREQUENT: &[&str] = &[
    "all free units drawn in one place",
    "lease end confirmed for frozen allocations",
    "allocations unfrozen",
    "heartbeat of an ended lease",
    "call begun",
    "check-in forwarded",
    "checkout given up",
    "checkout handed over",
    "checkout moved with its engine",
    "checkout reclaimed",
    "denied bad_request",
    "denied contract_ended",
    "denied cut_off",
    "denied draining",
    "denied exhausted",
    "denied maintenance_ended",
    "denied no_entitlement",
    "denied not_entitled",
    "denied not_ready",
    "denied quarantined",
    "denied receipt_expired",
    "denied receipt_invalid",
    "grantor substituted units",
    "grantor granted",
    "grantor handed over",
    "grantor expired a checkout",
    "grantor renewed",
    "grantor accepted a moved checkout",
    "timings change finished",
    "epoch opened",
    "epoch reopened",
    "fault metering answer lost",
    "fault metering disk set back",
    "fault metering node copied",
    "fault metering node frozen",
    "fault metering node killed",
    "fault metering renewal lost",
    "fault metering report lost",
    "fault metering report late",
    "fault metering table full",
    "fault autonomy given or taken",
    "fault backup set activated by an operator",
    "fault check-in at another node",
    "fault check-in sent twice",
    "fault checkout retried at another node",
    "fault checkout retried at the same node",
    "fault clock at its fastest allowed rate",
    "fault clock at its slowest allowed rate",
    "fault commit whose answer was lost",
    "fault commits late by seconds",
    "fault contract ended while units were allocated",
    "fault disk lost, back as a new node",
    "fault engine crashed, requesting",
    "fault engine crashed, idle",
    "fault engine crashed, in a call",
    "fault engine gone without check-in",
    "fault engine renewed late",
    "fault entitled units became fewer",
    "fault entitled units became fewer than were allocated",
    "fault entitled units became more",
    "fault entitlement replaced",
    "fault leader killed",
    "fault leadership moved",
    "fault machine frozen again and again below the margin",
    "fault machine frozen with its steady clock",
    "fault message cut off",
    "fault message late by seconds",
    "fault message lost",
    "fault message overtook another",
    "fault message sent twice",
    "fault no leader elected",
    "fault node applies the log late",
    "fault node back without proof that its predecessor is gone",
    "fault node drained and restarted",
    "fault node fenced",
    "fault node killed",
    "fault node paused",
    "fault node paused in the middle of a step",
    "fault node removed",
    "fault partition, both ways",
    "fault partition, cluster in two",
    "fault partition, engine from node",
    "fault partition, engine from node, one way",
    "fault partition, node from engines",
    "fault partition, one way, node can't receive",
    "fault partition, one way, node can't send",
    "fault partition, site with its engines",
    "fault proposal committed by a later leader",
    "fault proposal lost with its leader",
    "fault proposal of a deposed leader",
    "fault receipt forged",
    "fault request for nothing",
    "fault request id may be used twice",
    "fault set no longer entitled",
    "fault site drained",
    "fault timings changed",
    "fault two processes under one node id",
    "fault wall clock stepped back",
    "fault wall clock stepped forward",
    "freeze refused, a heartbeat came first",
    "grant given back",
    "granted after waiting",
    "late renewal, nothing extended",
    "leader elected",
    "deposed leader stepped down",
    "lease ended",
    "merge refused",
    "moved units merged",
    "moves forgotten",
    "next term granted",
    "node marked as isolated",
    "nothing to draw",
    "lease opening blocked by a competing process",
    "lease opening refused",
    "operation refused",
    "process started again",
    "reclaim of a checkout whose units are partly withheld",
    "reclaim of a checkout whose units are all withheld",
    "reclaim from a node with a live lease",
    "renewal failed",
    "renewed",
    "renewal moved a call to a witness",
    "run with an autonomy without a home",
    "snapshot installed",
    "allocator started",
    "units drawn",
    "units preallocated at their home site",
    "units recalled",
    "units returned",
    "wait of longer than half a lifetime",
    "SDK call begun",
    "SDK call renewed",
    "SDK call lapsed",
    "SDK batch sent",
    "SDK checkout hedged",
    "SDK replacement requested",
    "SDK last renewal sent",
    "fault freeze repeated late",
    "running calls listed",
    "fault list of calls late",
    "fault list of calls lost",
    "check-in of frozen units reported",
    "frozen units freed by a check-in",
    "moved units released",
    "last renewal brought a new receipt",
];

/// Kinds that need as many seeds as `make sim` runs.
const RARE: &[&str] = &[
    "fault node fenced that is off",
    "late renewal of a checkout that has moved on",
    "nothing free to ask for",
    "reclaim refused: the checkout has ended",
    "request overtaken by one at another node",
];

/// Kinds that need `make sim SEEDS=100000`.
const RAREST: &[&str] = &[
    "denied request_reused",
    "hand-over refused",
    "reclaim refused: no such allotment: its units were released",
    "reclaim refused: the allotment holds fewer units",
];

/// Kinds that need not occur. The same holds for the excuses of lost calls.
const OPTIONAL_KINDS: &[&str] = &[
    "a free unit went to a running call",
    "call returned as its old checkout expired",
    "callers served by a quorum while faults stayed",
    "callers served by a site without a quorum while faults stayed",
    "activation adopted",
    "backup set activated without a leader",
    "inherited units claimed",
    "resumed after a crash",
    "resumed after a planned stop",
    "resumed with an activation",
    "fault left in place",
    "fault site lost for good",
    "a backup set went on standby while a request waited for it",
    "a request for all free units was referred",
    "late grant of a request that is being retried",
    "late renewal that a later one has overtaken",
    "reclaim refused: the node sent no heartbeat for longer than a lease: try again after its next heartbeat",
    "units returned that were frozen meanwhile",
];

/// Like [`REQUIRED_KINDS`], for runs with tenants. The last group need not occur.
const TENANT_KINDS: [(u64, &[&str]); 3] = [
    (100, FREQUENT_WITH_TENANTS),
    (5_000, RARE_WITH_TENANTS),
    (u64::MAX, &["scenario played", "overdraft refused"]),
];

const FREQUENT_WITH_TENANTS: &[&str] = &[
    "run with tenants",
    "fault policy removed",
    "fault policy replaced, SingleFault",
    "fault policy replaced, Overlapping",
    "fault policy replaced, LongPartitions",
    "fault eviction ordered, SingleFault",
    "fault eviction ordered, Overlapping",
    "fault eviction ordered, LongPartitions",
    "fault format level raised, SingleFault",
    "fault format level raised, Overlapping",
    "fault format level raised, LongPartitions",
    "caps confirmed by all nodes",
    "grant below a cap",
    "cap filled",
    "permits overdrawn",
    "last unit of a pool with reservations drawn",
    "reserved units granted",
    "running call renewed on reserved units of another tenant",
    "rest of a cap requested after the last fault",
    "rest of a reservation requested after the last fault",
    "call from before the policy joined a tenant",
    "call renewed that no eviction names",
    "call evicted",
    "call evicted at another node",
    "call evicted for its age",
    "usage of a tenant compared",
    "report to the vendor searched for tenants",
    "denied quota",
    "denied by rule cap_reached",
    "denied by rule tenant_not_allowed",
    "denied by rule feature_not_allowed",
    "denied by rule reserved_for_others",
    "denied by rule evicted",
    "denied by rule too_old",
];

const RARE_WITH_TENANTS: &[&str] = &[
    "cap exceeded by a call that moved across a partition",
    "cap exceeded by a call of a site with an active backup set",
    "permits returned whose cap was removed meanwhile",
];

/// The groups of kinds for a run, each with the number of seeds from which it is required.
fn kind_groups(summary: &SeedsSummary) -> Vec<(u64, &'static [&'static str])> {
    if summary.event_counts.get("run with tenants") == 0 {
        return REQUIRED_KINDS.to_vec();
    }
    // Policies deny many requests, so the other kinds need more seeds.
    let general = REQUIRED_KINDS.map(|(min_seeds, kinds)| (5 * min_seeds, kinds));
    [general, TENANT_KINDS].concat()
}

/// All kinds that may occur in a run.
pub(crate) fn known_kinds(summary: &SeedsSummary) -> impl Iterator<Item = String> {
    let listed =
        kind_groups(summary).into_iter().flat_map(|(_, kinds)| kinds).chain(OPTIONAL_KINDS);
    let listed = listed.map(|kind| (*kind).to_owned());
    listed.chain(Excuse::ALL.map(Excuse::kind))
}

/// Kinds that should have occurred in a run with this many seeds, and did not.
#[must_use]
pub fn missing_kinds(summary: &SeedsSummary) -> Vec<&'static str> {
    let expected =
        kind_groups(summary).into_iter().filter(|(min_seeds, _)| *min_seeds <= summary.seeds);
    let kinds = expected.flat_map(|(_, kinds)| kinds).copied();
    kinds.filter(|kind| summary.event_counts.get(kind) == 0).collect()
}

/// Kinds that occurred but are not listed here. They must be listed, so that the results show if
/// they never occur.
#[must_use]
pub fn unknown_kinds(summary: &SeedsSummary) -> Vec<String> {
    let counted = summary.event_counts.iter().map(|(counted_kind, _)| counted_kind);
    let unknown =
        counted.filter(|counted_kind| known_kinds(summary).all(|kind| kind != *counted_kind));
    unknown.map(str::to_owned).collect()
}
