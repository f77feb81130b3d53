//! The axum router of the vendor's server. Customers' clusters use its routes to post an
//! encrypted usage report, to ask whether an order waits, and to download the vendor's public keys.
//!
//! The server faces the internet, so a middleware guards every request with a size limit, a
//! per-client rate limiter, a semaphore for the requests in flight, and a timeout. New reports of
//! known clusters don't count against the rate limit. Invalid requests all get the same
//! `400 Bad Request`, so that a scanner learns nothing. The exception is a report that is encrypted
//! to an unknown key.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::{Bytes, HttpBody as _};
use axum::extract::rejection::BytesRejection;
use axum::extract::{DefaultBodyLimit, Extension, State};
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::any;
use axum::{Router, middleware};
use leasehold_office::exchange::{ExchangeResult, ReportHandler, ReportRejected};
use leasehold_office::store::clusters::VIA_FILE;
use leasehold_office::store::{SERVER_ACTOR, with_deadline};
use leasehold_office::vault::UnknownKey;
use leasehold_transport::{FairSemaphore, PeerInfo};
use leasehold_types::exchange::{CONTENT_TYPE, EXCHANGE_PATH, KEYS_PATH, ORDER_CHECK_PATH};
use leasehold_types::limits::SEALED_REPORT_BYTES_MAX;

use super::rate_limiter::ClientRateLimiter;

/// Long enough to upload a report of a megabyte over a slow link. A client that needs longer only
/// ties up a connection.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of permits of the semaphore. A report takes a few milliseconds to process.
const MAX_IN_FLIGHT_REQUESTS: usize = 64;

/// Clusters ask every 50 minutes, so this is enough for 50,000 behind one address.
const ORDER_CHECKS_PER_MINUTE: u32 = 1_000;

/// With the value `file`, this header says that a person posts a report across an air gap.
const VIA_HEADER: &str = "leasehold-via";

/// The values of the label `outcome` of `license_node_exchanges_total`.
pub(crate) const OUTCOMES: [&str; 10] = [
    "accepted",
    "repeated",
    "fork",
    "retired",
    "activation_refused",
    "unknown_key",
    "refused",
    "limited",
    "overloaded",
    "failed",
];

/// What all requests share.
struct ExchangeServerState {
    report_handler: Arc<ReportHandler>,
    rate_limiter: ClientRateLimiter,
    /// Order checks have a limit of their own, so that they never keep a report out.
    order_check_limiter: ClientRateLimiter,
    /// Each request in flight holds one of [`MAX_IN_FLIGHT_REQUESTS`] permits. The semaphore is
    /// fair: a client gets at most half of the permits that other clients don't hold.
    semaphore: FairSemaphore,
    /// How reports arrive (`http` or `https`), for the log and the database.
    via: &'static str,
}

/// A response extension that tells the middleware not to count the request against the rate limit.
/// Only a new report of a known cluster is exempt. A repeated report is not, because an
/// attacker could capture a report and replay it.
#[derive(Clone, Copy, Debug)]
struct RateLimitExemption;

pub(crate) fn router(
    report_handler: Arc<ReportHandler>,
    via: &'static str,
    rate_limiter: ClientRateLimiter,
) -> Router {
    // The two strings are the labels `listener` and `limit` of the metric that counts rejections.
    let semaphore = FairSemaphore::new(MAX_IN_FLIGHT_REQUESTS, "exchange", "items");
    let order_check_limiter = ClientRateLimiter::per_minute(ORDER_CHECKS_PER_MINUTE);
    let state = Arc::new(ExchangeServerState {
        report_handler,
        rate_limiter,
        order_check_limiter,
        semaphore,
        via,
    });
    Router::new()
        // These routes accept any HTTP method, and their handlers reject the wrong ones with the
        // usual error. The router's own 405 would reveal which paths exist.
        .route(EXCHANGE_PATH, any(handle_exchange))
        .route(ORDER_CHECK_PATH, any(handle_order_check))
        .route(KEYS_PATH, any(handle_keys))
        .fallback(bad_request_response)
        .layer(DefaultBodyLimit::max(SEALED_REPORT_BYTES_MAX))
        .layer(middleware::from_fn_with_state(state.clone(), enforce_limits))
        .with_state(state)
}

