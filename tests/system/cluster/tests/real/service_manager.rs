//! The systemd notification protocol (`sd_notify`). The test plays the service manager: it listens
//! at `NOTIFY_SOCKET`, and expects the node to report that it is ready, alive and stopping.

use std::time::Duration;

use leasehold_cluster_tests::{Cluster, ClusterSettings, node_command};
use rustix::process::{Pid, Signal, kill_process};
use tokio::net::UnixDatagram;

use crate::recovery::run_line;

const TIMEOUT: Duration = Duration::from_secs(20);

#[tokio::test(flavor = "multi_thread")]
async fn the_service_manager_learns_that_the_node_serves_works_and_stops() {
    let mut cluster = Cluster::prepare(ClusterSettings::quick());
    let path = cluster.path("notify");
    let socket = UnixDatagram::bind(&path).unwrap();
    let mut command = node_command(&cluster.layout(1).config_path());
    command.env("NOTIFY_SOCKET", &path).env("WATCHDOG_USEC", "2000000").kill_on_drop(true);
    let mut node = command.spawn().unwrap();
    assert_eq!(next_notification(&socket).await, "READY=1");
    for _ in 0..3 {
        assert_eq!(next_notification(&socket).await, "WATCHDOG=1");
    }
    let process = node.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)).unwrap();
    kill_process(process, Signal::TERM).unwrap();
    while next_notification(&socket).await != "STOPPING=1" {}
    assert!(node.wait().await.unwrap().success());
}

/// After `STOPPING=1`, systemd would kill the node when the time for a stop is over.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_starts_anew_for_a_recovery_reports_no_stop() {
    let mut cluster = Cluster::start(ClusterSettings::quick(), 2, &[("cpa", 1)]).await;
    cluster.kill_9(1);
    cluster.kill_9(2);
    let path = cluster.path("notify");
    let socket = UnixDatagram::bind(&path).unwrap();
    let mut command = node_command(&cluster.layout(2).config_path());
    let _node = command.env("NOTIFY_SOCKET", &path).kill_on_drop(true).spawn().unwrap();
    assert_eq!(next_notification(&socket).await, "READY=1");
    let takeover = format!("recover --lost 1 --confirm {}", cluster.id());
    run_line(&mut cluster, 2, &takeover).await.assert_exit(0, "The takeover is done");
    for _ in 0..2 {
        assert_eq!(next_notification(&socket).await, "READY=1");
    }
}

async fn next_notification(socket: &UnixDatagram) -> String {
    let mut message = [0; 256];
    let received = tokio::time::timeout(TIMEOUT, socket.recv(&mut message)).await;
    let length = received.expect("a message").unwrap();
    String::from_utf8_lossy(&message[..length]).trim().to_owned()
}
