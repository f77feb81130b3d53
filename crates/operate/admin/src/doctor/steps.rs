//! The first two steps of the network diagnostics: the DNS lookup ("name") and the TCP connect
//! ("connection"). They are the same for every *path*, which is the connection from this node to
//! another node or to the vendor. The shared texts about certificates and firewalls are here, too.
//!
//! Each step reports to a [`PathRecorder`]. A failure is a [`StepFinding`]: what was observed, and
//! how the operator can repair it.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use leasehold_host::{LookupError, Resolver};
use leasehold_transport::{TlsFault, UnverifiedCertificate};
use leasehold_wire::v1::{DiagnosticFault as Fault, DiagnosticStepKind as Kind};
use tokio::net::TcpStream;

use super::path_recorder::{PathAborted, PathRecorder, PathTarget, STEP_TIMEOUT, StepFinding};

/// The timeout of the "connection" step is divided among a name's addresses, but into at most this
/// many shares, so that each attempt gets a second or more.
const MAX_TIMEOUT_SHARES: u32 = 3;

/// The server that this node connects to directly: the target of the path, or a proxy.
pub(super) struct FirstHop {
    /// Such as `node east-2` or `the proxy`.
    pub(super) name: String,
    /// `HOST:PORT`.
    pub(super) address: String,
    /// How to correct the address, as a part of a sentence.
    pub(super) address_advice: String,
}

/// An open connection.
pub(super) struct OpenedTcpConnection {
    pub(super) tcp: TcpStream,
    pub(super) remote: SocketAddr,
    /// The firewall rule that the connection needs.
    pub(super) firewall_rule: String,
}

/// A failed attempt to connect to one of a name's addresses.
struct ConnectFailure {
    /// The attempt timed out, which suggests that packets are dropped.
    is_timeout: bool,
    finding: StepFinding,
}

/// Runs the steps "name" and "connection". Tries the addresses in order until one connects.
pub(super) async fn resolve_and_connect(
    recorder: &mut PathRecorder,
    hop: &FirstHop,
    resolver: &Resolver,
) -> Result<OpenedTcpConnection, PathAborted> {
    let addresses = resolve(recorder, hop, resolver).await?;
    let shares = u32::try_from(addresses.len()).unwrap_or(u32::MAX).clamp(1, MAX_TIMEOUT_SHARES);
    let mut reported_failure: Option<ConnectFailure> = None;
    for remote in addresses {
        let firewall_rule = firewall_rule_for(recorder, remote);
        let attempt =
            recorder.with_timeout(STEP_TIMEOUT / shares, TcpStream::connect(remote)).await;
        let error = match attempt {
            Some(Ok(tcp)) => {
                match reported_failure {
                    // This address works, but an earlier one drops packets. That delays new
                    // connections between nodes, so the step gets a warning.
                    Some(ConnectFailure { is_timeout: true, finding })
                        if recorder.to != PathTarget::Vendor =>
                    {
                        recorder.warn(Kind::Connection, &finding);
                    }
                    Some(_) | None => {
                        recorder.pass(Kind::Connection, &format!("connected to {remote}"));
                    }
                }
                return Ok(OpenedTcpConnection { tcp, remote, firewall_rule });
            }
            Some(Err(error)) => error,
            None => ErrorKind::TimedOut.into(),
        };
        // Report the first timeout, or else the first failure. A timeout is more informative,
        // because another error may only mean that the machine has no route to an IPv6 address.
        let is_timeout = error.kind() == ErrorKind::TimedOut;
        if reported_failure.as_ref().is_none_or(|earlier| is_timeout && !earlier.is_timeout) {
            let finding = connect_failure_finding(recorder, hop, remote, &error, &firewall_rule);
            reported_failure = Some(ConnectFailure { is_timeout, finding });
        }
    }
    let finding = reported_failure
        .map_or_else(|| name_not_found_finding(recorder, hop), |failure| failure.finding);
    Err(recorder.fail(Kind::Connection, &finding))
}

/// The host in `HOST:PORT`, without the brackets of an IPv6 address.
pub(super) fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']'])
}

/// The "name" step: resolves the first hop to its addresses.
async fn resolve(
    recorder: &mut PathRecorder,
    hop: &FirstHop,
    resolver: &Resolver,
) -> Result<Vec<SocketAddr>, PathAborted> {
    let from = recorder.from.clone();
    let host = host_of(&hop.address);
    if let Ok(address) = hop.address.parse() {
        recorder.pass(Kind::Name, &format!("{host} is an IP address"));
        return Ok(vec![address]);
    }
    let finding = match recorder.with_timeout(STEP_TIMEOUT, resolver.look_up(&hop.address)).await {
        Some(Ok(addresses)) => {
            recorder.pass(Kind::Name, &format!("{host} is {}", format_addresses(&addresses)));
            return Ok(addresses);
        }
        Some(Err(LookupError::NotFound { .. })) => name_not_found_finding(recorder, hop),
        Some(Err(_)) | None => StepFinding::new(
            Fault::ResolverSilent,
            format!(
                "the resolver is slow or down: no name server answered the question for {host} in {}",
                recorder.elapsed_text()
            ),
            format!(
                "Check the name servers in /etc/resolv.conf on node {from}: each one that is down \
                 delays a lookup by seconds. In the firewall, allow UDP and TCP from node {from} to \
                 its name servers, port 53."
            ),
        ),
    };
    // Nodes cache each other's addresses, so the path may work although DNS fails. Requests to the
    // vendor don't use the cache.
    let cached = resolver.cached_addresses(&hop.address);
    if cached.is_empty() || recorder.to == PathTarget::Vendor {
        return Err(recorder.fail(Kind::Name, &finding));
    }
    let seen = format!("{}. The node keeps using {}", finding.seen, format_addresses(&cached));
    recorder.warn(Kind::Name, &StepFinding { seen, ..finding });
    Ok(cached)
}

