//! What a node remembers of the certificates of engines and people. Listeners record it, heartbeats
//! carry the urgent entries, and `leasehold certs list` shows all.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::certificate::{CertificateExpiry, RotationState};
use crate::names::ShortText;

/// The first 64 bits of the SHA-256 of a certificate's signed part. Unlike a fingerprint, it leaves
/// out the signature, which the holder can change. Only an authority could make two ids collide.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CertificateId(pub u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected 16 hexadecimal digits, as `leasehold certs list` shows them")]
pub struct InvalidCertificateId;

/// A certificate of a trusted authority that a client has presented. Times are Unix times.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeenCertificate {
    pub id: CertificateId,
    /// An engine's name is a pseudonym if the node suppresses sensitive data.
    pub name: ShortText,
    /// Such as `engine`, or `engine,viewer`.
    pub roles: ShortText,
    pub issuer: ShortText,
    pub begins_s: u64,
    /// The earliest in its chain of trust.
    pub expiry: CertificateExpiry,
    /// When a connection with it was last open, or was rejected.
    pub last_use_s: u64,
    /// When the node first turned a client away because the certificate had expired or was revoked.
    pub rejected_from_s: Option<u64>,
    pub connections: u64,
    /// Clients still seem to depend on it: it was used lately, and no newer one has taken over.
    pub is_in_use: bool,
    pub is_revoked: bool,
}

/// What a node reports about who may connect to it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AccessReport {
    /// The most urgent of those that need a renewal, were rejected lately, or show that a revoked administrator is back.
    pub certificates: Vec<SeenCertificate>,
    pub accepts_anonymous_engines: bool,
    /// Both are `None` without a cluster secret.
    pub node_authority: Option<RotationState>,
    pub client_authority: Option<RotationState>,
    /// The node's file has the secret of another cluster, which its next start would use.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub ignores_secret_file: bool,
}

/// A client that was seen this shortly before its certificate ended is still running. Clients check
/// their own certificate, so a node may never get to reject it.
const STILL_RUNNING_S: u64 = 60;
/// An SDK that is rejected tries again within this time.
const KEEPS_TRYING_S: u64 = 20;
/// Calls lapse up to one checkout lifetime after their engine's last connection. This is four times
/// the default.
const LAPSE_DELAY_S: u64 = 120;
const NEW_S: u64 = 7 * 86_400;

impl SeenCertificate {
    #[must_use]
    pub fn is_for_engines(&self) -> bool {
        self.has_role("engine")
    }

    #[must_use]
    pub fn is_revoked_admin(&self) -> bool {
        self.has_role("admin") && self.is_revoked
    }

    /// Whether it is an administrator's, works, and was issued in the last week.
    #[must_use]
    pub fn is_new_admin(&self, now_s: u64) -> bool {
        self.has_role("admin") && !self.is_revoked && now_s.saturating_sub(self.begins_s) < NEW_S
    }

    fn has_role(&self, wanted: &str) -> bool {
        self.roles.as_str().split(',').any(|role| role == wanted)
    }

    #[must_use]
    pub fn has_expired(&self, now_s: u64) -> bool {
        self.expiry.ends_s < now_s
    }

    /// Whether operators must act. A certificate that was last used long before its end needs nothing.
    #[must_use]
    pub fn needs_renewal(&self) -> bool {
        self.is_in_use && !self.is_revoked && self.expiry.is_warning_due(self.last_use_s)
    }

    /// Whether running clients can't connect, because the certificate has expired or was revoked.
    #[must_use]
    pub fn locks_out(&self, now_s: u64) -> bool {
        if self.is_revoked {
            return self.rejected_from_s.is_some_and(|from_s| from_s < self.last_use_s)
                && now_s <= self.last_use_s.saturating_add(KEEPS_TRYING_S);
        }
        self.needs_renewal()
            && self.has_expired(now_s)
            && self.last_use_s.saturating_add(STILL_RUNNING_S) >= self.expiry.ends_s
    }

    /// When the certificate stops working, or did.
    #[must_use]
    pub fn usable_until_s(&self) -> u64 {
        let revoked_s = self.rejected_from_s.filter(|_| self.is_revoked);
        revoked_s.map_or(self.expiry.ends_s, |revoked_s| revoked_s.min(self.expiry.ends_s))
    }

    /// Why `client` could not reach the node at `at_s`, if this certificate was the cause.
    #[must_use]
    pub fn rejection_of(&self, client: &str, at_s: u64) -> Option<&'static str> {
        let rejected = self.rejected_from_s?..=self.last_use_s.saturating_add(LAPSE_DELAY_S);
        let cause = if self.is_revoked { "certificate revoked" } else { "certificate expired" };
        (self.name.as_str() == client && rejected.contains(&at_s)).then_some(cause)
    }
}

impl fmt::Display for CertificateId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl FromStr for CertificateId {
    type Err = InvalidCertificateId;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let is_valid = text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        let id = u64::from_str_radix(text, 16).ok().filter(|_| is_valid);
        id.map(Self).ok_or(InvalidCertificateId)
    }
}
