//! Faults of the paths to the vendor.

use std::fs;

use leasehold_cluster_tests::{
    Cluster, SOLD_UNITS, enroll, leasehold_program, run_admin, vendor_key,
};
use leasehold_local_cluster::ca::{DevelopmentCa, ValidityPeriod};
use leasehold_local_cluster::license_node::LicenseNode;
use leasehold_local_cluster::vendor::production_set;

use super::DoctorOutput;
use super::network::{
    HUB, cluster_settings, expired_validity, hub_address, nginx_certificate_lines,
    rerun_in_own_network, run_in_namespace, start_name_server, start_nginx, start_tinyproxy,
    use_jumbo_frames,
};
use crate::ways_to_the_vendor::ProxyProcess;
use crate::wrong_clock::faketime_launcher;

const HOST: &str = "licenses.example";
const PLAIN: &str = "http://licenses.example:7500";
const SECURE: &str = "https://licenses.example:443";
const INTERCEPTED: &str = "https://licenses.example:444";
const EXPIRED: &str = "https://licenses.example:445";
const PORTAL: &str = "http://licenses.example:80";
const REDIRECTED: &str = "http://licenses.example:81";
/// A proxy in front of the License Node takes only small requests.
const LIMITED: &str = "http://licenses.example:82";
const CLOSED: &str = "http://licenses.example:83";
const DROPPED: &str = "http://licenses.example:84";
const MISSPELLED: &str = "https://lisences.example";
const PASSWORD: &str = "sesame-4711";

