//! Network diagnostics for the path from this node to another node.
//!
//! [`check_path`] opens a new connection and tests it in steps: DNS name, TCP connection, TLS
//! handshake, a small echo request, and large bodies in both directions. It uses the same
//! certificates and headers as all requests between nodes. The first step that fails ends the
//! check, with a [`StepFinding`]: what was observed, and how the operator can repair it.

use std::error::Error as _;
use std::future::ready;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use leasehold_ledger::id::NodeId;
use leasehold_transport::{
    CertificateRejection, ConnectorError, LastCertificateRejection, PeerConnectError, TlsFault,
    UnverifiedCertificate,
};
use leasehold_wire::internal::v1::doctor_client::DoctorClient;
use leasehold_wire::internal::v1::{EchoRequest, EchoResponse};
use leasehold_wire::v1::{DiagnosticFault as Fault, DiagnosticStepKind as Kind};
use tokio::net::TcpStream;
use tokio::time::Instant;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use super::path_recorder::{
    NamedNode, PathAborted, PathRecorder, PathTarget, STEP_TIMEOUT, StepFinding,
};
use super::steps::{
    self, FirstHop, OpenedTcpConnection, describe_rejected_certificate, handshake_repair, host_of,
    large_bodies_repair,
};
use super::{DoctorInner, clocks};

/// How many small echo requests are sent. The shortest round trip is reported, because the first
/// request also waits for the HTTP/2 handshake.
const ECHO_COUNT: usize = 3;

/// The state of a check once its TCP connection is open.
struct PeerCheck<'a> {
    doctor: &'a DoctorInner,
    recorder: &'a mut PathRecorder,
    node: NamedNode,
    hop: FirstHop,
    /// The firewall rule that this connection needs, for the repair texts.
    firewall_rule: String,
}

/// Checks the path to `node`. `filler_bytes` is the size of the large bodies.
pub(super) async fn check_path(
    doctor: &DoctorInner,
    node: NodeId,
    address: String,
    filler_bytes: u32,
    deadline: Instant,
) -> PathRecorder {
    let address_advice = format!("correct it with `leasehold node set-address {node} HOST:PORT`");
    let [from, node] = [doctor.context.node, node].map(|id| NamedNode::new(&doctor.context, id));
    let mut recorder =
        PathRecorder::new(from, PathTarget::Node(node.clone()), address.clone(), deadline);
    let hop = FirstHop { name: recorder.to.to_string(), address, address_advice };
    if let Ok(OpenedTcpConnection { tcp, remote, firewall_rule }) =
        steps::resolve_and_connect(&mut recorder, &hop, doctor.connector.resolver()).await
    {
        recorder.skip(Kind::Proxy, "nodes connect to each other without a proxy");
        let mut check = PeerCheck { doctor, recorder: &mut recorder, node, hop, firewall_rule };
        // The error can be ignored, because the recorder already has the failed step.
        let _ = check.run_steps(tcp, remote, filler_bytes).await;
    }
    recorder
}

