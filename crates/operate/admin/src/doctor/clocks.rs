//! Clock skew detection: the "clock" step of the network diagnostics.
//!
//! A *path* is the connection from this node to another node or to the vendor. While the node
//! checks a path, it measures the skew of the remote clock. One measurement can't tell which of the
//! two clocks is wrong. So [`check_skew`] runs after all paths are checked, counts how many clocks
//! agree with each of the two, and blames the one with fewer votes.

use std::cmp::Ordering;

use leasehold_wire::v1::{DiagnosticFault as Fault, DiagnosticStepKind as Kind};

use super::path_recorder::{PathRecorder, PathTarget, StepFinding};

/// NTP keeps clocks within a second, so a skew this large shows that one of the machines has no
/// time service.
const WARN_SKEW_MS: u64 = 5_000;
/// A skew of this size fails the step. `leasehold status` reports a wrong clock at the same limit.
const FAIL_SKEW_MS: u64 = 60_000;

/// A lower bound on how far the remote clock is ahead of the local one; negative if it is behind.
///
/// At some moment between the local times `sent` and `received`, the remote clock showed a time
/// between `earliest` and `latest`. Only the gap between these two intervals counts, so a slow
/// response never makes a clock look wrong. For example, a request is sent at 1,000 and answered at
/// 2,000 with the time 9,000: the remote clock is at least 7,000 ms ahead. If the answer has the
/// time 1,500, the result is 0.
pub(super) fn min_skew_ms([sent, received]: [i64; 2], [earliest, latest]: [i64; 2]) -> i64 {
    let ahead_ms = earliest.saturating_sub(received).max(0);
    let behind_ms = latest.saturating_sub(sent).min(0);
    ahead_ms.saturating_add(behind_ms)
}

/// Records the "clock" step of each path whose skew was measured.
pub(super) fn check_skew(recorders: &mut [PathRecorder]) {
    // The local clock has a vote too, with a skew of 0.
    let skews_ms: Vec<i64> =
        recorders.iter().filter_map(|recorder| recorder.clock_skew_ms).chain([0]).collect();
    let count_agreeing = |reference_ms: i64| {
        skews_ms.iter().filter(|skew_ms| skew_ms.abs_diff(reference_ms) < WARN_SKEW_MS).count()
    };
    for recorder in recorders {
        let Some(ahead_ms) = recorder.clock_skew_ms else { continue };
        let local = &PathTarget::Node(recorder.from.clone());
        let remote = &recorder.to.clone();
        recorder.restart_step_timer();
        if ahead_ms.unsigned_abs() < WARN_SKEW_MS {
            recorder.pass(Kind::Clock, "the clocks agree");
            continue;
        }
        let (seen, repair) = match (count_agreeing(0).cmp(&count_agreeing(ahead_ms)), remote) {
            // More clocks agree with the remote one, so the local clock is wrong.
            (Ordering::Less, _) => {
                (describe_skew(local, ahead_ms.saturating_neg(), remote), clock_repair(local))
            }
            (Ordering::Greater, PathTarget::Node(_)) => {
                (describe_skew(remote, ahead_ms, local), clock_repair(remote))
            }
            // A tie: either clock may be wrong.
            (Ordering::Equal, PathTarget::Node(_)) => (
                describe_skew(remote, ahead_ms, local),
                format!(
                    "Compare the clocks of {local} and {remote} with a time server, and turn on NTP on both."
                ),
            ),
            // The vendor is not blamed even if it is outvoted, because all nodes of a site may
            // follow the same wrong time server.
            (Ordering::Equal | Ordering::Greater, PathTarget::Vendor) => (
                describe_skew(remote, ahead_ms, local),
                format!(
                    "Check the clock and the time server of {local}. If they are right, tell the vendor."
                ),
            ),
        };
        let finding = StepFinding::new(Fault::ClockSkew, seen, repair);
        if ahead_ms.unsigned_abs() < FAIL_SKEW_MS {
            recorder.warn(Kind::Clock, &finding);
        } else {
            recorder.fail(Kind::Clock, &finding);
        }
    }
}

fn clock_repair(node: &PathTarget) -> String {
    format!(
        "Set the clock of {node}, and turn on NTP there: `timedatectl set-ntp true`. In the \
         firewall, allow UDP from {node} to its time servers, port 123."
    )
}

fn describe_skew(subject: &PathTarget, ahead_ms: i64, other: &PathTarget) -> String {
    const UNITS: [(u64, &str); 3] =
        [(86_400_000, "days"), (3_600_000, "hours"), (60_000, "minutes")];
    let skew_ms = ahead_ms.unsigned_abs();
    let largest_unit = UNITS.into_iter().find(|(unit_ms, _)| skew_ms >= 2 * unit_ms);
    let (unit_ms, unit) = largest_unit.unwrap_or((1_000, "seconds"));
    let direction = if ahead_ms < 0 { "behind" } else { "ahead of" };
    let count = (skew_ms + unit_ms / 2) / unit_ms;
    format!("the clock of {subject} is {count} {unit} {direction} that of {other}")
}

#[cfg(test)]
mod tests {
    use leasehold_ledger::id::NodeId;
    use leasehold_wire::v1::DiagnosticResult::{self, Failed, Passed, Warned};
    use tokio::time::Instant;

    use super::super::path_recorder::NamedNode;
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
                "node n2 is 10 seconds ahead of that of node n1 Set the clock of node n2",
            ),
            (
                &[-299_900, 0],
                Failed,
                "node n2 is 5 minutes behind that of node n1 Set the clock of node n2",
            ),
            (
                &[-300_000, -300_100],
                Failed,
                "node n1 is 5 minutes ahead of that of node n2 Set the clock of node n1",
            ),
            (&[300_000], Failed, "Compare the clocks of node n1 and node n2"),
            (&[i64::MIN], Failed, "days behind"),
        ];
        for (skews_ms, result, expected) in rows {
            let recorder = |(node, ahead_ms): (u64, &i64)| {
                let named = |id| NamedNode { id: NodeId(id), name: format!("n{id}") };
                let to = PathTarget::Node(named(node));
                let mut recorder = PathRecorder::new(named(1), to, String::new(), Instant::now());
                recorder.clock_skew_ms = Some(*ahead_ms);
                recorder
            };
            let mut recorders: Vec<PathRecorder> = (2..).zip(skews_ms).map(recorder).collect();
            check_skew(&mut recorders);
            let path = recorders.remove(0).into_path();
            let step = path.steps.iter().find(|step| step.kind() == Kind::Clock).unwrap();
            assert_eq!(step.result(), result, "{step:?}");
            assert!(format!("{} {}", step.seen, step.repair).contains(expected), "{step:?}");
        }
    }
}
