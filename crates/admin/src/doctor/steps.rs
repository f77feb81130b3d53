//! What the paths to nodes and to the vendor have in common: the steps "name" and "connection", and the
//! findings about certificates.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use leasehold_host::{LookupError, Resolver};
use leasehold_proto::v1::DiagnosticStepKind as Kind;
use leasehold_transport::{TlsFault, UnverifiedCertificate};
use tokio::net::TcpStream;

use super::path_recorder::{PathAborted, PathRecorder, PathTarget, STEP_TIMEOUT, StepFinding};

/// How many addresses of a name share the time of the step "connection". Each gets a second or more.
const MAX_TIMEOUT_SHARES: u32 = 3;

/// What a node opens its connection to: the target of the path, or a proxy.
pub(super) struct FirstHop {
    /// Such as `node 2` or `the proxy`.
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

/// The steps "name" and "connection".
pub(super) async fn resolve_and_connect(
    trail: &mut PathRecorder,
    hop: &FirstHop,
    resolver: &Resolver,
) -> Result<OpenedTcpConnection, PathAborted> {
    let addresses = resolve(trail, hop, resolver).await?;
    let shares = u32::try_from(addresses.len()).unwrap_or(u32::MAX).clamp(1, MAX_TIMEOUT_SHARES);
    let mut first: Option<(bool, StepFinding)> = None;
    for remote in addresses {
        let rule = firewall_rule_for(trail, remote);
        let error =
            match trail.with_timeout(STEP_TIMEOUT / shares, TcpStream::connect(remote)).await {
                Some(Ok(tcp)) => {
                    match first {
                        // An address that drops packets delays new connections between nodes.
                        Some((true, finding)) if trail.to != PathTarget::Vendor => {
                            trail.warn(Kind::Connection, &finding);
                        }
                        Some(_) | None => {
                            trail.pass(Kind::Connection, &format!("connected to {remote}"))
                        }
                    }
                    return Ok(OpenedTcpConnection { tcp, remote, firewall_rule: rule });
                }
                Some(Err(error)) => error,
                None => ErrorKind::TimedOut.into(),
            };
        // An address that drops packets says more than one without a route, such as one of IPv6.
        let is_silent = error.kind() == ErrorKind::TimedOut;
        if first.as_ref().is_none_or(|(was_silent, _)| is_silent && !was_silent) {
            first = Some((is_silent, connect_failure_finding(trail, hop, remote, &error, &rule)));
        }
    }
    let finding = first.map_or_else(|| name_not_found_finding(trail, hop), |(_, finding)| finding);
    Err(trail.fail(Kind::Connection, &finding))
}

/// The host in `HOST:PORT`, without the brackets of an IPv6 address.
pub(super) fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']'])
}

async fn resolve(
    trail: &mut PathRecorder,
    hop: &FirstHop,
    resolver: &Resolver,
) -> Result<Vec<SocketAddr>, PathAborted> {
    let (from, host) = (trail.from, host_of(&hop.address));
    if let Ok(address) = hop.address.parse() {
        trail.pass(Kind::Name, &format!("{host} is an IP address"));
        return Ok(vec![address]);
    }
    let finding = match trail.with_timeout(STEP_TIMEOUT, resolver.look_up(&hop.address)).await {
        Some(Ok(addresses)) => {
            trail.pass(Kind::Name, &format!("{host} is {}", format_addresses(&addresses)));
            return Ok(addresses);
        }
        Some(Err(LookupError::NotFound { .. })) => name_not_found_finding(trail, hop),
        Some(Err(_)) | None => StepFinding::new(
            format!(
                "the resolver is slow or down: no name server answered the question for {host} in {}",
                trail.elapsed_text()
            ),
            format!(
                "Check the name servers in /etc/resolv.conf on node {from}: each one that is down \
                 delays a lookup by seconds. In the firewall, allow UDP and TCP from node {from} to \
                 its name servers, port 53."
            ),
        ),
    };
    // Nodes keep each other's addresses, so the path may still work. Requests to the vendor don't.
    let known = resolver.cached_addresses(&hop.address);
    if known.is_empty() || trail.to == PathTarget::Vendor {
        return Err(trail.fail(Kind::Name, &finding));
    }
    let seen = format!("{}. The node keeps using {}", finding.seen, format_addresses(&known));
    trail.warn(Kind::Name, &StepFinding { seen, ..finding });
    Ok(known)
}

