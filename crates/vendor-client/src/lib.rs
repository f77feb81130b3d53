//! How a cluster reaches the vendor's License Nodes: by HTTP or HTTPS, through a site's proxy, with
//! the site's certificate authorities.
//!
//! Messages are sealed before they reach this crate. So neither this crate nor a proxy can read or
//! change them. The most that a proxy can do is to keep a message from arriving. The client follows
//! no redirect, uses no environment variable and decompresses nothing. It limits the size and the
//! time of every answer.

mod client;
mod failure;
mod password;
mod probe;
mod settings;
#[cfg(test)]
mod tests;

pub use client::{CloudClient, VendorAnswer};
pub use failure::{FailureCause, VendorRequestError};
pub use password::RejectedProxyCredentials;
pub use probe::{CloudProbe, KeySetProbeResult};
pub use settings::{CloudSettings, CloudSettingsError};
