//! Runs the checks: every state within all bounds, and each mutation until the checker refutes it.

use std::collections::BTreeMap;
use std::thread;
use std::time::{Duration, Instant};

use leasehold_results::LayerResults;
use stateright::{Checker, Expectation, HasDiscoveries, Model};

use crate::bounds::ModelBounds;
use crate::mutation::ModelMutation;
use crate::protocol::LeaseModel;

/// The result of one check.
#[derive(Clone, Debug)]
pub struct ModelCheckResult {
    pub bounds: &'static str,
    pub unique_states: u64,
    /// The number of steps to any state. A state counts once for each step that leads to it.
    pub states: u64,
    /// The number of steps to the state that needs the most, by the shortest way.
    pub depth: u64,
    pub elapsed: Duration,
    /// Rules that do not hold, each with the steps that lead to such a state.
    pub violations: BTreeMap<&'static str, Vec<String>>,
    /// Situations that must occur in some state, and whether they do.
    pub reached: BTreeMap<&'static str, bool>,
    pub transitions: BTreeMap<&'static str, u64>,
}

/// Visits every state within the bounds. With a mutation, it stops when a rule is broken.
#[must_use]
pub fn check(bounds: ModelBounds, mutation: Option<ModelMutation>) -> ModelCheckResult {
    let began = Instant::now();
    let model = LeaseModel::new(bounds, mutation);
    let seen = model.transitions.clone();
    let threads = thread::available_parallelism().map_or(1, usize::from);
    let checker = model.checker().threads(threads);
    let checker = checker.finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
    let mut broken = BTreeMap::new();
    let mut occurs = BTreeMap::new();
    for property in checker.model().properties() {
        let path = checker.discovery(property.name);
        match (property.expectation, path) {
            (Expectation::Sometimes, path) => {
                occurs.insert(property.name, path.is_some());
            }
            (Expectation::Always | Expectation::Eventually, None) => {}
            (Expectation::Always | Expectation::Eventually, Some(path)) => {
                let steps = path.into_actions().into_iter().map(|step| format!("{step:?}"));
                broken.insert(property.name, steps.collect());
            }
        }
    }
    ModelCheckResult {
        bounds: bounds.name,
        unique_states: checker.unique_state_count() as u64,
        states: checker.state_count() as u64,
        depth: checker.max_depth() as u64,
        elapsed: began.elapsed(),
        violations: broken,
        reached: occurs,
        transitions: seen.iter().collect(),
    }
}

/// Checks the model with this mutation.
#[must_use]
pub fn refute(mutation: ModelMutation) -> ModelCheckResult {
    check(mutation.bounds(), Some(mutation))
}

/// Adds up all checks, for the results file.
#[must_use]
pub fn results(
    command: &str,
    checked: &[ModelCheckResult],
    refuted: &[(ModelMutation, ModelCheckResult)],
) -> LayerResults {
    let took = checked.iter().map(|it| it.elapsed).sum();
    let mut results = LayerResults::new("model", command, took);
    for it in checked {
        *results.volume.entry("states".to_owned()).or_default() += it.unique_states;
        *results.volume.entry("steps taken".to_owned()).or_default() += it.states;
        let depth = results.volume.entry("steps deep".to_owned()).or_default();
        *depth = it.depth.max(*depth);
        for (what, occurs) in &it.reached {
            let what = format!("state in which {what} (bounds that have one)");
            *results.transitions.entry(what).or_default() += u64::from(*occurs);
        }
        results.violations += it.violations.len() as u64;
        for (transition, times) in &it.transitions {
            let is_fault = FAULTS.contains(transition);
            let counts = if is_fault { &mut results.faults } else { &mut results.transitions };
            *counts.entry((*transition).to_owned()).or_default() += times;
        }
    }
    let model = LeaseModel::new(ModelBounds::ALL[0], None);
    let checks = model.properties().into_iter();
    let checks = checks.filter(|property| matches!(property.expectation, Expectation::Always));
    results.checks = checks.map(|property| property.name.to_owned()).collect();
    results.mutations = refuted
        .iter()
        .map(|(mutation, refuted)| leasehold_results::MutationResult {
            name: mutation.title().to_owned(),
            caught: !refuted.violations.is_empty(),
            seeds: refuted.unique_states,
            by: shortest_violation(refuted),
        })
        .collect();
    results.not_covered = NOT_COVERED.iter().map(|text| (*text).to_owned()).collect();
    results
}

/// Transitions and faults that occurred in no check, so that the checks prove nothing about them.
#[must_use]
pub fn missing_transitions(results: &LayerResults) -> Vec<&str> {
    let counts = results.faults.iter().chain(&results.transitions);
    counts.filter(|(_, times)| **times == 0).map(|(what, _)| what.as_str()).collect()
}

/// The rule that was broken after the fewest steps.
#[must_use]
pub fn shortest_violation(checked: &ModelCheckResult) -> String {
    let broken = checked.violations.iter().min_by_key(|(_, steps)| steps.len());
    broken.map_or(String::new(), |(property, steps)| {
        format!("{}: not \"{property}\" after {} steps", checked.bounds, steps.len())
    })
}

/// Transitions that are faults.
const FAULTS: [&str; 7] = [
    "leader changed",
    "leader elected where none was",
    "node cut off",
    "node fenced",
    "node killed",
    "node restarted, predecessor known to be gone",
    "node restarted, predecessor not known to be gone",
];

const NOT_COVERED: [&str; 5] = [
    "more than two nodes, two engines, two pools, one unit per checkout",
    "more of anything than its bounds allow; time is not bounded",
    "desks and engines are drawn anew, small; ledger, notes and steward are the real ones",
    "consensus itself, disks and wire formats",
    "that a call is kept: only that the ledger never says of a valid checkout that it has ended",
];
