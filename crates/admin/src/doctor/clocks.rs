//! The step "clock". It is judged when all paths of a node are checked, because only the other paths
//! show which of two clocks is the wrong one.

use std::cmp::Ordering;

use leasehold_proto::v1::DiagnosticStepKind as Kind;

use super::path_recorder::{PathRecorder, PathTarget, StepFinding};

/// Time services keep clocks within a second. So a larger difference shows that one of the machines
/// has none.
const WARN_SKEW_MS: u64 = 5_000;
/// From this difference on, `leasehold status` calls a clock wrong, too.
const FAIL_SKEW_MS: u64 = 60_000;

/// How far another clock is at least ahead of this node's. That clock showed a time within `other` at
/// some moment within `own`. So a slow answer never makes a clock seem wrong.
pub(super) fn min_skew_ms([sent, received]: [i64; 2], [earliest, latest]: [i64; 2]) -> i64 {
    earliest.saturating_sub(received).max(0).saturating_add(latest.saturating_sub(sent).min(0))
}

pub(super) fn check_skew(trails: &mut [PathRecorder]) {
    // This node's own clock is one of the clocks.
    let all: Vec<i64> = trails.iter().filter_map(|trail| trail.clock_skew_ms).chain([0]).collect();
    let agreeing = |with: i64| all.iter().filter(|it| it.abs_diff(with) < WARN_SKEW_MS).count();
    for trail in trails {
        let Some(ahead_ms) = trail.clock_skew_ms else { continue };
        let (own, other) = (PathTarget::Node(trail.from), trail.to);
        trail.restart_step_timer();
        if ahead_ms.unsigned_abs() < WARN_SKEW_MS {
            trail.pass(Kind::Clock, "the clocks agree");
            continue;
        }
        let finding = match (agreeing(0).cmp(&agreeing(ahead_ms)), other) {
            (Ordering::Less, _) => StepFinding::new(
                describe_skew(own, ahead_ms.saturating_neg(), other),
                clock_repair(own),
            ),
            (Ordering::Greater, PathTarget::Node(_)) => {
                StepFinding::new(describe_skew(other, ahead_ms, own), clock_repair(other))
            }
            (Ordering::Equal, PathTarget::Node(_)) => StepFinding::new(
                describe_skew(other, ahead_ms, own),
                format!(
                    "Compare the clocks of {own} and {other} with a time server, and turn on NTP on both."
                ),
            ),
            // All nodes of a site may follow one wrong time server.
            (Ordering::Equal | Ordering::Greater, PathTarget::Vendor) => StepFinding::new(
                describe_skew(other, ahead_ms, own),
                format!(
                    "Check the clock and the time server of {own}. If they are right, tell the vendor."
                ),
            ),
        };
        if ahead_ms.unsigned_abs() < FAIL_SKEW_MS {
            trail.warn(Kind::Clock, &finding);
        } else {
            trail.fail(Kind::Clock, &finding);
        }
    }
}

fn clock_repair(node: PathTarget) -> String {
    format!(
        "Set the clock of {node}, and turn on NTP there: `timedatectl set-ntp true`. In the \
         firewall, allow UDP from {node} to its time servers, port 123."
    )
}

fn describe_skew(of: PathTarget, ahead_ms: i64, other: PathTarget) -> String {
    const UNITS: [(u64, &str); 3] =
        [(86_400_000, "days"), (3_600_000, "hours"), (60_000, "minutes")];
    let off_ms = ahead_ms.unsigned_abs();
    let fitting = UNITS.into_iter().find(|(unit_ms, _)| off_ms >= 2 * unit_ms);
    let (unit_ms, unit) = fitting.unwrap_or((1_000, "seconds"));
    let side = if ahead_ms < 0 { "behind" } else { "ahead of" };
    let count = (off_ms + unit_ms / 2) / unit_ms;
    format!("the clock of {of} is {count} {unit} {side} that of {other}")
}

#[cfg(test)]
mod tests {
    use leasehold_core::id::NodeId;
    use leasehold_proto::v1::DiagnosticResult::{self, Failed, Passed, Warned};
    use tokio::time::Instant;

    use super::*;

    #[test]
    fn only_a_difference_beyond_the_round_trip_counts() {
        assert_eq!(min_skew_ms([1_000, 9_000], [5_000, 5_000]), 0);
        assert_eq!(min_skew_ms([1_000, 2_000], [9_000, 9_000]), 7_000);
        assert_eq!(min_skew_ms([8_000, 9_000], [1_000, 3_000]), -5_000);
    }

    #[test]
    fn the_clock_that_differs_from_most_others_is_the_wrong_one() {
        let rows: [(&[i64], DiagnosticResult, &str); 6] = [
            (&[4_000, 0], Passed, "the clocks agree"),
            (
                &[10_000, 0],
                Warned,
                "node 2 is 10 seconds ahead of that of node 1 Set the clock of node 2",
            ),
            (
                &[-299_900, 0],
                Failed,
                "node 2 is 5 minutes behind that of node 1 Set the clock of node 2",
            ),
            (
                &[-300_000, -300_100],
                Failed,
                "node 1 is 5 minutes ahead of that of node 2 Set the clock of node 1",
            ),
            (&[300_000], Failed, "Compare the clocks of node 1 and node 2"),
            (&[i64::MIN], Failed, "days behind"),
        ];
        for (differences, result, expected) in rows {
            let trail = |(node, ahead_ms): (u64, &i64)| {
                let to = PathTarget::Node(NodeId(node));
                let mut trail = PathRecorder::new(NodeId(1), to, String::new(), Instant::now());
                trail.clock_skew_ms = Some(*ahead_ms);
                trail
            };
            let mut trails: Vec<PathRecorder> = (2..).zip(differences).map(trail).collect();
            check_skew(&mut trails);
            let path = trails.remove(0).into_path();
            let step = path.steps.iter().find(|step| step.kind() == Kind::Clock).unwrap();
            assert_eq!(step.result(), result, "{step:?}");
            assert!(format!("{} {}", step.seen, step.repair).contains(expected), "{step:?}");
        }
    }
}
