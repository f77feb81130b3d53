//! Measures each page of the dashboard with a year of history: without a policy, with the largest
//! one, and then with a site down. A page's time includes all that its node does, up to writing the
//! page to a socket.
//!
//! The pages are saved in `target/dashboard/scale`, so that you can look at them.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::{BodyExt, Full};
use jiff::Timestamp;
use jiff::tz::TimeZone;
use leasehold_actor::CancellationToken;
use leasehold_dashboard::{AdminServices, DashboardBackend, DashboardSettings, SessionStore};
use leasehold_history::archive::HistoryArchive;
use leasehold_history::calendar::Calendar;
use leasehold_history::{HistoryBlock, Shortage, UseRecord, capacity};
use leasehold_ledger::{Ledger, Replica};
use leasehold_node::peers::NodeReports;
use leasehold_node::testing::ledgers;
use leasehold_transport::{Listener, ListenerKind, ListenerLimits, Transport, serve_http};
use leasehold_wire::v1;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, Request, Response};

use super::follower::SimulatedFollower;
use super::tenants::{add_tenants, minute_of_tenants};
use super::{large_ledger, open_store, record_hours, thread_cpu_time};

const MAX_BYTES: usize = 100 << 10;
const MAX_CPU_TIME: Duration = Duration::from_millis(100);
/// A development build checks only the sizes.
const IS_TIMED: bool = !cfg!(debug_assertions);
const REQUESTS_PER_PAGE: usize = if IS_TIMED { 9 } else { 1 };
const SAVED_PAGES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../target/dashboard/scale");

/// `MONTH` stands for the last whole month.
const PAGES: &[&str] = &[
    "/",
    "/features",
    "/feature?name=engine.voice-0",
    "/tenants",
    "/tenants?order=cap",
    "/tenant?name=customer-0000",
    "/tenant?name=customer-0000&range=year",
    "/tenant?name=customer-0001",
    "/tenant?name=customer-0001&range=year",
    "/nodes",
    "/node?id=5",
    "/sets",
    "/engines",
    "/denials",
    "/usage",
    "/usage?range=hour",
    "/usage?range=week",
    "/usage?range=month",
    "/usage?range=year",
    "/usage?feature=engine.voice-0",
    "/usage?feature=engine.voice-0&range=year",
    "/usage?show=billed",
    "/capacity?month=MONTH",
    "/capacity?month=MONTH&feature=engine.voice-0",
    "/capacity?show=surplus&range=year",
    "/events",
    "/diagnostics",
    "/diagnostics?from=1&to=5&path=1+5",
    "/diagnostics?cause=all",
    "/vendor",
    "/people",
    "/settings",
    "/change?what=remove&of=5",
];

#[tokio::test]
#[ignore = "measures a release build: make bench T=scale"]
async fn each_page_of_a_large_cluster_is_small_and_quick() {
    let home = tempfile::tempdir().unwrap();
    let mut ledger = large_ledger();
    let mut minutes = Vec::new();
    let mut reports = record_hours(&ledger, 12..13, |minute| {
        minutes.push(UseRecord { tenants: minute_of_tenants(minute.number), ..minute.record });
    });
    let archive = repeat_for_a_year(&home, &minutes);
    let today = TimeZone::UTC.to_datetime(Timestamp::now()).date();
    let month = today.first_of_month().yesterday().unwrap().strftime("%Y-%m").to_string();
    std::fs::create_dir_all(SAVED_PAGES).unwrap();
    let mut over_the_limit = Vec::new();
    for state in ["healthy", "tenants", "site-down"] {
        if state == "tenants" {
            add_tenants(&mut ledger, &mut reports);
        } else if state == "site-down" {
            lose_a_site(&mut ledger, &mut reports);
        }
        let replica = Replica { ledger: ledger.clone(), ..Replica::default() };
        let node = SimulatedFollower::new(replica, archive.clone(), &home, reports.clone());
        let (address, cookie) = serve_dashboard(Arc::new(node)).await;
        let urls: Vec<String> = PAGES.iter().map(|page| page.replace("MONTH", &month)).collect();
        for (page, (html, time)) in PAGES.iter().zip(measure(address, &urls, &cookie).await) {
            if state != "healthy" && page.starts_with("/tenant?") {
                assert_eq!(html.matches("<figure class=\"chart").count(), 3, "{page}");
                assert_eq!(html.contains("too many features"), page.contains("0001"), "{page}");
            }
            let size_kib = html.len().div_ceil(1_024);
            let line =
                format!("{state:<10} {page:<46} {size_kib:>4} KiB {:>4} ms", time.as_millis());
            println!("{line}");
            if html.len() >= MAX_BYTES || (IS_TIMED && time >= MAX_CPU_TIME) {
                over_the_limit.push(line);
            }
            let name = page.replace(|character: char| !character.is_alphanumeric(), "-");
            std::fs::write(format!("{SAVED_PAGES}/{state}{name}.html"), html).unwrap();
        }
        let style = get(address, "/style.css", &cookie).await;
        std::fs::write(format!("{SAVED_PAGES}/style.css"), style).unwrap();
    }
    assert!(over_the_limit.is_empty(), "{over_the_limit:#?}");
}

