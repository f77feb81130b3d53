//! A client that misbehaves, and how it connects.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use h2::SendStream;
use h2::client::{ResponseFuture, SendRequest};
use leasehold_proto::v1::licensing_client::LicensingClient;
use leasehold_transport::Connector;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpSocket, TcpStream};
use tonic::codegen::http::{Request, Uri};
use tonic::codegen::{Bytes, Service};
use tonic::transport::{Channel, Endpoint};

/// A client that misbehaves. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Attacker {
    pub(crate) node: SocketAddr,
    pub(crate) identity: AttackerIdentity,
}

/// How the node recognizes the client.
#[derive(Clone)]
pub(crate) enum AttackerIdentity {
    /// By its address. The client has no certificate.
    Address(Ipv4Addr),
    /// By its certificate.
    Certificate(Connector),
}

impl Attacker {
    /// An HTTP/2 connection for requests that no proper client sends. `window` is how many bytes of
    /// a response the node may send before this client takes them.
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
    let shaken = builder.initial_window_size(window).handshake::<_, Bytes>(stream).await;
    let (sender, connection) = shaken.map_err(io::Error::other)?;
    tokio::spawn(connection);
    Ok(sender)
}

/// Begins the request `call`. The caller has to send its body.
pub(crate) async fn start_request(
    sender: &SendRequest<Bytes>,
    call: &str,
) -> Result<(ResponseFuture, SendStream<Bytes>), h2::Error> {
    let uri = format!("http://node/leasehold.v1.Licensing/{call}");
    let request = Request::post(uri).header("content-type", "application/grpc");
    let request = request.header("te", "trailers").body(()).expect("a request");
    sender.clone().ready().await?.send_request(request, false)
}

/// The five bytes of gRPC before a message: it is not compressed, and has this length.
pub(crate) fn grpc_length_prefix(bytes: usize) -> Bytes {
    let length = u32::try_from(bytes).expect("a short message").to_be_bytes();
    Bytes::from([&[0], &length[..]].concat())
}

/// Sends these bytes, and waits whenever the node takes no more.
pub(crate) async fn send_all(
    stream: &mut SendStream<Bytes>,
    bytes: Bytes,
) -> Result<(), h2::Error> {
    let mut left = bytes;
    while !left.is_empty() {
        stream.reserve_capacity(left.len());
        let room = std::future::poll_fn(|cx| stream.poll_capacity(cx)).await;
        let Some(room) = room.transpose()? else { return Ok(()) };
        stream.send_data(left.split_to(room.min(left.len())), false)?;
    }
    Ok(())
}
