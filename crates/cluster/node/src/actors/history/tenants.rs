//! Runs the queries about tenants on the history of this node.

use leasehold_history::tenant_query::{CAP_HISTORY_DAYS, CapHistory, ReservedUnits, TenantQuery};
use leasehold_ledger::id::TenantId;
use leasehold_ledger::policy::Cap;
use leasehold_wire::v1;
use tonic::Status;

use super::cluster_time_s;
use crate::actors::node_context::NodeContext;

/// The history of one tenant, or of all. See [`TenantQuery::with_max_series`] for the last argument.
///
/// # Errors
/// The request is not valid, the answer is too long, or this node can't read its history.
pub async fn tenant_history(
    context: &NodeContext,
    tenant: Option<TenantId>,
    request: &v1::ShowHistoryRequest,
    max_series: u32,
) -> Result<v1::ShowTenantHistoryResponse, Status> {
    let query = new_query(context, tenant, request).await?.with_max_series(max_series);
    let consensus = context.consensus.clone();
    let name_of = move |id| consensus.read(|replica| replica.ledger.tenant_name(id).cloned());
    let rows = context.history.read(move |archive| query.rows(archive, name_of)).await?;
    let time_zone = context.calendar.time_zone_name().to_owned();
    Ok(v1::ShowTenantHistoryResponse { rows, time_zone })
}

/// The recent days on which each cap's tenant used more than the cap. It reads each block once.
///
/// # Errors
/// This node can't read its history.
pub async fn days_above_caps(
    context: &NodeContext,
    caps: Vec<Cap>,
    reserved: ReservedUnits,
) -> Result<CapHistory, Status> {
    let request = v1::ShowHistoryRequest {
        last_s: (CAP_HISTORY_DAYS - 1) * 86_400,
        step: v1::HistoryStep::Day.into(),
        ..v1::ShowHistoryRequest::default()
    };
    let query = new_query(context, None, &request).await?;
    let calendar = context.calendar.clone();
    let day_of = move |unix_s: u64| {
        calendar.day_at(jiff::Timestamp::from_second(unix_s.cast_signed()).ok()?)
    };
    context.history.read(move |archive| query.days_above(archive, &caps, &reserved, day_of)).await
}

async fn new_query(
    context: &NodeContext,
    tenant: Option<TenantId>,
    request: &v1::ShowHistoryRequest,
) -> Result<TenantQuery, Status> {
    let open_minute = context.current_history().await;
    Ok(TenantQuery::of_archive(&context.calendar, cluster_time_s(context), tenant, request)?
        .with_open_minute(open_minute))
}
