//! The error type for requests to the vendor's server (the License Node), and the classification of
//! transport errors: proxy tunnel, TLS, connection and timeout. Each error has a cause for code to
//! match on, and a message that tells the operator what to fix. `client.rs` classifies responses.

use std::error::Error;
use std::io;

use leasehold_types::exchange::ExchangeStep;
use leasehold_types::names::ShortText;
use rustls::CertificateError;

/// Why a request got no usable response.
#[derive(Clone, Debug, PartialEq)]
pub struct VendorRequestError {
    /// The stage at which the request failed, such as connecting or the TLS handshake.
    pub step: ExchangeStep,
    /// The problem and the advice, for the operator.
    pub message: ShortText,
    /// How long the server has asked to wait before the next attempt. 0 if it has not asked.
    pub retry_after_ms: u64,
    /// Whether a proxy has rejected the request as too large (413).
    pub is_request_too_large: bool,
    pub cause: FailureCause,
    /// What the client has observed, without the advice in `message`.
    pub observation: ShortText,
}

/// The likely cause of a failed request.
#[derive(Clone, Debug, PartialEq)]
pub enum FailureCause {
    /// A proxy requires credentials, or has rejected those that were sent.
    ProxyAuth,
    /// A proxy or a filter does not allow the host.
    Forbidden,
    /// A proxy can't reach the License Node.
    UpstreamUnreachable,
    /// A proxy has changed the answer, or repeats an old one.
    ResponseAltered,
    Tls(Box<rustls::Error>),
    /// TLS has failed on a machine that has no system CAs.
    NoSystemCas,
    /// A web page or a redirect came in place of the answer.
    CaptivePortal,
    /// The License Node is overloaded, or limits the rate of requests.
    Busy,
    /// The License Node, or the vendor's gateway in front of it, has answered with a server error.
    VendorFailure,
    /// The connection broke, or there was no answer in time.
    ConnectionFailed,
    Other,
}

impl VendorRequestError {
    pub(crate) fn new(step: ExchangeStep, message: &str) -> Self {
        let message = ShortText::from_text_lossy(message);
        let observation = message.clone();
        Self {
            step,
            message,
            retry_after_ms: 0,
            is_request_too_large: false,
            cause: FailureCause::Other,
            observation,
        }
    }

    pub(crate) fn with_cause(self, cause: FailureCause, observation: &str) -> Self {
        Self { cause, observation: ShortText::from_text_lossy(observation), ..self }
    }

    /// The error for a proxy that requires credentials, or has rejected those that were sent.
    pub(crate) fn proxy_auth_required() -> Self {
        let message =
            "the proxy wants a user and a password, or other ones: see [cloud] proxy_user";
        Self { cause: FailureCause::ProxyAuth, ..Self::new(ExchangeStep::Proxy, message) }
    }

    /// The error for a server error from the vendor's side.
    pub(crate) fn vendor_failure(observation: &str) -> Self {
        let message =
            format!("{observation}: the License Node is down or failing. Tell your vendor");
        Self::new(ExchangeStep::Answer, &message)
            .with_cause(FailureCause::VendorFailure, observation)
    }

    /// Classifies an error of `reqwest`, which means that no complete response has arrived.
    pub(crate) fn from_http_error(error: &reqwest::Error) -> Self {
        let causes: Vec<String> = error_chain(error).skip(1).map(ToString::to_string).collect();
        let root_cause = causes.last().cloned().unwrap_or_else(|| "no answer".to_owned());
        // The errors of a proxy's `CONNECT` tunnel are recognized by their text.
        let tunnel_error = causes.iter().find(|cause| cause.starts_with("tunnel error"));
        if let Some(tunnel_error) = tunnel_error {
            if tunnel_error.contains("authorization") {
                return Self::proxy_auth_required();
            }
            let message = "the proxy blocks this host and port: allow them in the proxy";
            return Self::new(ExchangeStep::Proxy, message)
                .with_cause(FailureCause::Forbidden, tunnel_error);
        }
        if let Some(tls_error) = error_chain(error).find_map(find_tls_error) {
            let failure =
                Self::new(ExchangeStep::Tls, &format!("{tls_error}: {}", tls_advice(tls_error)));
            return failure.with_cause(
                FailureCause::Tls(Box::new(tls_error.clone())),
                &tls_error.to_string(),
            );
        }
        let observation =
            if error.is_timeout() { "no complete answer in time" } else { &root_cause };
        if error.is_connect() {
            let message = format!("{observation}: does a firewall block this node?");
            return Self::new(ExchangeStep::Connect, &message)
                .with_cause(FailureCause::ConnectionFailed, observation);
        }
        let advice = if error.is_timeout() {
            "the connection opened, so ask your vendor whether the License Node hangs or is slow"
        } else {
            "the connection opened, and broke. Is this the URL of a License Node? If so, ask your vendor"
        };
        let message = format!("{observation}: {advice}");
        Self::new(ExchangeStep::Answer, &message)
            .with_cause(FailureCause::ConnectionFailed, observation)
    }
}

/// Iterates over an error and its sources, the outermost first.
fn error_chain<'a>(
    error: &'a (dyn Error + 'static),
) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |error| (*error).source())
}

/// Finds the TLS error in an error, if there is one. The TLS error is inside an I/O error, which
/// may be inside another I/O error.
fn find_tls_error<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a rustls::Error> {
    if let Some(tls_error) = error.downcast_ref::<rustls::Error>() {
        return Some(tls_error);
    }
    error.downcast_ref::<io::Error>()?.get_ref().and_then(|inner| find_tls_error(inner))
}

/// What to do about a TLS error.
fn tls_advice(tls_error: &rustls::Error) -> &'static str {
    if is_validity_period_error(tls_error) {
        "is this machine's date right?"
    } else {
        "if your site inspects TLS, name its authority as [cloud] ca_file"
    }
}

/// Whether the certificate has expired or is not valid yet. For the vendor's certificate, that
/// usually means that this machine's date is wrong.
fn is_validity_period_error(tls_error: &rustls::Error) -> bool {
    let rustls::Error::InvalidCertificate(reason) = tls_error else { return false };
    matches!(
        reason,
        CertificateError::Expired
            | CertificateError::ExpiredContext { .. }
            | CertificateError::NotValidYet
            | CertificateError::NotValidYetContext { .. }
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_expired_or_not_yet_valid_certificate_suggests_a_wrong_date() {
        let rows = [
            (CertificateError::Expired, true),
            (CertificateError::NotValidYet, true),
            (CertificateError::UnknownIssuer, false),
        ];
        for (reason, suggests_wrong_date) in rows {
            let tls_error = rustls::Error::InvalidCertificate(reason);
            assert_eq!(tls_advice(&tls_error).contains("date"), suggests_wrong_date, "{tls_error}");
        }
    }
}
