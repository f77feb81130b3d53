//! Makes connections to nodes, for engines, admin tools and other nodes.

pub(crate) mod diagnosis;
pub(crate) mod peer;
pub(crate) mod watched;

use std::error::Error;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use rustls::client::WebPkiServerVerifier;
use rustls::pki_types::{InvalidDnsNameError, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::{CertificateError, ClientConfig};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::Status;
use tonic::codegen::http::Uri;
use tower::Service;

use crate::certificates::credentials::{Credentials, Current};
use crate::certificates::files::{Files, TlsError};
use crate::certificates::material::{Material, Own};
use crate::certificates::revoked::Revoked;
use crate::connection::Socket;
use crate::provider;

/// Makes connections, for [`tonic::transport::Endpoint::connect_with_connector`]. Cheap to clone.
///
/// The endpoint's address begins with `http://` even with TLS, because the connector encrypts, and
/// not tonic.
#[derive(Clone, Debug)]
pub enum Connector {
    /// Not encrypted. Connects only to loopback addresses.
    PlainText,
    /// Each connection uses the files' current contents.
    Tls(ClientTls),
}

/// The certificate that a client shows, and the authorities that it trusts.
#[derive(Clone, Debug)]
pub struct ClientTls {
    current: Arc<Current<ClientSettings>>,
    /// The name expected in the other side's certificate. By default, the host of the address.
    name: Option<ServerName<'static>>,
}

/// The settings for outgoing connections, made from one version of the files.
#[derive(Debug)]
struct ClientSettings {
    config: Arc<ClientConfig>,
    revoked: Arc<Revoked>,
}

#[derive(Debug, thiserror::Error)]
pub enum ConnectorError {
    #[error("`{uri}` names no host and port: expected http://HOST:PORT")]
    BadAddress { uri: Uri },
    #[error("{host} is not this machine, and plain text is for loopback only: use certificates")]
    PlainTextBeyondLoopback { host: String },
    #[error("no connection to {host}:{port}: does the node run, and is this its port?")]
    Unreachable { host: String, port: u16, source: io::Error },
    #[error(
        "no connection to {} within {limit:?}: is that machine up, and does nothing on the way drop \
         what it is sent?",
        .uri.authority().map_or("", |address| address.as_str())
    )]
    Late { uri: Uri, limit: Duration },
    #[error(
        "no TLS with {host}:{port}: check that this is a TLS port, that both certificates come \
         from the same authority, and that the role fits"
    )]
    Handshake { host: String, port: u16, source: io::Error },
    #[error(
        "{} expired on {until}, and no node accepts it any more: renew it; the file is read again for \
         each connection",
        certificate.display()
    )]
    Expired { certificate: PathBuf, until: String },
}

impl ConnectorError {
    /// Whether the server's certificate is for other hosts than the one in the address.
    #[must_use]
    pub fn is_wrong_host(&self) -> bool {
        let Self::Handshake { source, .. } = self else { return false };
        let cause = source.get_ref().and_then(|cause| cause.downcast_ref());
        matches!(
            cause,
            Some(rustls::Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. }
            ))
        )
    }
}

impl Connector {
    /// Uses certificates from files. `label` names the purpose in logs and metrics.
    ///
    /// # Errors
    /// If the files can't be used now.
    pub fn tls(label: &'static str, files: impl Into<Files>) -> Result<Self, TlsError> {
        Self::with(label, &Credentials::open(files)?)
    }

    /// Like [`Connector::tls`], with credentials that listeners or other connectors also use.
    ///
    /// # Errors
    /// If the files can't be used now.
    pub fn with(label: &'static str, credentials: &Arc<Credentials>) -> Result<Self, TlsError> {
        Self::showing(true, label, credentials)
    }

    /// Like [`Connector::with`], for a client that shows no certificate.
    ///
    /// # Errors
    /// If the files can't be used now.
    pub fn without_certificate(
        label: &'static str,
        credentials: &Arc<Credentials>,
    ) -> Result<Self, TlsError> {
        Self::showing(false, label, credentials)
    }

