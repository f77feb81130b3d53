//! Operators' decisions: who made them, and how they get into the log.

use std::time::Duration;

use leasehold_consensus::Consensus;
use leasehold_core::id::ShortText;
use leasehold_core::ledger::Ledger;
use leasehold_core::ledger::command::{Command, CommandOutcome, CommandRefusal, OperatorOrder};
use leasehold_node::actors::node_context::NodeContext;
use leasehold_node::membership::with_order;
use leasehold_node::peers::parse_field;
use leasehold_node::retry::{ORDER_TIMEOUT, retry_during_election, was_not_executed};
use leasehold_transport::PeerInfo;
use tonic::{Extensions, Request, Status};

/// How long to wait until this node has applied a decision. A follower applies the leader's entries
/// within a few Raft heartbeats.
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// Names the operator who sent a request: the name in the certificate, or else the certificate's
/// role. Without a certificate, the text says so.
fn operator_name(extensions: &Extensions) -> ShortText {
    let info = extensions.get::<PeerInfo>();
    let Some(identity) = info.and_then(|info| info.identity.as_deref()) else {
        return ShortText::from_text_lossy("an operator without a certificate");
    };
    let role = identity.roles.iter().next().map(|role| role.as_str());
    ShortText::from_text_lossy(identity.name.as_deref().or(role).unwrap_or_default())
}

/// The order in a request. `reason` is the request's field.
pub(crate) fn parse_order<T>(request: &Request<T>, reason: &str) -> Result<OperatorOrder, Status> {
    Ok(OperatorOrder {
        by: operator_name(request.extensions()),
        reason: parse_field("reason", reason)?,
    })
}

/// Commits an operator's order. If the ledger refuses it, the error is `FAILED_PRECONDITION`
/// with the ledger's reason.
pub(crate) async fn commit_order(
    reach: &NodeContext,
    order: OperatorOrder,
    command: Command,
) -> Result<CommandOutcome, Status> {
    commit_with_retry(reach, with_order(order, command))
        .await?
        .map_err(|refusal| refusal_status(&refusal))
}

/// Commits an operator's order, like [`commit_order`]. Returns `true` if the same order was in force
/// already: the ledger refused it, and `is_repeated` accepts that refusal.
pub(crate) async fn commit_order_idempotent(
    reach: &NodeContext,
    order: OperatorOrder,
    command: Command,
    is_repeated: impl Fn(&CommandRefusal) -> bool,
) -> Result<bool, Status> {
    match commit_with_retry(reach, with_order(order, command)).await? {
        Ok(_) => Ok(false),
        Err(refusal) if is_repeated(&refusal) => Ok(true),
        Err(refusal) => Err(refusal_status(&refusal)),
    }
}

/// Commits a command for an operator, who waits. While there is no leader, this function tries
/// again. The inner `Err` is a refusal by the ledger. The outer `Err` means that the command was
/// not committed, or that its outcome is not known.
pub(crate) async fn commit_with_retry(
    reach: &NodeContext,
    command: Command,
) -> Result<Result<CommandOutcome, CommandRefusal>, Status> {
    let ask = || reach.propose(vec![command.clone()]);
    match retry_during_election(ORDER_TIMEOUT, was_not_executed, ask).await?.into_iter().next() {
        Some(CommandOutcome::Refused(refusal)) => Ok(Err(refusal)),
        Some(outcome) => Ok(Ok(outcome)),
        None => Err(Status::internal("the ledger gave no answer")),
    }
}

pub(crate) fn refusal_status(refusal: &CommandRefusal) -> Status {
    Status::failed_precondition(refusal.to_string())
}

/// Waits until this node has applied a decision, so that its next answers show it.
pub(crate) async fn wait_until_applied(
    consensus: &Consensus,
    is_applied: impl Fn(&Ledger) -> bool,
) {
    let mut applied = consensus.subscribe_applied();
    let is_applied = || consensus.read(|replica| is_applied(&replica.ledger));
    let waited = async { while !is_applied() && applied.changed().await.is_ok() {} };
    // The decision is in force even after a timeout. Then only this node is late.
    let _ = tokio::time::timeout(APPLY_TIMEOUT, waited).await;
}
