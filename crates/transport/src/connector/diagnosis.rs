//! What diagnostics need to know about a TLS handshake: the handshake as a step of its own, why it
//! has failed, and which certificate the other side shows.

use std::io;
use std::sync::{Arc, OnceLock};

use hyper_util::rt::TokioIo;
use leasehold_types::certificate::ExpectedPeer;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, SignatureScheme};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::codegen::http::Uri;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::peer::verify_peer;
use crate::certificates::material::format_utc;
use crate::{
    Connector, LastCertificateRejection, PeerConnectError, WatchedSocket, crypto_provider,
};

/// Why this side has ended a handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TlsFault {
    UnknownCa,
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
pub struct UnverifiedCertificate {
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
    pub async fn handshake_with_peer(
        self,
        tcp: TcpStream,
        uri: Uri,
        expected: ExpectedPeer,
    ) -> Result<(TokioIo<WatchedSocket>, LastCertificateRejection), PeerConnectError> {
        let socket = self.handshake(tcp, uri).await?;
        verify_peer(&socket, expected).map_err(PeerConnectError::WrongPeer)?;
        let last = LastCertificateRejection::default();
        Ok((TokioIo::new(WatchedSocket { socket, last_rejection: last.clone() }), last))
    }
}

impl TlsFault {
    #[must_use]
    pub fn from_tls_error(error: &Error) -> Self {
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
            (matches!(reason, UnknownIssuer | BadSignature), Self::UnknownCa),
            (matches!(reason, Expired | ExpiredContext { .. }), Self::Expired),
            (matches!(reason, NotValidYet | NotValidYetContext { .. }), Self::NotValidYet),
            (matches!(reason, NotValidForName | NotValidForNameContext { .. }), Self::WrongHost),
            (matches!(reason, Revoked), Self::Revoked),
        ];
        rows.into_iter().find(|(is_it, _)| *is_it).map_or(Self::Other, |(_, fault)| fault)
    }

    /// `None`: the connection broke, and TLS has found nothing wrong.
    #[must_use]
    pub fn from_handshake_error(error: &io::Error) -> Option<Self> {
        error.get_ref()?.downcast_ref().map(Self::from_tls_error)
    }
}

impl UnverifiedCertificate {
    /// Begins a handshake with `host` on an open connection, and ends it when the server has shown
    /// its certificate. So the server gets no data, and no certificate of this side.
    pub async fn fetch(tcp: TcpStream, host: &str) -> Option<Self> {
        let reader = Arc::new(CapturingVerifier::default());
        let config = ClientConfig::builder_with_provider(crypto_provider())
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
struct CapturingVerifier(OnceLock<UnverifiedCertificate>);

const REJECTED: Error = Error::InvalidCertificate(CertificateError::ApplicationVerificationFailure);

impl ServerCertVerifier for CapturingVerifier {
    fn verify_server_cert(
        &self,
        shown: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Ok((_, certificate)) = X509Certificate::from_der(shown) {
            self.0.get_or_init(|| UnverifiedCertificate {
                subject: certificate.subject().to_string(),
                issuer: certificate.issuer().to_string(),
                valid_from: format_utc(certificate.validity().not_before),
                valid_until: format_utc(certificate.validity().not_after),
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
        crypto_provider().signature_verification_algorithms.supported_schemes()
    }
}
