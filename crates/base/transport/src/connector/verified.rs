//! An outgoing TLS connection that verifies its server again whenever the certificate files change.
//! Otherwise a leader would keep sending its log to a node whose secret is retired.

use std::io;
use std::sync::Arc;

use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::ParsedCertificate;
use tokio::io::AsyncWrite as _;
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

use super::TlsClientSettings;
use crate::{ReloadableConfig, crypto_provider};

#[derive(Debug)]
pub struct VerifiedStream {
    pub(super) stream: TlsStream<TcpStream>,
    pub(super) settings: Arc<ReloadableConfig<TlsClientSettings>>,
    /// The version of the files with which the server was last verified.
    pub(super) reload_count: u64,
    /// The server's certificate is judged as of this time, because the server may have renewed it since.
    pub(super) connected_at: UnixTime,
}

impl VerifiedStream {
    /// The stream for one read or write. An error closes the connection.
    pub(crate) fn if_still_trusted(&mut self) -> io::Result<&mut TlsStream<TcpStream>> {
        let reload_count = self.settings.credentials().reload_count();
        if reload_count != self.reload_count {
            self.verify().map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
            self.reload_count = reload_count;
        }
        Ok(&mut self.stream)
    }

    /// The chain that the server has shown.
    #[must_use]
    pub fn peer_certificates(&self) -> &[CertificateDer<'static>] {
        self.stream.get_ref().1.peer_certificates().unwrap_or_default()
    }

    pub(crate) fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn verify(&self) -> Result<(), rustls::Error> {
        let settings = self.settings.get();
        let chain = self.peer_certificates();
        settings.reject_revoked(chain)?;
        let (leaf, intermediates) =
            chain.split_first().ok_or(rustls::Error::NoCertificatesPresented)?;
        verify_server_cert_signed_by_trust_anchor(
            &ParsedCertificate::try_from(leaf)?,
            &settings.roots,
            intermediates,
            self.connected_at,
            crypto_provider().signature_verification_algorithms.all,
        )
    }
}
