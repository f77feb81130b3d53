//! The RPCs with which members compare their copies of the audit trail, of the history of use, and of
//! what they know about client certificates.

use std::time::Duration;

use leasehold_ledger::id::NodeId;
use leasehold_wire::internal::v1 as wire;
use leasehold_wire::v1;

use super::{PeerError, Peers, decode};
use crate::client_certificates::KnownCertificates;

/// The response may have the whole audit trail, which is a few megabytes.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(4);
/// One round trip, and a few hundred seeks. The removal of a dead node waits for this long.
const INVENTORY_TIMEOUT: Duration = Duration::from_millis(1_500);

impl Peers {
    /// Sends audit entries to a node. With `digests`, the response has those that this node may lack.
    pub(crate) async fn exchange_audit(
        &self,
        node: NodeId,
        entries: Vec<v1::AuditEntry>,
        digests: Option<wire::AuditDigests>,
    ) -> Result<wire::ExchangeAuditResponse, PeerError> {
        let mut fanout = self.fanout_client(node)?;
        let build_request = |header| Ok(wire::ExchangeAuditRequest { header, entries, digests });
        let send = async |request| Ok(fanout.exchange_audit(request).await?.into_inner());
        self.call(node, EXCHANGE_TIMEOUT, build_request, send).await
    }

    /// Returns which blocks of the history a node has. This fills in the header of `request`.
    pub(crate) async fn history_inventory(
        &self,
        node: NodeId,
        request: wire::InventoryRequest,
    ) -> Result<wire::InventoryResponse, PeerError> {
        let mut history = self.history_client(node)?;
        let build_request = |header| Ok(wire::InventoryRequest { header, ..request });
        let send = async |request| Ok(history.inventory(request).await?.into_inner());
        self.call(node, INVENTORY_TIMEOUT, build_request, send).await
    }

    pub(crate) async fn known_certificates(
        &self,
        node: NodeId,
        only_revoked: bool,
    ) -> Result<KnownCertificates, PeerError> {
        let mut fanout = self.fanout_client(node)?;
        let build_request = |header| Ok(wire::KnownCertificatesRequest { header, only_revoked });
        let send =
            async |request| decode(&fanout.known_certificates(request).await?.into_inner().payload);
        self.call(node, EXCHANGE_TIMEOUT, build_request, send).await
    }
}
