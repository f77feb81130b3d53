//! Checks the path to another node, with the certificates and the headers of all requests between
//! nodes.

use std::error::Error as _;
use std::future::ready;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use leasehold_core::id::NodeId;
use leasehold_proto::internal::v1::doctor_client::DoctorClient;
use leasehold_proto::internal::v1::{EchoRequest, EchoResponse};
use leasehold_proto::v1::DiagnosticStepKind as Kind;
use tokio::net::TcpStream;
use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use super::steps::{self, Hop, Opened, handshake_repair, host_of, large_bodies_repair, rejected};
use super::trail::{Ended, Finding, STEP_DEADLINE, Target, Trail};
use super::{Parts, clocks};
use crate::tls::{
    CertificateRefusal, ConnectorError, LastRefusal, PeerConnectError, ShownCertificate, TlsFault,
};

/// How many small requests are sent. The quickest one counts, because the first one also waits for
/// the start of HTTP/2.
const ECHOES: usize = 3;

/// A path to a node whose connection is open.
struct PeerCheck<'a> {
    parts: &'a Parts,
    trail: &'a mut Trail,
    node: NodeId,
    hop: Hop,
    rule: String,
}

pub(super) async fn check(
    parts: &Parts,
    node: NodeId,
    address: String,
    filler_bytes: u32,
    ends: Instant,
) -> Trail {
    let mut trail = Trail::new(parts.reach.node, Target::Node(node), address.clone(), ends);
    let correction = format!("correct it with `leasehold node set-address {node} HOST:PORT`");
    let hop = Hop { name: trail.to.to_string(), address, correction };
    if let Ok(Opened { tcp, remote, rule }) =
        steps::open(&mut trail, &hop, parts.connector.resolver()).await
    {
        trail.skip(Kind::Proxy, "nodes connect to each other without a proxy");
        let mut check = PeerCheck { parts, trail: &mut trail, node, hop, rule };
        // The trail has the step that has failed.
        let _ = check.follow(tcp, remote, filler_bytes).await;
    }
    trail
}

