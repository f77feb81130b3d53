//! The gRPC service by which an engine asks which features it may use, without taking a license.

use leasehold_grantor::{NodeOffer, SiteFeatures};
use leasehold_wire::v1;
use leasehold_wire::v1::start_check_server::StartCheck;
use tonic::{Request, Response, Status};

use super::parse::{client_of, parse_build_date, wire_denial};
use super::{LicensingService, ask_error_to_status};
use crate::purpose::Purpose;

#[tonic::async_trait]
impl StartCheck for LicensingService {
    async fn check_cluster(
        &self,
        request: Request<v1::CheckClusterRequest>,
    ) -> Result<Response<v1::CheckClusterResponse>, Status> {
        let client = client_of(request.extensions());
        let build = parse_build_date(&request.get_ref().engine_build_date);
        let offer = self.grantor.start_check(client, build.unwrap_or_default()).await;
        let NodeOffer { cluster, site, features } = offer.map_err(ask_error_to_status)?;
        let (features, denied) = match build.map_err(Into::into).and(features) {
            Ok(features) => (features, None),
            Err(denial) => (SiteFeatures::default(), Some(wire_denial(denial))),
        };
        let usable = features.usable.into_iter();
        let usable =
            usable.map(|line| v1::UsableFeature { name: line.feature.into(), units: line.units });
        Ok(Response::new(v1::CheckClusterResponse {
            cluster_id: cluster.map(|cluster| cluster.to_string()).unwrap_or_default(),
            site: site.to_string(),
            is_development: self.purpose == Purpose::Development,
            denied,
            features: usable.collect(),
            unavailable: features.unavailable.into_iter().map(wire_denial).collect(),
            is_provisional: features.is_provisional,
        }))
    }
}
