//! What an operator sees of one node, over connections that are opened before the breakdown. A node
//! without free descriptors accepts no others.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use leasehold_proto::v1;
use leasehold_proto::v1::admin_client::AdminClient;
use leasehold_proto::v1::cloud_client::CloudClient;
use leasehold_proto::v1::diagnostics_client::DiagnosticsClient;
use leasehold_proto::v1::history_client::HistoryClient;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::transport::Channel;

use crate::cluster::Cluster;
use crate::http::parse_metric;

/// Nodes renew their metrics each second.
const SCRAPE_INTERVAL: Duration = Duration::from_millis(500);
/// As long as service managers usually wait for a health check.
const PAGE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct NodeObserver {
    pub(super) id: u64,
    channel: Channel,
    last_scrape: Arc<Mutex<LastScrape>>,
    _reader: JoinSet<()>,
}

#[derive(Debug, Default)]
struct LastScrape {
    /// The newest page of metrics.
    metrics: String,
    /// Why the reading has ended.
    failure: Option<String>,
}

impl NodeObserver {
    /// Connects to node `id`, and keeps reading `/livez` and `/metrics`.
    pub(super) async fn connect(cluster: &mut Cluster, id: u64) -> Self {
        let channel = cluster.admin_channel(id).await;
        let http = TcpStream::connect(cluster.layout(id).ports.http).await;
        let mut http = BufReader::new(http.expect("a node that listens"));
        let metrics = scrape(&mut http).await.unwrap_or_else(|error| panic!("node {id}: {error}"));
        let seen = Arc::new(Mutex::new(LastScrape { metrics, failure: None }));
        let (shared, mut reader) = (Arc::clone(&seen), JoinSet::new());
        reader.spawn(async move {
            let failure = loop {
                tokio::time::sleep(SCRAPE_INTERVAL).await;
                match scrape(&mut http).await {
                    Ok(metrics) => lock(&shared).metrics = metrics,
                    Err(failure) => break failure,
                }
            };
            lock(&shared).failure = Some(failure);
        });
        let observer = Self { id, channel, last_scrape: seen, _reader: reader };
        observer.warnings().await.expect("a status");
        observer
    }

    /// # Panics
    /// If `/livez` or `/metrics` has failed even once.
    pub(super) fn assert_live(&self) {
        let failure = lock(&self.last_scrape).failure.clone();
        assert!(failure.is_none(), "node {}: {}", self.id, failure.unwrap_or_default());
    }

    pub(super) fn metric(&self, series: &str) -> Option<u64> {
        parse_metric(&lock(&self.last_scrape).metrics, series)
    }

    pub(super) fn failing_gauge(&self, dependency: &str) -> Option<u64> {
        self.metric(&format!("leasehold_dependency_failing{{dependency=\"{dependency}\"}}"))
    }

    /// The warnings that `leasehold status` prints.
    pub(super) async fn warnings(&self) -> Result<Vec<String>, tonic::Status> {
        let status = AdminClient::new(self.channel.clone()).status(v1::StatusRequest {}).await;
        Ok(status?.into_inner().warnings)
    }

    /// Gives an order that changes nothing, and is an entry of the audit trail.
    pub(super) fn send_audited_request(&self) -> impl Future<Output = ()> + use<> {
        let mut admin = AdminClient::new(self.channel.clone());
        let request = v1::UnfenceNodeRequest { node_id: self.id, reason: "a test".to_owned() };
        async move { drop(admin.unfence_node(request).await) }
    }

    /// Runs `doctor`. Returns whether the path to the vendor works, if the run has checked one.
    pub(super) fn run_doctor(&self) -> impl Future<Output = Option<bool>> + use<> {
        let mut diagnostics = DiagnosticsClient::new(self.channel.clone());
        async move {
            let ran = diagnostics.run_diagnostics(v1::RunDiagnosticsRequest { all: false }).await;
            let paths = ran.ok()?.into_inner().run?.paths;
            let to_vendor = paths.iter().find(|path| path.to_node == 0)?;
            Some(to_vendor.result() != v1::DiagnosticResult::Failed)
        }
    }

    /// Asks for the last hour of the history.
    pub(super) fn query_history(&self) -> impl Future<Output = Result<(), tonic::Status>> + use<> {
        let mut history = HistoryClient::new(self.channel.clone());
        let feature = "cpa".to_owned();
        let request = v1::ShowHistoryRequest { feature, last_s: 3_600, ..Default::default() };
        async move { history.show_history(request).await.map(drop) }
    }

    pub(super) fn request_vendor_sync(&self) -> impl Future<Output = ()> + use<> {
        let mut cloud = CloudClient::new(self.channel.clone());
        async move { drop(cloud.ask_vendor(v1::AskVendorRequest::default()).await) }
    }

    /// The newest attempt to report to the vendor.
    pub(super) async fn last_exchange(&self) -> Option<v1::VendorExchange> {
        let mut cloud = CloudClient::new(self.channel.clone());
        cloud.cloud_status(v1::CloudStatusRequest {}).await.ok()?.into_inner().exchanges.pop()
    }
}

fn lock(seen: &Mutex<LastScrape>) -> MutexGuard<'_, LastScrape> {
    seen.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Checks `/livez`, and returns the page of metrics.
async fn scrape(http: &mut BufReader<TcpStream>) -> Result<String, String> {
    let mut page = String::new();
    for path in ["/livez", "/metrics"] {
        let answer = timeout(PAGE_TIMEOUT, get(http, path)).await;
        let answer = answer.map_err(|_| format!("{path} gave no answer in {PAGE_TIMEOUT:?}"))?;
        page = answer.map_err(|error| format!("{path} has failed: {error}"))?;
    }
    Ok(page)
}

/// Reads a page, and keeps the connection open. A status other than 200 is an error.
async fn get(http: &mut BufReader<TcpStream>, path: &str) -> io::Result<String> {
    http.write_all(format!("GET {path} HTTP/1.1\r\nhost: node\r\n\r\n").as_bytes()).await?;
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if http.read_line(&mut head).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.ok_or_else(|| io::Error::other(head.clone()))?];
    http.read_exact(&mut body).await?;
    let body = String::from_utf8_lossy(&body).into_owned();
    if head.starts_with("HTTP/1.1 200") { Ok(body) } else { Err(io::Error::other(head + &body)) }
}