impl PeerCheck<'_> {
    async fn follow(
        &mut self,
        tcp: TcpStream,
        remote: SocketAddr,
        filler_bytes: u32,
    ) -> Result<(), Ended> {
        let (channel, refusal) = self.secure(tcp, remote).await?;
        self.answer(&channel, &refusal).await?;
        self.large_bodies(&channel, filler_bytes).await
    }

    async fn secure(
        &mut self,
        tcp: TcpStream,
        remote: SocketAddr,
    ) -> Result<(Channel, LastRefusal), Ended> {
        let Ok(endpoint) = Endpoint::from_shared(format!("http://{}", self.hop.address)) else {
            let finding = self.wrong_address("the address is not of the form HOST:PORT");
            return Err(self.trail.fail(Kind::Tls, &finding));
        };
        let expected = self.parts.reach.consensus.expected(Some(self.node));
        let secured =
            self.parts.connector.clone().secure_to_peer(tcp, endpoint.uri().clone(), expected);
        let finding = match self.trail.within(STEP_DEADLINE, secured).await {
            Some(Ok((socket, refusal))) => {
                if self.parts.connector.is_encrypted() {
                    let seen = format!("the certificate is that of node {}", self.node);
                    self.trail.pass(Kind::Tls, &seen);
                } else {
                    self.trail.skip(Kind::Tls, "the nodes use plain text");
                }
                // The channel gets only this connection, so that it can't hide a break.
                let mut socket = Some(socket);
                let once = tower::service_fn(move |_| {
                    ready(socket.take().ok_or_else(|| io::Error::other("the connection broke")))
                });
                return Ok((endpoint.connect_with_connector_lazy(once), refusal));
            }
            Some(Err(error)) => self.not_secured(error, remote).await,
            None => Finding::new(
                format!("the handshake did not end in {}", self.trail.waited()),
                handshake_repair(self.trail, &self.rule),
            ),
        };
        Err(self.trail.fail(Kind::Tls, &finding))
    }

    async fn not_secured(&self, error: PeerConnectError, remote: SocketAddr) -> Finding {
        let from = self.trail.from;
        match error {
            PeerConnectError::Connect(ConnectorError::Handshake { source, host, .. }) => {
                if let Some(refusal) = CertificateRefusal::of(&source) {
                    return self.own_certificate_refused(refusal);
                }
                let Some(fault) = TlsFault::of_handshake(&source) else {
                    let seen = format!("the connection broke during the handshake: {source}");
                    return Finding::new(seen, handshake_repair(self.trail, &self.rule));
                };
                let shown = async {
                    ShownCertificate::at(TcpStream::connect(remote).await.ok()?, &host).await
                };
                let shown = self.trail.within(STEP_DEADLINE, shown).await.flatten();
                let seen = rejected(fault, shown.as_ref(), &host, &source.to_string());
                Finding::new(seen, self.certificate_repair(fault))
            }
            PeerConnectError::Connect(ConnectorError::Expired { until, .. }) => Finding::new(
                format!(
                    "the certificate of node {from} itself has expired: it was valid until {until}"
                ),
                format!(
                    "Check the date on node {from}. If it is right, renew the certificate in [peers.tls] there."
                ),
            ),
            PeerConnectError::Connect(error @ ConnectorError::PlainTextBeyondLoopback { .. }) => {
                Finding::new(
                    error.to_string(),
                    "Add [peers.tls] to the configuration of all nodes.",
                )
            }
            PeerConnectError::Connect(
                ConnectorError::BadAddress { .. }
                | ConnectorError::Unreachable { .. }
                | ConnectorError::Lookup(_)
                | ConnectorError::Late { .. },
            )
            | PeerConnectError::Another(_) => self.wrong_address(&error.to_string()),
        }
    }

    fn certificate_repair(&self, fault: TlsFault) -> String {
        let (from, to, rule) = (self.trail.from, self.node, &self.rule);
        match fault {
            TlsFault::UnknownAuthority => format!(
                "If a firewall intercepts TLS, {rule}, without TLS inspection. If this is the \
                 authority of node {to}, add it to the file `ca` in [peers.tls] on node {from}."
            ),
            TlsFault::Expired | TlsFault::NotValidYet => format!(
                "Check the date on node {from}. If it is right, renew the certificate in \
                 [peers.tls] on node {to}."
            ),
            TlsFault::WrongHost => format!(
                "Give node {to} a certificate for {} in [peers.tls]. If the address is wrong, {}.",
                host_of(&self.hop.address),
                self.hop.correction
            ),
            TlsFault::Revoked => format!("Give node {to} a new certificate in [peers.tls]."),
            TlsFault::NotTls | TlsFault::Other => format!(
                "Check that this is the port of [peers] on node {to}, and that it has [peers.tls]. \
                 If the address is wrong, {}.",
                self.hop.correction
            ),
        }
    }

    fn own_certificate_refused(&self, refusal: CertificateRefusal) -> Finding {
        let (from, to) = (self.trail.from, self.node);
        let repair = match refusal {
            CertificateRefusal::Authority => format!(
                "Add the authority of node {from} to the file `ca` in [peers.tls] on node {to}."
            ),
            CertificateRefusal::Expired => format!(
                "Check the date on node {to}. If it is right, renew the certificate in [peers.tls] \
                 on node {from}."
            ),
            CertificateRefusal::Role => format!(
                "Check that this is the port of [peers] on node {to}. If the address is wrong, {}.",
                self.hop.correction
            ),
            CertificateRefusal::Revoked
            | CertificateRefusal::Missing
            | CertificateRefusal::Other => {
                format!("Give node {from} a new certificate in [peers.tls].")
            }
        };
        Finding::new(format!("node {to} rejects the certificate of node {from}: {refusal}"), repair)
    }

    fn wrong_address(&self, seen: &str) -> Finding {
        let Hop { name, address, correction } = &self.hop;
        let repair = format!(
            "Check that {name} listens at {address}. If the address is wrong, {correction}."
        );
        Finding::new(seen, repair)
    }

    /// The step "answer". It also reads the other node's clock.
    async fn answer(&mut self, channel: &Channel, refusal: &LastRefusal) -> Result<(), Ended> {
        let (from, to) = (self.trail.from, self.node);
        let finding = match self.trail.within(STEP_DEADLINE, self.quickest_echo(channel)).await {
            Some((round_trip, Ok(ahead_ms))) => {
                self.trail.round_trip = Some(round_trip);
                self.trail.ahead_ms = Some(ahead_ms);
                self.trail.pass(Kind::Answer, &format!("node {to} answered"));
                return Ok(());
            }
            Some((round_trip, Err(status))) if status.code() == Code::Unimplemented => {
                self.trail.round_trip = Some(round_trip);
                let finding = Finding::new(
                    format!("node {to} answered, but runs a release without diagnostics"),
                    format!("Upgrade node {to} to check its clock and large bodies, too."),
                );
                self.trail.warn(Kind::Answer, &finding);
                return Err(Ended);
            }
            Some((_, Err(status))) => match (refusal.of(&status), cause(&status)) {
                // With TLS 1.3, this rejection arrives after the handshake.
                (Some(refusal), _) => {
                    let finding = self.own_certificate_refused(refusal);
                    return Err(self.trail.fail(Kind::Tls, &finding));
                }
                (None, Some(cause)) => {
                    self.wrong_address(&format!("the connection broke: {cause}"))
                }
                (None, None) => Finding::new(
                    format!("node {to} rejects requests of node {from}: {}", status.message()),
                    format!("Do what node {to} says. Its log has more about the rejection."),
                ),
            },
            None => Finding::new(
                format!("node {to} did not answer in {}", self.trail.waited()),
                format!(
                    "Check that node {to} is not stalled or overloaded: see its log and its processors."
                ),
            ),
        };
        Err(self.trail.fail(Kind::Answer, &finding))
    }

    /// Returns the shortest round trip, and how far the other node's clock was ahead in it.
    async fn quickest_echo(&self, channel: &Channel) -> (Duration, Result<i64, Status>) {
        let mut quickest = (Duration::MAX, Ok(0));
        for _ in 0..ECHOES {
            let (sent, sent_ms) = (Instant::now(), self.parts.reach.clock.wall_ms());
            let answer = self.echo(channel, 0, 0).await;
            let round_trip = sent.elapsed();
            let own = [sent_ms, self.parts.reach.clock.wall_ms()];
            match answer {
                Ok(answer) if round_trip < quickest.0 => {
                    quickest = (round_trip, Ok(clocks::ahead_ms(own, [answer.unix_ms; 2])));
                }
                Ok(_) => {}
                Err(status) => return (round_trip, Err(status)),
            }
        }
        quickest
    }

    /// Sends a large request, and then asks for a large answer, so that a failure names its direction.
    async fn large_bodies(&mut self, channel: &Channel, bytes: u32) -> Result<(), Ended> {
        let (from, to, size) = (self.trail.from, self.node, bytes >> 10);
        for (sent, wanted, [sender, receiver]) in [(bytes, 0, [from, to]), (0, bytes, [to, from])] {
            let how = match self.trail.within(STEP_DEADLINE, self.echo(channel, sent, wanted)).await
            {
                Some(Ok(_)) => continue,
                Some(Err(status)) => {
                    let cause = cause(&status).unwrap_or_else(|| status.message().to_owned());
                    format!("the request failed: {cause}")
                }
                None => format!("they did not arrive in {}", self.trail.waited()),
            };
            let seen = format!(
                "large bodies are cut: node {sender} sent {size} KiB to node {receiver}, but {how}"
            );
            let finding = Finding::new(seen, large_bodies_repair(self.trail, &self.rule));
            return Err(self.trail.fail(Kind::LargeBodies, &finding));
        }
        self.trail.pass(Kind::LargeBodies, &format!("{size} KiB arrived in both directions"));
        Ok(())
    }

    async fn echo(
        &self,
        channel: &Channel,
        sent_bytes: u32,
        wanted_bytes: u32,
    ) -> Result<EchoResponse, Status> {
        let header = self.parts.reach.consensus.header(self.node);
        let request =
            EchoRequest { header, filler: vec![0; sent_bytes as usize].into(), wanted_bytes };
        Ok(DoctorClient::new(channel.clone()).echo(request).await?.into_inner())
    }
}

/// Why the connection of a request broke. `None`: the status is the other node's answer.
fn cause(status: &Status) -> Option<String> {
    std::iter::successors(status.source(), |cause| (*cause).source())
        .last()
        .map(ToString::to_string)
}
