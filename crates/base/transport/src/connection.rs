//! Byte streams over TCP, with or without TLS.
//!
//! A [`Socket`] is the bare stream, incoming or outgoing. A [`Connection`] is a socket that a
//! listener has accepted, together with the identity of its client. The HTTP server reads and
//! writes it like any stream. During that I/O, the connection periodically checks the client's
//! certificate and its timeouts, and returns an I/O error if it must be closed.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use leasehold_types::client_certificate::CertificateId;
use leasehold_types::names::ClientId;
use rustls::ServerConfig;
use rustls::pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep};
use tokio_rustls::TlsStream;

use crate::certificates::registry::CertificateUse;
use crate::connector::verified::VerifiedStream;
use crate::listener::ConnectionPermit;
use crate::listener::connection_state::ConnectionState;
use crate::listener::server::{ServerTls, TlsServerSettings};
use crate::{CertificateHolder, Identity, Pseudonyms};
use crate::{ListenerKind, Role, certificate_id};

/// A stream of bytes over TCP.
#[derive(Debug)]
pub enum Socket {
    Plain(TcpStream),
    /// Boxed, so that plain streams, of which tests have many, don't also take a kilobyte each.
    Tls(Box<TlsStream<TcpStream>>),
    OutgoingTls(Box<VerifiedStream>),
}

/// A connection that its listener has accepted.
#[derive(Debug)]
pub struct Connection {
    pub(crate) stream: Socket,
    pub(crate) peer: PeerInfo,
    /// `None` for plain text.
    pub(crate) verification: Option<ClientVerification>,
    /// When to check next whether the connection may stay open.
    pub(crate) next_check: Pin<Box<Sleep>>,
    /// Frees the connection's slot at the listener when the connection ends.
    pub(crate) _permit: ConnectionPermit,
}

/// What is needed to verify the client's certificate again after the TLS files were reloaded.
#[derive(Debug)]
pub(crate) struct ClientVerification {
    tls: Arc<ServerTls>,
    /// The settings with which the certificate was last verified.
    verified_with: Arc<TlsServerSettings>,
    certificate_use: Option<CertificateUse>,
}

impl ClientVerification {
    /// Takes the settings of the current files.
    pub(crate) fn new(tls: &Arc<ServerTls>) -> Self {
        Self { tls: Arc::clone(tls), verified_with: tls.current(), certificate_use: None }
    }

