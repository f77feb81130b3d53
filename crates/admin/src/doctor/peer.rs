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
use leasehold_transport::{
    CertificateRejection, ConnectorError, LastCertificateRejection, PeerConnectError, TlsFault,
    UnverifiedCertificate,
};
use tokio::net::TcpStream;
use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use super::path_recorder::{PathAborted, PathRecorder, PathTarget, STEP_TIMEOUT, StepFinding};
use super::steps::{
    self, FirstHop, OpenedTcpConnection, describe_rejected_certificate, handshake_repair, host_of,
    large_bodies_repair,
};
use super::{DoctorInner, clocks};

/// How many small requests are sent. The quickest one counts, because the first one also waits for
/// the start of HTTP/2.
const ECHO_COUNT: usize = 3;

/// A path to a node whose connection is open.
struct PeerCheck<'a> {
    doctor: &'a DoctorInner,
    recorder: &'a mut PathRecorder,
    node: NodeId,
    hop: FirstHop,
    firewall_rule: String,
}

pub(super) async fn check_path(
    parts: &DoctorInner,
    node: NodeId,
    address: String,
    filler_bytes: u32,
    ends: Instant,
) -> PathRecorder {
    let mut trail =
        PathRecorder::new(parts.context.node, PathTarget::Node(node), address.clone(), ends);
    let correction = format!("correct it with `leasehold node set-address {node} HOST:PORT`");
    let hop = FirstHop { name: trail.to.to_string(), address, address_advice: correction };
    if let Ok(OpenedTcpConnection { tcp, remote, firewall_rule: rule }) =
        steps::resolve_and_connect(&mut trail, &hop, parts.connector.resolver()).await
    {
        trail.skip(Kind::Proxy, "nodes connect to each other without a proxy");
        let mut check =
            PeerCheck { doctor: parts, recorder: &mut trail, node, hop, firewall_rule: rule };
        // The trail has the step that has failed.
        let _ = check.run_steps(tcp, remote, filler_bytes).await;
    }
    trail
}

