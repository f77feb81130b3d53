//! Checks the paths to the vendor's URLs, with the proxy and the authorities that reports use.

use std::error::Error as _;
use std::pin::pin;
use std::time::Duration;

use futures::future::{join, join_all, maybe_done};
use jiff::fmt::rfc2822::DateTimeParser;
use leasehold_cloud::{CloudProbe, Greeting, Hindrance, Unanswered, Unusable};
use leasehold_core::id::Url;
use leasehold_core::ledger::cloud::command::Step;
use leasehold_proto::v1::DiagnosticStepKind as Kind;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use super::steps::{self, Hop, Opened, handshake_repair, host_of, large_bodies_repair, rejected};
use super::trail::{Ended, Finding, STEP_DEADLINE, Target, Trail};
use super::{Parts, clocks};
use crate::tls::{ShownCertificate, TlsFault};

/// How long the other URLs wait for the first one, if the proxy gets a password. A proxy refuses a
/// wrong password within this time, and then does not get it again.
const PASSWORD_HEAD_START: Duration = Duration::from_secs(1);
/// The time for a new connection, its handshake and a small request.
const GREETING_DEADLINE: Duration = Duration::from_secs(5);
/// The time for a new connection and a megabyte. It is enough at 2 Mbit/s.
const LARGE_BODY_DEADLINE: Duration = Duration::from_secs(5);

const CORRECT_URL: &str = "correct it with `leasehold cloud endpoints URL`";

/// A path to the vendor whose first connection is open.
struct VendorCheck<'a> {
    parts: &'a Parts,
    trail: &'a mut Trail,
    url: &'a Url,
    /// `HOST:PORT` of the URL.
    server: String,
    rule: String,
}

pub(super) async fn check_all(parts: &Parts, urls: &[Url], ends: Instant) -> Vec<Trail> {
    let Some((first, others)) = urls.split_first() else { return Vec::new() };
    let mut first = pin!(maybe_done(check(parts, first, ends)));
    if parts.cloud.proxy_user().is_some() {
        // The first check goes on below if it takes longer.
        let _ = timeout(PASSWORD_HEAD_START, &mut first).await;
    }
    let others = join_all(others.iter().map(|url| check(parts, url, ends)));
    let ((), others) = join(&mut first, others).await;
    first.take_output().into_iter().chain(others).collect()
}

async fn check(parts: &Parts, url: &Url, ends: Instant) -> Trail {
    let from = parts.reach.node;
    let mut trail = Trail::new(from, Target::Vendor, url.to_string(), ends);
    let server = server_of(url);
    let hop = match parts.cloud.proxy_address() {
        Some(proxy) => Hop {
            name: "the proxy".to_owned(),
            address: proxy.to_owned(),
            correction: format!("correct [cloud] proxy on node {from}"),
        },
        None => Hop {
            name: trail.to.to_string(),
            address: server.clone(),
            correction: CORRECT_URL.to_owned(),
        },
    };
    if let Ok(Opened { tcp, rule, .. }) =
        steps::open(&mut trail, &hop, parts.connector.resolver()).await
    {
        let mut check = VendorCheck { parts, trail: &mut trail, url, server, rule };
        // The trail has the step that has failed.
        let _ = Box::pin(check.follow(tcp)).await;
    }
    trail
}

