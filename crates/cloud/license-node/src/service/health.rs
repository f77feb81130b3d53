//! `/readyz` and `/healthz`, for load balancers and orchestrators.
//!
//! A background task runs the checks, so probes are answered at once, and cost the database nothing.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::http::StatusCode;
use axum::routing::get;
use leasehold_office::exchange::ReportHandler;
use leasehold_office::store::is_unavailable;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Longer than the wait for a connection, so that the log has the more exact error.
const CHECK_TIMEOUT: Duration = Duration::from_secs(6);

const DATABASE: &str = "database";
const KEYS: &str = "keys";

/// Starts the checks, and returns their routes. The server has just opened its database and keys.
pub(crate) fn start(handler: Arc<ReportHandler>, stop: CancellationToken) -> Router {
    let (publish, failed_check) = watch::channel(None);
    tokio::spawn(stop.run_until_cancelled_owned(keep_checking(handler, publish)));
    let readiness = move || {
        std::future::ready(match *failed_check.borrow() {
            None => (StatusCode::OK, "ready\n".to_owned()),
            Some(check) => (StatusCode::SERVICE_UNAVAILABLE, format!("not ready: {check}\n")),
        })
    };
    Router::new().route("/readyz", get(readiness)).route("/healthz", get("ok\n"))
}

async fn keep_checking(handler: Arc<ReportHandler>, publish: watch::Sender<Option<&'static str>>) {
    loop {
        let result = tokio::time::timeout(CHECK_TIMEOUT, check(&handler)).await;
        let failure = result.unwrap_or_else(|elapsed| Err((DATABASE, elapsed.into()))).err();
        let failed_check = failure.as_ref().map(|(check, _)| *check);
        for check in [DATABASE, KEYS] {
            let is_ready = failed_check != Some(check);
            metrics::gauge!("license_node_ready", "check" => check).set(u8::from(is_ready));
        }
        if publish.send_replace(failed_check) != failed_check {
            match failure {
                Some((check, error)) => tracing::error!(
                    check,
                    error = format!("{error:#}"),
                    "the License Node is not ready"
                ),
                None => tracing::info!("the License Node is ready again"),
            }
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Returns the check that fails, and its error.
async fn check(handler: &ReportHandler) -> Result<(), (&'static str, anyhow::Error)> {
    let store = &handler.store;
    let database = async {
        store.check_in_service().await?;
        store.check_writable().await?;
        store.follow_timeline().await
    };
    database.await.map_err(|error| (DATABASE, error))?;
    let vault = handler.vault.get(&handler.store).await;
    vault.map(drop).map_err(|error| (if is_unavailable(&error) { DATABASE } else { KEYS }, error))
}
