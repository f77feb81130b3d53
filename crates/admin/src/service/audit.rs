//! The `Audit` gRPC service, which lists operators' actions. Each node stores its own audit trail,
//! so a request fans out to all members and merges their entries by time.

use leasehold_node::actors::audit::newest_entries;
use leasehold_node::actors::node_context::NodeContext;
use leasehold_proto::v1;
use leasehold_proto::v1::audit_server::Audit;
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
        let request = request.into_inner();
        let responses = self.context.fan_out(|node| self.context.fetch_audit(node, request)).await;
        let unreachable = responses.iter().filter(|(_, entries)| entries.is_none());
        let silent_nodes = unreachable.map(|(node, _)| node.0).collect();
        let mut entries: Vec<_> = responses.into_values().flatten().flatten().collect();
        entries.sort_by_key(|entry| entry.unix_ms);
        let entries = newest_entries(&entries, request);
        Ok(Response::new(v1::ListAuditResponse { entries, silent_nodes }))
    }
}
