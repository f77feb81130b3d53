//! An HTTP redirect that gives the dashboard one stable URL for the whole demo.
//!
//! A dashboard's sign-in link works only once and for a minute, and the demo kills nodes. So this
//! server redirects each browser to a fresh link of a running node. The URL's path is a random
//! secret, because other users of this machine can connect to it.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use axum::Router;
use axum::http::StatusCode;
use axum::response::Redirect;
use axum::routing::get;
use leasehold_local_cluster::operator::OperatorClient;
use leasehold_transport::{Listener, ListenerKind, ListenerLimits, Transport, serve_http};
use tokio_util::sync::{CancellationToken, DropGuard};

/// How many times to try all nodes. The retries keep a browser waiting if it arrives before the
/// nodes have started.
const MAX_ATTEMPTS: usize = 100;
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Serves the address until it is dropped.
pub(super) struct DashboardRedirect {
    pub(super) url: String,
    _serving: DropGuard,
}

impl DashboardRedirect {
    /// Starts the server on a free loopback port. It asks `nodes` for a link in the given order.
    pub(super) fn start(nodes: Vec<OperatorClient>) -> anyhow::Result<Self> {
        let secret = getrandom::u64().context("the system gives no random numbers")?;
        let path = format!("/{secret:016x}");
        let nodes = Arc::new(nodes);
        let kind = ListenerKind::Http;
        let address = ([127, 0, 0, 1], 0).into();
        let listener =
            Listener::bind(kind, address, Transport::PlainText, ListenerLimits::for_kind(kind))?;
        let url = format!("http://{}{path}", listener.address());
        let routes = Router::new().route(&path, get(move || redirect(Arc::clone(&nodes))));
        let stop = CancellationToken::new();
        tokio::spawn(serve_http(listener, routes, stop.clone()));
        Ok(Self { url, _serving: stop.drop_guard() })
    }
}

async fn redirect(nodes: Arc<Vec<OperatorClient>>) -> Result<Redirect, (StatusCode, &'static str)> {
    for _ in 0..MAX_ATTEMPTS {
        for node in nodes.iter() {
            if let Ok(link) = node.sign_in_link().await {
                return Ok(Redirect::to(&format!("http://{}{}", link.listen, link.path)));
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    Err((StatusCode::SERVICE_UNAVAILABLE, "No node of the demo runs.\n"))
}
