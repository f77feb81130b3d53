//! Credentials that a node issues to itself, instead of reading them from files.
//!
//! [`Credentials`](crate::Credentials) polls an issuer as it polls files, so a renewed certificate
//! takes effect like a changed file. The crate `leasehold-authority` implements the issuer, because
//! engines compile this crate and need no code that signs certificates.

use std::error::Error;
use std::path::Path;

/// Issues and renews a node's certificate.
pub trait CertificateIssuer: Send + Sync {
    /// The file with the authorities, which messages name.
    fn file(&self) -> &Path;

    /// Returns the same credentials until the file changes or a renewal is due.
    ///
    /// # Errors
    /// The file can't be used now.
    fn current(&self) -> Result<IssuedCredentials, Box<dyn Error + Send + Sync>>;
}

/// A node's certificate and the authorities that it trusts, all in PEM.
#[derive(Clone)]
pub struct IssuedCredentials {
    pub node_authorities: String,
    pub client_authorities: String,
    pub certificate: String,
    pub key: String,
}

/// Whose certificates a listener accepts. Every node has the key of the nodes' authority, so that
/// authority must not be able to make administrators.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Callers {
    Nodes,
    /// People and engines.
    Clients,
}
