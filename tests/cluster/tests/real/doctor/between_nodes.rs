//! Faults of the paths between nodes.

use std::fs;

use leasehold_cluster_tests::{Cluster, SOLD_UNITS};
use leasehold_local_cluster::ca::{DevelopmentCa, ValidityPeriod};
use serde_json::json;

use super::DoctorOutput;
use super::network::{
    cluster_settings, expired_validity, nginx_certificate_lines, rerun_in_own_network,
    run_in_namespace, start_nginx, use_jumbo_frames,
};
use crate::wrong_clock::faketime_launcher;

#[tokio::test(flavor = "multi_thread")]
async fn each_fault_is_named_with_its_repair() {
    if !rerun_in_own_network("between_nodes::each_fault_is_named_with_its_repair") {
        return;
    }
    let mut cluster = Cluster::prepare(cluster_settings(3));
    let date = cluster.path("date");
    fs::write(&date, "+0").unwrap();
    cluster.set_launcher(3, faketime_launcher(&date.display().to_string()));
    cluster.form(3, &[SOLD_UNITS]).await;

    fs::write(&date, "+5m").unwrap();
    let run = DoctorOutput::run_and_print(&mut cluster, 1, &["--all"]).await;
    run.assert_passed(1, "2");
    for path in [(1, "3"), (3, "2")] {
        let seen = "the clock of node 3 is 5 minutes ahead";
        run.assert_failed(path, "clock", seen, "Set the clock of node 3");
    }
    fs::write(&date, "+0").unwrap();

    cut_bodies_and_dropped_packets(&mut cluster).await;
    closed_port_and_wrong_certificates(&mut cluster).await;
}

async fn cut_bodies_and_dropped_packets(cluster: &mut Cluster) {
    for id in [1, 2] {
        use_jumbo_frames(cluster, id);
    }
    run_in_namespace(
        cluster,
        2,
        "nft add rule inet faults in ip saddr 10.83.0.1 meta length gt 6000 drop",
    );
    cluster.cut_one_way(1, 3);
    let run = DoctorOutput::run_and_print(cluster, 1, &["--all"]).await;
    let seen = "large bodies are cut: node 1 sent 256 KiB to node 2";
    for path in [(1, "2"), (2, "1")] {
        run.assert_failed(path, "large_bodies", seen, "the same MTU");
    }
    let rule = "allow TCP from node 1 (10.83.0.1) to 10.83.0.3, port 7402";
    run.assert_failed((1, "3"), "connection", "packets are dropped", rule);
    run.assert_passed(2, "3");
    assert_eq!(run.json["silent_nodes"], json!([3]));
    run_in_namespace(cluster, 2, "nft flush table inet faults");
    cluster.heal();
}

/// Node 3 ends, and other servers take its address.
async fn closed_port_and_wrong_certificates(cluster: &mut Cluster) {
    cluster.kill_9(3);
    let run = DoctorOutput::run_and_print(cluster, 1, &[]).await;
    let repair = "Check that node 3 runs and listens at 10.83.0.3:7402";
    run.assert_failed((1, "3"), "connection", "the port is closed", repair);
    run.assert_passed(1, "2");

    let own = DevelopmentCa::open(&cluster.layout(3).certificates_dir).unwrap();
    let other = DevelopmentCa::create("Inspecting Firewall", ValidityPeriod::days(1)).unwrap();
    let rows = [
        (
            &other,
            ValidityPeriod::days(1),
            "not trusted: “CN=Inspecting Firewall",
            "without TLS inspection",
        ),
        (&own, expired_validity(), "has expired: it was valid until", "in [peers.tls] on node 3"),
    ];
    let (address, launcher) = (cluster.layout(3).ports.peers, cluster.namespace_launcher(3));
    for (index, (authority, validity, seen, repair)) in rows.into_iter().enumerate() {
        let home = cluster.path(&format!("nginx-{index}"));
        let shown = nginx_certificate_lines(&home, authority, "10.83.0.3", validity);
        let server = format!("listen {address} ssl http2; {shown}");
        let _server = start_nginx(&home, &launcher, address, &[server]).await;
        DoctorOutput::run_and_print(cluster, 1, &[]).await.assert_failed(
            (1, "3"),
            "tls",
            seen,
            repair,
        );
    }
}
