//! What diagnostics need to know about a TLS handshake: the handshake as a step of its own, why it
//! has failed, and which certificate the other side shows.

use std::io;
use std::sync::{Arc, OnceLock};

use hyper_util::rt::TokioIo;
use leasehold_terms::certificate::ExpectedPeer;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, SignatureScheme};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::codegen::http::Uri;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::peer::verify;
use crate::certificates::material::in_utc;
use crate::{Connector, LastRefusal, PeerConnectError, WatchedSocket, provider};

/// Why this side has ended a handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TlsFault {
    UnknownAuthority,
    Expired,
    NotValidYet,
    /// The certificate is for other hosts.
    WrongHost,
    Revoked,
    /// The other side has answered in another protocol.
    NotTls,
    Other,
}

/// A server's certificate. Nothing in it is verified, so it is only good for showing to people.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShownCertificate {
    pub subject: String,
    pub issuer: String,
    pub valid_from: String,
    pub valid_until: String,
    /// Whether this machine's time is between these two.
    pub is_current: bool,
}

impl Connector {
    /// Does what a [`PeerConnector`](crate::PeerConnector) does after its connection to `uri` has
    /// opened. Also returns the record of why the other node rejects this node's certificate.
    ///
    /// # Errors
    /// The handshake has failed, or the other side is not the `expected` node.
    pub async fn secure_to_peer(
        self,
        tcp: TcpStream,
        uri: Uri,
        expected: ExpectedPeer,
    ) -> Result<(TokioIo<WatchedSocket>, LastRefusal), PeerConnectError> {
        let socket = self.secure(tcp, uri).await?;
        verify(&socket, expected).map_err(PeerConnectError::Another)?;
        let last = LastRefusal::default();
        Ok((TokioIo::new(WatchedSocket { socket, last: last.clone() }), last))
    }
}

impl TlsFault {
    #[must_use]
    pub fn of(error: &Error) -> Self {
        use CertificateError::{
            BadSignature, Expired, ExpiredContext, NotValidForName, NotValidForNameContext,
            NotValidYet, NotValidYetContext, Revoked, UnknownIssuer,
        };
        if matches!(error, Error::InvalidMessage(_)) {
            return Self::NotTls;
        }
        let Error::InvalidCertificate(reason) = error else { return Self::Other };
        let rows = [
            // `BadSignature` means that the issuer is another authority of the same name.
            (matches!(reason, UnknownIssuer | BadSignature), Self::UnknownAuthority),
            (matches!(reason, Expired | ExpiredContext { .. }), Self::Expired),
            (matches!(reason, NotValidYet | NotValidYetContext { .. }), Self::NotValidYet),
            (matches!(reason, NotValidForName | NotValidForNameContext { .. }), Self::WrongHost),
            (matches!(reason, Revoked), Self::Revoked),
        ];
        rows.into_iter().find(|(is_it, _)| *is_it).map_or(Self::Other, |(_, fault)| fault)
    }

    /// `None`: the connection broke, and TLS has found nothing wrong.
    #[must_use]
    pub fn of_handshake(error: &io::Error) -> Option<Self> {
        error.get_ref()?.downcast_ref().map(Self::of)
    }
}

impl ShownCertificate {
    /// Begins a handshake with `host` on an open connection, and ends it when the server has shown
    /// its certificate. So the server gets no data, and no certificate of this side.
    pub async fn at(tcp: TcpStream, host: &str) -> Option<Self> {
        let reader = Arc::new(Reader::default());
        let config = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .ok()?
            .dangerous()
            .with_custom_certificate_verifier(reader.clone())
            .with_no_client_auth();
        let name = ServerName::try_from(host.to_owned()).ok()?;
        // The handshake always fails, because the reader accepts no certificate.
        let _ = Box::pin(TlsConnector::from(Arc::new(config)).connect(name, tcp)).await;
        reader.0.get().cloned()
    }
}

/// Notes the server's certificate, and rejects it.
#[derive(Debug, Default)]
struct Reader(OnceLock<ShownCertificate>);

const REJECTED: Error = Error::InvalidCertificate(CertificateError::ApplicationVerificationFailure);

impl ServerCertVerifier for Reader {
    fn verify_server_cert(
        &self,
        shown: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Ok((_, certificate)) = X509Certificate::from_der(shown) {
            self.0.get_or_init(|| ShownCertificate {
                subject: certificate.subject().to_string(),
                issuer: certificate.issuer().to_string(),
                valid_from: in_utc(certificate.validity().not_before),
                valid_until: in_utc(certificate.validity().not_after),
                is_current: certificate.validity().is_valid(),
            });
        }
        Err(REJECTED)
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _shown: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(REJECTED)
    }

    fn verify_tls13_signature(
        &self,
        _message: &[u8],
        _shown: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(REJECTED)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider().signature_verification_algorithms.supported_schemes()
    }
}
