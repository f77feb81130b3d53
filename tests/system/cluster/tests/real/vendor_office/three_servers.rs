//! Three License Nodes on one PostgreSQL, behind nginx. A CRM places orders, and clusters send each
//! report twice, while a server is killed, one is frozen with the write lock, and PostgreSQL crashes.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::process::Command;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};
use std::{fs, thread};

use leasehold_local_cluster::ports::free_address;
use leasehold_local_cluster::process::NodeProcess;
use leasehold_types::exchange::ReportVerdict;
use serde_json::json;

use super::http::{post_report, request};
use crate::license_node::{LedgerOnlyCluster, VendorFixture, entitled_units};
use crate::reverse_proxy::start_nginx_with;

/// An event that a dead server has claimed comes again after 90 s.
const TIMEOUT: Duration = Duration::from_secs(150);

/// Retries as a client does, after a pause.
fn retry<T>(what: &str, mut attempt: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Some(result) = attempt() {
            return result;
        }
        assert!(Instant::now() < deadline, "timeout: {what}");
        thread::sleep(Duration::from_millis(50));
    }
}

/// What the clients have got confirmed.
#[derive(Default)]
struct Load {
    orders: AtomicU64,
    reports: AtomicU64,
    must_stop: AtomicBool,
}

impl Load {
    /// Orders one unit after the other for installation 1.
    fn keep_ordering(&self, seller: u8, office: SocketAddr, token: &str) {
        let head = format!("Authorization: Bearer {token}\r\nContent-Type: application/json\r\n");
        for number in (0..).take_while(|_| !self.must_stop.load(SeqCst)) {
            let units = json!([{ "set": "all", "feature": "cpa", "delta": 1 }]);
            let order =
                json!({ "reference": format!("{seller}-{number}"), "units": units }).to_string();
            retry("an order", || {
                let (status, body) = request(
                    office,
                    "POST /api/v1/installations/1/orders",
                    &head,
                    order.as_bytes(),
                )?;
                assert!(
                    [201, 429, 502, 503, 504].contains(&status),
                    "{status}: {}",
                    String::from_utf8_lossy(&body)
                );
                (status == 201).then_some(())
            });
            self.orders.fetch_add(1, SeqCst);
        }
    }

    /// Each report has one more recognition.
    fn keep_reporting(&self, cluster: &mut LedgerOnlyCluster, address: SocketAddr) {
        while !self.must_stop.load(SeqCst) {
            cluster.add_recognitions(1);
            let report = cluster.export_report();
            // Repeats count against a sender's rate limit, so each report comes from another address.
            let sender = self.reports.load(SeqCst);
            let send = || retry("a report", || post_report(address, sender, &report));
            let reply = thread::scope(|scope| {
                scope.spawn(send);
                send()
            });
            assert_eq!(cluster.import_reply(&reply), ReportVerdict::Accepted);
            self.reports.fetch_add(1, SeqCst);
        }
    }

    fn wait_for_progress(&self, after: &str) {
        let began = Instant::now();
        for (counter, before) in [&self.orders, &self.reports].map(|each| (each, each.load(SeqCst)))
        {
            retry(after, || (counter.load(SeqCst) > before + 30).then_some(()));
        }
        println!("{after}: 30 more orders and reports took {:.1?}", began.elapsed());
    }
}

fn inject_faults(vendor: &VendorFixture, servers: &mut [NodeProcess], load: &Load) {
    load.wait_for_progress("the start");
    servers[0].kill_9();
    load.wait_for_progress("a kill");

    let holds_lock = "SELECT pg_sleep(0.3); SELECT count(*) FROM pg_locks JOIN pg_stat_activity USING (pid) \
         WHERE locktype = 'advisory' AND granted AND application_name = 'server-1'";
    retry("a server is frozen with the write lock", || {
        servers[1].pause();
        let is_holder = vendor.execute_sql(holds_lock).trim() == "1";
        if !is_holder {
            servers[1].resume();
        }
        is_holder.then_some(())
    });
    load.wait_for_progress("a freeze");

    vendor.shell("\"$LICENSE_NODE_TEST_PG_CTL\" restart --mode immediate");
    load.wait_for_progress("a crash of PostgreSQL");
    servers[1].resume();
    load.wait_for_progress("the end of the freeze");
}

