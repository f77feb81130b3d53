//! The history of use, for operators.

use leasehold_proto::v1;
use leasehold_proto::v1::history_server::History;
use tonic::{Request, Response, Status};

use super::engines::require_known;
use crate::actors::reach::Reach;

#[derive(Clone)]
pub struct HistoryService {
    pub reach: Reach,
}

#[tonic::async_trait]
impl History for HistoryService {
    async fn show_history(
        &self,
        request: Request<v1::ShowHistoryRequest>,
    ) -> Result<Response<v1::ShowHistoryResponse>, Status> {
        let current = self.reach.current_history().await;
        let feature = request.get_ref().feature.clone();
        let answer = self.reach.history.show(request.into_inner(), current).await?;
        // The history also has features that the entitlement has dropped.
        if answer.rows.iter().all(|row| row.used.unwrap_or_default() == v1::HistoryUse::default()) {
            require_known(&self.reach, &feature, "")?;
        }
        Ok(Response::new(answer))
    }
}
