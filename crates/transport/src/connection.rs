//! A connection, incoming or outgoing, encrypted or not, and who is at its other end.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use leasehold_types::names::ClientId;
use rustls::ServerConfig;
use rustls::pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep};
use tokio_rustls::TlsStream;

use crate::Identity;
use crate::listener::ConnectionPermit;
use crate::listener::connection_state::ConnectionState;
use crate::listener::server::{ServerTls, TlsServerSettings};

/// A stream of bytes over TCP.
#[derive(Debug)]
pub enum Socket {
    Plain(TcpStream),
    /// Boxed, because a TLS session takes a kilobyte, and tests have many plain streams.
    Tls(Box<TlsStream<TcpStream>>),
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
    /// Frees the connection's place at the listener when the connection ends.
    pub(crate) _admission: ConnectionPermit,
}

/// What is needed to verify the client's certificate again after the files have changed.
#[derive(Debug)]
pub(crate) struct ClientVerification {
    tls: Arc<ServerTls>,
    /// The settings with which the certificate was last verified.
    verified_with: Arc<TlsServerSettings>,
}

impl ClientVerification {
    /// Takes the settings of the current files.
    pub(crate) fn new(tls: &Arc<ServerTls>) -> Self {
        Self { tls: Arc::clone(tls), verified_with: tls.current() }
    }

    pub(crate) fn may_be_admin(&self, shown: &[CertificateDer<'_>]) -> bool {
        self.verified_with.may_be_admin(shown)
    }

    /// Keeps the certificates that a client has shown.
    pub(crate) fn client_certificate(
        &self,
        shown: &[CertificateDer<'static>],
    ) -> ClientCertificate {
        ClientCertificate { tls: Arc::clone(&self.tls), chain: shown.into() }
    }

    pub(crate) fn config(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.verified_with.config)
    }
}

/// Who is at the other end. Each HTTP and gRPC request has this in its extensions.
#[derive(Clone, Debug)]
pub struct PeerInfo {
    pub address: SocketAddr,
    /// From the client's certificate. `None` for plain text, or if the client showed no
    /// certificate.
    pub identity: Option<Arc<Identity>>,
    /// Only at the operators' port, if it uses TLS.
    pub certificate: Option<ClientCertificate>,
    pub(crate) client: ClientId,
    pub(crate) connection_state: Arc<ConnectionState>,
}

/// A client's certificate, for rights that outlast its connection.
#[derive(Clone, Debug)]
pub struct ClientCertificate {
    tls: Arc<ServerTls>,
    chain: Arc<[CertificateDer<'static>]>,
}

impl ClientCertificate {
    /// Whether the listener would still accept the certificate. It may have expired or been revoked.
    #[must_use]
    pub fn is_accepted(&self) -> bool {
        self.tls.current().trusts(&self.chain)
    }
}

impl PeerInfo {
    /// Returns the client whose limits apply to this connection. The client is the name in the
    /// certificate, or else the address.
    #[must_use]
    pub fn client(&self) -> ClientId {
        self.client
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
        let Some(trust) = &mut self.verification else { return true };
        let current = trust.tls.current();
        if Arc::ptr_eq(&current, &trust.verified_with) {
            return true;
        }
        let is_trusted = current.trusts(self.stream.peer_certificates());
        trust.verified_with = current;
        is_trusted
    }

    /// Returns `done`, the result of a read or a write. If that operation has to wait, this first
    /// checks whether the connection may stay open.
    fn check_if_pending<T>(
        &mut self,
        cx: &mut Context<'_>,
        done: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if done.is_pending() {
            self.check_if_due(cx)?;
        }
        done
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
            let next = self.peer.connection_state.check_timeouts(Instant::now());
            let next = next.map_err(|reason| io::Error::new(io::ErrorKind::TimedOut, reason))?;
            self.next_check.as_mut().reset(next);
        }
        Ok(())
    }
}

impl Socket {
    /// The certificate of the other end, in DER. `None` for plain text.
    pub(crate) fn peer_certificate(&self) -> Option<&[u8]> {
        self.peer_certificates().first().map(AsRef::as_ref)
    }

    /// The certificate of the other end, then those between it and its authority.
    pub(crate) fn peer_certificates(&self) -> &[CertificateDer<'static>] {
        match self {
            Self::Plain(_) => &[],
            Self::Tls(stream) => stream.get_ref().1.peer_certificates().unwrap_or_default(),
        }
    }
}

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
        let (kind, loopback) = (ListenerKind::Http, "127.0.0.1:0".parse().unwrap());
        let listener =
            Listener::bind(kind, loopback, Transport::PlainText, ListenerLimits::for_kind(kind));
        let listener = listener.unwrap();
        let mut client = std::net::TcpStream::connect(listener.address()).unwrap();
        let mut connection = listener.incoming().next().await.unwrap();
        client.write_all(b"x").unwrap();
        tokio::time::advance(20 * SECOND).await;
        connection.read_u8().await.unwrap();
        assert!(
            connection.peer.connection_state.check_timeouts(Instant::now() + 29 * SECOND).is_ok()
        );
        assert!(
            connection.peer.connection_state.check_timeouts(Instant::now() + 31 * SECOND).is_err()
        );
    }
}
