//! Helpers with which the operators' gRPC services write to the Raft log.
//!
//! An *order* is a command together with the operator's name and reason, which the event log shows.
//! A handler parses the order, commits it with retries during an election, and then waits until
//! this node has applied it (read-your-writes). The ledger, which is the state machine, may still
//! refuse a committed command.

use std::time::Duration;

use leasehold_analysis::preview::is_in_force;
use leasehold_consensus::Consensus;
use leasehold_ledger::Ledger;
use leasehold_ledger::command::{Command, CommandOutcome, OperatorOrder};
use leasehold_ledger::id::ShortText;
use leasehold_node::actors::node_context::NodeContext;
use leasehold_node::membership::with_order;
use leasehold_transport::PeerInfo;
use leasehold_wire::parse_field;
use tonic::{Extensions, Request, Status};

pub(crate) use leasehold_node::retry::{commit_with_retry, refusal_status};

/// How long to wait until this node has applied a command. A follower applies the leader's entries
/// within a few Raft heartbeats.
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// Names the operator who sent a request, as the audit trail does. Without a certificate, the text
/// says so.
fn operator_name(extensions: &Extensions) -> ShortText {
    let name = extensions.get::<PeerInfo>().and_then(PeerInfo::holder).map(|holder| holder.name);
    ShortText::from_text_lossy(name.as_deref().unwrap_or("an operator without a certificate"))
}

/// Builds an order from the request's sender and its `reason` field.
pub(crate) fn parse_order<T>(request: &Request<T>, reason: &str) -> Result<OperatorOrder, Status> {
    Ok(OperatorOrder {
        by: operator_name(request.extensions()),
        reason: parse_field("reason", reason)?,
    })
}

pub(crate) fn require_cluster(ledger: &Ledger) -> Result<(), Status> {
    ledger.bootstrap_config().map(drop).ok_or_else(super::not_bootstrapped)
}

/// Commits an operator's order. If the ledger refuses it, the error is `FAILED_PRECONDITION`
/// with the ledger's reason.
pub(crate) async fn commit_order(
    context: &NodeContext,
    order: OperatorOrder,
    command: Command,
) -> Result<CommandOutcome, Status> {
    commit_with_retry(context, with_order(order, command))
        .await?
        .map_err(|refusal| context.refusal_status(&refusal))
}

/// Like [`commit_order`], but a repeated order does nothing. Returns whether it was in force already. This node's
/// next responses show the order.
pub(crate) async fn carry_out(
    context: &NodeContext,
    order: OperatorOrder,
    command: Command,
) -> Result<bool, Status> {
    let holds = || context.consensus.read(|replica| is_in_force(&replica.ledger, &command));
    if holds() && catch_up(context).await && holds() {
        return Ok(true);
    }
    let outcome = commit_with_retry(context, with_order(order, command.clone())).await?;
    catch_up(context).await;
    match outcome {
        Ok(_) => Ok(false),
        // Another operator was faster.
        Err(_) if holds() => Ok(true),
        Err(refusal) => Err(context.refusal_status(&refusal)),
    }
}

/// Waits until this node has applied all entries that the leader has now. Returns whether it has.
async fn catch_up(context: &NodeContext) -> bool {
    let Some((_, lag)) = context.reports_and_lag().await else { return false };
    let consensus = &context.consensus;
    let goal = consensus.status().last_log.unwrap_or(0) + lag.get(&context.node).unwrap_or(&0);
    let has_applied = || consensus.status().applied >= Some(goal);
    let poll = async {
        while !has_applied() {
            tokio::time::sleep(CATCH_UP_POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(2 * APPLY_TIMEOUT, poll).await.is_ok()
}

/// Raft publishes its indexes a moment after the ledger has changed.
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Waits until `is_applied` holds for this node's ledger, so that its next responses show a
/// committed command.
pub(crate) async fn wait_until_applied(
    consensus: &Consensus,
    is_applied: impl Fn(&Ledger) -> bool,
) {
    wait_until_applied_for(consensus, APPLY_TIMEOUT, is_applied).await;
}

/// Like [`wait_until_applied`], with another timeout.
pub(crate) async fn wait_until_applied_for(
    consensus: &Consensus,
    timeout: Duration,
    is_applied: impl Fn(&Ledger) -> bool,
) {
    let mut applied = consensus.subscribe_applied();
    let is_applied = || consensus.read(|replica| is_applied(&replica.ledger));
    let wait = async { while !is_applied() && applied.changed().await.is_ok() {} };
    // A timeout is no error: the command is committed, and only this node lags behind.
    let _ = tokio::time::timeout(timeout, wait).await;
}