#[test]
#[ignore = "measures a release build: make bench T=scale"]
fn the_capacity_of_a_year() {
    let home = tempfile::tempdir().unwrap();
    let mut minutes = Vec::new();
    record_hours(&large_ledger(), 12..13, |minute| minutes.push(minute.record));
    let archive = repeat_for_a_year(&home, &minutes);
    let now_s = Timestamp::now().as_second().cast_unsigned();
    for (named, expected) in [(5, 5), (0, 1_000)] {
        let features = (0..named).map(|number| format!("engine.voice-{number}")).collect();
        let request =
            v1::ShowCapacityRequest { features, last_s: 365 * 86_400, ..Default::default() };
        let began = thread_cpu_time();
        let response = capacity::run_query(&archive, None, &Calendar::default(), now_s, &request);
        let time = thread_cpu_time() - began;
        println!("a year's capacity of {expected} features takes {time:?}");
        let features = response.unwrap().features;
        assert!(features.len() == expected && features[0].hours >= 365 * 24, "{:?}", features[0]);
        // A node gives up after 9 s.
        assert!(!IS_TIMED || time < Duration::from_secs(4));
    }
}

/// Returns each page's body, and the median of its processor times. It requests the pages in rounds,
/// so that none profits from caches that it has just filled, or gets all of a machine's slow seconds.
async fn measure(address: SocketAddr, pages: &[String], cookie: &str) -> Vec<(String, Duration)> {
    let mut measured = vec![(String::new(), Vec::new()); pages.len()];
    for _ in 0..REQUESTS_PER_PAGE {
        for (page, (body, times)) in pages.iter().zip(&mut measured) {
            let began = thread_cpu_time();
            *body = get(address, page, cookie).await;
            times.push(thread_cpu_time() - began);
        }
    }
    let medians = measured.into_iter().map(|(body, mut times)| {
        times.sort();
        (body, times[times.len() / 2])
    });
    medians.collect()
}

async fn get(address: SocketAddr, page: &str, cookie: &str) -> String {
    let response = http_request(address, &format!("GET {page}"), cookie, "").await;
    assert!(response.starts_with("HTTP/1.1 200"), "{page}: {response}");
    response.split_once("\r\n\r\n").unwrap().1.to_owned()
}

