//! Whether callers would notice a stop or a change. `what-if`, which is the gate of a patch day, and all previews
//! judge by the same kinds of [`Harm`].

use std::fmt;

use leasehold_display::format_list;
use leasehold_wire::v1;

use crate::{Grade, Verdict};

/// What no node knows, because an engine talks to only one of them.
pub const UNCHECKED_REACH_NOTE: &str = "Not checked: whether engines reach the other sites. Run `leasehold health --all-sites` on their machines.";

/// What callers would suffer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Harm {
    NoQuorum,
    /// No site could grant these features.
    FeaturesLost(Vec<String>),
    /// Sites that engines would still ask could not grant these features.
    SitesWithout {
        features: Vec<String>,
        sites: Vec<String>,
    },
    /// For each feature, how many of the units in use could not be granted again. With 0, none would be free.
    UnitsLacking(Vec<(String, u64)>),
    TooFewConnections,
    /// Callers of these features wait for frozen units, and a restart begins that wait again.
    LongerFreeze(Vec<String>),
}

impl fmt::Display for Harm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoQuorum => {
                write!(f, "no majority would be left, and no caller would get a license")
            }
            Self::FeaturesLost(features) => {
                write!(f, "no node could grant {}", format_list(features))
            }
            Self::SitesWithout { features, sites } => {
                let [features, sites] = [features, sites].map(format_list);
                write!(f, "there would be no units of {features} at {sites}")
            }
            Self::UnitsLacking(units) if units.iter().all(|(_, units)| *units == 0) => {
                let features = format_list(units.iter().map(|(feature, _)| feature));
                write!(f, "no unit of {features} would be free")
            }
            Self::UnitsLacking(units) => {
                let lacking = units.iter().filter(|(_, units)| *units > 0);
                let lacking = lacking.map(|(feature, units)| format!("{units} of {feature}"));
                write!(f, "callers would lack {}", format_list(lacking))
            }
            Self::LongerFreeze(features) => {
                let features = format_list(features);
                write!(
                    f,
                    "callers of {features} wait for frozen units, and a restart can begin that wait again"
                )
            }
            Self::TooFewConnections => {
                write!(f, "the other nodes have too few free connections for its engines")
            }
        }
    }
}

/// [`Grade::Bad`]: not even a planned stop is safe. [`Grade::Warn`]: only a failure would deny callers, because a
/// node that stops in order hands its units over at once.
pub fn stop_verdict(
    stopped: &str,
    response: &v1::WhatIfResponse,
    node_name: impl Fn(u64) -> String,
) -> Verdict {
    let unchecked = "it is not known yet what all other nodes can grant";
    let obstacle = harm_of_planned_stop(response).map(|harm| harm.to_string());
    let obstacle = obstacle.or_else(|| (!response.complete).then(|| unchecked.to_owned()));
    let (grade, sentence) = match (obstacle, lacking(response, |loss| loss.uncovered)) {
        (Some(obstacle), _) if response.is_silent => (
            Grade::Bad,
            format!(
                "No answer from {stopped}. If it is down, start it. If it is only cut off, don't stop it: {obstacle}."
            ),
        ),
        (Some(obstacle), _) => {
            let names = format_list(response.stopping_nodes.iter().copied().map(node_name));
            let others = match response.stopping_nodes.len() {
                0 => String::new(),
                1 => format!(" Node {names} is being stopped already."),
                _ => format!(" Nodes {names} are being stopped already."),
            };
            (Grade::Bad, format!("Don't stop {stopped}: {obstacle}.{others}"))
        }
        (None, Some(harm)) => {
            (Grade::Warn, format!("You can stop {stopped}. But if it failed now, {harm}."))
        }
        (None, None) => {
            (Grade::Good, format!("You can stop {stopped}: no caller would be denied."))
        }
    };
    Verdict { grade, sentence }
}

fn harm_of_planned_stop(response: &v1::WhatIfResponse) -> Option<Harm> {
    let has_units = response.losses.iter().any(|loss| loss.free > 0 || loss.backup > 0);
    if response.votes_left < response.votes_needed && !response.has_autonomy && !has_units {
        return Some(Harm::NoQuorum);
    }
    if !response.lost_features.is_empty() {
        return Some(Harm::FeaturesLost(response.lost_features.clone()));
    }
    let waiting = &response.waiting_features;
    let is_full = response.connections_free.is_some_and(|free| free < response.connections_moving);
    lacking(response, |loss| loss.uncovered.saturating_sub(loss.frozen))
        .or(is_full.then_some(Harm::TooFewConnections))
        .or_else(|| (!waiting.is_empty()).then(|| Harm::LongerFreeze(waiting.clone())))
}

fn lacking(response: &v1::WhatIfResponse, units: impl Fn(&v1::Loss) -> u64) -> Option<Harm> {
    let short = response.losses.iter().filter(|loss| units(loss) > 0);
    let short = Vec::from_iter(short.map(|loss| (loss.feature.clone(), units(loss))));
    (!short.is_empty()).then_some(Harm::UnitsLacking(short))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stop_is_refused_only_if_a_planned_one_would_harm_callers() {
        type Change = fn(&mut v1::WhatIfResponse);
        let cases: [(Change, Grade); 9] = [
            (|_| {}, Grade::Good),
            (|it| it.votes_left = 1, Grade::Bad),
            (|it| (it.votes_left, it.has_autonomy) = (1, true), Grade::Good),
            (|it| it.lost_features.push("cpa".to_owned()), Grade::Bad),
            (|it| (it.losses[0].uncovered, it.losses[0].frozen) = (4, 4), Grade::Warn),
            (|it| (it.losses[0].uncovered, it.losses[0].withheld) = (4, 4), Grade::Bad),
            (|it| (it.connections_moving, it.connections_free) = (2, Some(1)), Grade::Bad),
            (|it| it.waiting_features.push("cpa".to_owned()), Grade::Bad),
            (|it| it.complete = false, Grade::Bad),
        ];
        for (change, grade) in cases {
            let mut response = v1::WhatIfResponse {
                losses: vec![v1::Loss::default()],
                votes_left: 2,
                votes_needed: 2,
                complete: true,
                ..Default::default()
            };
            change(&mut response);
            assert_eq!(
                stop_verdict("east", &response, |id| id.to_string()).grade,
                grade,
                "{response:?}"
            );
        }
    }

    #[test]
    fn the_verdict_on_a_site_that_does_not_answer_begins_with_that() {
        let response = v1::WhatIfResponse { is_silent: true, ..Default::default() };
        let sentence = stop_verdict("site east", &response, |id| id.to_string()).sentence;
        assert!(sentence.starts_with("No answer from site east. If it is down"), "{sentence}");
    }
}
