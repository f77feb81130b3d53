//! Retries an operator's order (a request that changes the cluster) while a leader is being
//! elected.
//!
//! An order that is not idempotent may be retried only if it was certainly *not executed*. A node
//! marks such errors in the gRPC metadata (`not_executed`), and the caller checks for the mark
//! ([`was_not_executed`]).

use std::time::Duration;

use leasehold_ledger::Ledger;
use leasehold_ledger::command::{Command, CommandOutcome, CommandRefusal};
use leasehold_transport::was_never_connected;
use tokio::time::Instant;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Status};

use crate::actors::node_context::NodeContext;

/// How long an order is retried: the time of a few elections. The operator waits meanwhile.
const RETRY_WINDOW: Duration = Duration::from_secs(6);
/// How long an order may take in all: the time of the elections and a commit. The command line
/// waits a little longer, so it gets the result.
pub const ORDER_TIMEOUT: Duration = Duration::from_secs(9);
/// How long a join may take in all. It takes longer than other orders, because the leader connects
/// back to the new node, which then waits for its admission.
pub const JOIN_TIMEOUT: Duration = Duration::from_secs(19);
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The metadata key that marks a request as not executed. Despite its name, it does not mean that
/// anything was rolled back.
const NOT_EXECUTED_KEY: &str = "leasehold-undone";

/// An `UNAVAILABLE` error which says that certainly nothing was done.
pub(crate) fn not_executed(message: impl Into<String>) -> Status {
    let mut metadata = MetadataMap::new();
    metadata.insert(NOT_EXECUTED_KEY, MetadataValue::from_static("1"));
    Status::with_metadata(Code::Unavailable, message, metadata)
}

/// Whether certainly nothing was done: the response says so, or there was no connection.
pub fn was_not_executed(status: &Status) -> bool {
    status.metadata().contains_key(NOT_EXECUTED_KEY) || was_never_connected(status)
}

/// The retry predicate for idempotent orders. All other orders use [`was_not_executed`].
pub(crate) fn is_unavailable(status: &Status) -> bool {
    status.code() == Code::Unavailable
}

/// Sends a request, and retries it after each error that `should_retry` accepts, for at most
/// `RETRY_WINDOW`. After `timeout`, it stops waiting for a response.
///
/// # Errors
/// The last error. `DEADLINE_EXCEEDED` means that it is not known whether the order was executed.
pub async fn retry_during_election<Answer, Attempt>(
    timeout: Duration,
    should_retry: fn(&Status) -> bool,
    send: impl Fn() -> Attempt,
) -> Result<Answer, Status>
where
    Attempt: Future<Output = Result<Answer, Status>>,
{
    let started_at = Instant::now();
    let attempts = async {
        loop {
            match send().await {
                Err(status) if should_retry(&status) && started_at.elapsed() < RETRY_WINDOW => {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                answer => return answer,
            }
        }
    };
    tokio::time::timeout(timeout, attempts).await.unwrap_or_else(|_| {
        Err(Status::deadline_exceeded(format!(
            "no node confirmed the order within {timeout:?}: check its result before you try again"
        )))
    })
}

/// Commits a command, and retries while there is no leader. It retries only attempts that certainly
/// were not executed.
///
/// # Errors
/// The inner `Err` is a refusal by the ledger. The outer `Err` means that the command was not
/// committed, or that its outcome is unknown.
pub async fn commit_with_retry(
    context: &NodeContext,
    command: Command,
) -> Result<Result<CommandOutcome, CommandRefusal>, Status> {
    let propose = || async {
        context.require_answering_leader().await?;
        context.propose(vec![command.clone()]).await
    };
    let outcomes = retry_during_election(ORDER_TIMEOUT, was_not_executed, propose).await?;
    match outcomes.into_iter().next() {
        Some(CommandOutcome::Refused(refusal)) => Ok(Err(refusal)),
        Some(outcome) => Ok(Ok(outcome)),
        None => Err(Status::internal("the ledger gave no answer")),
    }
}

/// The error for an operator. `ledger` has the nodes' names.
#[must_use]
pub fn refusal_status(refusal: &CommandRefusal, ledger: &Ledger) -> Status {
    Status::failed_precondition(refusal.describe(ledger))
}

impl NodeContext {
    /// [`refusal_status`] with this node's ledger.
    #[must_use]
    pub fn refusal_status(&self, refusal: &CommandRefusal) -> Status {
        self.consensus.read(|replica| refusal_status(refusal, &replica.ledger))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_order_is_retried_for_the_time_of_a_few_elections() {
        let attempts = AtomicU32::new(0);
        let elected_in_time = async || match attempts.fetch_add(1, Ordering::Relaxed) {
            0..10 => Err(not_executed("no leader")),
            _ => Ok(()),
        };
        retry_during_election(ORDER_TIMEOUT, was_not_executed, elected_in_time).await.unwrap();

        let started_at = Instant::now();
        let no_leader = async || Err::<(), _>(not_executed("no leader"));
        let error =
            retry_during_election(ORDER_TIMEOUT, was_not_executed, no_leader).await.unwrap_err();
        assert_eq!(error.message(), "no leader");
        assert!(
            (RETRY_WINDOW..ORDER_TIMEOUT).contains(&started_at.elapsed()),
            "{:?}",
            started_at.elapsed()
        );
    }

    #[tokio::test(start_paused = true)]
    async fn an_order_that_may_have_been_executed_is_not_retried() {
        let attempts = AtomicU32::new(0);
        let lost = async || {
            attempts.fetch_add(1, Ordering::Relaxed);
            Err::<(), _>(Status::unavailable("the connection broke"))
        };
        retry_during_election(ORDER_TIMEOUT, was_not_executed, lost).await.unwrap_err();
        assert_eq!(attempts.into_inner(), 1);
    }

    /// If a node does not answer, the operator still gets an error in time. Otherwise the command
    /// line would give up first, and the operator would learn nothing.
    #[tokio::test(start_paused = true)]
    async fn an_operator_gets_an_error_in_time_if_no_node_answers() {
        let hangs = || std::future::pending::<Result<(), Status>>();
        let error =
            retry_during_election(ORDER_TIMEOUT, was_not_executed, hangs).await.unwrap_err();
        assert_eq!(error.code(), Code::DeadlineExceeded);
    }
}
