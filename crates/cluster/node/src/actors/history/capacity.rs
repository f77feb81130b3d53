//! Runs the comparison of bought and used units on the history and the ledger of this node.

use leasehold_history::capacity::{add_licenses, run_query};
use leasehold_ledger::time::Moment;
use leasehold_wire::v1;
use tonic::Status;

use super::cluster_time_s;
use crate::actors::node_context::NodeContext;

/// # Errors
/// The request is not valid, or this node can't read its history.
pub async fn show_capacity(
    context: &NodeContext,
    request: &v1::ShowCapacityRequest,
) -> Result<v1::ShowCapacityResponse, Status> {
    let current = context.current_history().await;
    let calendar = context.calendar.clone();
    let now_s = cluster_time_s(context);
    let now = Moment(context.clock.now());
    let query = request.clone();
    let mut response = context
        .history
        .read(move |archive| run_query(archive, current.as_ref(), &calendar, now_s, &query))
        .await?;
    context.consensus.read_copy(|replica| {
        add_licenses(&mut response, request, &replica.ledger, replica.clock_ms(now), now_s);
    });
    Ok(response)
}
