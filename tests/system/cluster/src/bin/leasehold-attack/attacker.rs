//! The connection layer of `leasehold-attack`, the misbehaving client of the overload tests.
//!
//! An [`Attacker`] connects to the server under test at one of three levels: gRPC for well-formed
//! requests, raw HTTP/2 for incomplete requests and unread responses, and plain TCP. `floods.rs`
//! and `reports.rs` generate the load.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use h2::SendStream;
use h2::client::{ResponseFuture, SendRequest};
use leasehold_transport::Connector;
use leasehold_wire::v1::licensing_client::LicensingClient;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpSocket, TcpStream};
use tonic::codegen::http::{Request, Uri};
use tonic::codegen::{Bytes, Service};
use tonic::transport::{Channel, Endpoint};

/// A client that misbehaves. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Attacker {
    /// The server under test.
    pub(crate) node: SocketAddr,
    pub(crate) identity: AttackerIdentity,
}

/// How the node identifies the client, for its per-client limits.
#[derive(Clone)]
pub(crate) enum AttackerIdentity {
    /// By its address. The client has no certificate.
    Address(Ipv4Addr),
    /// By its certificate.
    Certificate(Connector),
}

impl Attacker {
    /// A raw HTTP/2 connection, for requests that no proper client sends. `window` is the initial
    /// flow control window: how many bytes of a response the node may send before this client reads
    /// them.
    pub(crate) async fn connect_http2(&self, window: u32) -> io::Result<SendRequest<Bytes>> {
        match &self.identity {
            AttackerIdentity::Address(address) => {
                http2_handshake(self.connect_from(*address).await?, window).await
            }
            AttackerIdentity::Certificate(connector) => {
                let connected = connector.clone().call(self.uri()).await;
                http2_handshake(connected.map_err(io::Error::other)?.into_inner(), window).await
            }
        }
    }

    /// A gRPC client for well-formed requests. It connects when it is first used.
    pub(crate) fn grpc_client(&self) -> LicensingClient<Channel> {
        let endpoint = Endpoint::from(self.uri());
        LicensingClient::new(match &self.identity {
            AttackerIdentity::Address(address) => {
                endpoint.local_address(Some(IpAddr::V4(*address))).connect_lazy()
            }
            AttackerIdentity::Certificate(connector) => {
                endpoint.connect_with_connector_lazy(connector.clone())
            }
        })
    }

    /// A plain TCP connection to a port without TLS.
    pub(crate) async fn connect_tcp(&self) -> io::Result<TcpStream> {
        match self.identity {
            AttackerIdentity::Address(address) => self.connect_from(address).await,
            AttackerIdentity::Certificate(_) => TcpStream::connect(self.node).await,
        }
    }

    async fn connect_from(&self, address: Ipv4Addr) -> io::Result<TcpStream> {
        let socket = TcpSocket::new_v4()?;
        socket.bind((address, 0).into())?;
        socket.connect(self.node).await
    }

    fn uri(&self) -> Uri {
        Uri::try_from(format!("http://{}", self.node)).expect("an address")
    }
}

async fn http2_handshake(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    window: u32,
) -> io::Result<SendRequest<Bytes>> {
    let mut builder = h2::client::Builder::new();
    let handshake = builder.initial_window_size(window).handshake::<_, Bytes>(stream).await;
    let (sender, connection) = handshake.map_err(io::Error::other)?;
    tokio::spawn(connection);
    Ok(sender)
}

/// Sends the headers of a request for the gRPC `method`. The caller has to send the body.
pub(crate) async fn start_request(
    sender: &SendRequest<Bytes>,
    method: &str,
) -> Result<(ResponseFuture, SendStream<Bytes>), h2::Error> {
    let uri = format!("http://node/leasehold.v1.Licensing/{method}");
    let request = Request::post(uri).header("content-type", "application/grpc");
    let request = request.header("te", "trailers").body(()).expect("a request");
    sender.clone().ready().await?.send_request(request, false)
}

/// The five-byte prefix of a gRPC message: the flag "not compressed", and the message's length.
pub(crate) fn grpc_length_prefix(message_bytes: usize) -> Bytes {
    let length = u32::try_from(message_bytes).expect("a short message").to_be_bytes();
    Bytes::from([&[0], &length[..]].concat())
}

/// Sends these bytes, and waits whenever flow control allows no more. Returns early if the stream
/// is closed.
pub(crate) async fn send_all(
    stream: &mut SendStream<Bytes>,
    bytes: Bytes,
) -> Result<(), h2::Error> {
    let mut remaining = bytes;
    while !remaining.is_empty() {
        stream.reserve_capacity(remaining.len());
        let capacity = std::future::poll_fn(|cx| stream.poll_capacity(cx)).await;
        let Some(capacity) = capacity.transpose()? else { return Ok(()) };
        stream.send_data(remaining.split_to(capacity.min(remaining.len())), false)?;
    }
    Ok(())
}
