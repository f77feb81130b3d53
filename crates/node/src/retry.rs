//! Retries operators' orders: while there is no leader, an order waits for the election.
//!
//! In the names of this module, *undone* means that an order was certainly not carried out. It does
//! not mean that the order was reverted.

use std::time::Duration;

use leasehold_transport::was_never_connected;
use tokio::time::Instant;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Status};

/// How long an order is repeated: the time of a few elections. The operator waits meanwhile.
const RETRY_WINDOW: Duration = Duration::from_secs(6);
/// How long an order may take in all: the time of the elections and a commit. The command line
/// waits a little longer, so it gets the result.
pub const ORDER_TIMEOUT: Duration = Duration::from_secs(9);
/// How long a join may take in all. It takes longer than other orders, because the leader connects
/// back to the new node, which then waits for its admission.
pub const JOIN_TIMEOUT: Duration = Duration::from_secs(19);
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Marks the response of a node that has certainly done nothing.
const NOT_EXECUTED_KEY: &str = "leasehold-undone";

/// An `UNAVAILABLE` error which says that certainly nothing was done.
pub(crate) fn not_executed(message: impl Into<String>) -> Status {
    let mut marked = MetadataMap::new();
    marked.insert(NOT_EXECUTED_KEY, MetadataValue::from_static("1"));
    Status::with_metadata(Code::Unavailable, message, marked)
}

/// Whether certainly nothing was done: the response says so, or there was no connection.
pub fn was_not_executed(status: &Status) -> bool {
    status.metadata().contains_key(NOT_EXECUTED_KEY) || was_never_connected(status)
}

/// Whether an order may be repeated after this error. This test is only for orders that do no harm
/// if they are carried out twice. [`was_not_executed`] is the test for all others.
pub(crate) fn is_unavailable(status: &Status) -> bool {
    status.code() == Code::Unavailable
}

/// Sends a request, and repeats it after each error that `may_repeat` accepts. Nothing is repeated
/// after the time [`RETRY_WINDOW`]. After `within`, this function stops waiting for an answer.
///
/// # Errors
/// The last error. `DEADLINE_EXCEEDED` means that it is not known whether the order
/// was carried out.
pub async fn retry_during_election<Answer, Asked>(
    within: Duration,
    may_repeat: fn(&Status) -> bool,
    ask: impl Fn() -> Asked,
) -> Result<Answer, Status>
where
    Asked: Future<Output = Result<Answer, Status>>,
{
    let began = Instant::now();
    let answered = async {
        loop {
            match ask().await {
                Err(status) if may_repeat(&status) && began.elapsed() < RETRY_WINDOW => {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                answer => return answer,
            }
        }
    };
    tokio::time::timeout(within, answered).await.unwrap_or_else(|_| {
        Err(Status::deadline_exceeded(format!(
            "no node confirmed the order within {within:?}: check its result before you try again"
        )))
    })
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_order_is_repeated_for_the_time_of_a_few_elections() {
        let asked = AtomicU32::new(0);
        let elected_in_time = async || match asked.fetch_add(1, Ordering::Relaxed) {
            0..10 => Err(not_executed("no leader")),
            _ => Ok(()),
        };
        retry_during_election(ORDER_TIMEOUT, was_not_executed, elected_in_time).await.unwrap();

        let began = Instant::now();
        let no_leader = async || Err::<(), _>(not_executed("no leader"));
        let given_up =
            retry_during_election(ORDER_TIMEOUT, was_not_executed, no_leader).await.unwrap_err();
        assert_eq!(given_up.message(), "no leader");
        assert!((RETRY_WINDOW..ORDER_TIMEOUT).contains(&began.elapsed()), "{:?}", began.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn an_order_that_may_have_been_carried_out_is_not_repeated() {
        let asked = AtomicU32::new(0);
        let lost = async || {
            asked.fetch_add(1, Ordering::Relaxed);
            Err::<(), _>(Status::unavailable("the connection broke"))
        };
        retry_during_election(ORDER_TIMEOUT, was_not_executed, lost).await.unwrap_err();
        assert_eq!(asked.into_inner(), 1);
    }

    /// If a node does not answer, the operator still gets an error in time. Otherwise the command
    /// line would give up first, and the operator would learn nothing.
    #[tokio::test(start_paused = true)]
    async fn an_operator_gets_an_error_in_time_if_no_node_answers() {
        let hangs = || std::future::pending::<Result<(), Status>>();
        let late = retry_during_election(ORDER_TIMEOUT, was_not_executed, hangs).await.unwrap_err();
        assert_eq!(late.code(), Code::DeadlineExceeded);
    }
}
