//! `license-node serve`: starts the vendor's server, and shuts it down gracefully on a signal.
//!
//! Customers' clusters send usage reports to this server, and get their entitlements (signed lists
//! of licenses) in reply. This file wires up the parts in [`crate::service`]: the HTTP listener for
//! clusters and the background tasks. It also sets up the staff's listener, metrics and logging.

use std::io::IsTerminal;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use axum::Router;
use axum::routing::get;
use clap::Args;
use leasehold_host::LogQueue;
use leasehold_office::exchange::ReportHandler;
use leasehold_office::notices::delivery;
use leasehold_office::store::location::Location;
use leasehold_office::store::{VendorDatabase, is_unavailable};
use leasehold_office::vault::{ActiveVault, files};
use leasehold_transport::{
    AddressRange, Listener, ListenerKind, ListenerLimits, OpenFileBudget, ServerTls, TlsFiles,
    Transport, serve_http,
};
use metrics_exporter_prometheus::PrometheusBuilder;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::prelude::*;

use crate::commands::LicenseNodeDir;
use crate::portal::{Portal, PortalOptions};
use crate::service::monitor::Monitor;
use crate::service::rate_limiter::ClientRateLimiter;
use crate::service::{health, http};

const DEBIAN_AUTHORITIES: &str = "/etc/ssl/certs/ca-certificates.crt";
const RED_HAT_AUTHORITIES: &str = "/etc/pki/tls/certs/ca-bundle.crt";

/// SIGTERM and SIGINT stop the server, after it has answered the requests in progress. SIGHUP makes
/// it read its certificates again.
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
    /// If the default file is missing, that of Red Hat's systems is used.
    #[arg(long, value_name = "FILE", default_value = DEBIAN_AUTHORITIES)]
    tls_ca: PathBuf,
    /// Where Prometheus reads /metrics, and a load balancer /readyz. Use a loopback or private
    /// address, such as 127.0.0.1:7501.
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
    /// For --notice-command and the metrics, a cluster counts as silent after this many hours without a report.
    #[arg(long, value_name = "HOURS", default_value_t = 168)]
    silent_after: u32,
    /// Accepts reports of test clusters, whose days are shorter.
    #[arg(long)]
    accept_test_clusters: bool,
    /// The address or network of a reverse proxy in front of this server, such as 10.0.8.0/24. Its header X-Forwarded-For then says
    /// who sent a request. May be repeated.
    #[arg(long, value_name = "IP", value_parser = |text: &str| AddressRange::try_from(text.to_owned()))]
    behind_proxy: Vec<AddressRange>,
    #[command(flatten)]
    portal: PortalOptions,
}

