//! The `Audit` gRPC service, which lists operators' actions. Each node records its own entries, so
//! a request fans out to all members, and adds the copies of those that are down or removed.

use leasehold_node::actors::audit::list_cluster_audit;
use leasehold_node::actors::node_context::NodeContext;
use leasehold_wire::v1;
use leasehold_wire::v1::audit_server::Audit;
use tonic::{Request, Response, Status};

#[derive(Clone)]
pub struct AuditService {
    pub context: NodeContext,
}

#[tonic::async_trait]
impl Audit for AuditService {
    async fn list_audit(
        &self,
        request: Request<v1::ListAuditRequest>,
    ) -> Result<Response<v1::ListAuditResponse>, Status> {
        Ok(Response::new(list_cluster_audit(&self.context, request.into_inner()).await))
    }
}