    fn showing(
        own: bool,
        label: &'static str,
        credentials: &Arc<Credentials>,
    ) -> Result<Self, TlsError> {
        let current = credentials.make(label, move |material| {
            let own = material.own.as_ref().filter(|_| own);
            let config = Arc::new(client_config(material, own)?);
            Ok(ClientSettings { config, revoked: Arc::clone(&material.revoked) })
        });
        Ok(Self::Tls(ClientTls { current: Arc::new(current?), name: None }))
    }

    /// Expects this name in the other side's certificate, whatever the host in the address is.
    ///
    /// # Errors
    /// If the name is not a valid host name.
    pub fn expecting(self, name: &str) -> Result<Self, InvalidDnsNameError> {
        let name = Some(ServerName::try_from(name.to_owned())?);
        Ok(match self {
            Self::PlainText => self,
            Self::Tls(tls) => Self::Tls(ClientTls { name, ..tls }),
        })
    }

    async fn connect(self, uri: Uri) -> Result<TokioIo<Socket>, ConnectorError> {
        let (host, port) = host_and_port(&uri)?;
        let unreachable = |source| ConnectorError::Unreachable { host: host.clone(), port, source };
        let tcp = TcpStream::connect((host.as_str(), port)).await.map_err(unreachable)?;
        self.secure(tcp, uri).await.map(TokioIo::new)
    }

    /// Does the TLS handshake on an open connection to `uri`, if this connector uses TLS.
    async fn secure(self, tcp: TcpStream, uri: Uri) -> Result<Socket, ConnectorError> {
        let (host, port) = host_and_port(&uri)?;
        let _ = tcp.set_nodelay(true);
        let stream = match self {
            Connector::PlainText => {
                if !tcp.peer_addr().is_ok_and(|address: SocketAddr| address.ip().is_loopback()) {
                    return Err(ConnectorError::PlainTextBeyondLoopback { host });
                }
                Socket::Plain(tcp)
            }
            Connector::Tls(ClientTls { current, name }) => {
                let Ok(host_name) = ServerName::try_from(host.clone()) else {
                    return Err(ConnectorError::BadAddress { uri });
                };
                let credentials = current.credentials();
                credentials.refresh().await;
                if let Some((certificate, until)) = credentials.expired() {
                    return Err(ConnectorError::Expired { certificate, until });
                }
                let calling = current.get();
                let connector = TlsConnector::from(Arc::clone(&calling.config));
                let handshake = connector.connect(name.unwrap_or(host_name), tcp);
                let failed = |source| ConnectorError::Handshake { host, port, source };
                let checked =
                    Box::pin(handshake).await.and_then(|stream| calling.reject_revoked(stream));
                Socket::Tls(Box::new(checked.map_err(failed)?.into()))
            }
        };
        Ok(stream)
    }
}

fn host_and_port(uri: &Uri) -> Result<(String, u16), ConnectorError> {
    let (Some(host), Some(port)) = (uri.host(), uri.port_u16()) else {
        return Err(ConnectorError::BadAddress { uri: uri.clone() });
    };
    // A URI has brackets around an IPv6 address. Resolvers and certificates use none.
    Ok((host.trim_start_matches('[').trim_end_matches(']').to_owned(), port))
}