/// Runs the server until it receives SIGTERM or SIGINT.
pub(crate) async fn serve(
    folder: &LicenseNodeDir,
    options: &ServeOptions,
    log: &LogQueue,
) -> anyhow::Result<()> {
    options.check_root_key_is_away(folder)?;
    let stop = CancellationToken::new();
    tokio::spawn(stop_on_signal(stop.clone())?);
    let Some(store) = stop.run_until_cancelled(wait_for_database(folder)).await.transpose()? else {
        return Ok(());
    };
    let reports = Arc::new(ReportHandler {
        store: store.clone(),
        vault: ActiveVault::open(folder.keys_path(), &store).await?,
        accepts_test_clusters: options.accept_test_clusters,
    });
    // The process's limit on open files is divided between the listeners, so that connections to
    // one port can't use it up.
    let kinds = [ListenerKind::Exchange, ListenerKind::Http].into_iter();
    let kinds = kinds.chain(options.portal.office.map(|_| ListenerKind::Dashboard));
    let open_files =
        OpenFileBudget::divide(kinds.map(ListenerLimits::for_kind), RESERVED_OPEN_FILES);
    // Reports are encrypted themselves, and metrics name no customer. The staff's listener is checked.
    let bind = |kind, address, transport| {
        let limits = open_files.scale_limits(ListenerLimits::for_kind(kind));
        Listener::bind_anywhere(kind, address, transport, limits)
    };
    let mut tasks = JoinSet::new();
    let staff_store = store.with_own_readers();
    if let Some(address) = options.metrics {
        let listener = bind(ListenerKind::Http, address, Transport::PlainText)?;
        let router =
            metrics_router(log.clone())?.merge(health::start(reports.clone(), stop.clone()));
        tokio::spawn(serve_http(listener, router, stop.clone()));
    } else if let Location::Postgres(_) = store.location() {
        // By these checks, a `restore` on another machine sees that this server runs.
        drop(health::start(reports.clone(), stop.clone()));
    }
    if let Some(address) = options.portal.office {
        let tls = options.portal.tls_files()?;
        let transport = options.transport(ListenerKind::Dashboard, tls)?;
        let listener = bind(ListenerKind::Dashboard, address, transport)?;
        tracing::info!(address = %listener.address(), "the License Node is listening for staff");
        let portal = Portal {
            store: staff_store.clone(),
            reports: reports.clone(),
            proxies: options.behind_proxy.clone(),
            is_encrypted: tls.is_some(),
        };
        tasks.spawn(serve_http(listener, portal.router(&options.portal), stop.clone()));
    }
    let tls = options.tls_certificate.as_ref().zip(options.tls_key.as_ref());
    let via = if tls.is_some() { "https" } else { "http" };
    let transport = options.transport(ListenerKind::Exchange, tls)?;
    let listener = bind(ListenerKind::Exchange, options.listen, transport)?;
    tracing::info!(address = %listener.address(), via, "the License Node is listening for clusters");
    options.start_background_tasks(&mut tasks, &store, &stop);
    let rate_limiter = ClientRateLimiter::with_trusted_proxies(&options.behind_proxy);
    serve_http(listener, http::router(reports, via, rate_limiter), stop).await;
    tasks.join_all().await;
    staff_store.close().await;
    store.close().await;
    tracing::info!("the License Node has stopped in order");
    Ok(())
}

