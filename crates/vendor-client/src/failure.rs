//! Why the vendor could not be reached, in words for the person who has to fix it.

use std::error::Error;
use std::io;

use leasehold_types::exchange::ExchangeStep;
use leasehold_types::names::ShortText;
use rustls::CertificateError;

/// An attempt without a usable answer.
#[derive(Clone, Debug, PartialEq)]
pub struct VendorRequestError {
    pub step: ExchangeStep,
    pub message: ShortText,
    /// How long the server has asked to wait before the next attempt. 0 if it has not asked.
    pub retry_after_ms: u64,
    /// Whether a proxy has refused the request as too long.
    pub is_request_too_large: bool,
    pub cause: FailureCause,
    /// What the node has seen, without the advice in `words`.
    pub observation: ShortText,
}

/// What has kept an attempt from its answer.
#[derive(Clone, Debug, PartialEq)]
pub enum FailureCause {
    /// A proxy has refused the user and password, or wants some.
    ProxyAuth,
    /// A proxy or a filter does not allow the host.
    Forbidden,
    /// A proxy can't reach the License Node.
    UpstreamUnreachable,
    /// A proxy has changed the answer, or repeats an old one.
    ResponseAltered,
    Tls(Box<rustls::Error>),
    /// TLS has failed on a machine that trusts no authority.
    NoSystemCas,
    /// A web page or a redirect came in place of the answer.
    CaptivePortal,
    Busy,
    /// The connection broke, or there was no answer in time.
    ConnectionFailed,
    Other,
}

impl VendorRequestError {
    pub(crate) fn new(step: ExchangeStep, words: &str) -> Self {
        let words = ShortText::from_text_lossy(words);
        let (hindrance, seen) = (FailureCause::Other, words.clone());
        Self {
            step,
            message: words,
            retry_after_ms: 0,
            is_request_too_large: false,
            cause: hindrance,
            observation: seen,
        }
    }

    pub(crate) fn with_cause(self, hindrance: FailureCause, seen: &str) -> Self {
        Self { cause: hindrance, observation: ShortText::from_text_lossy(seen), ..self }
    }

    /// A proxy has refused the user and password, or wants some.
    pub(crate) fn proxy_auth_required() -> Self {
        let words = "the proxy wants a user and a password, or other ones: see [cloud] proxy_user";
        Self { cause: FailureCause::ProxyAuth, ..Self::new(ExchangeStep::Proxy, words) }
    }

    /// Explains why a request got no answer.
    pub(crate) fn from_http_error(error: &reqwest::Error) -> Self {
        let causes: Vec<String> = error_chain(error).skip(1).map(ToString::to_string).collect();
        let cause = causes.last().cloned().unwrap_or_else(|| "no answer".to_owned());
        // The errors of a proxy's tunnel are recognized by their text.
        let tunnel = causes.iter().find(|cause| cause.starts_with("tunnel error"));
        if let Some(tunnel) = tunnel {
            if tunnel.contains("authorization") {
                return Self::proxy_auth_required();
            }
            let words = "the proxy blocks this host and port: allow them in the proxy";
            return Self::new(ExchangeStep::Proxy, words)
                .with_cause(FailureCause::Forbidden, tunnel);
        }
        if let Some(refusal) = error_chain(error).find_map(find_tls_error) {
            let failure =
                Self::new(ExchangeStep::Tls, &format!("{refusal}: {}", tls_advice(refusal)));
            return failure
                .with_cause(FailureCause::Tls(Box::new(refusal.clone())), &refusal.to_string());
        }
        let cause = if error.is_timeout() { "no complete answer in time" } else { &cause };
        if error.is_connect() {
            let words = format!("{cause}: does a firewall block this node?");
            return Self::new(ExchangeStep::Connect, &words)
                .with_cause(FailureCause::ConnectionFailed, cause);
        }
        let words = format!("{cause}: is this the URL of a License Node?");
        Self::new(ExchangeStep::Answer, &words).with_cause(FailureCause::ConnectionFailed, cause)
    }
}

fn error_chain<'a>(
    error: &'a (dyn Error + 'static),
) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |error| (*error).source())
}

/// Finds the TLS error in an error, if there is one. The TLS error is inside an I/O error, which
/// may be inside another I/O error.
fn find_tls_error<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a rustls::Error> {
    if let Some(refusal) = error.downcast_ref::<rustls::Error>() {
        return Some(refusal);
    }
    error.downcast_ref::<io::Error>()?.get_ref().and_then(|packed| find_tls_error(packed))
}

/// What to do about a TLS error.
fn tls_advice(refusal: &rustls::Error) -> &'static str {
    match is_validity_period_error(refusal) {
        true => "is this machine's date right?",
        false => "if your site inspects TLS, name its authority as [cloud] ca_file",
    }
}

/// Whether the certificate is not valid yet or no longer. If it is the vendor's, this machine's date
/// is usually wrong.
fn is_validity_period_error(refusal: &rustls::Error) -> bool {
    let rustls::Error::InvalidCertificate(reason) = refusal else { return false };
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
    fn a_certificate_out_of_its_time_suggests_a_wrong_date_and_no_other_one_does() {
        let rows = [
            (CertificateError::Expired, true),
            (CertificateError::NotValidYet, true),
            (CertificateError::UnknownIssuer, false),
        ];
        for (reason, is_about_time) in rows {
            let refusal = rustls::Error::InvalidCertificate(reason);
            assert_eq!(tls_advice(&refusal).contains("date"), is_about_time, "{refusal}");
        }
    }
}