impl PeerCheck<'_> {
    async fn run_steps(
        &mut self,
        tcp: TcpStream,
        remote: SocketAddr,
        filler_bytes: u32,
    ) -> Result<(), PathAborted> {
        let (channel, rejection) = self.check_tls(tcp, remote).await?;
        self.check_answer(&channel, &rejection).await?;
        self.check_large_bodies(&channel, filler_bytes).await
    }

    /// The "TLS" step. Returns a gRPC channel over this connection, and a handle that tells later
    /// whether the other node has rejected this node's certificate.
    async fn check_tls(
        &mut self,
        tcp: TcpStream,
        remote: SocketAddr,
    ) -> Result<(Channel, LastCertificateRejection), PathAborted> {
        let Ok(endpoint) = Endpoint::from_shared(format!("http://{}", self.hop.address)) else {
            let finding = self.wrong_address_finding(
                Fault::Configuration,
                "the address is not of the form HOST:PORT",
            );
            return Err(self.recorder.fail(Kind::Tls, &finding));
        };
        let expected = self.doctor.context.consensus.expected_peer(Some(self.node.id));
        let handshake = self.doctor.connector.clone().handshake_with_peer(
            tcp,
            endpoint.uri().clone(),
            expected,
        );
        let finding = match self.recorder.with_timeout(STEP_TIMEOUT, handshake).await {
            Some(Ok((socket, rejection))) => {
                if self.doctor.connector.is_encrypted() {
                    let seen = format!("the certificate is that of node {}", self.node);
                    self.recorder.pass(Kind::Tls, &seen);
                } else {
                    self.recorder.skip(Kind::Tls, "the nodes use plain text");
                }
                // The channel gets only this one connection, so it can't hide a break by
                // reconnecting.
                let mut socket = Some(socket);
                let single_use_connector = tower::service_fn(move |_| {
                    ready(socket.take().ok_or_else(|| io::Error::other("the connection broke")))
                });
                return Ok((endpoint.connect_with_connector_lazy(single_use_connector), rejection));
            }
            Some(Err(error)) => self.diagnose_tls_failure(error, remote).await,
            None => StepFinding::new(
                Fault::TimedOut,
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
        let from = &self.recorder.from;
        match error {
            PeerConnectError::Connect(ConnectorError::Handshake { source, host, .. }) => {
                // There are three cases, checked in this order: the other node rejected this node's
                // certificate, the connection broke, or this node rejected the other node's TLS.
                if let Some(rejection) = CertificateRejection::from_error(&source) {
                    return self.rejected_certificate_finding(rejection);
                }
                let Some(fault) = TlsFault::from_handshake_error(&source) else {
                    let seen = format!("the connection broke during the handshake: {source}");
                    return StepFinding::new(
                        Fault::ConnectionBroke,
                        seen,
                        handshake_repair(self.recorder, &self.firewall_rule),
                    );
                };
                // Connect again without verification, to show the operator the certificate.
                let fetch = async {
                    UnverifiedCertificate::fetch(TcpStream::connect(remote).await.ok()?, &host)
                        .await
                };
                let certificate = self.recorder.with_timeout(STEP_TIMEOUT, fetch).await.flatten();
                let seen = describe_rejected_certificate(
                    fault,
                    certificate.as_ref(),
                    &host,
                    &source.to_string(),
                );
                StepFinding::new(
                    steps::certificate_fault(fault),
                    seen,
                    self.certificate_repair(fault),
                )
            }
            PeerConnectError::Connect(ConnectorError::Rejected(rejection)) => {
                self.rejected_certificate_finding(rejection)
            }
            PeerConnectError::Connect(ConnectorError::Expired { until, .. }) => StepFinding::new(
                Fault::OwnCertificateExpired,
                format!(
                    "the certificate of node {from} itself has expired: it was valid until {until}"
                ),
                format!(
                    "Check the date on node {from}. If it is right, renew the certificate in [peers.tls] there."
                ),
            ),
            PeerConnectError::Connect(error @ ConnectorError::PlainTextBeyondLoopback { .. }) => {
                StepFinding::new(
                    Fault::Configuration,
                    error.to_string(),
                    "Add [peers.tls] to the configuration of all nodes.",
                )
            }
            PeerConnectError::Connect(
                ConnectorError::BadAddress { .. }
                | ConnectorError::Unreachable { .. }
                | ConnectorError::Lookup(_)
                | ConnectorError::Proof { .. }
                | ConnectorError::TimedOut { .. },
            )
            | PeerConnectError::WrongPeer(_) => {
                self.wrong_address_finding(Fault::WrongServer, &error.to_string())
            }
        }
    }

    /// The repair if this node rejects the other node's certificate.
    fn certificate_repair(&self, fault: TlsFault) -> String {
        let from = &self.recorder.from;
        let to = &self.node;
        let firewall_rule = &self.firewall_rule;
        match fault {
            TlsFault::UnknownCa => format!(
                "If a firewall intercepts TLS, {firewall_rule}, without TLS inspection. If this is the \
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

    /// The finding if the other node rejects this node's certificate.
    fn rejected_certificate_finding(&self, rejection: CertificateRejection) -> StepFinding {
        let from = &self.recorder.from;
        let to = &self.node;
        let (fault, repair) = match rejection {
            CertificateRejection::UnknownCa => (
                Fault::OwnCertificateUntrusted,
                format!(
                    "Add the authority of node {from} to the file `ca` in [peers.tls] on node {to}."
                ),
            ),
            CertificateRejection::Expired => (
                Fault::OwnCertificateExpired,
                format!(
                    "Check the date on node {to}. If it is right, renew the certificate in \
                     [peers.tls] on node {from}."
                ),
            ),
            CertificateRejection::WrongRole => (
                Fault::WrongServer,
                format!(
                    "Check that this is the port of [peers] on node {to}. If the address is wrong, {}.",
                    self.hop.address_advice
                ),
            ),
            CertificateRejection::Revoked
            | CertificateRejection::Missing
            | CertificateRejection::Other => (
                Fault::OwnCertificateRejected,
                format!("Give node {from} a new certificate in [peers.tls]."),
            ),
        };
        StepFinding::new(
            fault,
            format!("node {to} rejects the certificate of node {from}: {rejection}"),
            repair,
        )
    }

    fn wrong_address_finding(&self, fault: Fault, seen: &str) -> StepFinding {
        let FirstHop { name, address, address_advice } = &self.hop;
        let repair = format!(
            "Check that {name} listens at {address}. If the address is wrong, {address_advice}."
        );
        StepFinding::new(fault, seen, repair)
    }

    /// The "answer" step: small echo requests. They also measure the other node's clock skew.
    async fn check_answer(
        &mut self,
        channel: &Channel,
        rejection: &LastCertificateRejection,
    ) -> Result<(), PathAborted> {
        let from = self.recorder.from.clone();
        let to = self.node.clone();
        let echo = self.recorder.with_timeout(STEP_TIMEOUT, self.fastest_echo(channel)).await;
        let finding = match echo {
            Some((round_trip, Ok(ahead_ms))) => {
                self.recorder.round_trip = Some(round_trip);
                self.recorder.clock_skew_ms = Some(ahead_ms);
                self.recorder.pass(Kind::Answer, &format!("node {to} answered"));
                return Ok(());
            }
            Some((_, Err(status))) => {
                match (rejection.reason_for(&status), connection_error(&status)) {
                    // With TLS 1.3, a client learns only after the handshake that its certificate
                    // was rejected. So the "TLS" step, which has passed, is changed to failed.
                    (Some(rejection), _) => {
                        let finding = self.rejected_certificate_finding(rejection);
                        return Err(self.recorder.fail(Kind::Tls, &finding));
                    }
                    (None, Some(cause)) => self.wrong_address_finding(
                        Fault::ConnectionBroke,
                        &format!("the connection broke: {cause}"),
                    ),
                    (None, None) => StepFinding::new(
                        Fault::RequestRejected,
                        format!("node {to} rejects requests of node {from}: {}", status.message()),
                        format!("Do what node {to} says. Its log has more about the rejection."),
                    ),
                }
            }
            None => StepFinding::new(
                Fault::TimedOut,
                format!("node {to} did not answer in {}", self.recorder.elapsed_text()),
                format!(
                    "Check that node {to} is not stalled or overloaded: see its log and its processors."
                ),
            ),
        };
        Err(self.recorder.fail(Kind::Answer, &finding))
    }

    /// Returns the shortest round trip and the clock skew measured in it, or the first error.
    async fn fastest_echo(&self, channel: &Channel) -> (Duration, Result<i64, Status>) {
        let mut fastest = (Duration::MAX, Ok(0));
        for _ in 0..ECHO_COUNT {
            let sent_at = Instant::now();
            let sent_ms = self.doctor.context.clock.wall_ms();
            // No padding in either direction.
            let response = self.echo(channel, 0, 0).await;
            let round_trip = sent_at.elapsed();
            let local_interval = [sent_ms, self.doctor.context.clock.wall_ms()];
            match response {
                Ok(response) if round_trip < fastest.0 => {
                    fastest = (
                        round_trip,
                        Ok(clocks::min_skew_ms(local_interval, [response.unix_ms; 2])),
                    );
                }
                Ok(_) => {}
                Err(status) => return (round_trip, Err(status)),
            }
        }
        fastest
    }

    /// The "large bodies" step. Sends a large request, and then asks for a large response, so that
    /// a failure names its direction.
    async fn check_large_bodies(
        &mut self,
        channel: &Channel,
        bytes: u32,
    ) -> Result<(), PathAborted> {
        let from = self.recorder.from.clone();
        let to = self.node.clone();
        let size_kib = bytes >> 10;
        let upload = (bytes, 0, [&from, &to]);
        let download = (0, bytes, [&to, &from]);
        for (request_bytes, response_bytes, [sender, receiver]) in [upload, download] {
            let echo = self.echo(channel, request_bytes, response_bytes);
            let failure = match self.recorder.with_timeout(STEP_TIMEOUT, echo).await {
                Some(Ok(_)) => continue,
                Some(Err(status)) => {
                    let cause =
                        connection_error(&status).unwrap_or_else(|| status.message().to_owned());
                    format!("the request failed: {cause}")
                }
                None => format!("they did not arrive in {}", self.recorder.elapsed_text()),
            };
            let seen = format!(
                "large bodies are cut: node {sender} sent {size_kib} KiB to node {receiver}, but {failure}"
            );
            let finding = StepFinding::new(
                Fault::BodyCut,
                seen,
                large_bodies_repair(self.recorder, &self.firewall_rule),
            );
            return Err(self.recorder.fail(Kind::LargeBodies, &finding));
        }
        self.recorder
            .pass(Kind::LargeBodies, &format!("{size_kib} KiB arrived in both directions"));
        Ok(())
    }

    /// Sends one echo request. The two sizes are the padding of the request and of the response.
    async fn echo(
        &self,
        channel: &Channel,
        request_bytes: u32,
        response_bytes: u32,
    ) -> Result<EchoResponse, Status> {
        let header = self.doctor.context.consensus.header_for(self.node.id);
        let filler = vec![0; request_bytes as usize].into();
        let request = EchoRequest { header, filler, wanted_bytes: response_bytes };
        Ok(DoctorClient::new(channel.clone()).echo(request).await?.into_inner())
    }
}

/// The root cause of a transport error. `None`: the other node itself sent this status.
fn connection_error(status: &Status) -> Option<String> {
    std::iter::successors(status.source(), |cause| (*cause).source())
        .last()
        .map(ToString::to_string)
}
