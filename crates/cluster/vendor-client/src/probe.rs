//! A connectivity probe for the vendor's server (the License Node), used by `leasehold doctor`. It
//! tests the proxy's tunnel, a small download and a large upload, with the same client that sends
//! usage reports. A probe sends no report, and the License Node stores nothing of it.
//!
//! Apart from reports, the License Node accepts only 60 requests a minute from each address. So a
//! probe sends it only two requests. The caller sets a timeout for each step.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use leasehold_types::exchange::{EXCHANGE_PATH, ExchangeStep, KEYS_PATH, KeySet, KeySetError};
use leasehold_types::limits::{KEY_SET_BYTES_MAX, SEALED_REPORT_BYTES_MAX};
use leasehold_types::names::Url;
use reqwest::StatusCode;
use reqwest::header::{AGE, CONTENT_TYPE, DATE};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tower::util::MapResponseLayer;

use super::client::{diagnose_response, endpoint_url, parse_response, send_request};
use super::{
    CloudSettings, CloudSettingsError, FailureCause, RejectedProxyCredentials, VendorAnswer,
    VendorClient, VendorRequestError,
};

/// One probe of one URL.
pub struct VendorProbe {
    client: VendorClient,
    /// Set by the client's connector when the first connection is established.
    connected: Arc<OnceLock<Instant>>,
}

/// What the probe has measured while it fetched the key set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeySetProbeResult {
    /// The time from the established connection until the response headers arrived.
    pub round_trip: Duration,
    /// The server's clock, from the `Date` header. `None` if the response came from a cache, or
    /// has no such header.
    pub date: Option<String>,
}

/// How much to read of a proxy's status line and headers. The client that sends reports has the
/// same limit.
const MAX_RESPONSE_HEAD_BYTES: usize = 8 << 10;

impl VendorProbe {
    /// # Errors
    /// Like [`VendorClient::new`].
    pub fn new(
        settings: &CloudSettings,
        rejected_credentials: &RejectedProxyCredentials,
    ) -> Result<Self, CloudSettingsError> {
        let connected = Arc::new(OnceLock::new());
        let client = VendorClient::from_builder(settings, rejected_credentials, || {
            let connected = Arc::clone(&connected);
            // Each request gets a new connection, as each report does. Some proxies close a
            // connection after an answer without saying so, which would look like a truncated body.
            let builder = reqwest::Client::builder().pool_max_idle_per_host(0);
            builder.connector_layer(MapResponseLayer::new(move |connection| {
                connected.get_or_init(Instant::now);
                connection
            }))
        })?;
        Ok(Self { client, connected })
    }

    /// When the first connection was established, including its TLS handshake. `None` until then.
    #[must_use]
    pub fn connected_at(&self) -> Option<Instant> {
        self.connected.get().copied()
    }

    /// Sends `CONNECT` for `target`, which is `HOST:PORT`, over an open connection to the proxy.
    /// `reqwest` does the same for HTTPS, but does not reveal the proxy's response.
    ///
    /// # Errors
    /// If the proxy doesn't open the tunnel.
    pub async fn open_tunnel(
        &self,
        proxy: &mut TcpStream,
        target: &str,
    ) -> Result<(), VendorRequestError> {
        let mut request = format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n").into_bytes();
        if let Some(credentials) = &self.client.proxy_credentials {
            request.extend([b"Proxy-Authorization: ", credentials.as_bytes(), b"\r\n"].concat());
        }
        request.extend(b"User-Agent: leasehold\r\n\r\n");
        let head = fetch_response_head(proxy, &request).await.map_err(|error| {
            let observation = error.to_string();
            VendorRequestError::new(ExchangeStep::Proxy, &observation)
                .with_cause(FailureCause::ConnectionFailed, &observation)
        })?;
        parse_connect_response(&String::from_utf8_lossy(&head))
            .map_err(|failure| self.client.record_failure(failure))
    }

    /// Fetches the vendor's key set, the signed list of its public keys.
    ///
    /// # Errors
    /// If the request fails, or if the response is not a key set.
    pub async fn fetch_key_set(&self, url: &Url) -> Result<KeySetProbeResult, VendorRequestError> {
        let record_failure = |failure| self.client.record_failure(failure);
        let response = send_request(self.client.http.get(endpoint_url(url, KEYS_PATH)))
            .await
            .map_err(record_failure)?;
        let round_trip = self.connected_at().map(|at| at.elapsed()).unwrap_or_default();
        // Some proxies answer a wrong password with 401. With plain HTTP, the proxy forwards the
        // request without a tunnel, so the 401 may also come from the server. So this path skips
        // `record_failure`, which would keep the node from sending the password again.
        let is_forwarded_with_credentials =
            self.client.proxy_credentials.is_some() && url.as_str().starts_with("http:");
        if is_forwarded_with_credentials && response.status() == StatusCode::UNAUTHORIZED {
            return Err(VendorRequestError::proxy_auth_required());
        }
        // A cached response has the date at which it was stored, not the server's current time.
        let is_cached = response.headers().contains_key(AGE);
        let date_header = if is_cached { None } else { response.headers().get(DATE) };
        let date = date_header.and_then(|date| date.to_str().ok()).map(str::to_owned);
        match parse_response(response, "application/json", KEY_SET_BYTES_MAX)
            .await
            .map_err(record_failure)?
        {
            VendorAnswer::Bytes(bytes) if is_key_set(&bytes) => {
                Ok(KeySetProbeResult { round_trip, date })
            }
            VendorAnswer::Bytes(_) | VendorAnswer::UnknownKey => Err(VendorRequestError::new(
                ExchangeStep::Answer,
                "something other than a vendor's key set",
            )),
        }
    }

