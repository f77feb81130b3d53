//! The `History` gRPC service: operators query the time series of license use. The handler forwards
//! to this node's history actor, which stores them.

use leasehold_node::actors::history::capacity::show_capacity;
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

    async fn show_capacity(
        &self,
        request: Request<v1::ShowCapacityRequest>,
    ) -> Result<Response<v1::ShowCapacityResponse>, Status> {
        let response = show_capacity(&self.context, request.get_ref()).await?;
        if let [only] = &response.features[..]
            && only.hours == 0
            && only.bought_most.is_none()
        {
            let any_site = "";
            require_known_names(&self.context, &only.feature, any_site)?;
        }
        Ok(Response::new(response))
    }

    async fn list_former_features(
        &self,
        _request: Request<v1::ListFormerFeaturesRequest>,
    ) -> Result<Response<v1::ListFormerFeaturesResponse>, Status> {
        let features = self.context.consensus.read(|replica| {
            let mut former = replica.ledger.usage().removed_features().clone();
            for pool in replica.ledger.pools().values() {
                former.remove(&pool.spec.feature);
            }
            former.into_iter().map(String::from).collect()
        });
        Ok(Response::new(v1::ListFormerFeaturesResponse { features }))
    }
}
