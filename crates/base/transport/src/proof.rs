//! Sends and reads the frame by which a node proves that the vendor licenses its cluster
//! ([`leasehold_types::proof`]). It is part of opening a connection, so no request can precede it.

use std::sync::Arc;
use std::{fmt, io};

use leasehold_types::proof::{
    ALPN_PROTOCOL, ChannelBinding, EXPORTER_LABEL, FRAME_WITHOUT_CERTIFICATE, ProofError,
    VendorKeys, body_length,
};
use rustls::{ConnectionCommon, ProtocolVersion};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::{client, server};

/// Makes the frame for a connection, or returns `None` while the cluster has no certificate.
pub type FrameSource = Arc<dyn Fn(&ChannelBinding) -> Option<Vec<u8>> + Send + Sync>;

/// The node's side.
#[derive(Clone, Default)]
pub(crate) struct ProofSender(pub(crate) Option<FrameSource>);

pub(crate) enum ProofFailure {
    Connection(io::Error),
    Refused(ProofError),
}

impl ProofSender {
    /// Sends a frame, if the client has asked for one.
    pub(crate) async fn send(
        &self,
        stream: &mut server::TlsStream<TcpStream>,
    ) -> Result<(), ProofFailure> {
        let binding = match channel_binding(stream.get_ref().1) {
            Err(ProofFailure::Refused(ProofError::NotOffered)) => return Ok(()),
            binding => binding?,
        };
        let frame = self.0.as_ref().and_then(|source| source(&binding));
        stream.write_all(frame.as_deref().unwrap_or(FRAME_WITHOUT_CERTIFICATE)).await?;
        stream.flush().await?;
        frame.map(drop).ok_or(ProofError::NoCertificate.into())
    }
}

/// The engine's side. It reads nothing beyond the frame.
pub(crate) async fn receive(
    stream: &mut client::TlsStream<TcpStream>,
    vendor_keys: &VendorKeys,
) -> Result<(), ProofFailure> {
    let binding = channel_binding(stream.get_ref().1)?;
    let mut header = [0; 4];
    stream.read_exact(&mut header).await?;
    let mut body = vec![0; body_length(header)?];
    stream.read_exact(&mut body).await?;
    vendor_keys.verify(&body, &binding)?;
    Ok(())
}

fn channel_binding<Side>(tls: &ConnectionCommon<Side>) -> Result<ChannelBinding, ProofFailure> {
    if tls.alpn_protocol() != Some(ALPN_PROTOCOL) {
        return Err(ProofError::NotOffered.into());
    }
    // In TLS 1.2, a relay may be able to give two connections the same secrets (RFC 7627).
    if tls.protocol_version() != Some(ProtocolVersion::TLSv1_3) {
        return Err(ProofError::OldTls.into());
    }
    Ok(tls.export_keying_material([0; 32], EXPORTER_LABEL, None).map_err(io::Error::other)?)
}

impl From<io::Error> for ProofFailure {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::UnexpectedEof {
            return Self::Refused(ProofError::Incomplete);
        }
        Self::Connection(error)
    }
}

impl From<ProofError> for ProofFailure {
    fn from(error: ProofError) -> Self {
        Self::Refused(error)
    }
}

impl fmt::Debug for ProofSender {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ProofSender").finish_non_exhaustive()
    }
}
