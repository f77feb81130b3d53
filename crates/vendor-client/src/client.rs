//! The two requests to a License Node, and what each answer means.

use std::fs;
use std::time::Duration;

use leasehold_types::exchange::{CONTENT_TYPE, EXCHANGE_PATH, ExchangeStep, KEYS_PATH};
use leasehold_types::limits::{KEY_SET_BYTES_MAX, SEALED_REPLY_BYTES_MAX};
use leasehold_types::names::{ShortText, Url};
use reqwest::header::{
    ACCEPT_ENCODING, AGE, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_TYPE as TYPE, HeaderMap,
    HeaderValue, LOCATION, RETRY_AFTER, SERVER, VIA,
};
use reqwest::{
    Certificate, ClientBuilder, Proxy, RequestBuilder, Response, StatusCode, redirect, retry,
};

use super::password::basic_auth_header;
use super::{
    CloudSettings, CloudSettingsError, FailureCause, RejectedProxyCredentials, VendorRequestError,
};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest time for a request and its answer. It is enough for a megabyte each way over a slow
/// line. It also ends a request whose answer comes at a byte a second.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// How much to read of a web page that came in place of an answer, for example from a captive
/// portal. The page's title is put into the error, because it shows which server sent the page.
const PAGE_BYTES_MAX: usize = 16 << 10;

/// A client for one attempt to reach the vendor. Each attempt needs a new client, which reads the
/// certificate and password files again, because they may have been renewed.
pub struct CloudClient {
    pub(crate) http: reqwest::Client,
    /// The user and password for the proxy, if it needs some.
    pub(crate) proxy_credentials: Option<HeaderValue>,
    rejected_credentials: RejectedProxyCredentials,
    /// Whether the client trusts the authorities of this machine. If there are none, it can't.
    trusts_system_cas: bool,
}

/// What a License Node has answered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VendorAnswer {
    /// The signed key set, or the sealed reply.
    Bytes(Vec<u8>),
    /// The report was sealed to a key that the License Node does not have any more. It answers such
    /// a report with `409 Conflict`.
    UnknownKey,
}

impl CloudClient {
    /// `refused` is shared by all clients of a node.
    ///
    /// # Errors
    /// A file or an address of the settings can't be used, or the proxy has refused the password.
    pub fn new(
        settings: &CloudSettings,
        refused: &RejectedProxyCredentials,
    ) -> Result<Self, CloudSettingsError> {
        Self::with_timeout(settings, refused, REQUEST_TIMEOUT)
    }

    pub(crate) fn with_timeout(
        settings: &CloudSettings,
        refused: &RejectedProxyCredentials,
        deadline: Duration,
    ) -> Result<Self, CloudSettingsError> {
        Self::from_builder(settings, refused, || reqwest::Client::builder().timeout(deadline))
    }

    /// Adds the settings to what `builder` returns.
    pub(crate) fn from_builder(
        settings: &CloudSettings,
        refused: &RejectedProxyCredentials,
        builder: impl Fn() -> ClientBuilder,
    ) -> Result<Self, CloudSettingsError> {
        match Self::build(settings, refused, builder(), true) {
            // A container image may have no authorities. HTTP needs none.
            Err(CloudSettingsError::HttpClient(_)) if settings.ca_file.is_none() => {
                Self::build(settings, refused, builder(), false)
            }
            made => made,
        }
    }

    /// `trusts_system_cas`: whether to trust the authorities of this machine.
    fn build(
        settings: &CloudSettings,
        refused: &RejectedProxyCredentials,
        builder: ClientBuilder,
        trusts_machine: bool,
    ) -> Result<Self, CloudSettingsError> {
        settings.validate()?;
        let mut headers = HeaderMap::new();
        headers.insert(ACCEPT_ENCODING, HeaderValue::from_static("identity"));
        // A stored answer to an earlier report is useless, and so is an altered one.
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache, no-store, no-transform"));
        let mut builder = builder
            // Without `no_proxy`, the client would use the proxy in `HTTP_PROXY`. `no_proxy`
            // removes all proxies, so the one in the settings is added after it.
            .no_proxy()
            .redirect(redirect::Policy::none())
            .retry(retry::never())
            .referer(false)
            .http1_only()
            .user_agent("leasehold")
            .default_headers(headers)
            .connect_timeout(CONNECT_TIMEOUT);
        if !trusts_machine {
            builder = builder.tls_certs_only([]);
        }
        if let Some(path) = &settings.ca_file {
            let unreadable = |source| CloudSettingsError::Unreadable { path: path.clone(), source };
            let found = leasehold_transport::parse_certificates(
                path,
                &fs::read(path).map_err(unreadable)?,
            )?;
            let authorities = found.iter().map(|der| Certificate::from_der(der));
            let authorities = authorities.collect::<Result<Vec<_>, _>>()?;
            builder = match settings.ca_only {
                true => builder.tls_certs_only(authorities),
                false => builder.tls_certs_merge(authorities),
            };
        }
        let mut sent = None;
        if let Some(address) = &settings.proxy {
            let mut proxy = Proxy::all(address)?;
            if let (Some(user), Some(path)) = (&settings.proxy_user, &settings.proxy_password_file)
            {
                let unreadable =
                    |source| CloudSettingsError::Unreadable { path: path.clone(), source };
                let password = fs::read_to_string(path).map_err(unreadable)?;
                let header = basic_auth_header(user, password.trim_end_matches(['\r', '\n']))
                    .map_err(|_| CloudSettingsError::InvalidPassword { path: path.clone() })?;
                if refused.contains(&header) {
                    return Err(CloudSettingsError::RejectedPassword { path: path.clone() });
                }
                proxy = proxy.custom_http_auth(header.clone());
                sent = Some(header);
            }
            builder = builder.proxy(proxy);
        }
        Ok(Self {
            http: builder.build()?,
            proxy_credentials: sent,
            rejected_credentials: refused.clone(),
            trusts_system_cas: trusts_machine,
        })
    }