/// Fills the year up to now with copies of one busy hour. Twenty features run short on each day.
/// It writes the archive's blocks directly, because storing each minute would take hours.
fn repeat_for_a_year(home: &TempDir, minutes: &[UseRecord]) -> HistoryArchive {
    let mut hour = HistoryBlock::new(60);
    (0..60).zip(minutes).for_each(|(slot, minute)| hour.set(slot, minute));
    let mut quarters = vec![UseRecord::default(); 4];
    (0..60).zip(minutes).for_each(|(slot, minute)| quarters[slot / 15].add(minute));
    let shortage = Shortage { callers: 7, missing_units: 3, needed_units: 30_003 };
    let short_features = (0..20).map(|number| format!("engine.voice-{number}").parse().unwrap());
    quarters[0].shortages = short_features.map(|feature| (feature, shortage)).collect();
    let mut day = HistoryBlock::new(96);
    (0..96).zip(quarters.iter().cycle()).for_each(|(slot, quarter)| day.set(slot, quarter));

    let store = open_store(home);
    let this_hour = u32::try_from(Timestamp::now().as_second() / 3_600).unwrap();
    for (prefix, block, newest, count) in
        [(b"q", day, this_hour / 24, 366), (b"m", hour, this_hour, 48)]
    {
        let parts = block.pack();
        for number in newest - count..=newest {
            let key = |name: &str| [&prefix[..], &number.to_be_bytes(), name.as_bytes()].concat();
            let batch: Vec<_> =
                parts.iter().map(|(name, part)| (key(name), part.clone())).collect();
            store.put_batch(&batch).unwrap();
        }
    }
    HistoryArchive::open(store).unwrap()
}

/// Ends the leases of site `e`, whose calls move to all other nodes.
fn lose_a_site(ledger: &mut Ledger, reports: &mut NodeReports) {
    reports.retain(|node, _| !node.0.is_multiple_of(5));
    let lost = ledger.leases().map(|(node, _)| node).filter(|node| !reports.contains_key(node));
    for node in Vec::from_iter(lost) {
        ledgers::freeze(ledger, node);
    }
    for aged in reports.values_mut() {
        aged.report.running = 1_500;
        aged.report.guest_checkouts.insert("e".parse().unwrap(), 300);
    }
}

/// Serves the dashboard, and signs in. Returns its address and the cookie.
async fn serve_dashboard(node: Arc<SimulatedFollower>) -> (SocketAddr, String) {
    let services = AdminServices::new(tower::service_fn(move |request: Request<Body>| {
        let node = Arc::clone(&node);
        async move {
            let (head, body) = request.into_parts();
            let request = body.collect().await.unwrap().to_bytes();
            let method = head.uri.path().rsplit('/').next().unwrap();
            let response = match node.answer(method, &request[5..]) {
                Ok(response) => response,
                Err(status) => return Ok(status.into_http()),
            };
            let ok = HeaderMap::from_iter([("grpc-status".parse().unwrap(), 0.into())]);
            let body = Full::new(response).with_trailers(std::future::ready(Some(Ok(ok))));
            Ok::<_, !>(Response::new(Body::new(body)))
        }
    }));
    let kind = ListenerKind::Dashboard;
    let sessions = SessionStore::default();
    let stop = CancellationToken::new();
    let listener = Listener::bind(
        kind,
        ([127, 0, 0, 1], 0).into(),
        Transport::PlainText,
        ListenerLimits::for_kind(kind),
    )
    .unwrap();
    let address = listener.address();
    let link = sessions.create_link(None, None).unwrap();
    let record_audit = Arc::new(drop);
    let backend = DashboardBackend {
        services,
        record_audit,
        sessions,
        node_id: 1,
        settings: DashboardSettings::default(),
        is_encrypted: false,
        shutdown: stop.clone(),
    };
    tokio::spawn(serve_http(listener, leasehold_dashboard::router(backend), stop));
    let response = http_request(address, "POST /sign-in", "", &format!("token={link}")).await;
    let cookies = response.split("set-cookie: ").skip(1).filter_map(|rest| rest.split(';').next());
    (address, cookies.collect::<Vec<_>>().join("; "))
}

async fn http_request(address: SocketAddr, request: &str, cookie: &str, body: &str) -> String {
    let length = body.len();
    let request = format!(
        "{request} HTTP/1.1\r\nhost: node\r\norigin: http://node\r\ncookie: {cookie}\r\n\
         content-length: {length}\r\nconnection: close\r\n\r\n{body}"
    );
    let mut stream = TcpStream::connect(address).await.unwrap();
    let mut response = String::new();
    stream.write_all(request.as_bytes()).await.unwrap();
    stream.read_to_string(&mut response).await.unwrap();
    response
}
