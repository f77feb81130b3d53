//! The `History` gRPC service: operators query the time series of license use. The handler forwards
//! to this node's history actor, which stores them.

use leasehold_node::actors::node_context::NodeContext;
use leasehold_wire::v1;
use leasehold_wire::v1::history_server::History;
use tonic::{Request, Response, Status};

use super::engines::require_known_names;

#[derive(Clone)]
pub struct HistoryService {
    pub context: NodeContext,
}

#[tonic::async_trait]
impl History for HistoryService {
    async fn show_history(
        &self,
        request: Request<v1::ShowHistoryRequest>,
    ) -> Result<Response<v1::ShowHistoryResponse>, Status> {
        let current = self.context.current_history().await;
        let feature = request.get_ref().feature.clone();
        let response = self.context.history.query(request.into_inner(), current).await?;
        // The history also has features that are no longer licensed. So an unknown feature is
        // rejected only if the history shows no use of it either.
        let is_unused = response
            .rows
            .iter()
            .all(|row| row.used.unwrap_or_default() == v1::HistoryUse::default());
        if is_unused {
            let any_site = "";
            require_known_names(&self.context, &feature, any_site)?;
        }
        Ok(Response::new(response))
    }
}