fn format_addresses(addresses: &[SocketAddr]) -> String {
    addresses.iter().map(|address| address.ip().to_string()).collect::<Vec<_>>().join(", ")
}

fn name_not_found_finding(
    recorder: &PathRecorder,
    FirstHop { address, address_advice, .. }: &FirstHop,
) -> StepFinding {
    let from = &recorder.from;
    let host = host_of(address);
    StepFinding::new(
        Fault::NameNotFound,
        format!("the name {host} was not found"),
        format!(
            "Add {host} to the DNS, or to /etc/hosts on node {from}. If the name is wrong, {address_advice}."
        ),
    )
}

fn connect_failure_finding(
    recorder: &PathRecorder,
    FirstHop { name, address_advice, .. }: &FirstHop,
    remote: SocketAddr,
    error: &io::Error,
    firewall_rule: &str,
) -> StepFinding {
    if error.kind() == ErrorKind::ConnectionRefused {
        return StepFinding::new(
            Fault::PortClosed,
            format!("the port is closed: {remote} refused the connection"),
            format!(
                "Check that {name} runs and listens at {remote}. If a firewall rejects the \
                 connection, {firewall_rule}. If the address is wrong, {address_advice}."
            ),
        );
    }
    if error.kind() == ErrorKind::TimedOut {
        return StepFinding::new(
            Fault::PacketsDropped,
            format!("packets are dropped: {remote} did not answer in {}", recorder.elapsed_text()),
            format!(
                "In the firewall, {firewall_rule}. If that is allowed, check that the machine of {name} is up."
            ),
        );
    }
    StepFinding::new(
        Fault::NoConnection,
        format!("no connection to {remote}: {error}"),
        format!(
            "Check that the machine of {name} is up, and that node {} has a route to it. In the \
             firewall, {firewall_rule}.",
            recorder.from
        ),
    )
}

/// The firewall rule that lets this node connect to `remote`.
fn firewall_rule_for(recorder: &PathRecorder, remote: SocketAddr) -> String {
    let source = source_address(remote).map(|source| format!(" ({source})")).unwrap_or_default();
    format!(
        "allow TCP from node {}{source} to {}, port {}",
        recorder.from,
        remote.ip(),
        remote.port()
    )
}

/// The address from which this machine sends to `remote`. Connecting a UDP socket only chooses the
/// route, and sends nothing.
fn source_address(remote: SocketAddr) -> Option<IpAddr> {
    let any_address: IpAddr =
        if remote.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any_address, 0)).ok()?;
    socket.connect(remote).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Describes why this node rejects a server's certificate. `certificate` adds details if it could
/// be fetched. `error` is the text of the TLS library.
pub(super) fn describe_rejected_certificate(
    fault: TlsFault,
    certificate: Option<&UnverifiedCertificate>,
    host: &str,
    error: &str,
) -> String {
    let detail = |describe: fn(&UnverifiedCertificate) -> String| {
        certificate.map(describe).unwrap_or_default()
    };
    match fault {
        TlsFault::UnknownCa => {
            let issuer = detail(|certificate| format!(": “{}”", certificate.issuer));
            format!("the certificate comes from an authority that is not trusted{issuer}")
        }
        // The leaf certificate is within its validity, so the fault is further up the chain.
        TlsFault::Expired | TlsFault::NotValidYet
            if certificate.is_some_and(|certificate| certificate.is_current) =>
        {
            "an authority in the certificate's chain has expired, or is not valid yet".to_owned()
        }
        TlsFault::Expired => {
            let until =
                detail(|certificate| format!(": it was valid until {}", certificate.valid_until));
            format!("the certificate has expired{until}")
        }
        TlsFault::NotValidYet => {
            let from =
                detail(|certificate| format!(": it is valid from {}", certificate.valid_from));
            format!("the certificate is not valid yet{from}")
        }
        TlsFault::WrongHost => {
            let subject =
                detail(|certificate| format!(": it belongs to “{}”", certificate.subject));
            format!("the certificate is not valid for {host}{subject}")
        }
        TlsFault::Revoked => "the certificate was revoked".to_owned(),
        TlsFault::NotTls => "the other side answered without TLS".to_owned(),
        TlsFault::Other => format!("the handshake failed: {error}"),
    }
}

pub(super) fn certificate_fault(fault: TlsFault) -> Fault {
    match fault {
        TlsFault::UnknownCa => Fault::CertificateUntrusted,
        TlsFault::Expired | TlsFault::NotValidYet => Fault::CertificateExpired,
        TlsFault::WrongHost => Fault::CertificateWrongHost,
        TlsFault::Revoked => Fault::CertificateRevoked,
        TlsFault::NotTls | TlsFault::Other => Fault::HandshakeFailed,
    }
}

/// The repair for a connection that opens, and then stalls or breaks during the TLS handshake.
pub(super) fn handshake_repair(recorder: &PathRecorder, firewall_rule: &str) -> String {
    format!(
        "Check that {} is not stalled, and that all devices on the way have the same MTU. In the \
         firewall, {firewall_rule}, without TLS inspection.",
        recorder.to
    )
}

/// The repair for a path that carries small messages, and no large ones.
pub(super) fn large_bodies_repair(recorder: &PathRecorder, firewall_rule: &str) -> String {
    format!(
        "Give all devices between node {} and {} the same MTU, or let ICMP “packet too big” and \
         “fragmentation needed” pass. In firewalls and proxies, {firewall_rule}, without a limit of size.",
        recorder.from, recorder.to
    )
}
