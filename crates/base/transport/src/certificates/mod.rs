//! X.509 certificates for mutual TLS. [`files`] reads them, [`material`] parses and validates them,
//! and [`credentials`] reloads them when they change. [`identity`] reads the holder's name and
//! roles from a certificate, and [`revocation`] decides whether it was revoked. An [`issuer`] can
//! take the place of the files. The [`registry`] remembers the certificates of clients.

pub(crate) mod ca;
pub(crate) mod credentials;
pub(crate) mod expiry;
mod file_parser;
pub(crate) mod files;
pub(crate) mod fingerprint;
pub(crate) mod holder;
pub(crate) mod identity;
pub(crate) mod issuer;
pub(crate) mod material;
pub(crate) mod pem;
pub(crate) mod registry;
pub(crate) mod revocation;
pub(crate) mod source;
