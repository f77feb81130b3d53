//! The `Certification` gRPC service (`leasehold cluster certificate`). It installs the vendor's
//! certificate in a cluster that gets its entitlements as files. Enrolled clusters get theirs with
//! the vendor's reply.

use leasehold_ledger::Ledger;
use leasehold_ledger::cloud::command::CloudCommand;
use leasehold_ledger::command::Command;
use leasehold_node::actors::node_context::NodeContext;
use leasehold_types::proof::ClusterCertificate;
use leasehold_wire::v1;
use leasehold_wire::v1::certification_server::Certification;
use tonic::{Request, Response, Status};

use crate::service::orders::{carry_out, parse_order};
use crate::service::vendor_file::to_utf8;

#[derive(Clone)]
pub struct CertificationService {
    pub context: NodeContext,
}

#[tonic::async_trait]
impl Certification for CertificationService {
    async fn install_cluster_certificate(
        &self,
        request: Request<v1::InstallClusterCertificateRequest>,
    ) -> Result<Response<v1::InstallClusterCertificateResponse>, Status> {
        let v1::InstallClusterCertificateRequest { certificate, reason } = request.get_ref();
        let certificate = to_utf8(certificate);
        // A wrong file may be a private key, which must not reach the log.
        ClusterCertificate::parse(&certificate)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let install = Command::Cloud(CloudCommand::InstallCertificate { certificate });
        let was_so = carry_out(&self.context, parse_order(&request, reason)?, install).await?;
        Ok(Response::new(v1::InstallClusterCertificateResponse { was_so }))
    }
}

pub(super) fn certificate_status(ledger: &Ledger) -> Option<v1::ClusterCertificateStatus> {
    let founding_keys = &ledger.bootstrap_config()?.trusted_keys;
    Some(v1::ClusterCertificateStatus {
        is_certified: ledger.is_certified(),
        proof_key: ledger.proof_key()?.public().0.to_vec().into(),
        founding_keys: founding_keys.iter().map(|key| key.to_vec().into()).collect(),
        is_enrolled: ledger.cloud().enrollment().is_some(),
    })
}
