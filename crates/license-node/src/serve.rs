//! `license-node serve`: starts the vendor's server, and shuts it down gracefully on a signal.
//!
//! Customers' clusters send usage reports to this server, and get their entitlements (signed lists
//! of licenses) in reply. This file wires up the parts in [`crate::service`]: the HTTP listener for
//! clusters and the monitor for clusters that stop reporting. It also sets up metrics and logging.

use std::io::IsTerminal;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use anyhow::Context;
use axum::Router;
use axum::routing::get;
use clap::Args;
use leasehold_host::LogQueue;
use leasehold_transport::{
    Listener, ListenerKind, ListenerLimits, OpenFileBudget, ServerTls, TlsFiles, Transport,
    serve_http,
};
use metrics_exporter_prometheus::PrometheusBuilder;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;
use tracing_subscriber::EnvFilter;

use crate::commands::LicenseNodeDir;
use crate::notices::delivery;
use crate::service::exchange::ReportHandler;
use crate::service::http;
use crate::service::monitor::Monitor;
use crate::service::rate_limiter::ClientRateLimiter;
use crate::store::SERVER_ACTOR;
use crate::vault::ActiveVault;

/// SIGTERM and SIGINT stop the server, after it has answered the requests in progress.
#[derive(Args, Debug)]
pub(crate) struct ServeOptions {
    /// Where clusters reach this server, IP:PORT. HTTP is enough, because reports and replies are
    /// encrypted themselves.
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:7500")]
    listen: SocketAddr,
    /// For HTTPS: the server's certificate, followed by the intermediate certificates (PEM).
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_certificate: Option<PathBuf>,
    /// The private key of the certificate (PEM).
    #[arg(long, value_name = "FILE", requires = "tls_certificate")]
    tls_key: Option<PathBuf>,
    /// The certificate authorities that the server checks its certificate with at the start (PEM).
    #[arg(long, value_name = "FILE", default_value = "/etc/ssl/certs/ca-certificates.crt")]
    tls_ca: PathBuf,
    /// Where Prometheus reads /metrics. Use a loopback address, such as 127.0.0.1:7501.
    #[arg(long, value_name = "ADDRESS")]
    metrics: Option<SocketAddr>,
    /// A shell command that runs for each event, and again until it succeeds. It gets the event as
    /// JSON on standard input. Its environment has EVENT_KIND, EVENT_NOTICE (true or false), and
    /// EVENT_KEY, which is the same each time.
    #[arg(long, value_name = "COMMAND")]
    event_command: Option<String>,
    /// A shell command that runs for each cluster that becomes silent, and again until it succeeds.
    /// Its environment has CLUSTER, CUSTOMER, CONTACT, SILENT_DAYS, and NOTICE, which is the same
    /// each time.
    #[arg(long, value_name = "COMMAND")]
    notice_command: Option<String>,
    /// For --notice-command, a cluster counts as silent after this many hours without a report.
    #[arg(long, value_name = "HOURS", default_value_t = 168)]
    silent_after: u32,
    /// Accepts reports of test clusters, whose days are shorter.
    #[arg(long)]
    accept_test_clusters: bool,
    /// The address of a reverse proxy in front of this server. Its header X-Forwarded-For then says
    /// who sent a request. May be repeated.
    #[arg(long, value_name = "IP")]
    behind_proxy: Vec<IpAddr>,
}

/// Runs the server until it receives SIGTERM or SIGINT.
pub(crate) async fn serve(
    folder: &LicenseNodeDir,
    options: &ServeOptions,
    log: &LogQueue,
) -> anyhow::Result<()> {
    let stop = CancellationToken::new();
    let store = folder.open_store().await?;
    let report_handler = ReportHandler {
        store: store.clone(),
        vault: ActiveVault::open(folder.keys_path(), &store).await?,
        actor: SERVER_ACTOR.to_owned(),
        accepts_test_clusters: options.accept_test_clusters,
    };
    let monitor = Monitor {
        store: store.clone(),
        silent_after_s: i64::from(options.silent_after) * 3_600,
        notice_command: options.notice_command.clone(),
    };
    // The process's limit on open files is divided between the listener for clusters (`Exchange`)
    // and the one for metrics (`Http`), so that connections to the metrics port can't use it up.
    let default_limits = [ListenerKind::Exchange, ListenerKind::Http].map(ListenerLimits::for_kind);
    let open_files = OpenFileBudget::divide(default_limits, RESERVED_OPEN_FILES);
    let [limits, metrics_limits] = default_limits.map(|limits| open_files.scale_limits(limits));
    let metrics_server = options
        .metrics
        .map(|address| bind_metrics_server(address, metrics_limits, log.clone()))
        .transpose()?;
    let (transport, via) = options.transport()?;
    let listener = Listener::bind(ListenerKind::Exchange, options.listen, transport, limits)?;
    tracing::info!(address = %listener.address(), via, "the License Node is listening for clusters");
    let monitor_task = tokio::spawn(monitor.run(stop.clone()));
    let deliver = |command| tokio::spawn(delivery::run(store.clone(), command, stop.clone()));
    let delivery_task = options.event_command.clone().map(deliver);
    if let Some((listener, metrics_router)) = metrics_server {
        tokio::spawn(serve_http(listener, metrics_router, stop.clone()));
    }
    tokio::spawn(stop_on_signal(stop.clone())?);
    let rate_limiter = ClientRateLimiter::with_trusted_proxies(&options.behind_proxy);
    serve_http(listener, http::router(report_handler, via, rate_limiter), stop).await;
    monitor_task.await.context("the search for silent clusters has failed")?;
    if let Some(task) = delivery_task {
        task.await.context("the delivery of events has failed")?;
    }
    store.close().await;
    tracing::info!("the License Node has stopped in order");
    Ok(())
}

