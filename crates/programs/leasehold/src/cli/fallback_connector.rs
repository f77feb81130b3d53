//! A tonic connector with client-side failover: it tries several node addresses in order, and
//! returns the first connection that opens. `AdminTarget` uses it for `--admin a,b,c`.

use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use leasehold_host::Resolver;
use leasehold_transport::{ConnectorError, WatchedConnector, WatchedSocket};
use tokio::time::{Instant, timeout_at};
use tonic::codegen::http::Uri;
use tower::Service;

use super::print::print_notice;

/// Time to open a connection to a node, which may be in another data center.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The shorter time to open a connection while there are other addresses to try.
pub(super) const CONNECT_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a command waits for DNS lookups, in addition to its own timeout. This is long enough to
/// try three name servers: the resolver asks the second after 5 s, and the third after 8 s or more.
pub(super) const RESOLVER_TIMEOUT: Duration = Duration::from_secs(12);

/// Tries one address after the other. A request is sent only after a connection was made, so no
/// command is carried out by two nodes.
#[derive(Clone, Debug)]
pub(super) struct FallbackConnector {
    connector: WatchedConnector,
    resolver: Resolver,
    addresses: Arc<[String]>,
    last_tried: LastTriedAddress,
}

/// The address of the latest connection attempt. After a success, this is the connected node.
#[derive(Clone, Debug)]
pub(super) struct LastTriedAddress(Arc<Mutex<String>>);

impl FallbackConnector {
    /// `resolver` must be the resolver that `connector` uses. `addresses` must not be empty.
    pub(super) fn new(
        connector: WatchedConnector,
        resolver: Resolver,
        addresses: Vec<String>,
    ) -> (Self, LastTriedAddress) {
        let last_tried = LastTriedAddress(Arc::new(Mutex::new(addresses[0].clone())));
        (
            Self {
                connector,
                resolver,
                addresses: addresses.into(),
                last_tried: last_tried.clone(),
            },
            last_tried,
        )
    }

    async fn connect(self) -> Result<TokioIo<WatchedSocket>, ConnectorError> {
        let Self { connector, resolver, addresses, last_tried } = self;
        // All names are resolved concurrently, so a slow resolver costs its time only once.
        let resolver_deadline = Instant::now() + RESOLVER_TIMEOUT;
        addresses.iter().for_each(|address| resolver.refresh(address, RESOLVER_TIMEOUT));
        let mut addresses = addresses.iter().peekable();
        loop {
            let address = addresses.next().cloned().unwrap_or_default();
            last_tried.set(&address);
            if resolver.cached_addresses(&address).is_empty() {
                // If the lookup fails or times out, the attempt to connect below reports it.
                let _ = timeout_at(resolver_deadline, resolver.look_up(&address)).await;
            }
            let timeout =
                if addresses.peek().is_some() { CONNECT_ATTEMPT_TIMEOUT } else { CONNECT_TIMEOUT };
            let uri: Uri = format!("http://{address}").parse().unwrap_or_default();
            match connector.clone().with_timeout(timeout).call(uri).await {
                Ok(socket) => return Ok(socket),
                Err(error) => match addresses.peek() {
                    Some(next) => print_notice(&format!("{error}; trying {next}")),
                    None => return Err(error),
                },
            }
        }
    }
}

impl LastTriedAddress {
    pub(super) fn get(&self) -> String {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn set(&self, address: &str) {
        address.clone_into(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner));
    }
}

impl Service<Uri> for FallbackConnector {
    type Response = TokioIo<WatchedSocket>;
    type Error = ConnectorError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, ConnectorError>> + Send>>;

    fn poll_ready(&mut self, _cx: &mut Context<'_>) -> Poll<Result<(), ConnectorError>> {
        Poll::Ready(Ok(()))
    }

    /// Ignores the channel's URI, and uses the connector's own addresses.
    fn call(&mut self, _uri: Uri) -> Self::Future {
        Box::pin(self.clone().connect())
    }
}
