//! Makes a form safe to send twice, and beside a colleague: an idempotency key, and optimistic locking.
//!
//! * A form carries a random *nonce*. The event of its change is stored under a digest of the nonce
//!   and the fields. So any server recognizes a repeat, and answers it with the first result.
//! * A form carries the [`fingerprint`] of what its page has shown. The change is rejected if the
//!   stored state has another one.
//!
//! A code or session that a form creates is derived from the nonce. So a repeat gets the same one,
//! although the database has only digests. An order's idempotency key is its reference.

use anyhow::ensure;
use leasehold_types::exchange::ActivationCode;
use serde::Serialize;
use sha2::{Digest as _, Sha256};

use super::Office;
use crate::keys::random_bytes;
use crate::rejection::RejectionKind::Conflict;
use crate::store::events::{self, EventRecord};
use crate::store::{Connection, WriteTransaction, codes};

/// One filled-in form, however often it is sent.
#[derive(Clone)]
pub struct Submission {
    seed: [u8; 32],
    fingerprint: String,
}

impl Submission {
    /// The nonce for the forms of a new page.
    pub fn new_nonce() -> anyhow::Result<String> {
        Ok(hex::encode(random_bytes()?))
    }

    /// `content` is all that the form has sent. Without a valid nonce, no request repeats this one.
    pub fn new(nonce: &str, fingerprint: &str, content: &impl Serialize) -> anyhow::Result<Self> {
        let mut random = [0; 32];
        if hex::decode_to_slice(nonce, &mut random).is_err() {
            random = random_bytes()?;
        }
        let seed = Sha256::new_with_prefix(random).chain_update(serde_json::to_vec(content)?);
        Ok(Self { seed: seed.finalize().into(), fingerprint: fingerprint.to_owned() })
    }

    /// The result for one purpose reveals nothing about that for another.
    fn derive(&self, purpose: &str) -> [u8; 32] {
        Sha256::new_with_prefix(self.seed).chain_update(purpose).finalize().into()
    }

    fn event_key(&self) -> String {
        hex::encode(&self.derive("event")[..16])
    }

    /// The secret of the session that a sign-in form begins.
    pub fn session(&self) -> String {
        hex::encode(self.derive("session"))
    }
}

/// A digest of the state on which a person bases a change.
pub fn fingerprint(shown: &impl Serialize) -> anyhow::Result<String> {
    Ok(hex::encode(Sha256::digest(serde_json::to_vec(shown)?)))
}

impl Office {
    /// The event of the submission's change, if that was made before.
    pub(super) async fn first_result(
        &self,
        connection: &mut Connection,
    ) -> anyhow::Result<Option<EventRecord>> {
        let Some(submission) = &self.submission else { return Ok(None) };
        events::find(connection, &submission.event_key()).await
    }

    /// Rejects a submission with `message`, unless its page has shown the state `current`.
    pub(super) fn check_shown(&self, current: &str, message: &str) -> anyhow::Result<()> {
        let is_current = self.submission.as_ref().is_none_or(|sent| sent.fingerprint == current);
        ensure!(is_current, Conflict.of("fingerprint", message));
        Ok(())
    }

    /// Commits a change, so that [`Self::first_result`] finds its last event.
    pub(super) async fn commit(&self, mut transaction: WriteTransaction) -> anyhow::Result<()> {
        if let Some(submission) = &self.submission {
            events::set_last_key(&mut transaction, &submission.event_key()).await?;
        }
        transaction.commit().await
    }

    pub(super) fn new_code(&self) -> anyhow::Result<ActivationCode> {
        let random = match &self.submission {
            Some(submission) => submission.derive("code"),
            None => random_bytes()?,
        };
        Ok(ActivationCode::from_random_bytes(std::array::from_fn(|index| random[index])))
    }

    /// The code that the submission has made before, while it is valid.
    pub(super) async fn first_code(
        &self,
        connection: &mut Connection,
    ) -> anyhow::Result<Option<ActivationCode>> {
        let code = self.new_code()?;
        let stored = codes::find(connection, &code).await?;
        Ok(stored.is_some_and(|stored| stored.refusal.is_none()).then_some(code))
    }
}
