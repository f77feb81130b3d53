//! Why the vendor could not be reached, in words for the person who has to fix it.

use std::error::Error;
use std::io;

use leasehold_terms::exchange::Step;
use leasehold_terms::names::Words;
use rustls::CertificateError;

/// An attempt without a usable answer.
#[derive(Clone, Debug, PartialEq)]
pub struct Unanswered {
    pub step: Step,
    pub words: Words,
    /// How long the server has asked to wait before the next attempt. 0 if it has not asked.
    pub retry_after_ms: u64,
    /// Whether a proxy has refused the request as too long.
    pub is_too_long: bool,
    pub hindrance: Hindrance,
    /// What the node has seen, without the advice in `words`.
    pub seen: Words,
}

/// What has kept an attempt from its answer.
#[derive(Clone, Debug, PartialEq)]
pub enum Hindrance {
    /// A proxy has refused the user and password, or wants some.
    Password,
    /// A proxy or a filter does not allow the host.
    Forbidden,
    /// A proxy can't reach the License Node.
    BeyondProxy,
    /// A proxy has changed the answer, or repeats an old one.
    Altered,
    Tls(Box<rustls::Error>),
    /// TLS has failed on a machine that trusts no authority.
    NoAuthorities,
    /// A web page or a redirect came in place of the answer.
    Portal,
    Busy,
    /// The connection broke, or there was no answer in time.
    Broken,
    Other,
}

impl Unanswered {
    pub(crate) fn new(step: Step, words: &str) -> Self {
        let words = Words::of(words);
        let (hindrance, seen) = (Hindrance::Other, words.clone());
        Self { step, words, retry_after_ms: 0, is_too_long: false, hindrance, seen }
    }

    pub(crate) fn because(self, hindrance: Hindrance, seen: &str) -> Self {
        Self { hindrance, seen: Words::of(seen), ..self }
    }

    /// A proxy has refused the user and password, or wants some.
    pub(crate) fn without_password() -> Self {
        let words = "the proxy wants a user and a password, or other ones: see [cloud] proxy_user";
        Self { hindrance: Hindrance::Password, ..Self::new(Step::Proxy, words) }
    }

    /// Explains why a request got no answer.
    pub(crate) fn of(error: &reqwest::Error) -> Self {
        let causes: Vec<String> = chain(error).skip(1).map(ToString::to_string).collect();
        let cause = causes.last().cloned().unwrap_or_else(|| "no answer".to_owned());
        // The errors of a proxy's tunnel are recognized by their text.
        let tunnel = causes.iter().find(|cause| cause.starts_with("tunnel error"));
        if let Some(tunnel) = tunnel {
            if tunnel.contains("authorization") {
                return Self::without_password();
            }
            let words = "the proxy blocks this host and port: allow them in the proxy";
            return Self::new(Step::Proxy, words).because(Hindrance::Forbidden, tunnel);
        }
        if let Some(refusal) = chain(error).find_map(tls_error) {
            let failure = Self::new(Step::Tls, &format!("{refusal}: {}", advice(refusal)));
            return failure
                .because(Hindrance::Tls(Box::new(refusal.clone())), &refusal.to_string());
        }
        let cause = if error.is_timeout() { "no complete answer in time" } else { &cause };
        if error.is_connect() {
            let words = format!("{cause}: does a firewall block this node?");
            return Self::new(Step::Connect, &words).because(Hindrance::Broken, cause);
        }
        let words = format!("{cause}: is this the URL of a License Node?");
        Self::new(Step::Answer, &words).because(Hindrance::Broken, cause)
    }
}

fn chain<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |error| (*error).source())
}

/// Finds the TLS error in an error, if there is one. The TLS error is inside an I/O error, which
/// may be inside another I/O error.
fn tls_error<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a rustls::Error> {
    if let Some(refusal) = error.downcast_ref::<rustls::Error>() {
        return Some(refusal);
    }
    error.downcast_ref::<io::Error>()?.get_ref().and_then(|packed| tls_error(packed))
}

/// What to do about a TLS error.
fn advice(refusal: &rustls::Error) -> &'static str {
    match is_about_time(refusal) {
        true => "is this machine's date right?",
        false => "if your site inspects TLS, name its authority as [cloud] ca_file",
    }
}

/// Whether the certificate is not valid yet or no longer. If it is the vendor's, this machine's date
/// is usually wrong.
fn is_about_time(refusal: &rustls::Error) -> bool {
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
            assert_eq!(advice(&refusal).contains("date"), is_about_time, "{refusal}");
        }
    }
}