impl VendorCheck<'_> {
    /// `tcp` leads to the proxy, or else to the vendor. The requests use a connection of the client
    /// that sends reports, so `tcp` serves only to ask the proxy, and to read a rejected certificate.
    async fn follow(&mut self, mut tcp: TcpStream) -> Result<(), Ended> {
        let probe = self.probe().await?;
        match (self.proxy(), is_https(self.url)) {
            (None, _) => self.trail.skip(Kind::Proxy, "[cloud] names no proxy"),
            (Some(_), true) => self.tunnel(&probe, &mut tcp).await?,
            // The proxy shows what it does only with the first request.
            (Some(_), false) => {}
        }
        self.greet(&probe, tcp).await?;
        self.large_body(&probe).await
    }

    /// Makes the client, on a thread that may wait for its files.
    async fn probe(&mut self) -> Result<CloudProbe, Ended> {
        let (cloud, refused) =
            (self.parts.cloud.clone(), self.parts.reach.refused_password.clone());
        let made =
            leasehold_host::on_new_thread("doctor", move || CloudProbe::new(&cloud, &refused));
        let seen = match self.trail.within(STEP_DEADLINE, made).await {
            Some(Ok(Ok(probe))) => {
                self.trail.resume();
                return Ok(probe);
            }
            Some(Ok(Err(Unusable::RefusedPassword { .. }))) => {
                return Err(self.trail.fail(Kind::Proxy, &self.wants_password()));
            }
            Some(Ok(Err(error))) => {
                let source = error.source().map(|it| format!(": {it}")).unwrap_or_default();
                format!("{error}{source}")
            }
            Some(Err(_)) | None => "the files that [cloud] names can't be read in time".to_owned(),
        };
        let repair = format!(
            "Correct the files that [cloud] names on node {}. `leasehold config check` checks them.",
            self.trail.from
        );
        let kind = if self.parts.cloud.proxy_user().is_some() { Kind::Proxy } else { Kind::Tls };
        Err(self.trail.fail(kind, &Finding::new(seen, repair)))
    }

    async fn tunnel(&mut self, probe: &CloudProbe, tcp: &mut TcpStream) -> Result<(), Ended> {
        let finding = match self.trail.within(STEP_DEADLINE, probe.tunnel(tcp, &self.server)).await
        {
            Some(Ok(())) => {
                self.trail.pass(Kind::Proxy, &format!("the proxy connected to {}", self.server));
                return Ok(());
            }
            Some(Err(failure)) => self.finding(&failure),
            None => self.beyond_proxy(&format!("no answer in {}", self.trail.waited())),
        };
        Err(self.trail.fail(Kind::Proxy, &finding))
    }

    /// The steps "TLS" and "answer". It also reads the server's clock.
    async fn greet(&mut self, probe: &CloudProbe, tcp: TcpStream) -> Result<(), Ended> {
        let answer = self.trail.within(GREETING_DEADLINE, probe.greet(self.url)).await;
        let connected = probe.connected_at().map(Instant::from_std);
        match (is_https(self.url), connected) {
            (true, Some(at)) => self.trail.pass_at(at, Kind::Tls, "the certificate is trusted"),
            (true, None) => {
                let finding = self.not_secured(answer.and_then(Result::err), tcp).await;
                return Err(self.trail.fail(Kind::Tls, &finding));
            }
            (false, _) => {
                self.trail.skip(Kind::Tls, "the URL uses HTTP, and reports are encrypted")
            }
        }
        let is_forwarded = self.proxy().is_some() && !is_https(self.url);
        let (kind, finding) = match &answer {
            Some(Ok(greeting)) => {
                if is_forwarded {
                    self.trail.pass(Kind::Proxy, "the proxy passed the request on");
                }
                self.note_greeting(greeting);
                return Ok(());
            }
            Some(Err(failure)) if failure.hindrance == Hindrance::Busy => {
                self.trail.warn(Kind::Answer, &self.finding(failure));
                return Err(Ended);
            }
            Some(Err(failure)) if failure.step == Step::Proxy => {
                (Kind::Proxy, self.finding(failure))
            }
            Some(Err(failure)) => (Kind::Answer, self.finding(failure)),
            None if is_forwarded => {
                (Kind::Proxy, self.beyond_proxy(&format!("no answer in {}", self.trail.waited())))
            }
            None => {
                (Kind::Answer, self.unanswered(&format!("no answer in {}", self.trail.waited())))
            }
        };
        Err(self.trail.fail(kind, &finding))
    }

    fn note_greeting(&mut self, Greeting { round_trip, date }: &Greeting) {
        self.trail.round_trip = Some(*round_trip);
        self.trail.pass(Kind::Answer, "a License Node answered");
        let date = date.as_ref().and_then(|date| DateTimeParser::new().parse_timestamp(date).ok());
        let Some(date_ms) = date.map(|date| date.as_millisecond()) else {
            return self.trail.skip(Kind::Clock, "the answer has no date");
        };
        let now_ms = self.parts.reach.clock.wall_ms();
        let sent_ms = now_ms.saturating_sub(round_trip.as_millis().try_into().unwrap_or(i64::MAX));
        // The date has whole seconds, and servers write it anew only once a second.
        self.trail.ahead_ms = Some(clocks::ahead_ms([sent_ms, now_ms], [date_ms, date_ms + 2_000]));
    }

    async fn large_body(&mut self, probe: &CloudProbe) -> Result<(), Ended> {
        let sent = self.trail.within(LARGE_BODY_DEADLINE, probe.send_large_body(self.url)).await;
        let how = match &sent {
            Some(Ok(())) => {
                self.trail.pass(Kind::LargeBodies, "1 MiB arrived at the License Node");
                return Ok(());
            }
            Some(Err(failure)) if failure.hindrance == Hindrance::Busy => {
                self.trail.warn(Kind::LargeBodies, &self.finding(failure));
                return Err(Ended);
            }
            Some(Err(failure)) if failure.hindrance == Hindrance::Broken => {
                format!("the request failed: {}", failure.seen)
            }
            Some(Err(failure)) => format!("got {}", failure.seen),
            None => format!("got no answer in {}", self.trail.waited()),
        };
        let from = self.trail.from;
        let is_answered = matches!(&sent, Some(Err(it)) if it.hindrance != Hindrance::Broken);
        let repair = match is_answered {
            true => {
                format!("Allow POST requests of 1 MiB to {} in each proxy on the way.", self.url)
            }
            false => large_bodies_repair(self.trail, &self.rule),
        };
        let seen = format!("large bodies are cut: node {from} sent 1 MiB, but {how}");
        Err(self.trail.fail(Kind::LargeBodies, &Finding::new(seen, repair)))
    }

    /// Why there was no TLS. `None`: the handshake did not end.
    async fn not_secured(&self, failure: Option<Unanswered>, tcp: TcpStream) -> Finding {
        let broken = |seen| Finding::new(seen, handshake_repair(self.trail, &self.rule));
        let Some(failure) = failure else {
            return broken(format!("the handshake did not end in {}", self.trail.waited()));
        };
        if failure.hindrance == Hindrance::Broken {
            return broken(format!("the connection broke during the handshake: {}", failure.seen));
        }
        let Hindrance::Tls(error) = &failure.hindrance else { return self.finding(&failure) };
        let (from, host, fault) = (self.trail.from, host_of(&self.server), TlsFault::of(error));
        let shown =
            self.trail.within(STEP_DEADLINE, ShownCertificate::at(tcp, host)).await.flatten();
        let repair = match fault {
            TlsFault::UnknownAuthority => format!(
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
        Finding::new(rejected(fault, shown.as_ref(), host, failure.seen.as_str()), repair)
    }

    fn finding(&self, Unanswered { hindrance, seen, step, .. }: &Unanswered) -> Finding {
        let (from, server) = (self.trail.from, &self.server);
        let proxy =
            self.proxy().map_or("a filter on the way".into(), |it| format!("the proxy {it}"));
        match hindrance {
            Hindrance::Password => self.wants_password(),
            Hindrance::Forbidden => Finding::new(
                format!("{proxy} forbids the host: {seen}"),
                format!("Allow requests from node {from} to {server} in {proxy}."),
            ),
            Hindrance::BeyondProxy => self.beyond_proxy(seen.as_str()),
            Hindrance::Altered => Finding::new(
                seen.as_str(),
                format!("Exempt {} from compression and caching in {proxy}.", self.url),
            ),
            Hindrance::NoAuthorities => Finding::new(
                format!("the machine of node {from} has no certificates of authorities"),
                "Install ca-certificates there, or name a file with them as [cloud] ca_file.",
            ),
            Hindrance::Portal => Finding::new(
                format!("a captive portal or another service answered with {seen}"),
                self.portal_repair(),
            ),
            Hindrance::Busy => Finding::new(
                format!("the License Node is busy: {seen}"),
                "Check again in a minute. A License Node limits the requests from each address.",
            ),
            Hindrance::Broken | Hindrance::Other if *step == Step::Proxy => Finding::new(
                format!("{proxy} did not pass the request on: {seen}"),
                format!(
                    "Check that [cloud] proxy on node {from} names an HTTP proxy, and read the proxy's log."
                ),
            ),
            Hindrance::Broken => self.unanswered(seen.as_str()),
            Hindrance::Tls(_) | Hindrance::Other => Finding::new(
                format!("the server is no License Node: it answered with {seen}"),
                format!("Ask the vendor for the URL, and {CORRECT_URL}."),
            ),
        }
    }

    fn wants_password(&self) -> Finding {
        let from = self.trail.from;
        let proxy =
            self.proxy().map_or("a proxy on the way".into(), |it| format!("the proxy {it}"));
        match self.parts.cloud.proxy_user() {
            Some(user) => Finding::new(
                format!("{proxy} has refused the password of the user {user}"),
                format!(
                    "Correct the password in the file [cloud] proxy_password_file on node {from}. \
                     The node sends the same password again only after a restart."
                ),
            ),
            None => Finding::new(
                format!("{proxy} wants a user and a password"),
                format!(
                    "Set proxy_user and proxy_password_file in [cloud] on node {from}, and restart the node."
                ),
            ),
        }
    }

    fn beyond_proxy(&self, seen: &str) -> Finding {
        let (host, port) = self.server.rsplit_once(':').unwrap_or_default();
        Finding::new(
            format!("the proxy can't reach {}: {seen}", self.server),
            format!(
                "Check that the proxy finds the name {host}, and that the License Node runs. In the \
                 firewall, allow TCP from the proxy to {host}, port {port}."
            ),
        )
    }

    fn unanswered(&self, seen: &str) -> Finding {
        Finding::new(
            format!("the connection opened, but the request failed: {seen}"),
            format!(
                "In the firewall, {}, also for HTTP. If the URL is wrong, {CORRECT_URL}.",
                self.rule
            ),
        )
    }

    fn portal_repair(&self) -> String {
        format!(
            "Exempt node {} from the captive portal or web filter, and {}. If the URL is wrong, \
             {CORRECT_URL}.",
            self.trail.from, self.rule
        )
    }

    fn proxy(&self) -> Option<&str> {
        self.parts.cloud.proxy_address()
    }
}

fn is_https(url: &Url) -> bool {
    url.as_str().starts_with("https:")
}

/// `HOST:PORT` of a URL.
fn server_of(url: &Url) -> String {
    let server = url.as_str().split('/').nth(2).unwrap_or_default();
    // The colons of an IPv6 address are in brackets.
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
            assert_eq!(server_of(&url.parse().unwrap()), server);
            assert_eq!(host_of(server), host);
        }
    }
}
