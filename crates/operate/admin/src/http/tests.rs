//! Tests of `/metrics`, `/livez` and `/readyz`, and of the server's shutdown.
//!
//! Each test starts a real HTTP server on a free loopback port, sets its readiness checks by hand,
//! and asserts on the raw response. All tests share one metrics recorder.

use std::net::SocketAddr;

use leasehold_transport::{ListenerKind, ListenerLimits, Transport};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;

use super::*;

struct TestHttpServer {
    address: SocketAddr,
    readiness: Readiness,
    stop: CancellationToken,
    server: JoinHandle<()>,
}

/// Starts a server with the checks `leader` and `storage`, which both fail at first.
fn start() -> TestHttpServer {
    let readiness = Readiness::requiring(&["leader", "storage"]);
    let state = HttpState {
        observations: None,
        telemetry: test_telemetry().clone(),
        readiness: readiness.clone(),
        requires_certificate: false,
    };
    let address = "127.0.0.1:0".parse().expect("an address");
    let listener = Listener::bind(
        ListenerKind::Http,
        address,
        Transport::PlainText,
        ListenerLimits::for_kind(ListenerKind::Http),
    );
    let listener = listener.expect("a free port");
    let address = listener.address();
    let stop = CancellationToken::new();
    let server = tokio::spawn(serve(listener, state, stop.clone()));
    TestHttpServer { address, readiness, stop, server }
}

impl TestHttpServer {
    /// Returns the whole response: status line, headers and body.
    async fn get(&self, path: &str) -> std::io::Result<String> {
        let mut connection = TcpStream::connect(self.address).await?;
        let request = format!("GET {path} HTTP/1.1\r\nhost: node\r\nconnection: close\r\n\r\n");
        connection.write_all(request.as_bytes()).await?;
        let mut response = String::new();
        connection.read_to_string(&mut response).await?;
        Ok(response)
    }
}

#[tokio::test]
async fn readiness_follows_its_checks_and_liveness_does_not() {
    let http = start();
    http.readiness.set("storage", true, "open");
    let not_ready = http.get("/readyz").await.unwrap();
    assert!(not_ready.starts_with("HTTP/1.1 503 "), "{not_ready}");
    assert!(not_ready.ends_with("\r\n\r\n[-] leader: not checked yet\nnot ready\n"), "{not_ready}");
    assert!(http.get("/livez").await.unwrap().starts_with("HTTP/1.1 200 "));

    http.readiness.set("leader", true, "node 1");
    let ready = http.get("/readyz").await.unwrap();
    assert!(ready.starts_with("HTTP/1.1 200 ") && ready.ends_with("\r\n\r\nok\n"), "{ready}");
    let verbose = http.get("/readyz?verbose").await.unwrap();
    assert!(verbose.ends_with("[+] leader: node 1\n[+] storage: open\nok\n"), "{verbose}");
}

#[tokio::test]
async fn a_hanging_loop_fails_both_probes_and_lapsed_vendor_contact_fails_neither() {
    let http = start();
    ["leader", "storage"].into_iter().for_each(|name| http.readiness.set(name, true, "yes"));
    http.readiness.set(NEW_CHECKOUTS_CHECK, false, "lapsed");
    assert!(http.get("/readyz").await.unwrap().ends_with("\r\n\r\nok\n"));
    let verbose = http.get("/readyz?verbose").await.unwrap();
    assert!(verbose.starts_with("HTTP/1.1 200 ") && verbose.contains("[-] new_checkouts: lapsed"));
    http.readiness.set(RESPONSIVE_CHECK, false, "desk hangs");
    for page in ["/livez", "/readyz"] {
        let response = http.get(page).await.unwrap();
        assert!(
            response.starts_with("HTTP/1.1 503 ") && response.contains("desk hangs"),
            "{response}"
        );
    }
}

#[tokio::test]
async fn metrics_are_histograms_and_gauges_with_help() {
    let http = start();
    metrics::histogram!("leasehold_actor_handle_duration_seconds", "actor" => "test").record(0.002);
    http.readiness.set("leader", false, "none");
    let page = http.get("/metrics").await.unwrap();
    assert!(page.contains("content-type: text/plain; version=0.0.4"), "{page}");
    for line in [
        "# TYPE leasehold_actor_handle_duration_seconds histogram",
        "leasehold_actor_handle_duration_seconds_bucket{actor=\"test\",le=\"0.0025\"} 1",
        "# HELP leasehold_ready ",
        "# TYPE process_resident_memory_bytes gauge",
    ] {
        assert!(page.contains(line), "`{line}` is missing in {page}");
    }
}

#[tokio::test]
async fn any_other_path_is_not_found() {
    let http = start();
    for path in ["/", "/metricsx", "/admin"] {
        let response = http.get(path).await.unwrap();
        assert!(
            response.starts_with("HTTP/1.1 404 ") && response.contains("/readyz"),
            "{response}"
        );
    }
}

#[tokio::test]
async fn the_server_stops_although_a_client_is_connected() {
    let http = start();
    let idle = TcpStream::connect(http.address).await.unwrap();
    http.get("/livez").await.unwrap();
    http.stop.cancel();
    http.server.await.unwrap();
    drop(idle);
    assert!(TcpStream::connect(http.address).await.is_err(), "the server still listens");
}

#[tokio::test]
async fn the_state_is_computed_only_at_a_scrape() {
    struct Scrapes(std::sync::atomic::AtomicU64);
    impl MetricsSource for Scrapes {
        fn render(&self) -> futures::future::BoxFuture<'_, String> {
            Box::pin(async {
                format!("scrapes {}\n", self.0.fetch_add(1, std::sync::atomic::Ordering::Relaxed))
            })
        }
    }
    let http = start();
    let source = std::sync::Arc::new(Scrapes(0.into()));
    test_telemetry().read_state_from(&source);
    let scrapes = async || {
        let page = http.get("/metrics").await.unwrap();
        page.lines().find_map(|line| line.strip_prefix("scrapes ")?.parse::<u64>().ok()).unwrap()
    };
    assert!(scrapes().await < scrapes().await);
}