    /// The vendor's key set, as the vendor signed it.
    ///
    /// # Errors
    /// No License Node gave it.
    pub async fn fetch_keys(&self, url: &Url) -> Result<VendorAnswer, VendorRequestError> {
        let request = self.http.get(endpoint_url(url, KEYS_PATH));
        self.send_and_read(request, "application/json", KEY_SET_BYTES_MAX).await
    }

    /// The sealed reply to a sealed report.
    ///
    /// # Errors
    /// No License Node gave one.
    pub async fn exchange(
        &self,
        url: &Url,
        sealed: Vec<u8>,
    ) -> Result<VendorAnswer, VendorRequestError> {
        let request = self
            .http
            .post(endpoint_url(url, EXCHANGE_PATH))
            .header(TYPE, CONTENT_TYPE)
            .body(sealed);
        self.send_and_read(request, CONTENT_TYPE, SEALED_REPLY_BYTES_MAX).await
    }

    async fn send_and_read(
        &self,
        request: RequestBuilder,
        expected: &str,
        most: usize,
    ) -> Result<VendorAnswer, VendorRequestError> {
        let answer = async { parse_response(send_request(request).await?, expected, most).await };
        answer.await.map_err(|failure| self.record_failure(failure))
    }

    /// Remembers a refused password, and adds what only this client knows about a failure.
    pub(crate) fn record_failure(&self, mut failure: VendorRequestError) -> VendorRequestError {
        if failure.step == ExchangeStep::Tls && !self.trusts_system_cas {
            failure.cause = FailureCause::NoSystemCas;
            failure.message = ShortText::from_text_lossy(
                "this machine has no certificates of authorities: install ca-certificates, or name a \
                 file with them as [cloud] ca_file",
            );
        }
        if let (FailureCause::ProxyAuth, Some(sent)) = (&failure.cause, &self.proxy_credentials) {
            self.rejected_credentials.record(sent.clone());
        }
        failure
    }
}

pub(crate) fn endpoint_url(url: &Url, path: &str) -> String {
    url.as_str().trim_end_matches('/').to_owned() + path
}

pub(crate) async fn send_request(request: RequestBuilder) -> Result<Response, VendorRequestError> {
    request.send().await.map_err(|error| VendorRequestError::from_http_error(&error))
}

/// Reads the answer of a License Node, or explains what came in its place.
pub(crate) async fn parse_response(
    response: Response,
    expected: &str,
    most: usize,
) -> Result<VendorAnswer, VendorRequestError> {
    // A stored key set is as good as a new one, but a stored reply is to another report. Only a cache
    // that answers by itself gives an age above 0.
    let age = response.headers().get(AGE).and_then(|age| age.to_str().ok()?.parse::<u64>().ok());
    if expected == CONTENT_TYPE && age.is_some_and(|age| age > 0) {
        let from = server_name_suffix(response.headers());
        let words =
            format!("a proxy on the way repeats an old answer{from}: exempt this URL there");
        return Err(VendorRequestError::new(ExchangeStep::Proxy, &words));
    }
    let has_expected_type =
        response.headers().get(TYPE).is_some_and(|it| it.as_bytes() == expected.as_bytes());
    let encoding = response.headers().get(CONTENT_ENCODING);
    if encoding.is_some_and(|encoding| encoding != "identity") {
        let words = "a proxy on the way compresses the answer: exempt this URL there";
        let seen = "a proxy on the way compresses the answer";
        return Err(VendorRequestError::new(ExchangeStep::Proxy, words)
            .with_cause(FailureCause::ResponseAltered, seen));
    }
    match response.status() {
        StatusCode::OK if has_expected_type => {
            read_body(response, most).await.map(VendorAnswer::Bytes)
        }
        StatusCode::CONFLICT => Ok(VendorAnswer::UnknownKey),
        _ => Err(diagnose_response(response).await),
    }
}

