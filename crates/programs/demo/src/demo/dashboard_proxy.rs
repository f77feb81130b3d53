//! Gives the dashboard one address that works for the whole demo, whichever node is killed.
//!
//! A TCP proxy forwards browsers to a running node, as a company's load balancer does. A sign-in
//! link works only once and for a minute, so the printed URL redirects each browser to a fresh link.
//! That URL's path is a random secret, because other users of this machine can connect to it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::Context;
use axum::Router;
use axum::http::StatusCode;
use axum::response::Redirect;
use axum::routing::get;
use leasehold_local_cluster::operator::OperatorClient;
use leasehold_transport::{Listener, ListenerKind, ListenerLimits, Transport, serve_http};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::{CancellationToken, DropGuard};

/// How many times to try all nodes. The retries keep a browser waiting if it arrives before the
/// cluster is formed.
const MAX_ATTEMPTS: usize = 100;
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Serves the address until it is dropped.
pub(super) struct DashboardProxy {
    pub(super) url: String,
    _serving: DropGuard,
}

struct Upstreams {
    /// The address of each node's dashboard, and an admin client for the node.
    nodes: Vec<(SocketAddr, OperatorClient)>,
    /// The index of the node in use. The proxy stays with it until it dies, because without a
    /// leader, a link works only at the node that made it.
    current: AtomicUsize,
}

impl DashboardProxy {
    /// Starts the proxy and the redirect on free loopback ports.
    pub(super) async fn start(nodes: Vec<(SocketAddr, OperatorClient)>) -> anyhow::Result<Self> {
        let secret = getrandom::u64().context("the system gives no random numbers")?;
        let path = format!("/{secret:016x}");
        let upstreams = Arc::new(Upstreams { nodes, current: AtomicUsize::new(0) });
        let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
        let stop = CancellationToken::new();

        let proxy = TcpListener::bind(any_port).await?;
        let proxy_address = proxy.local_addr()?;
        tokio::spawn(stop.clone().run_until_cancelled_owned(Arc::clone(&upstreams).accept(proxy)));

        let kind = ListenerKind::Http;
        let listener =
            Listener::bind(kind, any_port, Transport::PlainText, ListenerLimits::for_kind(kind))?;
        let url = format!("http://{}{path}", listener.address());
        let redirect = get(move || Arc::clone(&upstreams).redirect(proxy_address));
        tokio::spawn(serve_http(listener, Router::new().route(&path, redirect), stop.clone()));
        Ok(Self { url, _serving: stop.drop_guard() })
    }
}

impl Upstreams {
    async fn accept(self: Arc<Self>, listener: TcpListener) {
        loop {
            match listener.accept().await {
                Ok((browser, _)) => drop(tokio::spawn(Arc::clone(&self).forward(browser))),
                Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            }
        }
    }

    /// Ends when either side closes. The browser then connects again.
    async fn forward(self: Arc<Self>, mut browser: TcpStream) -> std::io::Result<()> {
        for index in self.current_first() {
            if let Ok(mut node) = TcpStream::connect(self.nodes[index].0).await {
                self.current.store(index, Ordering::Relaxed);
                browser.set_nodelay(true)?;
                node.set_nodelay(true)?;
                tokio::io::copy_bidirectional(&mut browser, &mut node).await?;
                break;
            }
        }
        Ok(())
    }

    async fn redirect(
        self: Arc<Self>,
        proxy: SocketAddr,
    ) -> Result<Redirect, (StatusCode, &'static str)> {
        for _ in 0..MAX_ATTEMPTS {
            for index in self.current_first() {
                let (_, node) = &self.nodes[index];
                // A session from before the cluster is formed would end with its node.
                let is_formed =
                    node.status().await.is_ok_and(|status| status.entitlement_serial > 0);
                if is_formed && let Ok(link) = node.sign_in_link().await {
                    self.current.store(index, Ordering::Relaxed);
                    return Ok(Redirect::to(&format!("http://{proxy}{}", link.path)));
                }
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        Err((StatusCode::SERVICE_UNAVAILABLE, "No node of the demo runs.\n"))
    }

    fn current_first(&self) -> impl Iterator<Item = usize> {
        let current = self.current.load(Ordering::Relaxed);
        (current..self.nodes.len()).chain(0..current)
    }
}