impl ClientSettings {
    /// Rejects the other side if its certificate was revoked.
    fn reject_revoked(&self, stream: TlsStream<TcpStream>) -> io::Result<TlsStream<TcpStream>> {
        let shown = stream.get_ref().1.peer_certificates().unwrap_or_default();
        if self.revoked.has_any_of(&shown.iter().collect::<Vec<_>>()) {
            let revoked = rustls::Error::from(CertificateError::Revoked);
            return Err(io::Error::new(io::ErrorKind::InvalidData, revoked));
        }
        Ok(stream)
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Socket>;
    type Error = ConnectorError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, ConnectorError>> + Send>>;

    fn poll_ready(&mut self, _cx: &mut Context<'_>) -> Poll<Result<(), ConnectorError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        Box::pin(self.clone().connect(uri))
    }
}

fn client_config(material: &Material, own: Option<&Own>) -> Result<ClientConfig, TlsError> {
    let roots = Arc::new(material.roots.clone());
    let verifier = WebPkiServerVerifier::builder_with_provider(roots, provider())
        .build()
        .map_err(|error| material.refuse_authority(&error))?;
    let builder = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(|error| material.explain("client", error))?
        .with_webpki_verifier(verifier);
    let mut config = match own {
        None => builder.with_no_client_auth(),
        Some(own) => {
            verify_own(material, own)?;
            let made = builder.with_client_auth_cert(own.chain.clone(), own.key.clone_key());
            made.map_err(|error| material.explain("client", error))?
        }
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(config)
}

/// Checks this side's certificate as a server would, to find an error before the first connection.
fn verify_own(material: &Material, own: &Own) -> Result<(), TlsError> {
    let roots = Arc::new(material.roots.clone());
    let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider())
        .build()
        .map_err(|error| material.refuse_authority(&error))?;
    let (own, intermediates) = own.parts();
    let verified = verifier.verify_client_cert(own, intermediates, UnixTime::now());
    verified.map(drop).map_err(|error| material.explain("client", error))
}

/// Gives up on a connection that takes longer than the limit, with [`ConnectorError::Late`]. This
/// error proves that the other side has not received the request.
///
/// tonic wraps each error of a channel's connector in `tonic::ConnectError`, and
/// [`was_never_connected`] looks for that. A timeout by `Endpoint::connect_timeout` lies outside
/// the wrapper. It is a plain I/O error, and proves nothing.
#[derive(Clone, Debug)]
pub struct ConnectWithin<Inner> {
    connector: Inner,
    limit: Duration,
}

impl<Inner> ConnectWithin<Inner> {
    #[must_use]
    pub fn new(connector: Inner, limit: Duration) -> Self {
        Self { connector, limit }
    }
}

impl<Inner> Service<Uri> for ConnectWithin<Inner>
where
    Inner: Service<Uri, Error: From<ConnectorError>, Future: Send + 'static>,
{
    type Response = Inner::Response;
    type Error = Inner::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Self::Error>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.connector.poll_ready(cx)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let (connecting, limit) = (self.connector.call(uri.clone()), self.limit);
        Box::pin(async move {
            let connected = tokio::time::timeout(limit, connecting).await;
            connected.unwrap_or_else(|_| Err(ConnectorError::Late { uri, limit }.into()))
        })
    }
}

/// Whether a request failed because no connection was made. Then no node has received it.
#[must_use]
pub fn was_never_connected(status: &Status) -> bool {
    let mut causes = std::iter::successors(status.source(), |cause| (*cause).source());
    causes.any(|cause| cause.is::<tonic::ConnectError>())
}

#[cfg(test)]
mod tests {
    use hyper_util::rt::TokioIo;
    use tokio::net::TcpStream;
    use tonic::transport::Endpoint;
    use tonic_health::pb::HealthCheckRequest;
    use tonic_health::pb::health_client::HealthClient;

    use super::*;

    #[tokio::test]
    async fn a_request_that_never_got_a_connection_was_certainly_not_sent() {
        type Never = Result<TokioIo<TcpStream>, ConnectorError>;
        let silent = tower::service_fn(|_: Uri| std::future::pending::<Never>());
        let connector = ConnectWithin::new(silent, Duration::from_millis(10));
        let endpoint = Endpoint::from_static("http://node-1:7400");
        let mut client = HealthClient::new(endpoint.connect_with_connector_lazy(connector));
        let failed = client.check(HealthCheckRequest::default()).await.unwrap_err();
        assert!(was_never_connected(&failed), "{failed:?}");
        let causes = std::iter::successors(failed.source(), |cause| (*cause).source());
        let cause = causes.last().unwrap().to_string();
        assert!(cause.contains("no connection to node-1:7400 within 10ms"), "{cause}");
    }
}