/// Reads an answer, and stops as soon as it is longer than `most`.
async fn read_body(mut response: Response, most: usize) -> Result<Vec<u8>, VendorRequestError> {
    let mut bytes = Vec::new();
    while let Some(chunk) =
        response.chunk().await.map_err(|error| VendorRequestError::from_http_error(&error))?
    {
        if bytes.len() + chunk.len() > most {
            let words = format!("more than {most} bytes: this is not the answer of a License Node");
            return Err(VendorRequestError::new(ExchangeStep::Answer, &words));
        }
        bytes.extend_from_slice(&chunk);
    }
    Ok(bytes)
}

/// Explains an answer that a License Node does not give to a valid request.
pub(crate) async fn diagnose_response(response: Response) -> VendorRequestError {
    let (status, headers) = (response.status(), response.headers().clone());
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
    if status == StatusCode::PROXY_AUTHENTICATION_REQUIRED {
        return VendorRequestError::proxy_auth_required();
    }
    // A proxy names itself in its own answers. A License Node has no name, and a server in front of
    // it passes on when to try again.
    let from = server_name_suffix(&headers);
    let is_gateway = matches!(status, StatusCode::BAD_GATEWAY | StatusCode::GATEWAY_TIMEOUT);
    let is_unavailable = status == StatusCode::SERVICE_UNAVAILABLE
        && !from.is_empty()
        && !headers.contains_key(RETRY_AFTER);
    let seen = format!("{status}{from}");
    let of_proxy = match status {
        _ if is_unavailable || (is_gateway && headers.contains_key(VIA)) => Some((
            FailureCause::UpstreamUnreachable,
            format!("the proxy can't reach the License Node: {seen}"),
        )),
        StatusCode::FORBIDDEN => Some((
            FailureCause::Forbidden,
            format!("{seen}: allow this URL in the proxy or filter on the way"),
        )),
        StatusCode::PAYLOAD_TOO_LARGE => Some((
            FailureCause::Other,
            format!("{seen}: allow requests of 1 MiB in the proxy on the way"),
        )),
        _ => None,
    };
    if let Some((hindrance, words)) = of_proxy {
        let is_too_long = status == StatusCode::PAYLOAD_TOO_LARGE;
        return VendorRequestError {
            is_request_too_large: is_too_long,
            ..VendorRequestError::new(ExchangeStep::Proxy, &words).with_cause(hindrance, &seen)
        };
    }
    if status.is_redirection() {
        let place = text(LOCATION).unwrap_or("nowhere");
        let words =
            format!("{status}: a redirect to {place} is not followed; captive portal, or old URL?");
        let seen = format!("a redirect to {place}");
        return VendorRequestError::new(ExchangeStep::Answer, &words)
            .with_cause(FailureCause::CaptivePortal, &seen);
    }
    let seconds = text(RETRY_AFTER).and_then(|value| value.parse::<u64>().ok()).unwrap_or(0);
    let failure = diagnose_status(response, &seen).await;
    VendorRequestError { retry_after_ms: seconds.saturating_mul(1_000), ..failure }
}

/// Explains an answer that is neither a redirect nor a proxy's. `seen` names its status and its sender.
async fn diagnose_status(response: Response, seen: &str) -> VendorRequestError {
    let failure = |words: &str| VendorRequestError::new(ExchangeStep::Answer, words);
    match response.status() {
        StatusCode::OK | StatusCode::NETWORK_AUTHENTICATION_REQUIRED => {
            let title = page_title_suffix(response).await;
            failure(&format!("a captive portal, a filter or another service answered{title}"))
                .with_cause(FailureCause::CaptivePortal, &format!("a web page{title}"))
        }
        status @ (StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE) => {
            failure(&format!("{status}: the License Node is busy"))
                .with_cause(FailureCause::Busy, seen)
        }
        StatusCode::BAD_REQUEST => {
            let words =
                "400 Bad Request: the vendor does not know this cluster, or the report was altered";
            failure(words).with_cause(FailureCause::Other, seen)
        }
        _ => failure(&format!("{seen}: is this the URL of a License Node?"))
            .with_cause(FailureCause::Other, seen),
    }
}

/// The name of the device that has answered, as a part of an error text. Empty if it gives none.
fn server_name_suffix(headers: &HeaderMap) -> String {
    let name = headers.get(SERVER).or_else(|| headers.get(VIA)).and_then(|name| name.to_str().ok());
    name.map(|name| format!(", says “{name}”")).unwrap_or_default()
}

/// The title of a web page, as the end of an error text: `: “Please sign in”`. Empty if the page
/// has no title.
async fn page_title_suffix(response: Response) -> String {
    let page = read_body(response, PAGE_BYTES_MAX).await.unwrap_or_default();
    let page = String::from_utf8_lossy(&page);
    let title = page.split_once("<title>").and_then(|(_, rest)| rest.split_once("</title>"));
    title.map(|(title, _)| format!(": “{}”", title.trim())).unwrap_or_default()
}