/// The middleware. It checks the declared size, the rate limiter and the semaphore before any of
/// the body is read, and then runs the handler with a timeout.
async fn enforce_limits(
    State(state): State<Arc<ExchangeServerState>>,
    Extension(peer): Extension<PeerInfo>,
    request: axum::extract::Request,
    next: middleware::Next,
) -> Response {
    if request.body().size_hint().lower() > SEALED_REPORT_BYTES_MAX as u64 {
        return record_outcome("refused", bad_request_response().await);
    }
    let client = state.rate_limiter.identify_client(&peer, request.headers());
    let is_order_check = request.uri().path() == ORDER_CHECK_PATH;
    let limiter = if is_order_check { &state.order_check_limiter } else { &state.rate_limiter };
    if !limiter.is_allowed(client, Instant::now()) {
        return record_outcome("limited", busy_response());
    }
    let Some(_permit) = state.semaphore.try_acquire(client, 1) else {
        return record_outcome("overloaded", busy_response());
    };
    let response = match tokio::time::timeout(REQUEST_TIMEOUT, next.run(request)).await {
        Ok(response) => response,
        Err(_elapsed) => record_outcome("refused", bad_request_response().await),
    };
    // The request is counted afterwards, because only the handler knows whether it is exempt.
    // The server's own failures don't count, so that clusters are served as soon as it recovers.
    if response.extensions().get::<RateLimitExemption>().is_none()
        && !response.status().is_server_error()
    {
        limiter.record_request(client, Instant::now());
    }
    response
}

/// Answers an encrypted report with an encrypted reply.
async fn handle_exchange(
    State(state): State<Arc<ExchangeServerState>>,
    method: Method,
    headers: HeaderMap,
    body: Result<Bytes, BytesRejection>,
) -> Response {
    let has_report_type = headers
        .get(header::CONTENT_TYPE)
        .is_some_and(|content_type| content_type.as_bytes() == CONTENT_TYPE.as_bytes());
    if method != Method::POST || !has_report_type {
        return record_outcome("refused", bad_request_response().await);
    }
    let Ok(body) = body else {
        return record_outcome("refused", bad_request_response().await);
    };
    let is_file = headers.get(VIA_HEADER).is_some_and(|via| via == VIA_FILE);
    let via = if is_file { VIA_FILE } else { state.via };
    match with_deadline(state.report_handler.handle_report(&body, via, SERVER_ACTOR)).await {
        Ok(ExchangeResult { sealed_reply, outcome, .. }) => {
            let content_type = [(header::CONTENT_TYPE, CONTENT_TYPE)];
            let mut response = (content_type, sealed_reply).into_response();
            // Anyone can cause these two outcomes, with a wrong activation code or a replay.
            if !["activation_refused", "repeated"].contains(&outcome) {
                response.extensions_mut().insert(RateLimitExemption);
            }
            record_outcome(outcome, response)
        }
        // 409 tells the cluster to download the current keys.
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

/// A question can be replayed, so it counts against a rate limit.
async fn handle_order_check(
    State(state): State<Arc<ExchangeServerState>>,
    method: Method,
    body: Result<Bytes, BytesRejection>,
) -> Response {
    let (Method::POST, Ok(body)) = (method, body) else { return bad_request_response().await };
    match with_deadline(state.report_handler.handle_order_check(&body)).await {
        Ok(sealed_answer) => {
            ([(header::CONTENT_TYPE, CONTENT_TYPE)], sealed_answer).into_response()
        }
        Err(error) if error.is::<ReportRejected>() => bad_request_response().await,
        Err(error) => {
            tracing::error!(
                error = format!("{error:#}"),
                "the License Node can't say whether an order waits"
            );
            busy_response()
        }
    }
}

/// Returns the key set: the signed list of the vendor's public keys.
async fn handle_keys(State(state): State<Arc<ExchangeServerState>>, method: Method) -> Response {
    if method != Method::GET {
        return bad_request_response().await;
    }
    let content_type = [(header::CONTENT_TYPE, "application/json")];
    match with_deadline(state.report_handler.vault.get(&state.report_handler.store)).await {
        Ok(vault) => (content_type, vault.key_set().to_owned()).into_response(),
        Err(error) => {
            tracing::error!(error = format!("{error:#}"), "the License Node can't read its keys");
            busy_response()
        }
    }
}

/// Returns the error for all clients that are not a customer's cluster. It reveals nothing else.
async fn bad_request_response() -> Response {
    (StatusCode::BAD_REQUEST, "bad request\n").into_response()
}

/// Asks the client to retry in a minute.
fn busy_response() -> Response {
    (StatusCode::SERVICE_UNAVAILABLE, [(header::RETRY_AFTER, "60")]).into_response()
}

/// Counts the outcome in the metrics, and passes the response through.
fn record_outcome(outcome: &'static str, response: Response) -> Response {
    metrics::counter!("license_node_exchanges_total", "outcome" => outcome).increment(1);
    response
}
