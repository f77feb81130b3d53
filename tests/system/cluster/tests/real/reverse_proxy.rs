//! The vendor's License Node behind nginx, as many vendors run it. Clusters must adapt their usage
//! reports to the proxy's size limit, and the License Node must apply its rate limit to each
//! sender, not to the proxy.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use leasehold_client::Usage;
use leasehold_cluster_tests::{
    ClusterSettings, EngineGroup, assert_installed, run_admin, start_enrolled, wait_until,
};
use leasehold_local_cluster::ports::free_address;
use leasehold_local_cluster::vendor::production_set;

use crate::vendor_connectivity::{ProxyProcess, TIMEOUT};

#[tokio::test(flavor = "multi_thread")]
async fn reports_that_a_reverse_proxy_refuses_as_too_long_get_shorter() {
    assert_installed(&["nginx"]);
    let (mut cluster, license_node) = start_enrolled(ClusterSettings::quick(), 1, &[]).await;
    // Use 60 features, so that a report with all their usage is too long for the proxy.
    let features: Vec<String> = (0..60).map(|number| format!("voice.{number:02}")).collect();
    let lines = features.iter().map(|feature| (feature.as_str(), 1));
    license_node.order_sets("voices", &[production_set("all", None, lines).unwrap()]).unwrap();
    run_admin(&mut cluster, 1, &["cloud", "sync"]).await;
    let client = EngineGroup::new().client(&cluster.engine_config(&[1], ""));
    for features in features.chunks(6) {
        let call: Vec<(&str, u64)> = features.iter().map(|feature| (feature.as_str(), 1)).collect();
        let guard =
            wait_until("a call is licensed", TIMEOUT, async || client.checkout(&call).await.ok());
        let guard = guard.await;
        for feature in features {
            guard.usage(feature, Usage { syntheses: 1, ..Usage::default() });
        }
        guard.checkin().await.unwrap();
    }
    client.flush().await;
    let nginx_dir = cluster.path("nginx");
    let nginx = start_nginx(&nginx_dir, license_node.address(), "5k").await;
    run_admin(&mut cluster, 1, &["cloud", "endpoints", &format!("http://{}", nginx.address)]).await;
    wait_until("the vendor knows the usage of all features", TIMEOUT, async || {
        run_admin(&mut cluster, 1, &["cloud", "sync"]).await;
        let usage = license_node.run(&["usage"]).unwrap();
        features.iter().all(|feature| usage.contains(feature.as_str())).then_some(())
    })
    .await;
    let log = fs::read_to_string(nginx_dir.join("access.log")).unwrap();
    assert!(log.contains("413"), "no report was too long: {log}");
}

/// The License Node allows sixty invalid requests a minute from each address.
#[tokio::test(flavor = "multi_thread")]
async fn behind_a_reverse_proxy_each_sender_has_a_limit_of_its_own() {
    assert_installed(&["nginx"]);
    let (mut cluster, license_node) = start_enrolled(ClusterSettings::quick(), 1, &[]).await;
    let address = free_address().unwrap();
    let proxy_options = ["--behind-proxy", "127.0.0.1"];
    let _license_node = license_node.spawn_instance(address, &proxy_options).await.unwrap();
    let nginx = start_nginx(&cluster.path("nginx"), address, "1m").await;
    // Sends `count` invalid requests from the address `sender`, and returns their status codes.
    let status_codes = |sender: &str, count: usize| {
        let url = format!("http://{}/v1/exchange?[1-{count}]", nginx.address);
        let mut curl = Command::new("curl");
        curl.args([
            "--silent",
            "--interface",
            sender,
            "--data",
            "garbage",
            "--output",
            "/dev/null",
        ]);
        let output = curl.args(["--write-out", "%{http_code} ", &url]).output().unwrap();
        String::from_utf8(output.stdout).unwrap()
    };
    let flood_codes = status_codes("127.0.0.2", 61);
    assert!(flood_codes.starts_with("400 ") && flood_codes.ends_with("503 "), "{flood_codes}");
    assert_eq!(status_codes("127.0.0.3", 1), "400 ");
    run_admin(&mut cluster, 1, &["cloud", "endpoints", &format!("http://{}", nginx.address)]).await;
    run_admin(&mut cluster, 1, &["cloud", "sync"]).await;
}

/// Starts nginx in front of a License Node. It refuses requests that are longer than
/// `max_body_size`.
async fn start_nginx(
    nginx_dir: &Path,
    license_node: SocketAddr,
    max_body_size: &str,
) -> ProxyProcess {
    let address = free_address().unwrap();
    let server = format!(
        "server {{\n  listen {address};\n  client_max_body_size {max_body_size};\n\
         location / {{\n   proxy_pass http://{license_node};\n\
         proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;\n  }}\n }}"
    );
    start_nginx_with(nginx_dir, address, &server).await
}

/// `servers` are the blocks of the configuration, one of which listens at `address`.
pub(crate) async fn start_nginx_with(
    nginx_dir: &Path,
    address: SocketAddr,
    servers: &str,
) -> ProxyProcess {
    fs::create_dir_all(nginx_dir).unwrap();
    let config = format!(
        "daemon off;\nmaster_process off;\npid nginx.pid;\nerror_log error.log;\nevents {{}}\n\
         http {{\n access_log access.log;\n client_body_temp_path bodies;\n proxy_temp_path answers;\n\
         fastcgi_temp_path fastcgi;\n uwsgi_temp_path uwsgi;\n scgi_temp_path scgi;\n\
         {servers}\n}}\n"
    );
    fs::write(nginx_dir.join("nginx.conf"), config).unwrap();
    let mut nginx = Command::new("nginx");
    nginx.arg("-p").arg(nginx_dir).args(["-c", "nginx.conf", "-e", "error.log"]);
    ProxyProcess::start(&mut nginx, address, None).await
}
