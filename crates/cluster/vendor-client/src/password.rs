//! HTTP Basic authentication for the proxy through which a node reaches the vendor, and protection
//! against an account lockout: credentials that the proxy has rejected are not retried.

use std::sync::{Arc, Mutex, PoisonError};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use reqwest::header::{HeaderValue, InvalidHeaderValue};

/// The credentials that the proxy has rejected last. They are not sent again until the user or the
/// password changes, because many sites lock an account after a few failed logins. Clones share the
/// same state.
#[derive(Clone, Debug, Default)]
pub struct RejectedProxyCredentials(Arc<Mutex<Option<HeaderValue>>>);

impl RejectedProxyCredentials {
    pub(crate) fn contains(&self, credentials: &HeaderValue) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).as_ref() == Some(credentials)
    }

    pub(crate) fn record(&self, credentials: HeaderValue) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(credentials);
    }
}

/// Returns the value of the `Proxy-Authorization` header (RFC 7617). The password is used verbatim,
/// without percent-decoding.
pub(crate) fn basic_auth_header(
    user: &str,
    password: &str,
) -> Result<HeaderValue, InvalidHeaderValue> {
    let encoded = BASE64_STANDARD.encode(format!("{user}:{password}"));
    let mut header = HeaderValue::try_from(format!("Basic {encoded}"))?;
    header.set_sensitive(true);
    Ok(header)
}
