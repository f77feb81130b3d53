//! Building blocks for `leasehold doctor`, the command that diagnoses connection problems step by
//! step. They run a TLS handshake separately from the TCP connect, classify its failure, and fetch
//! a server's certificate without verifying it, as `openssl s_client` does.

use std::io;
use std::sync::{Arc, OnceLock};

use hyper_util::rt::TokioIo;
use leasehold_types::certificate::ExpectedPeer;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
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

/// Why this side has aborted a TLS handshake.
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

/// A server's certificate. Nothing in it is verified, so use it only for display.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnverifiedCertificate {
    pub subject: String,
    pub issuer: String,
    pub valid_from: String,
    pub valid_until: String,
    /// Whether this machine's time is between these two.
    pub is_current: bool,
    /// Whether it names the host that was asked.
    pub is_for_host: bool,
}

impl Connector {
    /// Does the TLS handshake on an open connection to `uri`, and verifies the other node as a
    /// [`PeerConnector`](crate::PeerConnector) does. Also returns the record that will hold the
    /// reason if the other node rejects this node's certificate.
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
        let last_rejection = LastCertificateRejection::default();
        Ok((TokioIo::new(WatchedSocket::new(socket, last_rejection.clone())), last_rejection))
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
        #[allow(clippy::wildcard_enum_match_arm, reason = "rustls's enums are open")]
        match reason {
            // `BadSignature` means that the issuer is another CA of the same name.
            UnknownIssuer | BadSignature => Self::UnknownCa,
            Expired | ExpiredContext { .. } => Self::Expired,
            NotValidYet | NotValidYetContext { .. } => Self::NotValidYet,
            NotValidForName | NotValidForNameContext { .. } => Self::WrongHost,
            Revoked => Self::Revoked,
            _ => Self::Other,
        }
    }

    /// Returns `None` if the connection broke without a TLS error.
    #[must_use]
    pub fn from_handshake_error(error: &io::Error) -> Option<Self> {
        error.get_ref()?.downcast_ref().map(Self::from_tls_error)
    }
}

/// Whether TLS can verify a server under this name.
#[must_use]
pub fn is_dns_name(name: &str) -> bool {
    rustls::pki_types::DnsName::try_from(name).is_ok()
}

impl UnverifiedCertificate {
    /// What a TLS server shows at `address`, which is HOST:PORT.
    pub async fn fetch_at(address: &str) -> Option<Self> {
        /// A slow lookup, a connection and one round trip.
        const TIMEOUT: std::time::Duration = std::time::Duration::from_secs(3);
        let host =
            address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
        let handshake = |tcp| async move { Self::fetch(tcp, host).await.ok_or(()) };
        let resolver = leasehold_host::Resolver::default();
        tokio::time::timeout(TIMEOUT, resolver.connect(address, handshake)).await.ok()?.ok()
    }

    /// Begins a handshake with `host` on an open connection, and aborts it when the server has sent
    /// its certificate. So the server gets no data, and no certificate of this side.
    pub async fn fetch(tcp: TcpStream, host: &str) -> Option<Self> {
        let verifier = Arc::new(CapturingVerifier::default());
        let config = ClientConfig::builder_with_provider(crypto_provider())
            .with_safe_default_protocol_versions()
            .ok()?
            .dangerous()
            .with_custom_certificate_verifier(verifier.clone())
            .with_no_client_auth();
        let name = ServerName::try_from(host.to_owned()).ok()?;
        // The handshake always fails, because the verifier accepts no certificate.
        let _ = Box::pin(TlsConnector::from(Arc::new(config)).connect(name, tcp)).await;
        verifier.0.get().cloned()
    }
}

/// Records the server's certificate, and rejects it.
#[derive(Debug, Default)]
struct CapturingVerifier(OnceLock<UnverifiedCertificate>);

const REJECTED: Error = Error::InvalidCertificate(CertificateError::ApplicationVerificationFailure);

impl ServerCertVerifier for CapturingVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Ok((_, certificate)) = X509Certificate::from_der(end_entity) {
            self.0.get_or_init(|| UnverifiedCertificate {
                subject: certificate.subject().to_string(),
                issuer: certificate.issuer().to_string(),
                valid_from: format_utc(certificate.validity().not_before),
                valid_until: format_utc(certificate.validity().not_after),
                is_current: certificate.validity().is_valid(),
                is_for_host: ParsedCertificate::try_from(end_entity)
                    .and_then(|parsed| verify_server_name(&parsed, name))
                    .is_ok(),
            });
        }
        Err(REJECTED)
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(REJECTED)
    }

    fn verify_tls13_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(REJECTED)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        crypto_provider().signature_verification_algorithms.supported_schemes()
    }
}
