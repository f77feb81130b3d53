//! Identity checks for mutual TLS between nodes. They work on the ids that were read from a
//! certificate, so this module needs no TLS library.
//!
//! The caller's certificate must name the node that sends the request. The server's certificate
//! must name the node that the request is for. If a certificate names a cluster, both nodes must
//! belong to this cluster.
//!
//! [`CertificateExpiry`] decides when operators are warned that a certificate expires.

use serde::{Deserialize, Serialize};

use crate::names::ShortText;
use crate::names::{ClusterId, NodeId};

/// What the certificate of the node at the other end says. A connection without TLS has no
/// certificate, so there is nothing to check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PeerCertificate {
    pub node: Option<NodeId>,
    /// Not every CA puts the cluster into its certificates.
    pub cluster: Option<ClusterId>,
}

/// The node and the cluster that are expected at the other end, as far as they are known.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ExpectedPeer {
    pub node: Option<NodeId>,
    pub cluster: Option<ClusterId>,
}

/// Why a certificate is not that of the expected peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WrongCertificate {
    #[error(
        "the certificate names no node: issue it anew, with the URI leasehold://node/<id> among its \
         alternative names"
    )]
    NoNode,
    #[error("the certificate is that of node {certified}, not of node {expected}")]
    OtherNode { certified: NodeId, expected: NodeId },
    #[error("the certificate is for cluster {certified}, not for cluster {expected}")]
    OtherCluster { certified: ClusterId, expected: ClusterId },
}

impl PeerCertificate {
    /// Returns the node that the certificate names.
    ///
    /// # Errors
    /// The certificate names no node, or another node or cluster than expected.
    pub fn verify_identity(&self, expected: ExpectedPeer) -> Result<NodeId, WrongCertificate> {
        let certified = self.node.ok_or(WrongCertificate::NoNode)?;
        if let Some(expected) = expected.node.filter(|expected| *expected != certified) {
            return Err(WrongCertificate::OtherNode { certified, expected });
        }
        match (self.cluster, expected.cluster) {
            (Some(certified), Some(expected)) if certified != expected => {
                Err(WrongCertificate::OtherCluster { certified, expected })
            }
            (Some(_) | None, Some(_) | None) => Ok(certified),
        }
    }
}

/// A client's certificate begins so long before it is issued, so that a clock that is a little behind accepts it.
pub const BACKDATING_S: u64 = 3_600;

/// The steps that replace an authority. All nodes must have the result of one step before any gets
/// that of the next.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Serialize,
    Deserialize,
    strum_macros::IntoStaticStr,
)]
#[strum(serialize_all = "snake_case")]
pub enum RotationStep {
    /// Trusts a new authority beside the old one.
    Add,
    /// Signs with the new one.
    Switch,
    /// Stops trusting the old one.
    Retire,
}

/// The newest authority of one kind in a cluster's secret, and how far it has replaced the one before.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RotationState {
    pub authority: ShortText,
    /// Unix time. A newer authority always begins later.
    pub begins_s: u64,
    /// Also `Retire` if there never was another authority.
    pub step: RotationStep,
}

impl RotationStep {
    /// The name in `leasehold certs rotate`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// When a certificate expires, and when the warning about that begins. Both are Unix times.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateExpiry {
    pub ends_s: u64,
    pub warn_from_s: u64,
}

/// The warning begins at most this long before the expiry. That leaves people enough time to get a
/// new certificate.
const WARNING_MAX_S: u64 = 30 * 86_400;
/// The warning covers at most the last quarter of a certificate's lifetime. step-ca and
/// cert-manager renew when a third is left, so if only a quarter is left, their renewal has failed.
const WARNING_LIFETIME_DIVISOR: u64 = 4;

impl CertificateExpiry {
    /// For a certificate that is valid from `begins_s` to `ends_s`.
    #[must_use]
    pub fn from_validity(begins_s: u64, ends_s: u64) -> Self {
        let warning_s =
            WARNING_MAX_S.min(ends_s.saturating_sub(begins_s) / WARNING_LIFETIME_DIVISOR);
        Self { ends_s, warn_from_s: ends_s - warning_s }
    }

    #[must_use]
    pub fn is_warning_due(self, now_s: u64) -> bool {
        self.warn_from_s <= now_s
    }

    /// Of the certificates whose warning has begun, returns the one that expires first. If there is
    /// none, returns the one whose warning begins first.
    ///
    /// The earliest expiry alone would be the wrong choice. Suppose a node's certificate lasts a
    /// day and is always renewed in time, and its CA expires next week. Operators need the CA's
    /// warning.
    pub fn most_urgent(expiries: impl IntoIterator<Item = Self>, now_s: u64) -> Option<Self> {
        // All warnings that have begun tie at `now_s`, so the expiry decides among them.
        expiries.into_iter().min_by_key(|expiry| (expiry.warn_from_s.max(now_s), expiry.ends_s))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_S: u64 = 3_600;
    const DAY_S: u64 = 24 * HOUR_S;

    #[test]
    fn a_warning_lasts_for_a_quarter_of_the_lifetime_and_at_most_30_days() {
        for (lifetime_s, warning_s) in [
            (DAY_S, 6 * HOUR_S),
            (28 * DAY_S, 7 * DAY_S),
            (120 * DAY_S, 30 * DAY_S),
            (3_650 * DAY_S, 30 * DAY_S),
        ] {
            let expiry = CertificateExpiry::from_validity(DAY_S, DAY_S + lifetime_s);
            let from_s = expiry.ends_s - warning_s;
            assert!(
                !expiry.is_warning_due(from_s - 1) && expiry.is_warning_due(from_s),
                "{lifetime_s}"
            );
        }
    }

    #[test]
    fn a_fresh_certificate_for_a_day_does_not_hide_that_its_ca_expires() {
        let ca = CertificateExpiry::from_validity(0, 365 * DAY_S);
        let leaf = CertificateExpiry::from_validity(360 * DAY_S, 361 * DAY_S);
        let most_urgent = |now_s| CertificateExpiry::most_urgent([leaf, ca], now_s);
        assert_eq!(most_urgent(360 * DAY_S), Some(ca));
        assert_eq!(most_urgent(361 * DAY_S - HOUR_S), Some(leaf));
    }
}