/// The balancing of `docs/operate/proxies.md`, with a shorter timeout.
fn balance(name: &str, listen: SocketAddr, servers: [SocketAddr; 3]) -> String {
    let servers =
        servers.map(|address| format!("server {address} max_fails=1 fail_timeout=5s;")).concat();
    format!(
        "upstream {name} {{ {servers} }} server {{ listen {listen}; location / {{ \
         proxy_pass http://{name}; proxy_read_timeout 2s; \
         proxy_next_upstream error timeout http_503 non_idempotent; }} }}"
    )
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes, and restarts PostgreSQL: make slow T=license-nodes"]
async fn through_faults_no_order_is_lost_nothing_is_billed_twice_and_each_event_is_delivered() {
    let vendor = VendorFixture::new();
    let url = vendor.postgres_url().expect("this test runs under scripts/tools/with-postgres");
    let token = vendor.run(&["token", "add", "crm", "--role", "sales"]);
    let mut clusters = vendor.enroll_clusters(3);
    let delivered = vendor.home().join("delivered");
    let [exchanges, offices] = [(); 2].map(|()| [(); 3].map(|()| free_address().unwrap()));
    let mut servers = Vec::new();
    for (number, (exchange, office)) in exchanges.into_iter().zip(offices).enumerate() {
        let options = [
            &format!("--database={url}?application_name=server-{number}"),
            &format!("--office={office}"),
            &format!("--event-command=echo $EVENT_KEY >>{}", delivered.display()),
            "--behind-proxy=127.0.0.1",
        ];
        servers.push(vendor.license_node.spawn_instance(exchange, &options).await.unwrap());
    }
    let [exchange, office] = [(); 2].map(|()| free_address().unwrap());
    let config = balance("reports", exchange, exchanges) + &balance("office", office, offices);
    let _nginx = start_nginx_with(&vendor.home().join("nginx"), exchange, &config).await;

    let (load, token) = (&Load::default(), &token);
    thread::scope(|scope| {
        for (seller, cluster) in (0..).zip(&mut clusters) {
            scope.spawn(move || load.keep_ordering(seller, office, token));
            scope.spawn(move || load.keep_reporting(cluster, exchange));
        }
        let faults = scope.spawn(|| inject_faults(&vendor, &mut servers, load)).join();
        load.must_stop.store(true, SeqCst);
        faults.unwrap();
    });

    let events = retry("all events are delivered", || {
        let is_done =
            vendor.execute_sql("SELECT pg_sleep(1); SELECT count(due_at) FROM events").trim()
                == "0";
        is_done.then(|| vendor.json(&["event", "list", "--after", "0"]))
    });
    let keys: BTreeSet<_> =
        events.as_array().unwrap().iter().map(|event| event["key"].as_str().unwrap()).collect();
    let delivered = fs::read_to_string(delivered).unwrap();
    assert_eq!(delivered.lines().collect::<BTreeSet<_>>(), keys);

    // The open connections go dark, as after a failover to another host.
    let backends = vendor
        .execute_sql("SELECT pid FROM pg_stat_activity WHERE application_name LIKE 'server-%'");
    let signal =
        |name: &str| Command::new("kill").arg(name).args(backends.lines()).status().unwrap();
    signal("-STOP");
    let report = clusters[0].export_report();
    let reply = retry("new connections", || post_report(exchange, 0, &report));
    signal("-CONT");
    clusters[0].import_reply(&reply);

    let [orders, reports] = [&load.orders, &load.reports].map(|counter| counter.load(SeqCst));
    assert_eq!(entitled_units(&clusters[0]), 20 + orders);
    assert_eq!(vendor.recognitions(), reports);
    assert_eq!(vendor.notices(), [""; 0]);
    let repeats = delivered.lines().count() - keys.len();
    println!(
        "{orders} orders, {reports} reports, {} events, {repeats} delivered twice",
        keys.len()
    );
}
