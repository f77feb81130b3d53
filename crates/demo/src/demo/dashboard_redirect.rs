//! One address for the dashboard during the whole demo.
//!
//! A sign-in link works once and for a minute, and the demo kills nodes. So this address sends each
//! browser on to a new link of a node that runs. Its path is a secret, because other users of this machine
//! can connect to it.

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

/// A browser that comes before the nodes have started waits for so many attempts.
const MAX_ATTEMPTS: usize = 100;
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Serves the address until it is dropped.
pub(super) struct DashboardRedirect {
    pub(super) url: String,
    _serving: DropGuard,
}

impl DashboardRedirect {
    /// `nodes` are asked for a link in this order.
    pub(super) fn start(nodes: Vec<OperatorClient>) -> anyhow::Result<Self> {
        let secret = getrandom::u64().context("the system gives no random numbers")?;
        let (path, nodes) = (format!("/{secret:016x}"), Arc::new(nodes));
        let (kind, address) = (ListenerKind::Http, ([127, 0, 0, 1], 0).into());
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
