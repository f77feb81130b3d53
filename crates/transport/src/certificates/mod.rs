//! Certificate files: reading, checking and reloading them, who a certificate's holder is, and
//! which certificates were revoked.

pub(crate) mod ca;
pub(crate) mod credentials;
mod file_parser;
pub(crate) mod files;
pub(crate) mod identity;
pub(crate) mod material;
pub(crate) mod pem;
pub(crate) mod revocation;
