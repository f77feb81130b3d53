//! Certificate files: reading, checking and reloading them, who a certificate's holder is, and
//! which certificates were revoked.

pub(crate) mod authorities;
pub(crate) mod credentials;
pub(crate) mod files;
pub(crate) mod identity;
pub(crate) mod material;
mod parts;
pub(crate) mod pem;
pub(crate) mod revoked;