impl ServeOptions {
    /// Returns the transport, and its name for the log and the database.
    fn transport(&self) -> anyhow::Result<(Transport, &'static str)> {
        let (Some(certificate), Some(key)) = (&self.tls_certificate, &self.tls_key) else {
            return Ok((Transport::PlainText, "http"));
        };
        let files = TlsFiles {
            ca: self.tls_ca.clone(),
            certificate: certificate.clone(),
            key: key.clone(),
            revoked: None,
        };
        let requires_client_certificate = false;
        let tls = ServerTls::open(ListenerKind::Exchange, files, requires_client_certificate)?;
        tokio::spawn(watch_certificate_files(tls.clone()));
        Ok((Transport::Tls(tls), "https"))
    }
}

/// Reads the certificate again when its files change, so that a renewed certificate needs no
/// restart.
async fn watch_certificate_files(tls: std::sync::Arc<ServerTls>) {
    tls.credentials().watch_files(CancellationToken::new()).await;
}

/// File descriptors that connections may not use. They are reserved for the database, certificates
/// and the operator's commands.
const RESERVED_OPEN_FILES: usize = 64;

/// Installs the Prometheus recorder. Returns the listener and the router that serve `/metrics`.
fn bind_metrics_server(
    address: SocketAddr,
    limits: ListenerLimits,
    log: LogQueue,
) -> anyhow::Result<(Listener, Router)> {
    let handle = PrometheusBuilder::new().install_recorder().context("metrics can't be kept")?;
    metrics::describe_counter!(
        "license_node_exchanges_total",
        "Reports by result: accepted, repeated, fork, retired, refused and others."
    );
    metrics::describe_gauge!(
        "license_node_clusters_silent",
        "Clusters without a report for longer than --silent-after says."
    );
    metrics::describe_gauge!(
        "license_node_events_undelivered",
        "Events for which the event command has not succeeded yet."
    );
    metrics::describe_gauge!("leasehold_dependency_failing", "1 while the log can't be written.");
    leasehold_transport::describe_metrics();
    let listener = Listener::bind(ListenerKind::Http, address, Transport::PlainText, limits)?;
    let render_metrics = get(move || {
        log.publish_metrics();
        metrics::gauge!("leasehold_dependency_failing", "dependency" => "log")
            .set(f64::from(u8::from(log.health().failure().is_some())));
        std::future::ready(handle.render())
    });
    Ok((listener, Router::new().route("/metrics", render_metrics)))
}

/// Installs the signal handlers. Returns a future that cancels `stop` on SIGTERM or SIGINT.
fn stop_on_signal(stop: CancellationToken) -> anyhow::Result<impl Future<Output = ()>> {
    let mut terminate = signal(SignalKind::terminate()).context("signals can't be listened for")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("signals can't be listened for")?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        stop.cancel();
    })
}

/// Sends log lines to standard error through a queue, so that the server doesn't block if nothing
/// reads standard error.
pub(crate) fn start_log() -> anyhow::Result<LogQueue> {
    let queue = LogQueue::start().context("the log can't be started")?;
    let writer = queue.clone();
    let filter = EnvFilter::new(
        "warn,rustls=error,license_node=info,leasehold_tls=info,leasehold_transport=info",
    );
    let subscriber = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(move || writer.clone())
        .with_ansi(std::io::stderr().is_terminal());
    subscriber.with_target(false).init();
    Ok(queue)
}
