//! The systemd notification protocol (`sd_notify`). The test plays the service manager: it listens
//! at `NOTIFY_SOCKET`, and expects the node to report that it is ready, alive and stopping.

use std::time::Duration;

use leasehold_cluster_tests::{Cluster, ClusterSettings, node_command};
use rustix::process::{Pid, Signal, kill_process};
use tokio::net::UnixDatagram;

const TIMEOUT: Duration = Duration::from_secs(20);

#[tokio::test(flavor = "multi_thread")]
async fn the_service_manager_learns_that_the_node_serves_works_and_stops() {
    let mut cluster = Cluster::prepare(ClusterSettings::quick());
    let path = cluster.path("notify");
    let socket = UnixDatagram::bind(&path).unwrap();
    let next_notification = async || {
        let mut message = [0; 256];
        let received = tokio::time::timeout(TIMEOUT, socket.recv(&mut message)).await;
        let length = received.expect("a message").unwrap();
        String::from_utf8_lossy(&message[..length]).trim().to_owned()
    };
    let mut command = node_command(&cluster.layout(1).config_path());
    command.env("NOTIFY_SOCKET", &path).env("WATCHDOG_USEC", "2000000").kill_on_drop(true);
    let mut node = command.spawn().unwrap();
    assert_eq!(next_notification().await, "READY=1");
    for _ in 0..3 {
        assert_eq!(next_notification().await, "WATCHDOG=1");
    }
    let process = node.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)).unwrap();
    kill_process(process, Signal::TERM).unwrap();
    while next_notification().await != "STOPPING=1" {}
    assert!(node.wait().await.unwrap().success());
}
