//! Which engines hold licenses, and why engines are denied, for operators.

use leasehold_core::id::{FeatureId, SiteName};
use leasehold_proto::v1;
use leasehold_proto::v1::engines_server::Engines;
use tonic::{Request, Response, Status};

use crate::actors::reach::Reach;
use crate::peers::parsed;
use crate::services::admin::status::{Sources, pools_of};
use crate::survey::{denials, holders, outlook};

#[derive(Clone)]
pub struct EnginesService {
    pub reach: Reach,
}

/// Refuses a mistyped name, because an empty answer would say that nothing is in use.
pub(super) fn require_known(reach: &Reach, feature: &str, site: &str) -> Result<(), Status> {
    reach.consensus.read(|replica| {
        let mut features = replica.ledger.pools().values().map(|it| it.terms.feature.as_str());
        if !feature.is_empty() && !features.any(|known| known == feature) {
            let feature: FeatureId = parsed("feature", feature)?;
            let text = format!("no license set has `{feature}`: see `leasehold set list`");
            return Err(Status::not_found(text));
        }
        let mut sites = replica.ledger.nodes().map(|(_, node)| node.site.as_str());
        if !site.is_empty() && !sites.any(|known| known == site) {
            let site: SiteName = parsed("site", site)?;
            return Err(Status::not_found(format!("no node is at the site `{site}`")));
        }
        Ok(())
    })
}

#[tonic::async_trait]
impl Engines for EnginesService {
    async fn list_holders(
        &self,
        request: Request<v1::ListHoldersRequest>,
    ) -> Result<Response<v1::ListHoldersResponse>, Status> {
        let request = request.into_inner();
        if request.skip > holders::SKIP_MAX {
            let most = holders::SKIP_MAX;
            let text =
                format!("at most {most} rows can be skipped: name a feature, client or site");
            return Err(Status::invalid_argument(text));
        }
        require_known(&self.reach, &request.feature, &request.site)?;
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
