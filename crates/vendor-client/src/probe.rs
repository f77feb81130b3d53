//! Tries the way to a License Node for diagnostics, with the client that sends reports. A probe sends
//! no report, and the License Node stores nothing of it.
//!
//! A probe has only two requests, because a License Node answers 60 requests a minute that are not
//! reports, from each address. The caller limits the time of each step.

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
    CloudClient, CloudSettings, CloudSettingsError, FailureCause, RejectedProxyCredentials,
    VendorAnswer, VendorRequestError,
};

/// One probe of one URL.
pub struct CloudProbe {
    client: CloudClient,
    connected: Arc<OnceLock<Instant>>,
}

/// A License Node's answer to a small request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeySetProbeResult {
    /// From the open connection to the head of the answer.
    pub round_trip: Duration,
    /// The server's time of day, as the header `Date` has it.
    pub date: Option<String>,
}

/// The longest head of a proxy's answer. The client that sends reports reads no more either.
const HEAD_BYTES_MAX: usize = 8 << 10;

impl CloudProbe {
    /// # Errors
    /// Like [`CloudClient::new`].
    pub fn new(
        settings: &CloudSettings,
        refused: &RejectedProxyCredentials,
    ) -> Result<Self, CloudSettingsError> {
        let connected = Arc::new(OnceLock::new());
        let client = CloudClient::from_builder(settings, refused, || {
            let connected = Arc::clone(&connected);
            // Each request gets a new connection, as each report does. Some proxies close a
            // connection after an answer without saying so, which would look like a cut body.
            let builder = reqwest::Client::builder().pool_max_idle_per_host(0);
            builder.connector_layer(MapResponseLayer::new(move |connection| {
                connected.get_or_init(Instant::now);
                connection
            }))
        })?;
        Ok(Self { client, connected })
    }

    /// When the connection of the first request was open, with its TLS handshake. `None`: not yet.
    #[must_use]
    pub fn connected_at(&self) -> Option<Instant> {
        self.connected.get().copied()
    }

    /// Asks the proxy at the other end of `proxy` for a tunnel to `target`, which is `HOST:PORT`. The
    /// client does the same for HTTPS, but does not reveal what the proxy has answered.
    ///
    /// # Errors
    /// The proxy has opened no tunnel.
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
            let seen = error.to_string();
            VendorRequestError::new(ExchangeStep::Proxy, &seen)
                .with_cause(FailureCause::ConnectionFailed, &seen)
        })?;
        parse_connect_response(&String::from_utf8_lossy(&head))
            .map_err(|failure| self.client.record_failure(failure))
    }

    /// Fetches the vendor's key set, which is public.
    ///
    /// # Errors
    /// No License Node gave it.
    pub async fn fetch_key_set(&self, url: &Url) -> Result<KeySetProbeResult, VendorRequestError> {
        let note = |failure| self.client.record_failure(failure);
        let response =
            send_request(self.client.http.get(endpoint_url(url, KEYS_PATH))).await.map_err(note)?;
        let round_trip = self.connected_at().map(|at| at.elapsed()).unwrap_or_default();
        // Some proxies answer a wrong password with 401. The server may have sent it, too, so it
        // does not keep reports from using the password.
        let is_forwarded =
            self.client.proxy_credentials.is_some() && url.as_str().starts_with("http:");
        if is_forwarded && response.status() == StatusCode::UNAUTHORIZED {
            return Err(VendorRequestError::proxy_auth_required());
        }
        let date = response.headers().get(DATE).and_then(|date| date.to_str().ok());
        // An answer from a cache has the date at which it was stored.
        let date = date.filter(|_| !response.headers().contains_key(AGE)).map(str::to_owned);
        match parse_response(response, "application/json", KEY_SET_BYTES_MAX).await.map_err(note)? {
            VendorAnswer::Bytes(bytes) if is_key_set(&bytes) => {
                Ok(KeySetProbeResult { round_trip, date })
            }
            VendorAnswer::Bytes(_) | VendorAnswer::UnknownKey => Err(VendorRequestError::new(
                ExchangeStep::Answer,
                "something other than a vendor's key set",
            )),
        }
    }

    /// Sends as many zeros as the longest report has bytes. Because of their content type, a License
    /// Node reads all of them, and then rejects the request without a look at them.
    ///
    /// # Errors
    /// The rejection of a License Node did not come.
    pub async fn send_large_body(&self, url: &Url) -> Result<(), VendorRequestError> {
        let request = self.client.http.post(endpoint_url(url, EXCHANGE_PATH));
        let request = request.header(CONTENT_TYPE, "application/octet-stream");
        let response = send_request(request.body(vec![0; SEALED_REPORT_BYTES_MAX])).await?;
        // A proxy's own 400 is a web page.
        let format = response.headers().get(CONTENT_TYPE);
        let is_plain = format.is_some_and(|format| format.as_bytes().starts_with(b"text/plain"));
        if response.status() == StatusCode::BAD_REQUEST && is_plain {
            return Ok(());
        }
        Err(diagnose_response(response).await)
    }
}

async fn fetch_response_head(proxy: &mut TcpStream, request: &[u8]) -> std::io::Result<Vec<u8>> {
    proxy.write_all(request).await?;
    let mut head = Vec::new();
    while !head.windows(4).any(|four| four == b"\r\n\r\n") && head.len() < HEAD_BYTES_MAX {
        if proxy.read_buf(&mut head).await? == 0 {
            break;
        }
    }
    Ok(head)
}

/// Explains the head of a proxy's answer to `CONNECT`.
fn parse_connect_response(head: &str) -> Result<(), VendorRequestError> {
    let first = head.lines().next().unwrap_or_default();
    let status = first.strip_prefix("HTTP/").and_then(|rest| rest.split_once(' '));
    let Some((_, status)) = status else {
        return Err(VendorRequestError::new(ExchangeStep::Proxy, "no answer in HTTP"));
    };
    let hindrance = match status.split(' ').next().and_then(|code| code.parse::<u16>().ok()) {
        Some(200) => return Ok(()),
        // Some proxies answer a wrong password with 401.
        Some(401 | 407) => FailureCause::ProxyAuth,
        Some(300..=399 | 511) => FailureCause::CaptivePortal,
        Some(500..) => FailureCause::UpstreamUnreachable,
        Some(_) | None => FailureCause::Forbidden,
    };
    Err(VendorRequestError::new(ExchangeStep::Proxy, status).with_cause(hindrance, status))
}

fn is_key_set(bytes: &[u8]) -> bool {
    matches!(KeySet::decode_unverified(bytes), Ok(_) | Err(KeySetError::NewerFormat { .. }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_answer_of_a_proxy_to_connect_has_its_hindrance() {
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
            assert_eq!(parse_connect_response(head).err().map(|it| it.cause), expected, "{head}");
        }
    }
}
