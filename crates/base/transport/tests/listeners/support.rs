//! The fixture of the listener tests: a [`GreetingServer`] that replies to each accepted client
//! with one line, the client's identity. Clients call [`fetch_greeting`], and get either that line
//! or the TLS error with which they were rejected.

use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};

use leasehold_transport::{
    Connector, Listener, ListenerKind, ListenerLimits, ServerTls, Socket, TlsFiles, Transport,
};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::task::JoinHandle;
use tower::Service;

/// The metrics, as Prometheus reads them.
pub(crate) static METRICS: LazyLock<PrometheusHandle> =
    LazyLock::new(|| PrometheusBuilder::new().install_recorder().unwrap());

/// A server that sends each client the identity in its certificate, or `nobody`. It keeps all
/// connections open.
pub(crate) struct GreetingServer {
    pub(crate) address: SocketAddr,
    pub(crate) tls: Option<Arc<ServerTls>>,
    task: JoinHandle<()>,
}

impl GreetingServer {
    pub(crate) fn tls(kind: ListenerKind, files: TlsFiles, limits: ListenerLimits) -> Self {
        let tls = ServerTls::open(kind, files, false).unwrap();
        Self::start(kind, Transport::Tls(Arc::clone(&tls)), Some(tls), limits)
    }

    pub(crate) fn start(
        kind: ListenerKind,
        transport: Transport,
        tls: Option<Arc<ServerTls>>,
        limits: ListenerLimits,
    ) -> Self {
        LazyLock::force(&METRICS);
        let listener = Listener::bind(kind, LOOPBACK, transport, limits).unwrap();
        let address = listener.address();
        let mut incoming = listener.incoming();
        let task = tokio::spawn(async move {
            let mut open = Vec::new();
            while let Some(mut connection) = incoming.next().await {
                let identity = connection.peer().identity.as_ref();
                let greeting =
                    identity.map_or("nobody".to_owned(), |identity| identity.to_string());
                // An error means that the client has disconnected already.
                let _ = connection.write_all(format!("{greeting}\n").as_bytes()).await;
                open.push(connection);
            }
        });
        Self { address, tls, task }
    }
}

impl Drop for GreetingServer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

pub(crate) const LOOPBACK: SocketAddr =
    SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 0);

pub(crate) fn limits() -> ListenerLimits {
    ListenerLimits::for_kind(ListenerKind::Engines)
}

pub(crate) async fn connect(
    address: SocketAddr,
    mut connector: Connector,
) -> Result<Socket, String> {
    let uri = format!("http://{address}").parse().unwrap();
    connector.call(uri).await.map(|io| io.into_inner()).map_err(|error| {
        let cause = std::error::Error::source(&error).map(ToString::to_string);
        format!("{error}: {}", cause.unwrap_or_default())
    })
}

/// Reads the line that a [`GreetingServer`] has sent, or returns the client's error.
pub(crate) async fn read_greeting(socket: Result<Socket, String>) -> Result<String, String> {
    let mut line = String::new();
    let read = BufReader::new(socket?).read_line(&mut line).await;
    match read.map_err(|error| error.to_string())? {
        0 => Err("closed".to_owned()),
        _ => Ok(line.trim().to_owned()),
    }
}

pub(crate) async fn fetch_greeting(
    address: SocketAddr,
    files: &TlsFiles,
) -> Result<String, String> {
    read_greeting(connect(address, Connector::tls("test", files.clone()).unwrap()).await).await
}