    /// Tests whether the largest possible report would get through, by posting a body of zeros of
    /// that size. A License Node reads the whole body, and then rejects it unparsed because the
    /// content type is wrong. So a `400 Bad Request` from the License Node means success.
    ///
    /// # Errors
    /// If any other response arrives, or none.
    pub async fn send_large_body(&self, url: &Url) -> Result<(), VendorRequestError> {
        let request = self.client.http.post(endpoint_url(url, EXCHANGE_PATH));
        let request = request.header(CONTENT_TYPE, "application/octet-stream");
        let response = send_request(request.body(vec![0; SEALED_REPORT_BYTES_MAX])).await?;
        // The 400 of a License Node is plain text, whereas a proxy's own 400 is a web page.
        let content_type = response.headers().get(CONTENT_TYPE);
        let is_plain_text = content_type
            .is_some_and(|content_type| content_type.as_bytes().starts_with(b"text/plain"));
        if response.status() == StatusCode::BAD_REQUEST && is_plain_text {
            return Ok(());
        }
        Err(diagnose_response(response).await)
    }
}

/// Sends a request, and reads until the end of the response headers, EOF or the size limit.
async fn fetch_response_head(proxy: &mut TcpStream, request: &[u8]) -> std::io::Result<Vec<u8>> {
    proxy.write_all(request).await?;
    let mut head = Vec::new();
    while !head.windows(4).any(|window| window == b"\r\n\r\n")
        && head.len() < MAX_RESPONSE_HEAD_BYTES
    {
        if proxy.read_buf(&mut head).await? == 0 {
            break;
        }
    }
    Ok(head)
}

/// Classifies a proxy's response to `CONNECT` by its status line. `Ok` means an open tunnel.
fn parse_connect_response(head: &str) -> Result<(), VendorRequestError> {
    let status_line = head.lines().next().unwrap_or_default();
    let status = status_line.strip_prefix("HTTP/").and_then(|rest| rest.split_once(' '));
    let Some((_, status)) = status else {
        return Err(VendorRequestError::new(ExchangeStep::Proxy, "no answer in HTTP"));
    };
    let cause = match status.split(' ').next().and_then(|code| code.parse::<u16>().ok()) {
        Some(200) => return Ok(()),
        // Some proxies answer a wrong password with 401.
        Some(401 | 407) => FailureCause::ProxyAuth,
        Some(300..=399 | 511) => FailureCause::CaptivePortal,
        Some(500..) => FailureCause::UpstreamUnreachable,
        Some(_) | None => FailureCause::Forbidden,
    };
    Err(VendorRequestError::new(ExchangeStep::Proxy, status).with_cause(cause, status))
}

/// Whether the bytes are a key set, even in a newer format. The signature is not verified.
fn is_key_set(bytes: &[u8]) -> bool {
    matches!(KeySet::decode_unverified(bytes), Ok(_) | Err(KeySetError::NewerFormat { .. }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_connect_response_maps_to_its_failure_cause() {
        let rows = [
            ("HTTP/1.0 200 Connection established\r\n\r\n", None),
            ("HTTP/1.1 407 Proxy Authentication Required\r\n\r\n", Some(FailureCause::ProxyAuth)),
            ("HTTP/1.0 401 Unauthorized\r\n\r\n", Some(FailureCause::ProxyAuth)),
            ("HTTP/1.1 403 Forbidden\r\n\r\n", Some(FailureCause::Forbidden)),
            ("HTTP/1.1 302 Found\r\n\r\n", Some(FailureCause::CaptivePortal)),
            ("HTTP/1.1 503 Service Unavailable\r\n\r\n", Some(FailureCause::UpstreamUnreachable)),
            ("SSH-2.0-OpenSSH_9.2\r\n", Some(FailureCause::Other)),
            ("", Some(FailureCause::Other)),
        ];
        for (head, expected) in rows {
            assert_eq!(
                parse_connect_response(head).err().map(|failure| failure.cause),
                expected,
                "{head}"
            );
        }
    }
}
