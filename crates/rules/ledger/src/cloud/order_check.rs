//! Seals the [question](OrderQuestion) whether an order waits, and opens its answer. Neither is stored.

use leasehold_types::exchange::sealed::{DecryptionKey, SealedMessageKind, seal};
use leasehold_types::exchange::{OrderAnswer, OrderQuestion, ReportDigest};
use sha2::{Digest, Sha256};

use super::ReportSeed;
use crate::Ledger;

#[derive(Debug)]
pub struct SealedQuestion {
    pub bytes: Vec<u8>,
    digest: ReportDigest,
    reply_key: DecryptionKey,
}

impl SealedQuestion {
    /// Returns `None` for anything but the vendor's answer to this question.
    #[must_use]
    pub fn open_answer(&self, sealed: &[u8]) -> Option<OrderAnswer> {
        OrderAnswer::decode(
            &self.reply_key.open(SealedMessageKind::Reply(self.digest), sealed).ok()?,
        )
    }
}

impl Ledger {
    /// Returns `None` if the cluster is not enrolled.
    #[must_use]
    pub fn sealed_question(&self, ReportSeed(random): ReportSeed) -> Option<SealedQuestion> {
        let enrollment = self.cloud.enrollment().filter(|enrollment| !enrollment.is_pending())?;
        let vendor_key = self.cloud.keys()?.exchange_key()?;
        // The seed of the content must not be the one that encrypts it.
        let reply_key = DecryptionKey::from_seed(&Sha256::digest(random).into());
        let question = OrderQuestion {
            cluster: self.bootstrap_config()?.cluster,
            reply_key: reply_key.public(),
        };
        let envelope = question.sign(&enrollment.signing_keys());
        let bytes = seal(SealedMessageKind::Report, &envelope, &vendor_key, random).ok()?;
        Some(SealedQuestion { bytes, digest: question.digest(), reply_key })
    }
}
