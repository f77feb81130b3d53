//! The connection to one node with its released signatures.

use leasehold_proto::v1;
use leasehold_wire::{transcode, transcode_all};

use crate::config::{ClientConfig, InvalidConfig};
use crate::connection::{CallError, Connection};

/// A connection to one node. It opens with the first request, and again after it was lost. Each
/// method sends one request with a deadline, and never retries.
#[derive(Clone, Debug)]
pub struct ReleasedConnection(Connection);

impl ReleasedConnection {
    /// Prepares a connection to each node, in the configured order. Nothing is sent yet.
    ///
    /// # Errors
    /// If a setting is wrong or a TLS file can't be used.
    pub fn to_all(config: &ClientConfig) -> Result<Vec<Self>, InvalidConfig> {
        Ok(Connection::to_all(config)?.into_iter().map(Self).collect())
    }

    /// `host:port` of the node.
    #[must_use]
    pub fn address(&self) -> &str {
        self.0.address()
    }

    /// Waits until the resolver has answered for the node's host name, or has given up. A tool that
    /// sends only one request calls this first, because a slow DNS lookup could otherwise use up
    /// the request's timeout.
    pub async fn wait_for_resolver(&self) {
        self.0.wait_for_resolver().await;
    }

    /// Checks out. The deadline is `call_ms` plus the longest wait among the items.
    ///
    /// # Errors
    /// If the request failed. The node may have granted the items, unless
    /// [`CallError::was_not_done`] is set.
    pub async fn checkout(
        &self,
        items: Vec<v1::CheckoutItem>,
    ) -> Result<Vec<v1::CheckoutAnswer>, CallError> {
        Ok(transcode_all(&self.0.checkout(transcode_all(&items)).await?))
    }

    /// Renews checkouts. If another node granted a checkout, this node tries to take it over.
    ///
    /// # Errors
    /// Like [`Self::checkout`]. The checkouts then stay valid until their old deadlines.
    pub async fn renew(
        &self,
        items: Vec<v1::RenewItem>,
    ) -> Result<Vec<v1::RenewAnswer>, CallError> {
        Ok(transcode_all(&self.0.renew(transcode_all(&items)).await?))
    }

    /// Checks in.
    ///
    /// # Errors
    /// Like [`Self::checkout`]. A check-in is idempotent, so it is safe to retry.
    pub async fn checkin(
        &self,
        items: Vec<v1::CheckinItem>,
    ) -> Result<Vec<v1::CheckinAnswer>, CallError> {
        Ok(transcode_all(&self.0.checkin(transcode_all(&items)).await?))
    }

    /// Reports the usage of checkouts. Each report has its own `number`, by which the cluster
    /// detects duplicates. Retry with the same number until a node has answered. `age_ms` is the
    /// age of the oldest usage in the report.
    ///
    /// # Errors
    /// If the request failed. The node may have counted the report.
    pub async fn report(
        &self,
        number: u64,
        items: Vec<v1::ReportItem>,
        age_ms: u64,
    ) -> Result<v1::ReportResponse, CallError> {
        Ok(transcode(&self.0.report(number, transcode_all(&items), age_ms).await?))
    }

    /// Returns the nodes that serve engines, as far as this node knows them.
    ///
    /// # Errors
    /// If the node did not answer or rejected the request.
    pub async fn list_nodes(&self) -> Result<Vec<v1::EngineNode>, CallError> {
        Ok(transcode_all(&self.0.list_nodes().await?))
    }
}
