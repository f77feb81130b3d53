//! The user and password for a site's proxy.

use std::sync::{Arc, Mutex, PoisonError};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use reqwest::header::{HeaderValue, InvalidHeaderValue};

/// The user and password that the proxy has refused. They are not sent again until one of them
/// changes, because many sites lock an account after some wrong attempts.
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

/// Returns the header with which a proxy gets a user and password (RFC 7617). The password is sent
/// as it is.
pub(crate) fn basic_auth_header(
    user: &str,
    password: &str,
) -> Result<HeaderValue, InvalidHeaderValue> {
    let encoded = BASE64_STANDARD.encode(format!("{user}:{password}"));
    let mut header = HeaderValue::try_from(format!("Basic {encoded}"))?;
    header.set_sensitive(true);
    Ok(header)
}
