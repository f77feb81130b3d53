//! The coordinator of a recovery, as a reconciliation loop: inspect all survivors, plan, perform
//! one step, and begin again. It runs in `leasehold recover`, and in the simulator.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use leasehold_leader::recovery::{
    RecoveryChoice, RecoveryId, RecoveryPlan, RecoveryRefusal, RecoveryRequest, RecoveryStep,
    SurvivorState, plan,
};
use leasehold_ledger::RecoveryMode;
use leasehold_ledger::id::NodeId;
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

/// The pause between two rounds. Running calls have 20 s from the seal, so it is short.
const ROUND_INTERVAL: Duration = Duration::from_millis(100);
/// Enough for two restarts of a node that has to read a long log.
const RECOVERY_TIMEOUT: Duration = Duration::from_mins(1);

/// How the coordinator reaches the survivors. The methods are those of [`super::Survivor`].
/// `UNAVAILABLE` is retried, and any other error ends the recovery.
pub trait SurvivorLink {
    fn inspect(
        &self,
        node: NodeId,
        request: &RecoveryRequest,
    ) -> impl Future<Output = Result<SurvivorState, Status>>;

    /// Inspects the nodes that answer the operator at the addresses of lost ones.
    fn inspect_others(&self) -> impl Future<Output = BTreeMap<NodeId, SurvivorState>>;

    fn seal(&self, node: NodeId, recovery: &RecoveryId)
    -> impl Future<Output = Result<(), Status>>;

    fn renounce(
        &self,
        node: NodeId,
        recovery: &RecoveryId,
    ) -> impl Future<Output = Result<(), Status>>;

    fn resume(
        &self,
        node: NodeId,
        recovery: &RecoveryId,
        choice: &RecoveryChoice,
    ) -> impl Future<Output = Result<(), Status>>;
}

#[derive(Debug, thiserror::Error)]
#[error("{}", self.describe(|node| node.to_string()))]
pub enum CoordinatorError {
    Refused(RecoveryRefusal),
    Failed { node: NodeId, status: Status },
    Unfinished { node: NodeId, reason: String },
    NeedsRebuild,
}

impl CoordinatorError {
    /// The error for an operator. `name` gives a node's name, or else its id.
    #[must_use]
    pub fn describe(&self, name: impl Fn(NodeId) -> String) -> String {
        match self {
            Self::Refused(refusal) => refusal.describe(name),
            Self::Failed { node, status } => format!("node {}: {}", name(*node), status.message()),
            Self::Unfinished { node, reason } => format!(
                "the recovery is not finished, because of node {}: {reason}. Run the same command \
                 again. If that node is lost too, add it to --lost",
                name(*node)
            ),
            Self::NeedsRebuild => "the recovery now has to be a rebuild: run the command with \
                 --dry-run, and decide again"
                .to_owned(),
        }
    }
}

/// Inspects all survivors, and plans the recovery. It changes nothing.
///
/// # Errors
/// A survivor does not answer, or the recovery is refused.
pub async fn inspect_and_plan(
    link: &impl SurvivorLink,
    survivors: &BTreeSet<NodeId>,
    request: &RecoveryRequest,
) -> Result<RecoveryPlan, CoordinatorError> {
    let states = call_all(survivors.iter().copied(), |node| link.inspect(node, request)).await?;
    plan(request, &states, &link.inspect_others().await).map_err(CoordinatorError::Refused)
}

/// Takes the survivors through the recovery, and returns when they all have a leader. It rebuilds
/// only if the request asks for that, because the operator has to vouch for more then.
///
/// # Errors
/// The recovery is refused, or was not finished in time. Another call continues it.
pub async fn recover(
    link: &impl SurvivorLink,
    survivors: &BTreeSet<NodeId>,
    request: &RecoveryRequest,
) -> Result<(), CoordinatorError> {
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    let mut asked = request.clone();
    loop {
        let round = run_round(link, survivors, request, &asked).await;
        // A takeover that has begun is safe while lost nodes run. Waiting for their answers would
        // only use up the time of running calls.
        if round.is_ok() && !request.wants_rebuild {
            asked.lost.clear();
        }
        match round {
            Ok(RecoveryStep::Done) => return Ok(()),
            Ok(_) | Err(CoordinatorError::Unfinished { .. }) if Instant::now() < deadline => {}
            Ok(
                RecoveryStep::Seal { nodes, .. }
                | RecoveryStep::Resume { nodes, .. }
                | RecoveryStep::Wait { nodes },
            ) => {
                let node = nodes.first().copied().unwrap_or_default();
                let reason = "it has no contact with a leader yet".to_owned();
                return Err(CoordinatorError::Unfinished { node, reason });
            }
            Err(error) => return Err(error),
        }
        sleep(ROUND_INTERVAL).await;
    }
}

/// Performs the next step, and returns it. The survivors are inspected with `asked`.
async fn run_round(
    link: &impl SurvivorLink,
    survivors: &BTreeSet<NodeId>,
    request: &RecoveryRequest,
    asked: &RecoveryRequest,
) -> Result<RecoveryStep, CoordinatorError> {
    let states = call_all(survivors.iter().copied(), |node| link.inspect(node, asked)).await?;
    let RecoveryPlan { mode, step, frees_unlimited, .. } =
        plan(request, &states, &link.inspect_others().await).map_err(CoordinatorError::Refused)?;
    if mode != RecoveryMode::Takeover && !request.wants_rebuild {
        return Err(CoordinatorError::NeedsRebuild);
    }
    match &step {
        RecoveryStep::Seal { nodes, recovery } => {
            call_all(nodes.iter().copied(), |node| link.seal(node, recovery)).await?;
        }
        RecoveryStep::Resume { nodes, recovery, choice } => {
            // The rebuild's wait begins with the first resumed node, so all must have stopped by then.
            if frees_unlimited {
                call_all(nodes.iter().copied(), |node| link.renounce(node, recovery)).await?;
            }
            call_all(nodes.iter().copied(), |node| link.resume(node, recovery, choice)).await?;
        }
        RecoveryStep::Wait { .. } | RecoveryStep::Done => {}
    }
    Ok(step)
}

/// Calls all nodes at the same time.
async fn call_all<T, F: Future<Output = Result<T, Status>>>(
    nodes: impl Iterator<Item = NodeId>,
    call: impl Fn(NodeId) -> F,
) -> Result<BTreeMap<NodeId, T>, CoordinatorError> {
    let results = join_all(nodes.map(async |node| (node, call(node).await))).await;
    let results = results.into_iter().map(|(node, result)| match result {
        Ok(value) => Ok((node, value)),
        Err(status) if status.code() == Code::Unavailable => {
            Err(CoordinatorError::Unfinished { node, reason: status.message().to_owned() })
        }
        Err(status) => Err(CoordinatorError::Failed { node, status }),
    });
    results.collect()
}
