//! Which engines hold licenses, and why engines are denied, for operators.

use leasehold_proto::v1;
use leasehold_proto::v1::engines_server::Engines;
use tonic::{Request, Response, Status};

use crate::actors::reach::Reach;
use crate::services::admin::status::{Sources, pools_of};
use crate::survey::{denials, holders, outlook};

#[derive(Clone)]
pub struct EnginesService {
    pub reach: Reach,
}

#[tonic::async_trait]
impl Engines for EnginesService {
    async fn list_holders(
        &self,
        request: Request<v1::ListHoldersRequest>,
    ) -> Result<Response<v1::ListHoldersResponse>, Status> {
        let request = request.into_inner();
        let answers = self.reach.ask_members(|node| self.reach.holders_of(node, &request)).await;
        Ok(Response::new(holders::joined(answers, &request)))
    }

    async fn list_denials(
        &self,
        request: Request<v1::ListDenialsRequest>,
    ) -> Result<Response<v1::ListDenialsResponse>, Status> {
        let request = request.into_inner();
        let answers = self.reach.ask_members(|node| self.reach.denials_of(node, &request)).await;
        Ok(Response::new(denials::joined(answers, &request)))
    }

    async fn explain(
        &self,
        request: Request<v1::ExplainRequest>,
    ) -> Result<Response<v1::ExplainResponse>, Status> {
        let request = request.into_inner();
        let answers = self.reach.ask_members(|node| self.reach.outlook_of(node, &request)).await;
        let sources = Sources::gather(&self.reach, &self.reach.clock).await;
        let joined = self.reach.consensus.read(|replica| {
            let pools = pools_of(&replica.ledger, &sources);
            outlook::joined(answers, &request, &replica.ledger, &pools)
        });
        joined.map(Response::new)
    }
}
