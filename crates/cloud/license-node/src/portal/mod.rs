//! The listener for the vendor's staff and their systems: the HTTP [`api`] and the [`pages`]. Both
//! only translate requests into operations of the [`Office`].

mod api;
mod pages;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::Request;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use axum::{Router, middleware};
use clap::Args;
use leasehold_office::exchange::ReportHandler;
use leasehold_office::operations::Office;
use leasehold_office::store::VendorDatabase;
use leasehold_transport::AddressRange;

/// Enough to close the month of a large vendor, and less than the 60 s that proxies usually wait.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(50);

#[derive(Args, Debug)]
pub(crate) struct PortalOptions {
    /// Where your staff and your systems reach the pages and the API, IP:PORT. Any address other
    /// than loopback needs --office-tls-certificate.
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) office: Option<SocketAddr>,
    /// The certificate for --office, followed by the intermediate certificates (PEM).
    #[arg(long, value_name = "FILE", requires_all = ["office", "office_tls_key"])]
    office_tls_certificate: Option<PathBuf>,
    /// The private key of that certificate (PEM).
    #[arg(long, value_name = "FILE", requires = "office_tls_certificate")]
    office_tls_key: Option<PathBuf>,
    #[command(flatten)]
    sign_in: pages::SignInOptions,
}

impl PortalOptions {
    /// Returns the files of the certificate and its key. Only a loopback address may have none.
    pub(crate) fn tls_files(&self) -> anyhow::Result<Option<(&PathBuf, &PathBuf)>> {
        let files = self.office_tls_certificate.as_ref().zip(self.office_tls_key.as_ref());
        anyhow::ensure!(
            files.is_some() || self.office.is_none_or(|address| address.ip().is_loopback()),
            "--office would send tokens in plain text: add --office-tls-certificate and \
             --office-tls-key, or use a loopback address behind a proxy"
        );
        Ok(files)
    }
}

/// What all requests share.
#[derive(Clone)]
pub(crate) struct Portal {
    pub(crate) store: VendorDatabase,
    pub(crate) reports: Arc<ReportHandler>,
    /// The reverse proxies whose `X-Forwarded-*` headers count.
    pub(crate) proxies: Vec<AddressRange>,
    pub(crate) is_encrypted: bool,
}

impl Portal {
    pub(crate) fn router(self, options: &PortalOptions) -> Router {
        api::router(self.clone())
            .merge(pages::router(self, &options.sign_in))
            .layer(middleware::from_fn(bound_and_count))
    }

    fn office(&self, actor: impl Into<String>) -> Office {
        Office { store: self.store.clone(), actor: actor.into(), submission: None }
    }
}

/// The listener's limit on connections bounds the requests in flight, and this bounds their time.
async fn bound_and_count(request: Request, next: middleware::Next) -> Response {
    let is_api = request.uri().path().starts_with("/api/");
    let response = tokio::time::timeout(REQUEST_TIMEOUT, next.run(request)).await;
    let response = response.unwrap_or_else(|_| {
        if is_api {
            return api::unavailable();
        }
        let text = "The request took too long, and may or may not have had its effect.\n";
        (StatusCode::SERVICE_UNAVAILABLE, [(header::RETRY_AFTER, "5")], text).into_response()
    });
    let status = response.status().as_str().to_owned();
    metrics::counter!("license_node_office_requests_total", "status" => status).increment(1);
    response
}
