//! How a node proves to an engine that the vendor licenses its cluster: a certificate chain, and a
//! signature with channel binding (RFC 9266).
//!
//! ```text
//!  vendor key ─signs─▶ (key set ─names a key that signs─▶) cluster certificate ─names─▶ proof key
//!  proof key  ─signs─▶ the TLS exporter value of this connection, and the cluster's founding keys
//! ```
//!
//! The node sends both documents in one *frame*, between the TLS handshake and HTTP/2. The exporter
//! value differs for each connection, so a frame can be neither replayed nor relayed.
//!
//! The *founding keys* are those of `cluster init --trust`. Each of them can sign licenses, so the
//! engine requires that all are the vendor's.
//!
//! Engines stay in use for years. Readers skip fields that they don't know, and any other change
//! needs a new [`ALPN_PROTOCOL`].

mod certificate;
mod frame;
#[cfg(test)]
pub(crate) mod tests;
mod vendor_keys;

pub use self::certificate::{CertifiedCluster, ClusterCertificate, InvalidCertificate};
pub use self::frame::{
    ChannelBinding, FRAME_BYTES_MAX, FRAME_WITHOUT_CERTIFICATE, ProofError, ProofKey, Prover,
    body_length,
};
pub use self::vendor_keys::{InvalidVendorKeys, VendorKeys};

/// The protocol that an engine offers in the TLS handshake, to ask for the frame.
pub const ALPN_PROTOCOL: &[u8] = b"leasehold-proof/1";
/// The label with which both sides export the [`ChannelBinding`] from TLS, without a context.
pub const EXPORTER_LABEL: &[u8] = b"EXPORTER-leasehold-proof";

fn to_json(value: &impl serde::Serialize) -> String {
    serde_json::to_string(value).expect("plain data without maps is always JSON")
}

/// An envelope is JSON, so nothing is lost.
fn envelope_text(envelope: &[u8]) -> String {
    String::from_utf8_lossy(envelope).into_owned()
}

/// The start of a parser's error, which may quote unverified input of any length.
fn short_reason(error: &impl ToString) -> String {
    error.to_string().chars().filter(|character| !character.is_control()).take(300).collect()
}