/// After a power failure, the server may start before its database.
async fn wait_for_database(folder: &LicenseNodeDir) -> anyhow::Result<VendorDatabase> {
    const RETRY_INTERVAL: Duration = Duration::from_secs(2);
    loop {
        match folder.open_store().await {
            Err(error) if is_unavailable(&error) => {
                tracing::warn!(error = format!("{error:#}"), "waiting for the database");
            }
            result => return result,
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

impl ServeOptions {
    /// Whoever breaks into the server must not get the one key that can't be replaced.
    fn check_root_key_is_away(&self, folder: &LicenseNodeDir) -> anyhow::Result<()> {
        let [root_key, _] = files::root_paths(&folder.keys_path());
        let mut addresses = self.portal.office.iter().chain([&self.listen]);
        let is_private =
            addresses.all(|address| address.ip().is_loopback()) && self.behind_proxy.is_empty();
        anyhow::ensure!(
            is_private || !root_key.exists(),
            "{} must not be on a server that others can reach: move it to a machine without a network",
            root_key.display()
        );
        Ok(())
    }

    fn start_background_tasks(
        &self,
        tasks: &mut JoinSet<()>,
        store: &VendorDatabase,
        stop: &CancellationToken,
    ) {
        let monitor = Monitor {
            store: store.clone(),
            silent_after_s: i64::from(self.silent_after) * 3_600,
            notice_command: self.notice_command.clone(),
        };
        tasks.spawn(monitor.run(stop.clone()));
        if let Some(command) = self.event_command.clone() {
            tasks.spawn(delivery::run(store.clone(), command, stop.clone()));
        }
    }

    /// `tls` has the files of the certificate and its key.
    fn transport(
        &self,
        kind: ListenerKind,
        tls: Option<(&PathBuf, &PathBuf)>,
    ) -> anyhow::Result<Transport> {
        let Some((certificate, key)) = tls else { return Ok(Transport::PlainText) };
        let lacks_default = self.tls_ca.as_os_str() == DEBIAN_AUTHORITIES && !self.tls_ca.exists();
        let files = TlsFiles {
            ca: if lacks_default { RED_HAT_AUTHORITIES.into() } else { self.tls_ca.clone() },
            certificate: certificate.clone(),
            key: key.clone(),
            revoked: None,
        };
        let requires_client_certificate = false;
        let tls = ServerTls::open(kind, files, requires_client_certificate)?;
        tokio::spawn(watch_certificate_files(tls.clone(), listen_for(SignalKind::hangup())?));
        Ok(Transport::Tls(tls))
    }
}

/// Reads the certificate again when its files change, so that a renewed certificate needs no
/// restart.
async fn watch_certificate_files(tls: Arc<ServerTls>, mut hang_up: Signal) {
    let on_signal = async {
        while hang_up.recv().await.is_some() {
            tls.credentials().refresh().await;
        }
    };
    tokio::join!(tls.credentials().watch_files(CancellationToken::new()), on_signal);
}

/// File descriptors that connections may not use. They are reserved for the database, certificates
/// and the operator's commands.
const RESERVED_OPEN_FILES: usize = 64;

/// Installs the Prometheus recorder, and returns the router that serves `/metrics`.
fn metrics_router(log: LogQueue) -> anyhow::Result<Router> {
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
    metrics::describe_counter!(
        "license_node_event_deliveries_total",
        "Runs of the event command, by outcome."
    );
    metrics::describe_counter!(
        "license_node_office_requests_total",
        "Requests for the API and the pages, by HTTP status."
    );
    metrics::describe_gauge!(
        "license_node_backup_age_seconds",
        "Time since the last backup, or without one since a server first ran."
    );
    metrics::describe_gauge!("license_node_clusters_flagged", "Clusters with a flag.");
    metrics::describe_gauge!("license_node_ready", "0 while this check of /readyz fails.");
    metrics::describe_gauge!("leasehold_dependency_failing", "1 while the log can't be written.");
    leasehold_transport::describe_metrics();
    // An alert sees the first failure only if its counter was there before.
    for outcome in http::OUTCOMES {
        metrics::counter!("license_node_exchanges_total", "outcome" => outcome).increment(0);
    }
    for status in ["500", "503"] {
        metrics::counter!("license_node_office_requests_total", "status" => status).increment(0);
    }
    let render_metrics = get(move || {
        log.publish_metrics();
        metrics::gauge!("leasehold_dependency_failing", "dependency" => "log")
            .set(f64::from(u8::from(log.health().failure().is_some())));
        std::future::ready(handle.render())
    });
    Ok(Router::new().route("/metrics", render_metrics))
}

/// Installs the signal handlers. Returns a future that cancels `stop` on SIGTERM or SIGINT.
fn stop_on_signal(stop: CancellationToken) -> anyhow::Result<impl Future<Output = ()>> {
    let mut terminate = listen_for(SignalKind::terminate())?;
    let mut interrupt = listen_for(SignalKind::interrupt())?;
    let mut hang_up = listen_for(SignalKind::hangup())?;
    Ok(async move {
        loop {
            tokio::select! {
                _ = terminate.recv() => break,
                _ = interrupt.recv() => break,
                _ = hang_up.recv() => {
                    tracing::info!("a signal makes the License Node read its certificates again");
                }
            }
        }
        stop.cancel();
    })
}

fn listen_for(kind: SignalKind) -> anyhow::Result<Signal> {
    signal(kind).context("signals can't be listened for")
}

/// Sends log lines to standard error through a queue, so that the server doesn't block if nothing
/// reads standard error.
pub(crate) fn start_log() -> anyhow::Result<LogQueue> {
    let queue = LogQueue::start().context("the log can't be started")?;
    let writer = queue.clone();
    let ours = ["license_node", "leasehold_office", "leasehold_tls", "leasehold_transport"];
    let levels = Targets::new()
        .with_default(LevelFilter::WARN)
        .with_target("rustls", LevelFilter::ERROR)
        .with_targets(ours.map(|target| (target, LevelFilter::INFO)));
    let lines = tracing_subscriber::fmt::layer()
        .with_writer(move || writer.clone())
        .with_ansi(std::io::stderr().is_terminal())
        .with_target(false);
    tracing_subscriber::registry().with(levels).with(lines).init();
    Ok(queue)
}
