//! The two HTTP routes for clusters. All other clients get the same error, whatever they send, and
//! each address may only send some of such requests.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::{Bytes, HttpBody as _};
use axum::extract::rejection::BytesRejection;
use axum::extract::{DefaultBodyLimit, Extension, State};
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::any;
use axum::{Router, middleware};
use leasehold_transport::{FairSemaphore, PeerInfo};
use leasehold_types::exchange::{CONTENT_TYPE, EXCHANGE_PATH, KEYS_PATH};
use leasehold_types::limits::SEALED_REPORT_BYTES_MAX;

use super::exchange::{ReportHandler, ReportRejected, UnknownKey};
use super::rate_limiter::ClientRateLimiter;
use crate::keys;

/// The longest time for a request. It is enough for a report of a megabyte over a slow line. A
/// client that needs longer only holds a connection.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The most reports that are processed at a time. Each takes some milliseconds.
const MAX_IN_FLIGHT_REQUESTS: usize = 64;

/// What all requests share.
struct ExchangeServerState {
    report_handler: ReportHandler,
    rate_limiter: ClientRateLimiter,
    /// One place for each request in progress. The clients share [`MAX_IN_FLIGHT_REQUESTS`] places.
    semaphore: FairSemaphore,
    /// How reports arrive, for the log and the database.
    via: &'static str,
}

/// Marks an answer to a new report of an enrolled cluster. Repeated reports don't get this mark,
/// because an attacker could record a report and send it again.
#[derive(Clone, Copy, Debug)]
struct RateLimitExemption;

pub(crate) fn router(
    exchange: ReportHandler,
    via: &'static str,
    clients: ClientRateLimiter,
) -> Router {
    let places = FairSemaphore::new(MAX_IN_FLIGHT_REQUESTS, "exchange", "items");
    let service = Arc::new(ExchangeServerState {
        report_handler: exchange,
        rate_limiter: clients,
        semaphore: places,
        via,
    });
    Router::new()
        // These routes accept any HTTP method, and their handlers reject the wrong ones with the
        // usual error. With the router's own error, strangers could find out which paths exist.
        .route(EXCHANGE_PATH, any(handle_exchange))
        .route(KEYS_PATH, any(handle_keys))
        .fallback(bad_request_response)
        .layer(DefaultBodyLimit::max(SEALED_REPORT_BYTES_MAX))
        .layer(middleware::from_fn_with_state(service.clone(), enforce_limits))
        .with_state(service)
}

/// Checks the limits before any of the body is read.
async fn enforce_limits(
    State(service): State<Arc<ExchangeServerState>>,
    Extension(peer): Extension<PeerInfo>,
    request: axum::extract::Request,
    next: middleware::Next,
) -> Response {
    if request.body().size_hint().lower() > SEALED_REPORT_BYTES_MAX as u64 {
        return record_outcome("refused", bad_request_response().await);
    }
    let client = service.rate_limiter.identify_client(&peer, request.headers());
    if !service.rate_limiter.is_allowed(client, Instant::now()) {
        return record_outcome("limited", busy_response());
    }
    let Some(_place) = service.semaphore.try_acquire(client, 1) else {
        return record_outcome("overloaded", busy_response());
    };
    let answered = tokio::time::timeout(REQUEST_TIMEOUT, next.run(request)).await;
    let answer = match answered {
        Ok(answer) => answer,
        Err(_) => record_outcome("refused", bad_request_response().await),
    };
    if answer.extensions().get::<RateLimitExemption>().is_none() {
        service.rate_limiter.record_request(client, Instant::now());
    }
    answer
}

async fn handle_exchange(
    State(service): State<Arc<ExchangeServerState>>,
    method: Method,
    headers: HeaderMap,
    body: Result<Bytes, BytesRejection>,
) -> Response {
    let format = headers.get(header::CONTENT_TYPE);
    let is_ours =
        method == Method::POST && format.is_some_and(|it| it.as_bytes() == CONTENT_TYPE.as_bytes());
    let Some(body) = body.ok().filter(|_| is_ours) else {
        return record_outcome("refused", bad_request_response().await);
    };
    let Ok(random) = keys::random_bytes() else { return record_outcome("failed", busy_response()) };
    match service.report_handler.handle_report(&body, service.via, random).await {
        Ok(answered) => {
            let format = [(header::CONTENT_TYPE, CONTENT_TYPE)];
            let mut response = (format, answered.sealed).into_response();
            if !["activation_refused", "repeated"].contains(&answered.outcome) {
                response.extensions_mut().insert(RateLimitExemption);
            }
            record_outcome(answered.outcome, response)
        }
        Err(error) if error.is::<UnknownKey>() => {
            record_outcome("unknown_key", StatusCode::CONFLICT.into_response())
        }
        Err(error) if error.is::<ReportRejected>() => {
            tracing::info!(error = format!("{error:#}"), "the License Node has rejected a request");
            record_outcome("refused", bad_request_response().await)
        }
        Err(error) => {
            tracing::error!(
                error = format!("{error:#}"),
                "the License Node can't answer a report: the cluster will send it again"
            );
            record_outcome("failed", busy_response())
        }
    }
}

async fn handle_keys(State(service): State<Arc<ExchangeServerState>>, method: Method) -> Response {
    if method != Method::GET {
        return bad_request_response().await;
    }
    let format = [(header::CONTENT_TYPE, "application/json")];
    (format, service.report_handler.vault.key_set().to_owned()).into_response()
}

/// Returns the error for all clients that are not a customer's cluster. It reveals nothing else.
async fn bad_request_response() -> Response {
    (StatusCode::BAD_REQUEST, "bad request\n").into_response()
}

fn busy_response() -> Response {
    (StatusCode::SERVICE_UNAVAILABLE, [(header::RETRY_AFTER, "60")]).into_response()
}

fn record_outcome(outcome: &'static str, response: Response) -> Response {
    metrics::counter!("license_node_exchanges_total", "outcome" => outcome).increment(1);
    response
}
