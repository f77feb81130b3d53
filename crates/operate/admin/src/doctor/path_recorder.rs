//! Collects the results while the network diagnostics check one *path*: the connection from this
//! node to another node or to the vendor.
//!
//! A path is checked in a fixed sequence of steps, from the DNS lookup to large bodies. The checks
//! in `peer` and `vendor` report each step to a [`PathRecorder`], which times the steps, enforces
//! the path's deadline, and builds the `DiagnosticPath` for the operator.

use std::fmt;
use std::time::Duration;

use futures::FutureExt as _;
use leasehold_ledger::id::NodeId;
use leasehold_node::actors::node_context::NodeContext;
use leasehold_wire::v1::{
    DiagnosticFault as Fault, DiagnosticPath, DiagnosticResult, DiagnosticStep,
    DiagnosticStepKind as Kind,
};
use tokio::time::{Instant, timeout_at};

/// All steps, in their order.
const STEP_KINDS: [Kind; 7] = [
    Kind::Name,
    Kind::Connection,
    Kind::Proxy,
    Kind::Tls,
    Kind::Answer,
    Kind::Clock,
    Kind::LargeBodies,
];
/// The timeout of one step. It is long enough for several round trips around the globe and a lost
/// packet. It is short enough that a path which fails at its last step ends before its deadline.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(3);
/// The longest text of a step, in characters. Texts quote untrusted input from the network.
const MAX_TEXT_CHARS: usize = 600;

/// A node, which texts show by its name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct NamedNode {
    pub(super) id: NodeId,
    pub(super) name: String,
}

/// The far end of a path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum PathTarget {
    Node(NamedNode),
    Vendor,
}

/// What is wrong at a step, and what repairs it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct StepFinding {
    pub(super) fault: Fault,
    /// What the check observed.
    pub(super) seen: String,
    /// What the operator should do.
    pub(super) repair: String,
}

/// A step has failed, so the later ones are skipped.
#[derive(Clone, Copy, Debug)]
pub(super) struct PathAborted;

#[derive(Debug)]
pub(super) struct PathRecorder {
    pub(super) from: NamedNode,
    pub(super) to: PathTarget,
    pub(super) address: String,
    pub(super) round_trip: Option<Duration>,
    /// A lower bound on how far the target's clock is ahead of this node's. Negative if it is
    /// behind.
    pub(super) clock_skew_ms: Option<i64>,
    steps: [DiagnosticStep; STEP_KINDS.len()],
    step_began: Instant,
    deadline: Instant,
}

impl PathRecorder {
    /// Starts with all steps marked as skipped. No step may continue after `deadline`.
    pub(super) fn new(from: NamedNode, to: PathTarget, address: String, deadline: Instant) -> Self {
        let steps = STEP_KINDS.map(|kind| DiagnosticStep {
            kind: kind.into(),
            result: DiagnosticResult::Skipped.into(),
            ..DiagnosticStep::default()
        });
        let step_began = Instant::now();
        Self {
            from,
            to,
            address,
            round_trip: None,
            clock_skew_ms: None,
            steps,
            step_began,
            deadline,
        }
    }

    /// Waits for `work`. Returns `None` after `step_timeout` or at the path's deadline, whichever
    /// comes first.
    pub(super) fn with_timeout<T>(
        &self,
        step_timeout: Duration,
        work: impl Future<Output = T>,
    ) -> impl Future<Output = Option<T>> {
        let step_deadline = self.deadline.min(Instant::now() + step_timeout);
        // Boxed, because handshakes and requests are large futures, and a path has several.
        timeout_at(step_deadline, Box::pin(work)).map(Result::ok)
    }

    /// How long the current step has taken so far, such as `3 s`.
    pub(super) fn elapsed_text(&self) -> String {
        format!("{:.0} s", self.step_began.elapsed().as_secs_f64())
    }

    /// Records that a step has passed. `seen` is what the check observed.
    pub(super) fn pass(&mut self, kind: Kind, seen: &str) {
        self.pass_at(Instant::now(), kind, seen);
    }

    /// Like [`PathRecorder::pass`], for a step that has ended at an earlier moment.
    pub(super) fn pass_at(&mut self, ended: Instant, kind: Kind, seen: &str) {
        self.record_step(
            ended,
            kind,
            DiagnosticResult::Passed,
            &StepFinding::new(Fault::Unspecified, seen, ""),
        );
    }

    pub(super) fn skip(&mut self, kind: Kind, reason: &str) {
        let finding = StepFinding::new(Fault::Unspecified, reason, "");
        self.record_step(self.step_began, kind, DiagnosticResult::Skipped, &finding);
    }

