//! The HTTP endpoints for monitoring: `/metrics` for Prometheus, and `/livez` and `/readyz` for
//! Kubernetes-style health checks. There is no user interface, and no request changes anything.
//!
//! `/livez` fails only if the process, or a loop that is needed to grant licenses, hangs. It checks
//! nothing else, because a failed liveness probe causes a restart, and a restart doesn't help a
//! node that waits for a leader.
//!
//! `/readyz` reports whether engines (the programs that check out licenses) should use this node.
//! It lists the failed checks, and with `?verbose` every check.

mod readiness;
mod scrapes;
mod telemetry;
#[cfg(test)]
mod tests;

use std::time::Duration;

use axum::Router;
use axum::extract::{RawQuery, Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use leasehold_clock::Clock;
use leasehold_ledger::time::Moment;
use leasehold_node::observations::Observations;
use leasehold_transport::{Listener, PeerInfo, serve_http};
use scrapes::ScrapeCoalescer;
use tokio_util::sync::CancellationToken;

pub use readiness::{
    NEW_CHECKOUTS_CHECK, RESPONSIVE_CHECK, Readiness, ReadinessCheck, SITE_OPEN_CHECK,
};
pub use telemetry::{MetricsSource, Telemetry, TelemetryInstallError};

/// What `/metrics` and `/readyz` show.
#[derive(Clone, Debug)]
pub struct HttpState {
    pub telemetry: Telemetry,
    pub readiness: Readiness,
    /// If true, a client without a certificate gets no metrics, and only the verdict of each probe.
    pub requires_certificate: bool,
    /// Counts the scrapes.
    pub observations: Option<Observations>,
}

/// Serves the endpoints until `stop`, then lets the requests in flight finish.
pub async fn serve(listener: Listener, state: HttpState, stop: CancellationToken) {
    let telemetry = state.telemetry.clone();
    let upkeep = async move {
        let mut interval = tokio::time::interval(UPKEEP_INTERVAL);
        loop {
            interval.tick().await;
            telemetry.upkeep();
        }
    };
    tokio::select! {
        () = serve_http(listener, router(state), stop) => {}
        () = upkeep => {}
    }
}

/// How often [`Telemetry::upkeep`] runs. Histograms keep each sample until then. On a busy node,
/// the samples of 5 s take a few megabytes.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

fn router(state: HttpState) -> Router {
    let scrapes = ScrapeCoalescer::default();
    Router::new()
        .route("/livez", get(livez))
        .route("/readyz", get(readyz))
        .layer(from_fn_with_state(state.clone(), hide_details))
        .route("/metrics", get(move |state, request| metrics(state, request, scrapes)))
        .fallback(not_found)
        .with_state(state)
}

impl HttpState {
    fn may_read(&self, request: &Request) -> bool {
        !self.requires_certificate
            || request.extensions().get::<PeerInfo>().is_some_and(|peer| peer.identity.is_some())
    }
}

/// The details of a probe name operators, their reasons, and files.
async fn hide_details(State(state): State<HttpState>, request: Request, next: Next) -> Response {
    let may_read = state.may_read(&request);
    let response = next.run(request).await;
    match response.status() {
        _ if may_read => response,
        StatusCode::OK => "ok\n".into_response(),
        status => (status, "failed: the reason needs a client certificate\n").into_response(),
    }
}

async fn metrics(
    State(state): State<HttpState>,
    request: Request,
    scrapes: ScrapeCoalescer,
) -> Response {
    if !state.may_read(&request) {
        return (
            StatusCode::FORBIDDEN,
            "metrics need a client certificate, such as one with the role viewer\n",
        )
            .into_response();
    }
    if let Some(observations) = &state.observations {
        observations.record_scrape(Moment(Clock::Steady.now()));
    }
    let content_type = [(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")];
    (content_type, scrapes.get_or_render(state.telemetry.render()).await).into_response()
}

async fn livez(State(state): State<HttpState>) -> (StatusCode, String) {
    match state.readiness.hang_detail() {
        None => (StatusCode::OK, "ok\n".to_owned()),
        Some(hang) => (StatusCode::SERVICE_UNAVAILABLE, format!("{hang}\n")),
    }
}

async fn readyz(State(state): State<HttpState>, RawQuery(query): RawQuery) -> Response {
    let is_verbose = query.is_some_and(|query| query.split('&').any(|key| key == "verbose"));
    let (is_ready, text) = state.readiness.report(is_verbose);
    let counter = if is_ready {
        metrics::counter!("leasehold_server_health_success_total")
    } else {
        metrics::counter!("leasehold_server_health_failures_total")
    };
    counter.increment(1);
    let status = if is_ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (status, text).into_response()
}

async fn not_found() -> Response {
    (StatusCode::NOT_FOUND, "not found: there are /metrics, /livez and /readyz[?verbose]\n")
        .into_response()
}

/// The recorder that all tests share, because a process can have only one.
#[cfg(test)]
pub(crate) fn test_telemetry() -> &'static Telemetry {
    static INSTALLED: std::sync::OnceLock<Telemetry> = std::sync::OnceLock::new();
    INSTALLED.get_or_init(|| Telemetry::install().expect("the first and only recorder"))
}