#[tokio::test(flavor = "multi_thread")]
async fn each_fault_is_named_with_its_repair() {
    if !rerun_in_own_network("to_the_vendor::each_fault_is_named_with_its_repair") {
        return;
    }
    let (mut cluster, license_node, _servers) = start_cluster_and_servers().await;
    use_jumbo_frames(&cluster, 1);
    for rule in ["tcp dport 84 drop", "tcp dport 7500 meta length gt 6000 drop"] {
        run_in_namespace(&cluster, 1, &format!("nft add rule inet faults out {rule}"));
    }
    let urls = [SECURE, MISSPELLED, CLOSED, DROPPED, INTERCEPTED, EXPIRED, PORTAL, PLAIN];
    let run = run_doctor_with_urls(&mut cluster, &urls).await;
    let (all, no) = ("passed", "skipped");
    assert_eq!(run.step_results(1, SECURE), [all, all, no, all, all, all, all]);
    let rule = |port| format!("allow TCP from node 1 (10.83.0.1) to {HUB}, port {port}");
    let rows = [
        (
            MISSPELLED,
            "name",
            "the name lisences.example was not found",
            "Add lisences.example to the DNS",
        ),
        (CLOSED, "connection", "the port is closed", &rule(83)),
        (DROPPED, "connection", "packets are dropped", &rule(84)),
        (INTERCEPTED, "tls", "not trusted: “CN=Inspecting Firewall", "[cloud] ca_file on node 1"),
        (EXPIRED, "tls", "has expired: it was valid until", "ask the vendor to renew"),
        (PORTAL, "answer", "a web page: “Guest login”", "Exempt node 1 from the captive portal"),
        (PLAIN, "large_bodies", "large bodies are cut", "the same MTU"),
    ];
    for (url, step, seen, repair) in rows {
        run.assert_failed((1, url), step, seen, repair);
    }

    let run = run_doctor_with_urls(&mut cluster, &[REDIRECTED, LIMITED]).await;
    run.assert_failed((1, REDIRECTED), "answer", "a redirect to http://login.example/", &rule(81));
    run.assert_failed((1, LIMITED), "large_bodies", "413", "Allow POST requests of 1 MiB");

    fs::write(cluster.path("date"), "-5m").unwrap();
    let run = run_doctor_with_urls(&mut cluster, &[SECURE]).await;
    let seen = "the clock of the License Node is 5 minutes ahead of that of node 1";
    run.assert_failed((1, SECURE), "clock", seen, "Check the clock and the time server of node 1");
    let log = fs::read_to_string(license_node.log_path()).unwrap();
    assert!(!log.contains("has rejected a request"), "a probe was taken for a report: {log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn each_refusal_of_a_proxy_is_named_with_its_repair() {
    if !rerun_in_own_network("to_the_vendor::each_refusal_of_a_proxy_is_named_with_its_repair") {
        return;
    }
    let (mut cluster, _license_node, _servers) = start_cluster_and_servers().await;
    let forbidden = ["https://forbidden.example", "http://forbidden.example"];
    let closed = "https://licenses.example:83";
    let urls = [SECURE, PLAIN, forbidden[0], forbidden[1], closed, INTERCEPTED];
    run_admin(&mut cluster, 1, &[&["cloud", "endpoints"], &urls[..]].concat()).await;
    let (filter, password) = (cluster.path("filter"), cluster.path("password"));
    fs::write(&filter, "forbidden.example\n").unwrap();
    let lines = format!("BasicAuth leasehold {PASSWORD}\nFilter \"{}\"\n", filter.display());
    let _proxy = start_tinyproxy(&cluster, 3128, &lines).await;

    let proxy = format!("proxy = \"http://{HUB}:3128\"\n");
    restart_with(&mut cluster, &proxy).await;
    let run = DoctorOutput::run_and_print(&mut cluster, 1, &[]).await;
    for url in [SECURE, PLAIN] {
        let seen = "the proxy 10.83.0.254:3128 wants a user and a password";
        run.assert_failed((1, url), "proxy", seen, "Set proxy_user and proxy_password_file");
    }

    fs::write(&password, "barley-0815").unwrap();
    let user = format!("proxy_user = \"leasehold\"\nproxy_password_file = {password:?}\n");
    restart_with(&mut cluster, &(proxy + &user)).await;
    let wrong = DoctorOutput::run_and_print(&mut cluster, 1, &[]).await;
    for url in [SECURE, PLAIN] {
        let seen = "has refused the password of the user leasehold";
        wrong.assert_failed((1, url), "proxy", seen, "Correct the password");
    }

    fs::write(&password, PASSWORD).unwrap();
    let run = DoctorOutput::run_and_print(&mut cluster, 1, &[]).await;
    assert_eq!(run.step_results(1, SECURE), ["passed"; 7]);
    run.assert_passed(1, PLAIN);
    for (url, port) in forbidden.into_iter().zip([443, 80]) {
        let repair = format!("Allow requests from node 1 to forbidden.example:{port} in the proxy");
        run.assert_failed((1, url), "proxy", "forbids the host: 403", &repair);
    }
    let rule = "allow TCP from the proxy to licenses.example, port 83";
    run.assert_failed((1, closed), "proxy", "the proxy can't reach", rule);
    run.assert_failed((1, INTERCEPTED), "tls", "“CN=Inspecting Firewall", "ca_file");
    let printed = format!("{} {}", wrong.json, run.json);
    assert!(!printed.contains("barley") && !printed.contains("sesame"), "{printed}");
}

/// Starts an enrolled node, its License Node, and the servers behind the URLs above.
async fn start_cluster_and_servers() -> (Cluster, LicenseNode, ProxyProcess) {
    let mut cluster = Cluster::prepare(cluster_settings(1));
    let authority = DevelopmentCa::create("Vendor", ValidityPeriod::days(1)).unwrap();
    fs::write(cluster.path("vendor-ca.pem"), authority.pem()).unwrap();
    configure_vendor_access(&mut cluster, "");
    let date = cluster.path("date");
    fs::write(&date, "+0").unwrap();
    cluster.set_launcher(1, faketime_launcher(&date.display().to_string()));
    cluster.form(1, &[SOLD_UNITS]).await;
    start_name_server(&cluster, HOST).await;

    let directory = cluster.path("license-node");
    let mut license_node =
        LicenseNode::new(hub_address(7500), &leasehold_program(), directory).unwrap();
    license_node.set_up(Some(&vendor_key())).unwrap();
    license_node
        .order_sets("first", &[production_set("all", None, [SOLD_UNITS]).unwrap()])
        .unwrap();
    license_node.start(&[]).await.unwrap();
    enroll(&mut cluster, &license_node).await;

    let firewall = DevelopmentCa::create("Inspecting Firewall", ValidityPeriod::days(1)).unwrap();
    let pass = format!("location / {{ proxy_pass http://{HUB}:7500; }}");
    let secure = |port: u16, authority, validity| {
        let shown = nginx_certificate_lines(
            &cluster.path(&format!("port-{port}")),
            authority,
            HOST,
            validity,
        );
        format!("listen {port} ssl; {shown} {pass}")
    };
    let servers = [
        secure(443, &authority, ValidityPeriod::days(1)),
        secure(444, &firewall, ValidityPeriod::days(1)),
        secure(445, &authority, expired_validity()),
        "listen 80; default_type text/html; return 200 '<title>Guest login</title>';".to_owned(),
        "listen 81; return 302 http://login.example/;".to_owned(),
        format!("listen 82; client_max_body_size 64k; {pass}"),
    ];
    let servers = start_nginx(&cluster.path("nginx"), &[], hub_address(82), &servers).await;
    (cluster, license_node, servers)
}

/// Gives the cluster these URLs of the vendor, and checks them.
async fn run_doctor_with_urls(cluster: &mut Cluster, urls: &[&str]) -> DoctorOutput {
    run_admin(cluster, 1, &[&["cloud", "endpoints"], urls].concat()).await;
    DoctorOutput::run_and_print(cluster, 1, &[]).await
}

fn configure_vendor_access(cluster: &mut Cluster, lines: &str) {
    let authority = cluster.path("vendor-ca.pem");
    cluster.configure_cloud(1, &format!("ca_file = {authority:?}\nca_only = true\n{lines}"));
}

async fn restart_with(cluster: &mut Cluster, lines: &str) {
    cluster.stop(1).await;
    configure_vendor_access(cluster, lines);
    cluster.start_node(1);
    cluster.wait_until_ready(1).await;
}