fn format_addresses(addresses: &[SocketAddr]) -> String {
    addresses.iter().map(|address| address.ip().to_string()).collect::<Vec<_>>().join(", ")
}

fn name_not_found_finding(
    trail: &PathRecorder,
    FirstHop { address, address_advice: correction, .. }: &FirstHop,
) -> StepFinding {
    let (from, host) = (trail.from, host_of(address));
    StepFinding::new(
        format!("the name {host} was not found"),
        format!(
            "Add {host} to the DNS, or to /etc/hosts on node {from}. If the name is wrong, {correction}."
        ),
    )
}

fn connect_failure_finding(
    trail: &PathRecorder,
    FirstHop { name, address_advice: correction, .. }: &FirstHop,
    remote: SocketAddr,
    error: &io::Error,
    rule: &str,
) -> StepFinding {
    if error.kind() == ErrorKind::ConnectionRefused {
        return StepFinding::new(
            format!("the port is closed: {remote} refused the connection"),
            format!(
                "Check that {name} runs and listens at {remote}. If a firewall rejects the \
                 connection, {rule}. If the address is wrong, {correction}."
            ),
        );
    }
    if error.kind() == ErrorKind::TimedOut {
        return StepFinding::new(
            format!("packets are dropped: {remote} did not answer in {}", trail.elapsed_text()),
            format!(
                "In the firewall, {rule}. If that is allowed, check that the machine of {name} is up."
            ),
        );
    }
    StepFinding::new(
        format!("no connection to {remote}: {error}"),
        format!(
            "Check that the machine of {name} is up, and that node {} has a route to it. In the \
             firewall, {rule}.",
            trail.from
        ),
    )
}

/// The firewall rule that lets this node connect to `remote`.
fn firewall_rule_for(trail: &PathRecorder, remote: SocketAddr) -> String {
    let own = source_address(remote).map(|own| format!(" ({own})")).unwrap_or_default();
    format!("allow TCP from node {}{own} to {}, port {}", trail.from, remote.ip(), remote.port())
}

/// The address from which this machine sends to `remote`. Connecting a UDP socket only chooses the
/// route, and sends nothing.
fn source_address(remote: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr =
        if remote.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(remote).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// What a node has seen of a certificate that it rejects. `error` is the text of the TLS library.
pub(super) fn describe_rejected_certificate(
    fault: TlsFault,
    shown: Option<&UnverifiedCertificate>,
    host: &str,
    error: &str,
) -> String {
    let detail = |of: fn(&UnverifiedCertificate) -> String| shown.map(of).unwrap_or_default();
    match fault {
        TlsFault::UnknownCa => {
            let issuer = detail(|it| format!(": “{}”", it.issuer));
            format!("the certificate comes from an authority that is not trusted{issuer}")
        }
        TlsFault::Expired | TlsFault::NotValidYet if shown.is_some_and(|it| it.is_current) => {
            "an authority in the certificate's chain has expired, or is not valid yet".to_owned()
        }
        TlsFault::Expired => {
            let until = detail(|it| format!(": it was valid until {}", it.valid_until));
            format!("the certificate has expired{until}")
        }
        TlsFault::NotValidYet => {
            let from = detail(|it| format!(": it is valid from {}", it.valid_from));
            format!("the certificate is not valid yet{from}")
        }
        TlsFault::WrongHost => {
            let subject = detail(|it| format!(": it belongs to “{}”", it.subject));
            format!("the certificate is not valid for {host}{subject}")
        }
        TlsFault::Revoked => "the certificate was revoked".to_owned(),
        TlsFault::NotTls => "the other side answered without TLS".to_owned(),
        TlsFault::Other => format!("the handshake failed: {error}"),
    }
}

/// The repair for a connection that opens, and then stalls or breaks during the TLS handshake.
pub(super) fn handshake_repair(trail: &PathRecorder, rule: &str) -> String {
    format!(
        "Check that {} is not stalled, and that all devices on the way have the same MTU. In the \
         firewall, {rule}, without TLS inspection.",
        trail.to
    )
}

/// The repair for a path that carries small messages, and no large ones.
pub(super) fn large_bodies_repair(trail: &PathRecorder, rule: &str) -> String {
    format!(
        "Give all devices between node {} and {} the same MTU, or let ICMP “packet too big” and \
         “fragmentation needed” pass. In firewalls and proxies, {rule}, without a limit of size.",
        trail.from, trail.to
    )
}