impl PeerCheck<'_> {
    async fn run_steps(
        &mut self,
        tcp: TcpStream,
        remote: SocketAddr,
        filler_bytes: u32,
    ) -> Result<(), PathAborted> {
        let (channel, refusal) = self.check_tls(tcp, remote).await?;
        self.check_answer(&channel, &refusal).await?;
        self.check_large_bodies(&channel, filler_bytes).await
    }

    async fn check_tls(
        &mut self,
        tcp: TcpStream,
        remote: SocketAddr,
    ) -> Result<(Channel, LastCertificateRejection), PathAborted> {
        let Ok(endpoint) = Endpoint::from_shared(format!("http://{}", self.hop.address)) else {
            let finding = self.wrong_address_finding("the address is not of the form HOST:PORT");
            return Err(self.recorder.fail(Kind::Tls, &finding));
        };
        let expected = self.doctor.context.consensus.expected_peer(Some(self.node));
        let secured = self.doctor.connector.clone().handshake_with_peer(
            tcp,
            endpoint.uri().clone(),
            expected,
        );
        let finding = match self.recorder.with_timeout(STEP_TIMEOUT, secured).await {
            Some(Ok((socket, refusal))) => {
                if self.doctor.connector.is_encrypted() {
                    let seen = format!("the certificate is that of node {}", self.node);
                    self.recorder.pass(Kind::Tls, &seen);
                } else {
                    self.recorder.skip(Kind::Tls, "the nodes use plain text");
                }
                // The channel gets only this connection, so that it can't hide a break.
                let mut socket = Some(socket);
                let once = tower::service_fn(move |_| {
                    ready(socket.take().ok_or_else(|| io::Error::other("the connection broke")))
                });
                return Ok((endpoint.connect_with_connector_lazy(once), refusal));
            }
            Some(Err(error)) => self.diagnose_tls_failure(error, remote).await,
            None => StepFinding::new(
                format!("the handshake did not end in {}", self.recorder.elapsed_text()),
                handshake_repair(self.recorder, &self.firewall_rule),
            ),
        };
        Err(self.recorder.fail(Kind::Tls, &finding))
    }

    async fn diagnose_tls_failure(
        &self,
        error: PeerConnectError,
        remote: SocketAddr,
    ) -> StepFinding {
        let from = self.recorder.from;
        match error {
            PeerConnectError::Connect(ConnectorError::Handshake { source, host, .. }) => {
                if let Some(refusal) = CertificateRejection::from_error(&source) {
                    return self.rejected_certificate_finding(refusal);
                }
                let Some(fault) = TlsFault::from_handshake_error(&source) else {
                    let seen = format!("the connection broke during the handshake: {source}");
                    return StepFinding::new(
                        seen,
                        handshake_repair(self.recorder, &self.firewall_rule),
                    );
                };
                let shown = async {
                    UnverifiedCertificate::fetch(TcpStream::connect(remote).await.ok()?, &host)
                        .await
                };
                let shown = self.recorder.with_timeout(STEP_TIMEOUT, shown).await.flatten();
                let seen = describe_rejected_certificate(
                    fault,
                    shown.as_ref(),
                    &host,
                    &source.to_string(),
                );
                StepFinding::new(seen, self.certificate_repair(fault))
            }
            PeerConnectError::Connect(ConnectorError::Expired { until, .. }) => StepFinding::new(
                format!(
                    "the certificate of node {from} itself has expired: it was valid until {until}"
                ),
                format!(
                    "Check the date on node {from}. If it is right, renew the certificate in [peers.tls] there."
                ),
            ),
            PeerConnectError::Connect(error @ ConnectorError::PlainTextBeyondLoopback { .. }) => {
                StepFinding::new(
                    error.to_string(),
                    "Add [peers.tls] to the configuration of all nodes.",
                )
            }
            PeerConnectError::Connect(
                ConnectorError::BadAddress { .. }
                | ConnectorError::Unreachable { .. }
                | ConnectorError::Lookup(_)
                | ConnectorError::TimedOut { .. },
            )
            | PeerConnectError::WrongPeer(_) => self.wrong_address_finding(&error.to_string()),
        }
    }

    fn certificate_repair(&self, fault: TlsFault) -> String {
        let (from, to, rule) = (self.recorder.from, self.node, &self.firewall_rule);
        match fault {
            TlsFault::UnknownCa => format!(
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
                self.hop.address_advice
            ),
            TlsFault::Revoked => format!("Give node {to} a new certificate in [peers.tls]."),
            TlsFault::NotTls | TlsFault::Other => format!(
                "Check that this is the port of [peers] on node {to}, and that it has [peers.tls]. \
                 If the address is wrong, {}.",
                self.hop.address_advice
            ),
        }
    }

    fn rejected_certificate_finding(&self, refusal: CertificateRejection) -> StepFinding {
        let (from, to) = (self.recorder.from, self.node);
        let repair = match refusal {
            CertificateRejection::UnknownCa => format!(
                "Add the authority of node {from} to the file `ca` in [peers.tls] on node {to}."
            ),
            CertificateRejection::Expired => format!(
                "Check the date on node {to}. If it is right, renew the certificate in [peers.tls] \
                 on node {from}."
            ),
            CertificateRejection::WrongRole => format!(
                "Check that this is the port of [peers] on node {to}. If the address is wrong, {}.",
                self.hop.address_advice
            ),
            CertificateRejection::Revoked
            | CertificateRejection::Missing
            | CertificateRejection::Other => {
                format!("Give node {from} a new certificate in [peers.tls].")
            }
        };
        StepFinding::new(
            format!("node {to} rejects the certificate of node {from}: {refusal}"),
            repair,
        )
    }

    fn wrong_address_finding(&self, seen: &str) -> StepFinding {
        let FirstHop { name, address, address_advice: correction } = &self.hop;
        let repair = format!(
            "Check that {name} listens at {address}. If the address is wrong, {correction}."
        );
        StepFinding::new(seen, repair)
    }

    /// The step "answer". It also reads the other node's clock.
    async fn check_answer(
        &mut self,
        channel: &Channel,
        refusal: &LastCertificateRejection,
    ) -> Result<(), PathAborted> {
        let (from, to) = (self.recorder.from, self.node);
        let finding = match self
            .recorder
            .with_timeout(STEP_TIMEOUT, self.quickest_echo(channel))
            .await
        {
            Some((round_trip, Ok(ahead_ms))) => {
                self.recorder.round_trip = Some(round_trip);
                self.recorder.clock_skew_ms = Some(ahead_ms);
                self.recorder.pass(Kind::Answer, &format!("node {to} answered"));
                return Ok(());
            }
            Some((round_trip, Err(status))) if status.code() == Code::Unimplemented => {
                self.recorder.round_trip = Some(round_trip);
                let finding = StepFinding::new(
                    format!("node {to} answered, but runs a release without diagnostics"),
                    format!("Upgrade node {to} to check its clock and large bodies, too."),
                );
                self.recorder.warn(Kind::Answer, &finding);
                return Err(PathAborted);
            }
            Some((_, Err(status))) => {
                match (refusal.reason_for(&status), connection_error(&status)) {
                    // With TLS 1.3, this rejection arrives after the handshake.
                    (Some(refusal), _) => {
                        let finding = self.rejected_certificate_finding(refusal);
                        return Err(self.recorder.fail(Kind::Tls, &finding));
                    }
                    (None, Some(cause)) => {
                        self.wrong_address_finding(&format!("the connection broke: {cause}"))
                    }
                    (None, None) => StepFinding::new(
                        format!("node {to} rejects requests of node {from}: {}", status.message()),
                        format!("Do what node {to} says. Its log has more about the rejection."),
                    ),
                }
            }
            None => StepFinding::new(
                format!("node {to} did not answer in {}", self.recorder.elapsed_text()),
                format!(
                    "Check that node {to} is not stalled or overloaded: see its log and its processors."
                ),
            ),
        };
        Err(self.recorder.fail(Kind::Answer, &finding))
    }

    /// Returns the shortest round trip, and how far the other node's clock was ahead in it.
    async fn quickest_echo(&self, channel: &Channel) -> (Duration, Result<i64, Status>) {
        let mut quickest = (Duration::MAX, Ok(0));
        for _ in 0..ECHO_COUNT {
            let (sent, sent_ms) = (Instant::now(), self.doctor.context.clock.wall_ms());
            let answer = self.echo(channel, 0, 0).await;
            let round_trip = sent.elapsed();
            let own = [sent_ms, self.doctor.context.clock.wall_ms()];
            match answer {
                Ok(answer) if round_trip < quickest.0 => {
                    quickest = (round_trip, Ok(clocks::min_skew_ms(own, [answer.unix_ms; 2])));
                }
                Ok(_) => {}
                Err(status) => return (round_trip, Err(status)),
            }
        }
        quickest
    }

    /// Sends a large request, and then asks for a large answer, so that a failure names its direction.
    async fn check_large_bodies(
        &mut self,
        channel: &Channel,
        bytes: u32,
    ) -> Result<(), PathAborted> {
        let (from, to, size) = (self.recorder.from, self.node, bytes >> 10);
        for (sent, wanted, [sender, receiver]) in [(bytes, 0, [from, to]), (0, bytes, [to, from])] {
            let how = match self
                .recorder
                .with_timeout(STEP_TIMEOUT, self.echo(channel, sent, wanted))
                .await
            {
                Some(Ok(_)) => continue,
                Some(Err(status)) => {
                    let cause =
                        connection_error(&status).unwrap_or_else(|| status.message().to_owned());
                    format!("the request failed: {cause}")
                }
                None => format!("they did not arrive in {}", self.recorder.elapsed_text()),
            };
            let seen = format!(
                "large bodies are cut: node {sender} sent {size} KiB to node {receiver}, but {how}"
            );
            let finding =
                StepFinding::new(seen, large_bodies_repair(self.recorder, &self.firewall_rule));
            return Err(self.recorder.fail(Kind::LargeBodies, &finding));
        }
        self.recorder.pass(Kind::LargeBodies, &format!("{size} KiB arrived in both directions"));
        Ok(())
    }

    async fn echo(
        &self,
        channel: &Channel,
        sent_bytes: u32,
        wanted_bytes: u32,
    ) -> Result<EchoResponse, Status> {
        let header = self.doctor.context.consensus.header_for(self.node);
        let request =
            EchoRequest { header, filler: vec![0; sent_bytes as usize].into(), wanted_bytes };
        Ok(DoctorClient::new(channel.clone()).echo(request).await?.into_inner())
    }
}

/// Why the connection of a request broke. `None`: the status is the other node's answer.
fn connection_error(status: &Status) -> Option<String> {
    std::iter::successors(status.source(), |cause| (*cause).source())
        .last()
        .map(ToString::to_string)
}
