//! Whether callers would notice the stop of a node or a site. This is the gate of a patch day.

use leasehold_display::format_some;
use leasehold_wire::v1;

use crate::{Grade, Verdict};

/// [`Grade::Bad`]: not even a planned stop is safe. [`Grade::Warn`]: only a failure would deny callers, because a
/// node that stops in order hands its units over at once.
pub fn stop_verdict(stopped: &str, response: &v1::WhatIfResponse) -> Verdict {
    if let Some(harm) = harm_of_planned_stop(response) {
        let others = match &response.stopping_nodes[..] {
            [] => String::new(),
            [node] => format!(" Node {node} is being stopped already."),
            nodes => format!(" Nodes {} are being stopped already.", format_some(nodes)),
        };
        return Verdict {
            grade: Grade::Bad,
            sentence: format!("Don't stop {stopped}: {harm}.{others}"),
        };
    }
    match lacking(response, |loss| loss.uncovered) {
        Some(units) => Verdict {
            grade: Grade::Warn,
            sentence: format!(
                "You can stop {stopped}. But if it failed now, callers would lack {units}."
            ),
        },
        None => Verdict {
            grade: Grade::Good,
            sentence: format!("You can stop {stopped}: no caller would be denied."),
        },
    }
}

fn harm_of_planned_stop(response: &v1::WhatIfResponse) -> Option<String> {
    let has_units = response.losses.iter().any(|loss| loss.free > 0 || loss.backup > 0);
    if response.votes_left < response.votes_needed && !response.has_autonomy && !has_units {
        return Some("no majority would be left, and no caller would get a license".to_owned());
    }
    if !response.lost_features.is_empty() {
        return Some(format!("no node could grant {}", format_some(&response.lost_features)));
    }
    if let Some(units) = lacking(response, |loss| loss.uncovered.saturating_sub(loss.frozen)) {
        return Some(format!("running calls would lack {units}"));
    }
    if response.connections_free.is_some_and(|free| free < response.connections_moving) {
        return Some("the other nodes have too few free connections for its engines".to_owned());
    }
    (!response.complete).then(|| "it is not known yet what all other nodes can grant".to_owned())
}

/// Such as `4 of asr, 2 of tts`.
fn lacking(response: &v1::WhatIfResponse, units: impl Fn(&v1::Loss) -> u64) -> Option<String> {
    let short = response.losses.iter().filter(|loss| units(loss) > 0);
    let text = format_some(short.map(|loss| format!("{} of {}", units(loss), loss.feature)));
    (!text.is_empty()).then_some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stop_is_refused_only_if_a_planned_one_would_harm_callers() {
        type Change = fn(&mut v1::WhatIfResponse);
        let cases: [(Change, Grade); 8] = [
            (|_| {}, Grade::Good),
            (|it| it.votes_left = 1, Grade::Bad),
            (|it| (it.votes_left, it.has_autonomy) = (1, true), Grade::Good),
            (|it| it.lost_features.push("cpa".to_owned()), Grade::Bad),
            (|it| (it.losses[0].uncovered, it.losses[0].frozen) = (4, 4), Grade::Warn),
            (|it| (it.losses[0].uncovered, it.losses[0].withheld) = (4, 4), Grade::Bad),
            (|it| (it.connections_moving, it.connections_free) = (2, Some(1)), Grade::Bad),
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
            assert_eq!(stop_verdict("east", &response).grade, grade, "{response:?}");
        }
    }
}