    /// Records the chain of an accepted client, and takes from `identity` what a CA with name constraints
    /// may not grant: the admin role, and the name of the dashboard's identity proxy.
    pub(crate) fn accept(&mut self, chain: &[CertificateDer<'_>], identity: &mut Identity) {
        self.certificate_use = self.verified_with.begin_use(chain);
        let is_dashboard = self.tls.kind() == ListenerKind::Dashboard;
        if (is_dashboard || identity.has_any_role(&[Role::Admin]))
            && !self.verified_with.may_be_admin(chain)
        {
            identity.roles.remove(&Role::Admin);
            if is_dashboard {
                identity.name = None;
            }
        }
    }

    pub(crate) fn record_rejected(&self, chain: &[CertificateDer<'_>]) {
        self.verified_with.record_rejected(chain);
    }

    /// Stores a client's certificate chain, so that it can be verified again later.
    pub(crate) fn client_certificate(
        &self,
        chain: &[CertificateDer<'static>],
    ) -> ClientCertificate {
        ClientCertificate { tls: Arc::clone(&self.tls), chain: chain.into() }
    }

    pub(crate) fn config(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.verified_with.config)
    }
}

/// Who is at the other end. Each HTTP and gRPC request has this in its extensions.
#[derive(Clone, Debug)]
pub struct PeerInfo {
    pub address: SocketAddr,
    /// From the client's certificate. `None` for plain text, or if the client presented no
    /// certificate.
    pub identity: Option<Arc<Identity>>,
    /// Only set by the admin listener, if it uses TLS.
    pub certificate: Option<ClientCertificate>,
    /// The signed-in person for whom the dashboard sends this request. No listener sets it.
    pub person: Option<Arc<CertificateHolder>>,
    pub(crate) client: ClientId,
    pub(crate) connection_state: Arc<ConnectionState>,
}

/// A client's certificate, kept so that it can be verified again after its connection has closed.
/// A service needs this if it has given the client a right that lasts longer than the connection.
#[derive(Clone, Debug)]
pub struct ClientCertificate {
    tls: Arc<ServerTls>,
    chain: Arc<[CertificateDer<'static>]>,
}

impl ClientCertificate {
    /// A chain in DER that another node has accepted, to be checked by the rules of `tls`.
    #[must_use]
    pub fn from_chain(tls: &Arc<ServerTls>, chain: &[Vec<u8>]) -> Self {
        let chain = chain.iter().cloned().map(CertificateDer::from).collect();
        Self { tls: Arc::clone(tls), chain }
    }

    /// The certificate and its intermediate certificates, in DER.
    #[must_use]
    pub fn to_chain(&self) -> Vec<Vec<u8>> {
        self.chain.iter().map(|certificate| certificate.to_vec()).collect()
    }

    /// Whether the listener still trusts the certificate's CA. The certificate may have expired.
    #[must_use]
    pub fn has_trusted_issuer(&self) -> bool {
        self.tls.current().trusts_issuer(&self.chain)
    }

    #[must_use]
    pub fn id(&self) -> Option<CertificateId> {
        certificate_id(self.chain.first()?)
    }

    /// Whether an operator has revoked the certificate, or the listener's revocation file lists one of
    /// its chain.
    #[must_use]
    pub fn is_revoked(&self) -> bool {
        self.tls.current().is_revoked(&self.chain)
    }

    /// Whether the listener would still accept the certificate, which may have expired or been
    /// revoked in the meantime.
    #[must_use]
    pub fn is_accepted(&self) -> bool {
        self.tls.current().trusts(&self.chain)
    }

    /// How the audit trail names this certificate.
    #[must_use]
    pub fn holder(&self) -> CertificateHolder {
        self.chain.first().map(|own| CertificateHolder::of_accepted(own)).unwrap_or_default()
    }
}

impl PeerInfo {
    /// Whether the listener can't keep up with this client's requests, or lacks processor time.
    #[must_use]
    pub fn is_overloaded(&self) -> bool {
        self.connection_state.is_overloaded()
    }

    /// The dashboard's user, or the holder of an operator's certificate. `None` without a
    /// certificate, and at all listeners except the admin listener.
    #[must_use]
    pub fn holder(&self) -> Option<CertificateHolder> {
        let person = self.person.as_deref().cloned();
        person.or_else(|| self.certificate.as_ref().map(ClientCertificate::holder))
    }

    /// Returns the key for per-client limits. It is derived from the name in the client's
    /// certificate or, without such a name, from the client's address.
    #[must_use]
    pub fn client(&self) -> ClientId {
        self.client
    }

    /// Replaces the name and the address. The [`ClientId`] stays, because receipts are bound to it
    /// and must be valid at every node.
    pub(crate) fn pseudonymize(&mut self, pseudonyms: &Pseudonyms) {
        self.address = pseudonyms.of_socket(self.address);
        if let Some(identity) = self.identity.as_mut().map(Arc::make_mut) {
            identity.name = identity.name.as_deref().map(|name| pseudonyms.of_name(name));
        }
    }
}

impl Connection {
    #[must_use]
    pub fn peer(&self) -> &PeerInfo {
        &self.peer
    }

    /// Whether the client's certificate is still accepted. It is verified again only if the files
    /// have changed since the last time.
    fn is_trusted(&mut self) -> bool {
        let Some(verification) = &mut self.verification else { return true };
        if verification.certificate_use.as_ref().is_some_and(CertificateUse::is_revoked) {
            return false;
        }
        let current = verification.tls.current();
        if Arc::ptr_eq(&current, &verification.verified_with) {
            return true;
        }
        let is_trusted = current.trusts(self.stream.peer_certificates());
        verification.verified_with = current;
        is_trusted
    }

    /// Passes on the `result` of a read or a write. If that operation has to wait, this first
    /// checks whether the connection may stay open.
    fn check_if_pending<T>(
        &mut self,
        cx: &mut Context<'_>,
        result: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if result.is_pending() {
            self.check_if_due(cx)?;
        }
        result
    }

    /// If a check is due, checks whether the connection may stay open. An error closes the
    /// connection.
    fn check_if_due(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        // `poll` also makes sure that the task wakes up when the next check is due.
        while self.next_check.deadline() <= Instant::now()
            || self.next_check.as_mut().poll(cx).is_ready()
        {
            if !self.is_trusted() {
                let reason =
                    "the client's certificate was revoked, or its authority is no longer trusted";
                return Err(io::Error::new(io::ErrorKind::PermissionDenied, reason));
            }
            let checked = self.peer.connection_state.check_timeouts(Instant::now());
            let next_check_at =
                checked.map_err(|reason| io::Error::new(io::ErrorKind::TimedOut, reason))?;
            self.next_check.as_mut().reset(next_check_at);
        }
        Ok(())
    }
}

impl Socket {
    /// The certificate of the other end, in DER. `None` for plain text.
    pub(crate) fn peer_certificate(&self) -> Option<&[u8]> {
        self.peer_certificates().first().map(AsRef::as_ref)
    }

    /// The certificate of the other end, then its intermediate certificates.
    pub(crate) fn peer_certificates(&self) -> &[CertificateDer<'static>] {
        match self {
            Self::Plain(_) => &[],
            Self::OutgoingTls(stream) => stream.peer_certificates(),
            Self::Tls(stream) => stream.get_ref().1.peer_certificates().unwrap_or_default(),
        }
    }
}

/// Evaluates `$call` with `$stream` bound to the pinned stream of any variant of [`Socket`].
macro_rules! on_inner {
    ($self:ident, $stream:ident => $call:expr) => {
        match $self.get_mut() {
            Socket::Plain($stream) => {
                let $stream = Pin::new($stream);
                $call
            }
            Socket::Tls($stream) => {
                let $stream = Pin::new($stream.as_mut());
                $call
            }
            Socket::OutgoingTls($stream) => {
                let $stream = Pin::new($stream.if_still_trusted()?);
                $call
            }
        }
    };
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        on_inner!(self, stream => stream.poll_read(cx, buffer))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        on_inner!(self, stream => stream.poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        on_inner!(self, stream => stream.poll_write_vectored(cx, slices))
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Socket::Plain(stream) => stream.is_write_vectored(),
            Socket::Tls(stream) => stream.is_write_vectored(),
            Socket::OutgoingTls(stream) => stream.is_write_vectored(),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        on_inner!(self, stream => stream.poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        on_inner!(self, stream => stream.poll_shutdown(cx))
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        // `check_if_pending` checks only when a read has to wait. A client that sends without a
        // pause must be checked, too.
        let now = Instant::now();
        if this.next_check.deadline() <= now {
            this.check_if_due(cx)?;
        }
        let read = Pin::new(&mut this.stream).poll_read(cx, buffer);
        if read.is_ready() {
            this.peer.connection_state.record_read(now);
        }
        this.check_if_pending(cx, read)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = Pin::new(&mut this.stream).poll_write(cx, bytes);
        this.check_if_pending(cx, written)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = Pin::new(&mut this.stream).poll_write_vectored(cx, slices);
        this.check_if_pending(cx, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let flushed = Pin::new(&mut this.stream).poll_flush(cx);
        this.check_if_pending(cx, flushed)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::time::Duration;

    use tokio::io::AsyncReadExt;

    use super::*;
    use crate::{Listener, ListenerKind, ListenerLimits, Transport};

    /// gRPC clients may connect long before their first request, and send only pings until then.
    #[tokio::test(start_paused = true)]
    async fn whatever_a_client_sends_shows_that_it_is_alive() {
        const SECOND: Duration = Duration::from_secs(1);
        let kind = ListenerKind::Http;
        let loopback = "127.0.0.1:0".parse().unwrap();
        let listener =
            Listener::bind(kind, loopback, Transport::PlainText, ListenerLimits::for_kind(kind));
        let listener = listener.unwrap();
        let mut client = std::net::TcpStream::connect(listener.address()).unwrap();
        let mut connection = listener.incoming().next().await.unwrap();
        client.write_all(b"x").unwrap();
        tokio::time::advance(20 * SECOND).await;
        connection.read_u8().await.unwrap();
        // The timeout of 30 s for the first request counts from that read.
        let state = &connection.peer.connection_state;
        assert!(state.check_timeouts(Instant::now() + 29 * SECOND).is_ok());
        assert!(state.check_timeouts(Instant::now() + 31 * SECOND).is_err());
    }
}
