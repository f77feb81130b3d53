//! HTTP for machines: `/metrics` for Prometheus, `/livez` and `/readyz` for health checks. There
//! is no user interface, and no request changes anything.
//!
//! `/livez` reports that the process answers, and that no loop hangs that granting needs. It checks
//! nothing else, because a restart doesn't help a node that waits for a leader.
//! `/readyz` reports whether engines should use this node. It names the failed checks, and
//! with `?verbose` every check.

mod readiness;
mod scrapes;
mod telemetry;
#[cfg(test)]
mod tests;

use std::time::Duration;

use axum::Router;
use axum::extract::{RawQuery, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use leasehold_transport::{Listener, serve_http};
pub use readiness::{
    NEW_CHECKOUTS_CHECK, RESPONSIVE_CHECK, Readiness, ReadinessCheck, SITE_OPEN_CHECK,
};
use scrapes::ScrapeCoalescer;
pub use telemetry::{Telemetry, TelemetryInstallError};
use tokio_util::sync::CancellationToken;

/// What `/metrics` and `/readyz` show.
#[derive(Clone, Debug)]
pub struct HttpState {
    pub telemetry: Telemetry,
    pub readiness: Readiness,
}

/// Serves the pages until `stop`, then lets running requests finish.
pub async fn serve(listener: Listener, pages: HttpState, stop: CancellationToken) {
    let telemetry = pages.telemetry.clone();
    let upkeep = async move {
        let mut interval = tokio::time::interval(UPKEEP_INTERVAL);
        loop {
            interval.tick().await;
            telemetry.upkeep();
        }
    };
    tokio::select! {
        () = serve_http(listener, router(pages), stop) => {}
        () = upkeep => {}
    }
}

/// How often [`Telemetry::upkeep`] runs. Histograms keep each sample until then. On a busy node,
/// the samples of 5 s take a few megabytes.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

fn router(pages: HttpState) -> Router {
    let page = ScrapeCoalescer::default();
    Router::new()
        .route("/metrics", get(move |pages| metrics(pages, page)))
        .route("/livez", get(livez))
        .route("/readyz", get(readyz))
        .fallback(not_found)
        .with_state(pages)
}

async fn metrics(State(pages): State<HttpState>, page: ScrapeCoalescer) -> Response {
    let format = [(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")];
    (format, page.get_or_render(|| pages.telemetry.render()).await).into_response()
}

async fn livez(State(pages): State<HttpState>) -> (StatusCode, String) {
    match pages.readiness.hang_detail() {
        None => (StatusCode::OK, "ok\n".to_owned()),
        Some(hang) => (StatusCode::SERVICE_UNAVAILABLE, format!("{hang}\n")),
    }
}

async fn readyz(State(pages): State<HttpState>, RawQuery(query): RawQuery) -> Response {
    let is_verbose = query.is_some_and(|query| query.split('&').any(|key| key == "verbose"));
    let (is_ready, text) = pages.readiness.report(is_verbose);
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
