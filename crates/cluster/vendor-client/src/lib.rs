//! The HTTP client with which a cluster reaches the vendor's servers (License Nodes), to send usage
//! reports and to receive licenses. It supports HTTP and HTTPS, a site's proxy, and the site's CAs.
//!
//! [`VendorClient`] sends the requests, and [`VendorProbe`] tests the connection for diagnostics.
//!
//! Messages are signed and encrypted ("sealed") before they reach this crate. So neither this crate
//! nor a proxy can read or change them. At worst, a proxy can keep a message from arriving. The
//! client follows no redirect, uses no environment variable and decompresses nothing. It limits the
//! size and the duration of every response.

mod client;
mod failure;
mod password;
mod probe;
mod settings;
#[cfg(test)]
mod tests;

pub use client::{VendorAnswer, VendorClient};
pub use failure::{FailureCause, VendorRequestError};
pub use password::RejectedProxyCredentials;
pub use probe::{KeySetProbeResult, VendorProbe};
pub use settings::{CloudSettings, CloudSettingsError};
