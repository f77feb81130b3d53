//! Connection limits. One client opens far more connections than it may have. The node must still
//! serve other clients, and `status` must name a client that is at its limit.

use std::net::Ipv4Addr;
use std::time::Duration;

use leasehold_cluster_tests::{
    Cluster, ClusterSettings, EngineGroup, assert_no_loss_or_over_issue, fetch_metric, wait_until,
};
use leasehold_transport::raise_open_files_limit;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpSocket;

const CONNECTIONS: usize = 10_000;
/// The minimum that the node must accept. It accepts 8,192 connections from one address, half of
/// its limit, or fewer if its limit of open files is low.
const MIN_ACCEPTED: u64 = 4_000;
/// The source of these connections. The test's engine has another address, so it is another client.
const SOURCE_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);
const ENTITLED: [(&str, u64); 1] = [("asr.tier1", 10)];
/// How every HTTP/2 client begins (RFC 9113, 3.4), with an empty SETTINGS frame.
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

#[tokio::test(flavor = "multi_thread")]
async fn with_ten_thousand_connections_of_one_address_a_checkout_still_works() {
    let max_open_files = raise_open_files_limit().unwrap_or(u64::MAX);
    assert!(max_open_files >= 11_000, "this user may open only {max_open_files} files");
    let settings = ClusterSettings { has_plain_engines: true, ..ClusterSettings::standard() };
    let mut cluster = Cluster::start(settings, 1, &ENTITLED).await;
    let address = cluster.layout(1).ports.engines;
    let mut connections = Vec::with_capacity(CONNECTIONS);
    for _ in 0..CONNECTIONS {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind((SOURCE_ADDRESS, 0).into()).unwrap();
        let mut connection = socket.connect(address).await.unwrap();
        // An error means that the node has closed a surplus connection.
        let _ = connection.write_all(HTTP2_PREFACE).await;
        connections.push(connection);
    }
    let http = cluster.layout(1).ports.http;
    wait_until("the node has accepted enough connections", Duration::from_secs(20), async || {
        let open = fetch_metric(http, "leasehold_connections_open{listener=\"engines\"}").await?;
        (open >= MIN_ACCEPTED).then_some(())
    })
    .await;

    let engines = EngineGroup::new();
    let client = engines.client(&cluster.engine_config(&[1], ""));
    let guard = client.checkout(&[("asr.tier1", 1)]).await.expect("a unit");
    guard.checkin().await.expect("an acknowledgement");
    assert_no_loss_or_over_issue(engines.use_log(), &ENTITLED);
    assert!(cluster.process(1).is_running());
}

#[tokio::test(flavor = "multi_thread")]
async fn status_names_a_scraper_that_keeps_all_its_connections_open() {
    let mut cluster = Cluster::start(ClusterSettings::quick(), 1, &[("cpa", 5)]).await;
    let http = cluster.layout(1).ports.http;
    // One client gets half of the 256 connections.
    let _stalled: Vec<_> = (0..140).map(|_| std::net::TcpStream::connect(http).unwrap()).collect();
    wait_until("status names the scraper", Duration::from_secs(20), async || {
        let warnings = cluster.status(1).await.warnings;
        warnings.iter().any(|warning| warning.contains("(scrapers): 127.")).then_some(())
    })
    .await;
}
