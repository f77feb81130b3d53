//! Answers a cluster's question whether an order waits. It only reads, and leaves no trace of the question.

use anyhow::Context;
use leasehold_types::exchange::sealed::{SealedMessageKind, seal};
use leasehold_types::exchange::{OrderAnswer, OrderQuestion};

use super::{ReportHandler, ReportRejected};
use crate::keys::random_bytes;
use crate::store::{clusters, sales};

impl ReportHandler {
    /// Returns the sealed answer.
    ///
    /// # Errors
    /// [`ReportRejected`] is the sender's fault. Any other error is an internal one.
    pub async fn handle_order_check(&self, sealed_question: &[u8]) -> anyhow::Result<Vec<u8>> {
        let vault = self.vault.get(&self.store).await?;
        let envelope = vault.decrypt_report(sealed_question).context(ReportRejected)?;
        let question = OrderQuestion::decode_unverified(&envelope).ok_or(ReportRejected)?;
        let mut snapshot = self.store.read().await?;
        let cluster = clusters::find(&mut snapshot, question.cluster).await?;
        let cluster = cluster
            .filter(|it| OrderQuestion::is_signed_by(&envelope, &[it.next_key.0, it.current_key.0]))
            .ok_or(ReportRejected)?;
        let installation = sales::installation(&mut snapshot, cluster.installation).await?;
        let answer =
            OrderAnswer { serial: if cluster.is_retired { 0 } else { installation.serial } };
        let kind = SealedMessageKind::Reply(question.digest());
        seal(kind, &answer.payload(), &question.reply_key, random_bytes()?).context(ReportRejected)
    }
}
