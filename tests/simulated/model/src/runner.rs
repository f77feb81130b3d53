//! Runs the model checker, by breadth-first search, and summarizes its results. The program
//! `leasehold-model` and the tests call it in two ways: `check` explores every state within some
//! bounds, and `refute` removes a safety rule and expects a counterexample.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::hash::Hash;
use std::thread;
use std::time::{Duration, Instant};

use leasehold_results::LayerResults;
use stateright::{Checker, Expectation, HasDiscoveries, Model};

use crate::bounds::ModelBounds;
use crate::mutation::ModelMutation;
use crate::protocol::LeaseModel;
use crate::unlimited::{HolderBounds, HolderModel, HolderMutation};

/// The result of one check.
#[derive(Clone, Debug)]
pub struct ModelCheckResult {
    /// The name of the bounds.
    pub bounds: &'static str,
    pub unique_states: u64,
    /// The number of steps to any state. A state counts once for each step that leads to it.
    pub states: u64,
    /// The number of steps to the state that needs the most, by the shortest path.
    pub depth: u64,
    pub elapsed: Duration,
    /// Violated invariants, each with the steps of its counterexample.
    pub violations: BTreeMap<&'static str, Vec<String>>,
    /// Situations that must occur in some state, and whether they do.
    pub reached: BTreeMap<&'static str, bool>,
    /// How often each kind of transition was taken, by title.
    pub transitions: BTreeMap<&'static str, u64>,
}

/// Visits every state within the bounds. With a mutation, it stops at the first violation.
#[must_use]
pub fn check(bounds: ModelBounds, mutation: Option<ModelMutation>) -> ModelCheckResult {
    let model = LeaseModel::new(bounds, mutation);
    let transition_counts = model.transitions.clone();
    let result = explore(bounds.name, model);
    ModelCheckResult { transitions: transition_counts.iter().collect(), ..result }
}

/// Like [`check`], for a node with an unlimited autonomy.
#[must_use]
pub fn check_holder(bounds: HolderBounds, mutation: Option<HolderMutation>) -> ModelCheckResult {
    explore(bounds.name, HolderModel { bounds, mutation })
}

fn explore<M>(bounds: &'static str, model: M) -> ModelCheckResult
where
    M: Model<
            State: Clone + Debug + Hash + PartialEq + Send + Sync,
            Action: Clone + Debug + PartialEq,
        > + Send
        + Sync
        + 'static,
{
    let started_at = Instant::now();
    let threads = thread::available_parallelism().map_or(1, usize::from);
    let checker = model.checker().threads(threads);
    let checker = checker.finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
    let mut violations = BTreeMap::new();
    let mut reached = BTreeMap::new();
    for property in checker.model().properties() {
        let path = checker.discovery(property.name);
        match (property.expectation, path) {
            (Expectation::Sometimes, path) => {
                reached.insert(property.name, path.is_some());
            }
            (Expectation::Always | Expectation::Eventually, None) => {}
            (Expectation::Always | Expectation::Eventually, Some(path)) => {
                let steps = path.into_actions().into_iter().map(|step| format!("{step:?}"));
                violations.insert(property.name, steps.collect());
            }
        }
    }
    ModelCheckResult {
        bounds,
        unique_states: checker.unique_state_count() as u64,
        states: checker.state_count() as u64,
        depth: checker.max_depth() as u64,
        elapsed: started_at.elapsed(),
        violations,
        reached,
        transitions: BTreeMap::new(),
    }
}

/// Checks each mutation, and returns its title with the result, which should have a violation.
pub fn refute() -> impl Iterator<Item = (&'static str, ModelCheckResult)> {
    let of_leases = ModelMutation::ALL
        .into_iter()
        .map(|mutation| (mutation.title(), check(mutation.bounds(), Some(mutation))));
    let of_holders = HolderMutation::ALL
        .into_iter()
        .map(|(mutation, bounds, title)| (title, check_holder(bounds, Some(mutation))));
    of_leases.chain(of_holders)
}

/// Adds up all checks, for the results file.
#[must_use]
pub fn results(
    command: &str,
    checked: &[ModelCheckResult],
    refuted: &[(&str, ModelCheckResult)],
) -> LayerResults {
    let elapsed = checked.iter().map(|check| check.elapsed).sum();
    let mut results = LayerResults::new("model", command, elapsed);
    for check in checked {
        *results.volume.entry("states".to_owned()).or_default() += check.unique_states;
        *results.volume.entry("steps taken".to_owned()).or_default() += check.states;
        let depth = results.volume.entry("steps deep".to_owned()).or_default();
        *depth = check.depth.max(*depth);
        for (title, is_reached) in &check.reached {
            let title = format!("state in which {title} (bounds that have one)");
            *results.transitions.entry(title).or_default() += u64::from(*is_reached);
        }
        results.violations += check.violations.len() as u64;
        for (transition, count) in &check.transitions {
            let is_fault = FAULTS.contains(transition);
            let counts = if is_fault { &mut results.faults } else { &mut results.transitions };
            *counts.entry((*transition).to_owned()).or_default() += count;
        }
    }
    let model = LeaseModel::new(ModelBounds::ALL[0], None);
    let checks = model.properties().into_iter();
    let checks = checks.filter(|property| matches!(property.expectation, Expectation::Always));
    results.checks = checks.map(|property| property.name.to_owned()).collect();
    results.mutations = refuted
        .iter()
        .map(|(title, refuted)| leasehold_results::MutationResult {
            name: (*title).to_owned(),
            caught: !refuted.violations.is_empty(),
            seeds: refuted.unique_states,
            by: shortest_violation(refuted),
            ..Default::default()
        })
        .collect();
    results.not_covered = NOT_COVERED.iter().map(|text| (*text).to_owned()).collect();
    results
}

/// Transitions and faults that occurred in no check, so that the checks prove nothing about them.
#[must_use]
pub fn missing_transitions(results: &LayerResults) -> Vec<&str> {
    let counts = results.faults.iter().chain(&results.transitions);
    counts.filter(|(_, count)| **count == 0).map(|(title, _)| title.as_str()).collect()
}

/// Describes the violation with the shortest counterexample. Empty if there is none.
#[must_use]
pub fn shortest_violation(checked: &ModelCheckResult) -> String {
    let shortest = checked.violations.iter().min_by_key(|(_, steps)| steps.len());
    shortest.map_or(String::new(), |(property, steps)| {
        format!("{}: not \"{property}\" after {} steps", checked.bounds, steps.len())
    })
}

/// The titles of the transitions that the results file lists as faults.
const FAULTS: [&str; 8] = [
    "leader changed",
    "leader elected while there was none",
    "node cut off",
    "node fenced",
    "node killed",
    "node stopped",
    "node restarted, predecessor known to be gone",
    "node restarted, predecessor not known to be gone",
];

const NOT_COVERED: [&str; 8] = [
    "format levels below 4",
    "merges, switches between pools, and the permits of tenants",
    "more than two nodes, two engines, two pools, one unit per checkout",
    "more of anything than its bounds allow; time is not bounded",
    "grantors and engines are simplified; ledger, applied times and allocator are the real ones",
    "with an unlimited autonomy: activations, copied disks, and calls that move to the holder",
    "consensus itself, disks and wire formats",
    "that no call is lost: only that the ledger never says that a valid checkout has ended",
];