    pub(super) fn warn(&mut self, kind: Kind, finding: &StepFinding) {
        self.record_step(Instant::now(), kind, DiagnosticResult::Warned, finding);
    }

    pub(super) fn fail(&mut self, kind: Kind, finding: &StepFinding) -> PathAborted {
        self.record_step(Instant::now(), kind, DiagnosticResult::Failed, finding);
        PathAborted
    }

    /// Restarts the timer, so that the time since the last step is not charged to the next one.
    pub(super) fn restart_step_timer(&mut self) {
        self.step_began = Instant::now();
    }

    /// Finishes the path. Its result is that of its worst step.
    pub(super) fn into_path(self) -> DiagnosticPath {
        let worst = [DiagnosticResult::Failed, DiagnosticResult::Warned]
            .into_iter()
            .find(|result| self.steps.iter().any(|step| step.result() == *result));
        DiagnosticPath {
            from_node: self.from.id.0,
            to_node: match self.to {
                PathTarget::Node(node) => node.id.0,
                // In the API, node 0 means the vendor.
                PathTarget::Vendor => 0,
            },
            address: self.address,
            result: worst.unwrap_or(DiagnosticResult::Passed).into(),
            steps: self.steps.into(),
            // 0 means "not measured", so a measured time is at least 1.
            round_trip_us: self.round_trip.map_or(0, |time| microseconds(time).max(1)),
        }
    }

    /// Stores the result of a step, and starts the timer of the next one.
    fn record_step(
        &mut self,
        ended: Instant,
        kind: Kind,
        result: DiagnosticResult,
        finding: &StepFinding,
    ) {
        let took_us = microseconds(ended.saturating_duration_since(self.step_began));
        self.step_began = ended;
        if let Some(step) = self.steps.iter_mut().find(|step| step.kind() == kind) {
            *step = DiagnosticStep {
                kind: kind.into(),
                result: result.into(),
                took_us,
                seen: sanitize_text(&finding.seen),
                repair: sanitize_text(&finding.repair),
                fault: finding.fault.into(),
            };
        }
    }
}

impl StepFinding {
    pub(super) fn new(fault: Fault, seen: impl Into<String>, repair: impl Into<String>) -> Self {
        Self { fault, seen: seen.into(), repair: repair.into() }
    }
}

impl NamedNode {
    pub(super) fn new(context: &NodeContext, id: NodeId) -> Self {
        Self { id, name: context.consensus.node_name(id) }
    }
}

impl fmt::Display for NamedNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

impl fmt::Display for PathTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(node) => write!(f, "node {node}"),
            // The product name of the vendor's server.
            Self::Vendor => f.write_str("the License Node"),
        }
    }
}

fn microseconds(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

/// Truncates untrusted text, and replaces control characters, which could inject escape sequences
/// into an operator's terminal.
fn sanitize_text(text: &str) -> String {
    text.chars()
        .take(MAX_TEXT_CHARS)
        .map(|character| if character.is_control() { ' ' } else { character })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn recorder(time: Duration) -> PathRecorder {
        let from = NamedNode { id: NodeId(1), name: "east-1".to_owned() };
        PathRecorder::new(from, PathTarget::Vendor, String::new(), Instant::now() + time)
    }

    #[tokio::test]
    async fn a_path_has_the_result_of_its_worst_step_and_texts_without_control_characters() {
        let mut recorder = recorder(STEP_TIMEOUT);
        recorder.warn(
            Kind::Name,
            &StepFinding::new(
                Fault::ResolverSilent,
                "a\u{1b}[2J\nb",
                "c".repeat(2 * MAX_TEXT_CHARS),
            ),
        );
        recorder.fail(Kind::Tls, &StepFinding::new(Fault::TimedOut, "", ""));
        let path = recorder.into_path();
        assert_eq!(path.result(), DiagnosticResult::Failed);
        assert_eq!((&*path.steps[0].seen, path.steps[0].repair.len()), ("a [2J b", MAX_TEXT_CHARS));
        assert_eq!(path.steps[0].fault(), Fault::ResolverSilent);
        assert!(path.steps.iter().map(DiagnosticStep::kind).eq(STEP_KINDS));
    }

    #[tokio::test(start_paused = true)]
    async fn no_step_continues_after_the_deadline_of_the_path() {
        let recorder = recorder(Duration::from_secs(4));
        for waited in ["3 s", "4 s", "4 s"] {
            assert_eq!(
                recorder.with_timeout(STEP_TIMEOUT, std::future::pending::<()>()).await,
                None
            );
            assert_eq!(recorder.elapsed_text(), waited);
        }
    }
}
