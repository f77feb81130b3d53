//! What a client with vendor keys does in addition to the proof, which the connector checks: it
//! limits lifetimes, and remembers failed proofs for its error messages.

use std::sync::{Mutex, MutexGuard, PoisonError};

use leasehold_transport::ConnectorError;
use leasehold_wire::v1::{self, checkout_answer, renew_answer};
use tonic::Status;

use crate::connection::{Connection, connector_error};

/// The longest checkout TTL that a cluster can have: 24 hours. An autonomy lets an isolated node
/// renew for longer, but lengthens no single lifetime.
const LIFETIME_MS_MAX: u64 = 86_400_000;

/// The state of a node that has to prove that the vendor licenses its cluster.
#[derive(Debug, Default)]
pub(crate) struct NodeTrust {
    /// Why the node has failed the proof, until it passes or goes down.
    failure: Mutex<Option<String>>,
}

impl NodeTrust {
    pub(crate) fn on_answer(&self) {
        *self.failure() = None;
    }

    pub(crate) fn on_error(&self, status: &Status) {
        let Some(error) = connector_error(status) else { return };
        let failure = matches!(error, ConnectorError::Proof { .. }).then(|| error.to_string());
        let previous = std::mem::replace(&mut *self.failure(), failure.clone());
        // No caller sees this error if another node serves, or if the request was a renewal.
        if failure.is_some() && failure != previous {
            tracing::warn!(%error, "the client does not use this node");
        }
    }

    fn failure(&self) -> MutexGuard<'_, Option<String>> {
        self.failure.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Adds a failed proof to the text of the last error, unless that names one. Otherwise a node that
/// is merely down would hide the cause that an operator has to fix.
pub(crate) fn add_proof_failure(last_error: &mut String, nodes: &[Connection]) {
    let failures: Vec<String> =
        nodes.iter().filter_map(|node| node.trust()?.failure().clone()).collect();
    if let Some(first) = failures.first()
        && !failures.iter().any(|failure| last_error.contains(failure))
    {
        last_error.push_str("; and ");
        last_error.push_str(first);
    }
}

pub(crate) fn limit_grant(answer: &mut v1::CheckoutAnswer) {
    if let Some(checkout_answer::Answer::Granted(granted)) = &mut answer.answer {
        granted.valid_for_ms = granted.valid_for_ms.min(LIFETIME_MS_MAX);
    }
}

pub(crate) fn limit_renewal(answer: &mut v1::RenewAnswer) {
    if let Some(renew_answer::Answer::Renewed(renewed)) = &mut answer.answer {
        renewed.valid_for_ms = renewed.valid_for_ms.min(LIFETIME_MS_MAX);
    }
}
