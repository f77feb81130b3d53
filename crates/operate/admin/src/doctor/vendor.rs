//! Network diagnostics for the paths from this node to the vendor's server (the License Node), one
//! for each of its URLs.
//!
//! A path is tested in steps: DNS name, TCP connection, HTTP proxy, TLS, a small request for the
//! vendor's key set (its public keys), and an upload of 1 MiB. The check uses the same proxy and
//! CAs as the usage reports. The first step that fails ends the check, with a [`StepFinding`]: what
//! was observed, and how the operator can repair it.

use std::error::Error as _;
use std::pin::pin;
use std::time::Duration;

use futures::future::{join, join_all, maybe_done};
use jiff::fmt::rfc2822::DateTimeParser;
use leasehold_ledger::cloud::command::ExchangeStep;
use leasehold_ledger::id::Url;
use leasehold_transport::{TlsFault, UnverifiedCertificate};
use leasehold_vendor_client::{
    CloudSettingsError, FailureCause, KeySetProbeResult, VendorProbe, VendorRequestError,
};
use leasehold_wire::v1::{DiagnosticFault as Fault, DiagnosticStepKind as Kind};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use super::path_recorder::{
    NamedNode, PathAborted, PathRecorder, PathTarget, STEP_TIMEOUT, StepFinding,
};
use super::steps::{
    self, FirstHop, OpenedTcpConnection, describe_rejected_certificate, host_of,
    large_bodies_repair,
};
use super::{DoctorInner, clocks};

/// If the proxy needs a password, the check of the first URL starts this much before the others. A
/// proxy rejects a wrong password within this time. The node remembers the rejection, so the other
/// checks don't send that password again.
const PASSWORD_HEAD_START: Duration = Duration::from_secs(1);
/// The timeout for a new connection, its handshake and the small request for the key set.
const KEY_SET_TIMEOUT: Duration = Duration::from_secs(5);
/// The time for a new connection and a megabyte. It is enough at 2 Mbit/s.
const LARGE_BODY_TIMEOUT: Duration = Duration::from_secs(5);
/// If the small request takes this long, the upload can miss its timeout on a healthy path.
const SLOW_ANSWER: Duration = Duration::from_secs(1);

const CORRECT_URL_ADVICE: &str = "correct it with `leasehold cloud endpoints URL`";

/// The state of a check once its first TCP connection is open.
struct VendorCheck<'a> {
    doctor: &'a DoctorInner,
    recorder: &'a mut PathRecorder,
    url: &'a Url,
    /// `HOST:PORT` of the URL.
    server: String,
    /// The firewall rule that this connection needs, for the repair texts.
    firewall_rule: String,
}

/// Checks the paths to all `urls` concurrently.
pub(super) async fn check_all(
    doctor: &DoctorInner,
    urls: &[Url],
    deadline: Instant,
) -> Vec<PathRecorder> {
    let Some((first, others)) = urls.split_first() else { return Vec::new() };
    let mut first = pin!(maybe_done(check_path(doctor, first, deadline)));
    if doctor.cloud.proxy_user().is_some() {
        // If the first check takes longer, it continues below.
        let _ = timeout(PASSWORD_HEAD_START, &mut first).await;
    }
    let others = join_all(others.iter().map(|url| check_path(doctor, url, deadline)));
    let ((), others) = join(&mut first, others).await;
    first.take_output().into_iter().chain(others).collect()
}

async fn check_path(doctor: &DoctorInner, url: &Url, deadline: Instant) -> PathRecorder {
    let from = NamedNode::new(&doctor.context, doctor.context.node);
    let mut recorder = PathRecorder::new(from, PathTarget::Vendor, url.to_string(), deadline);
    let server = host_and_port(url);
    let hop = match doctor.cloud.proxy_address() {
        Some(proxy) => FirstHop {
            name: "the proxy".to_owned(),
            address: proxy.to_owned(),
            address_advice: format!("correct [cloud] proxy on node {}", recorder.from),
        },
        None => FirstHop {
            name: recorder.to.to_string(),
            address: server.clone(),
            address_advice: CORRECT_URL_ADVICE.to_owned(),
        },
    };
    if let Ok(OpenedTcpConnection { tcp, firewall_rule, .. }) =
        steps::resolve_and_connect(&mut recorder, &hop, doctor.connector.resolver()).await
    {
        let mut check = VendorCheck { doctor, recorder: &mut recorder, url, server, firewall_rule };
        // The error can be ignored, because the recorder already has the failed step.
        let _ = Box::pin(check.run_steps(tcp)).await;
    }
    recorder
}

impl VendorCheck<'_> {
    /// Runs the steps after "connection". `tcp` leads to the proxy if there is one, or else to the
    /// vendor. It is used only to test the proxy's tunnel and to fetch a rejected certificate: the
    /// requests go through the HTTP client that also sends reports.
    async fn run_steps(&mut self, mut tcp: TcpStream) -> Result<(), PathAborted> {
        let probe = self.build_probe().await?;
        match (self.proxy(), is_https(self.url)) {
            (None, _) => self.recorder.skip(Kind::Proxy, "[cloud] names no proxy"),
            (Some(_), true) => self.check_tunnel(&probe, &mut tcp).await?,
            // Plain HTTP has no tunnel, so only the first request shows whether the proxy works.
            (Some(_), false) => {}
        }
        self.check_tls_and_answer(&probe, tcp).await?;
        self.check_large_body(&probe).await
    }

    /// Builds the HTTP client, on a new thread because reading its files may block.
    async fn build_probe(&mut self) -> Result<VendorProbe, PathAborted> {
        let cloud = self.doctor.cloud.clone();
        let rejected_password = self.doctor.context.rejected_proxy_credentials.clone();
        let build = leasehold_host::run_on_new_thread("doctor", move || {
            VendorProbe::new(&cloud, &rejected_password)
        });
        let seen = match self.recorder.with_timeout(STEP_TIMEOUT, build).await {
            Some(Ok(Ok(probe))) => {
                self.recorder.restart_step_timer();
                return Ok(probe);
            }
            Some(Ok(Err(CloudSettingsError::RejectedPassword { .. }))) => {
                return Err(self.recorder.fail(Kind::Proxy, &self.proxy_password_finding()));
            }
            Some(Ok(Err(error))) => {
                let source = error.source().map(|source| format!(": {source}")).unwrap_or_default();
                format!("{error}{source}")
            }
            Some(Err(_)) | None => "the files that [cloud] names can't be read in time".to_owned(),
        };
        let repair = format!(
            "Correct the files that [cloud] names on node {}. `leasehold config check` checks them.",
            self.recorder.from
        );
        // Reading files is not a step of its own. The files hold the proxy's password and the CAs,
        // so fail the "proxy" step if a proxy user is configured, and otherwise the "TLS" step.
        let kind = if self.doctor.cloud.proxy_user().is_some() { Kind::Proxy } else { Kind::Tls };
        Err(self.recorder.fail(kind, &StepFinding::new(Fault::Configuration, seen, repair)))
    }

    /// The "proxy" step for HTTPS: asks the proxy for a tunnel to the vendor.
    async fn check_tunnel(
        &mut self,
        probe: &VendorProbe,
        tcp: &mut TcpStream,
    ) -> Result<(), PathAborted> {
        let tunnel = probe.open_tunnel(tcp, &self.server);
        let finding = match self.recorder.with_timeout(STEP_TIMEOUT, tunnel).await {
            Some(Ok(())) => {
                self.recorder.pass(Kind::Proxy, &format!("the proxy connected to {}", self.server));
                return Ok(());
            }
            Some(Err(failure)) => self.diagnose_failure(&failure),
            None => self
                .proxy_upstream_finding(&format!("no answer in {}", self.recorder.elapsed_text())),
        };
        Err(self.recorder.fail(Kind::Proxy, &finding))
    }

    /// The steps "TLS" and "answer", which share one request. It also measures the server's clock
    /// skew.
    async fn check_tls_and_answer(
        &mut self,
        probe: &VendorProbe,
        tcp: TcpStream,
    ) -> Result<(), PathAborted> {
        let response =
            self.recorder.with_timeout(KEY_SET_TIMEOUT, probe.fetch_key_set(self.url)).await;
        // The moment at which the client got its connection separates the two steps.
        let connected_at = probe.connected_at().map(Instant::from_std);
        match (is_https(self.url), connected_at) {
            (true, Some(at)) => self.recorder.pass_at(at, Kind::Tls, "the certificate is trusted"),
            (true, None) => {
                let finding = self.diagnose_tls_failure(response.and_then(Result::err), tcp).await;
                return Err(self.recorder.fail(Kind::Tls, &finding));
            }
            (false, _) => {
                self.recorder.skip(Kind::Tls, "the URL uses HTTP, and reports are encrypted")
            }
        }
        let is_plain_http_via_proxy = self.proxy().is_some() && !is_https(self.url);
        let (kind, finding) = match &response {
            Some(Ok(key_set)) => {
                if is_plain_http_via_proxy {
                    self.recorder.pass(Kind::Proxy, "the proxy passed the request on");
                }
                self.record_answer(key_set);
                return Ok(());
            }
            Some(Err(failure)) if failure.cause == FailureCause::Busy => {
                self.recorder.warn(Kind::Answer, &self.diagnose_failure(failure));
                return Err(PathAborted);
            }
            Some(Err(failure)) if failure.step == ExchangeStep::Proxy => {
                (Kind::Proxy, self.diagnose_failure(failure))
            }
            Some(Err(failure)) => (Kind::Answer, self.diagnose_failure(failure)),
            None if is_plain_http_via_proxy => (
                Kind::Proxy,
                self.proxy_upstream_finding(&format!(
                    "no answer in {}",
                    self.recorder.elapsed_text()
                )),
            ),
            None => (
                Kind::Answer,
                self.hanging_finding(format!(
                    "the connection opened, but no answer came in {}",
                    self.recorder.elapsed_text()
                )),
            ),
        };
        Err(self.recorder.fail(kind, &finding))
    }

    /// Passes the "answer" step, and measures the clock skew by the response's `Date` header.
    fn record_answer(&mut self, KeySetProbeResult { round_trip, date }: &KeySetProbeResult) {
        self.recorder.round_trip = Some(*round_trip);
        self.recorder.pass(Kind::Answer, "a License Node answered");
        let date = date.as_ref().and_then(|date| DateTimeParser::new().parse_timestamp(date).ok());
        let Some(date_ms) = date.map(|date| date.as_millisecond()) else {
            return self.recorder.skip(Kind::Clock, "the answer has no date");
        };
        let now_ms = self.doctor.context.clock.wall_ms();
        let sent_ms = now_ms.saturating_sub(round_trip.as_millis().try_into().unwrap_or(i64::MAX));
        // The header is up to 2 s behind: it has whole seconds, and servers refresh it only once a
        // second.
        self.recorder.clock_skew_ms =
            Some(clocks::min_skew_ms([sent_ms, now_ms], [date_ms, date_ms + 2_000]));
    }

    /// The "large bodies" step: uploads 1 MiB.
    async fn check_large_body(&mut self, probe: &VendorProbe) -> Result<(), PathAborted> {
        let upload =
            self.recorder.with_timeout(LARGE_BODY_TIMEOUT, probe.send_large_body(self.url)).await;
        let slow_answer = self.recorder.round_trip.filter(|time| *time >= SLOW_ANSWER);
        if let (None, Some(time)) = (&upload, slow_answer) {
            let seen = format!(
                "the License Node is slow: a small request took {time:.1?}, and 1 MiB got no answer in {}",
                self.recorder.elapsed_text()
            );
            return Err(self.recorder.fail(Kind::LargeBodies, &self.hanging_finding(seen)));
        }
        let outcome = match &upload {
            Some(Ok(())) => {
                self.recorder.pass(Kind::LargeBodies, "1 MiB arrived at the License Node");
                return Ok(());
            }
            Some(Err(failure)) if failure.cause == FailureCause::Busy => {
                self.recorder.warn(Kind::LargeBodies, &self.diagnose_failure(failure));
                return Err(PathAborted);
            }
            Some(Err(failure)) if failure.cause == FailureCause::VendorFailure => {
                return Err(self.recorder.fail(Kind::LargeBodies, &self.diagnose_failure(failure)));
            }
            Some(Err(failure)) if failure.cause == FailureCause::ConnectionFailed => {
                format!("the request failed: {}", failure.observation)
            }
            Some(Err(failure)) => format!("got {}", failure.observation),
            None => format!("got no answer in {}", self.recorder.elapsed_text()),
        };
        let from = &self.recorder.from;
        // An error response points to a proxy's size limit. No response points to the network.
        let is_answered = matches!(&upload, Some(Err(failure)) if failure.cause != FailureCause::ConnectionFailed);
        let repair = if is_answered {
            format!("Allow POST requests of 1 MiB to {} in each proxy on the way.", self.url)
        } else {
            large_bodies_repair(self.recorder, &self.firewall_rule)
        };
        let seen = format!("large bodies are cut: node {from} sent 1 MiB, but {outcome}");
        Err(self.recorder.fail(Kind::LargeBodies, &StepFinding::new(Fault::BodyCut, seen, repair)))
    }

    /// Explains why no TLS connection was established. A `failure` of `None` means that the
    /// handshake timed out.
    async fn diagnose_tls_failure(
        &self,
        failure: Option<VendorRequestError>,
        tcp: TcpStream,
    ) -> StepFinding {
        let handshake_finding = |fault, seen| {
            let repair = format!(
                "Ask your vendor whether the License Node is down or hangs. If it is healthy, give all \
                 devices on the way the same MTU, and in the firewall, {}, without TLS inspection.",
                self.firewall_rule
            );
            StepFinding::new(fault, seen, repair)
        };
        let Some(failure) = failure else {
            return handshake_finding(
                Fault::TimedOut,
                format!("the handshake did not end in {}", self.recorder.elapsed_text()),
            );
        };
        if failure.cause == FailureCause::ConnectionFailed {
            return handshake_finding(
                Fault::ConnectionBroke,
                format!("the connection broke during the handshake: {}", failure.observation),
            );
        }
        let FailureCause::Tls(error) = &failure.cause else {
            return self.diagnose_failure(&failure);
        };
        let from = &self.recorder.from;
        let host = host_of(&self.server);
        let fault = TlsFault::from_tls_error(error);
        let certificate = self
            .recorder
            .with_timeout(STEP_TIMEOUT, UnverifiedCertificate::fetch(tcp, host))
            .await
            .flatten();
        let repair = match fault {
            TlsFault::UnknownCa => format!(
                "If your site intercepts TLS, exempt {host} from that, or name the file with the \
                 site's authority as [cloud] ca_file on node {from}. If the authority is the \
                 vendor's own, name its file there."
            ),
            TlsFault::Expired | TlsFault::NotValidYet | TlsFault::Revoked => format!(
                "Check the date on node {from}. If it is right, ask the vendor to renew the \
                 certificate of {host}."
            ),
            TlsFault::WrongHost | TlsFault::NotTls | TlsFault::Other => self.portal_repair(),
        };
        StepFinding::new(
            steps::certificate_fault(fault),
            describe_rejected_certificate(
                fault,
                certificate.as_ref(),
                host,
                failure.observation.as_str(),
            ),
            repair,
        )
    }

    /// Turns a failed request into a finding for the operator.
    fn diagnose_failure(
        &self,
        VendorRequestError { cause, observation: seen, step, .. }: &VendorRequestError,
    ) -> StepFinding {
        let from = &self.recorder.from;
        let server = &self.server;
        let proxy = self
            .proxy()
            .map_or("a filter on the way".into(), |address| format!("the proxy {address}"));
        match cause {
            FailureCause::ProxyAuth => self.proxy_password_finding(),
            FailureCause::Forbidden => StepFinding::new(
                Fault::RequestRejected,
                format!("{proxy} forbids the host: {seen}"),
                format!("Allow requests from node {from} to {server} in {proxy}."),
            ),
            FailureCause::UpstreamUnreachable if self.proxy().is_none() => {
                self.server_error_finding(seen.as_str())
            }
            FailureCause::VendorFailure => self.server_error_finding(seen.as_str()),
            FailureCause::UpstreamUnreachable => self.proxy_upstream_finding(seen.as_str()),
            FailureCause::ResponseAltered => StepFinding::new(
                Fault::ResponseAltered,
                seen.as_str(),
                format!("Exempt {} from compression and caching in {proxy}.", self.url),
            ),
            FailureCause::NoSystemCas => StepFinding::new(
                Fault::Configuration,
                format!("the machine of node {from} has no certificates of authorities"),
                "Install ca-certificates there, or name a file with them as [cloud] ca_file.",
            ),
            FailureCause::CaptivePortal => StepFinding::new(
                Fault::CaptivePortal,
                format!("a captive portal or another service answered with {seen}"),
                self.portal_repair(),
            ),
            FailureCause::Busy => StepFinding::new(
                Fault::ServerBusy,
                format!("the License Node is busy: {seen}"),
                "Check again in a minute. A License Node limits the requests from each address.",
            ),
            FailureCause::ConnectionFailed | FailureCause::Other
                if *step == ExchangeStep::Proxy =>
            {
                StepFinding::new(
                    Fault::ProxyFailed,
                    format!("{proxy} did not pass the request on: {seen}"),
                    format!(
                        "Check that [cloud] proxy on node {from} names an HTTP proxy, and read the proxy's log."
                    ),
                )
            }
            FailureCause::ConnectionFailed => self.broken_connection_finding(seen.as_str()),
            FailureCause::Tls(_) | FailureCause::Other => StepFinding::new(
                Fault::WrongServer,
                format!("the server is no License Node: it answered with {seen}"),
                format!("Ask the vendor for the URL, and {CORRECT_URL_ADVICE}."),
            ),
        }
    }

    fn proxy_password_finding(&self) -> StepFinding {
        let from = &self.recorder.from;
        let proxy = self
            .proxy()
            .map_or("a proxy on the way".into(), |address| format!("the proxy {address}"));
        match self.doctor.cloud.proxy_user() {
            Some(user) => StepFinding::new(
                Fault::ProxyPassword,
                format!("{proxy} has refused the password of the user {user}"),
                format!(
                    "Correct the password in the file [cloud] proxy_password_file on node {from}. \
                     The node sends the same password again only after a restart."
                ),
            ),
            None => StepFinding::new(
                Fault::ProxyPassword,
                format!("{proxy} wants a user and a password"),
                format!(
                    "Set proxy_user and proxy_password_file in [cloud] on node {from}, and restart the node."
                ),
            ),
        }
    }

    fn proxy_upstream_finding(&self, seen: &str) -> StepFinding {
        let (host, port) = self.server.rsplit_once(':').unwrap_or_default();
        StepFinding::new(
            Fault::ProxyUpstream,
            format!("the proxy can't reach {}: {seen}", self.server),
            format!(
                "Ask your vendor whether the License Node runs. If it does, check that the proxy finds \
                 the name {host}, and in the firewall, allow TCP from the proxy to {host}, port {port}."
            ),
        )
    }

    fn server_error_finding(&self, seen: &str) -> StepFinding {
        // A proxy sees only plain HTTP, and may answer in the vendor's place.
        let otherwise = if self.proxy().is_some() && !is_https(self.url) {
            "If it is healthy, read the proxy's log."
        } else {
            "Your network passes the request on."
        };
        StepFinding::new(
            Fault::ServerError,
            format!("the License Node is down or failing: the answer was {seen}"),
            format!("Tell your vendor that {} fails. {otherwise}", self.url),
        )
    }

    fn hanging_finding(&self, seen: String) -> StepFinding {
        let repair = format!(
            "Ask your vendor whether the License Node at {} hangs or is overloaded. If it is healthy, \
             look for a filter or a slow link on the way.",
            self.server
        );
        StepFinding::new(Fault::TimedOut, seen, repair)
    }

    fn broken_connection_finding(&self, seen: &str) -> StepFinding {
        StepFinding::new(
            Fault::ConnectionBroke,
            format!("the connection opened, but the request failed: {seen}"),
            format!(
                "Ask your vendor whether the License Node runs. If it does, in the firewall, {}, also \
                 for HTTP. If the URL is wrong, {CORRECT_URL_ADVICE}.",
                self.firewall_rule
            ),
        )
    }

    fn portal_repair(&self) -> String {
        format!(
            "Exempt node {} from the captive portal or web filter, and {}. If the URL is wrong, \
             {CORRECT_URL_ADVICE}.",
            self.recorder.from, self.firewall_rule
        )
    }

    fn proxy(&self) -> Option<&str> {
        self.doctor.cloud.proxy_address()
    }
}

fn is_https(url: &Url) -> bool {
    url.as_str().starts_with("https:")
}

/// `HOST:PORT` of a URL.
fn host_and_port(url: &Url) -> String {
    // `https://host:port/path` splits into "https:", "", "host:port" and "path".
    let server = url.as_str().split('/').nth(2).unwrap_or_default();
    // Look for a port only after the brackets, because an IPv6 address has colons too.
    if server.rsplit(']').next().is_some_and(|end| end.contains(':')) {
        return server.to_owned();
    }
    format!("{server}:{}", if is_https(url) { 443 } else { 80 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_without_a_port_has_that_of_its_scheme() {
        let rows = [
            ("https://licenses.example/a/b", "licenses.example:443", "licenses.example"),
            ("http://licenses.example:7500/", "licenses.example:7500", "licenses.example"),
            ("http://[fd00::1]", "[fd00::1]:80", "fd00::1"),
            ("https://[fd00::1]:8443", "[fd00::1]:8443", "fd00::1"),
        ];
        for (url, server, host) in rows {
            assert_eq!(host_and_port(&url.parse().unwrap()), server);
            assert_eq!(host_of(server), host);
        }
    }
}
