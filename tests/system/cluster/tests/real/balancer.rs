//! Engines that reach the cluster only through Debian's HAProxy, with the manual's configuration.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use leasehold_client::connection::Connection;
use leasehold_client::{ClientConfig, new_request_id};
use leasehold_cluster_tests::{
    CallPattern, Cluster, ClusterSettings, EngineGroup, NetworkMode, NodePorts,
    assert_no_loss_or_over_issue, run_admin, run_offline_cli, sleep_checkout_ttl,
    wait_for_running_calls, wait_until,
};
use leasehold_local_cluster::ports::free_address;
use leasehold_wire::v1;
use tokio::process::{Child, Command};

use crate::examples::{self, ExampleEngine};
use crate::node_ids::other_nodes;
use crate::usage::wait_until_billed_once;

const ENTITLED: &[(&str, u64)] = &[("cpa", 200)];
const LONG_CALLS: CallPattern = CallPattern {
    features: &[("cpa", 1)],
    concurrent_calls: 10,
    duration_range_ms: (600_000, 600_000),
    wait_ms: 0,
};
const SHORT_CALLS: CallPattern =
    CallPattern { concurrent_calls: 2, duration_range_ms: (200, 600), ..LONG_CALLS };
const TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread")]
async fn calls_and_callers_outlast_a_kill() {
    let mut scene = Scene::start().await;
    scene.cluster.kill_9(scene.node);
    scene.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_and_callers_leave_an_isolated_node_even_without_an_sdk() {
    let scene = Scene::start().await;
    let plain_client = Connection::to_all(&scene.config).unwrap().remove(0);
    plain_client.list_nodes().await.unwrap();
    other_nodes(scene.node)
        .into_iter()
        .for_each(|peer| scene.cluster.cut_both_ways(scene.node, peer));
    wait_until("a plain client gets more than the isolated node has", TIMEOUT, async || {
        let item = v1::CheckoutItem {
            request_id: new_request_id().unwrap().to_vec().into(),
            lines: vec![v1::CheckoutLine { feature: "cpa".to_owned(), units: 100 }],
            ..v1::CheckoutItem::default()
        };
        let answer = plain_client.checkout(vec![item]).await.ok()?.pop()?.answer?;
        matches!(answer, v1::checkout_answer::Answer::Granted(_)).then_some(())
    })
    .await;
    scene.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn callers_and_commands_leave_a_drained_node() {
    let mut scene = Scene::start().await;
    let Scene { cluster, node, .. } = &mut scene;
    run_admin(cluster, 1, &["site", "drain", &format!("site-{node}"), "--reason", "test"]).await;
    let addresses =
        [*node, other_nodes(*node)[0]].map(|id| cluster.layout(id).ports.engines.to_string());
    let addresses = addresses.join(",");
    let files = cluster.certificate_options("engine");
    let mut arguments = vec!["checkout", "cpa", "--engines", &addresses];
    arguments.extend(files.iter().map(|word| word.to_str().unwrap()));
    wait_until("the command asks the next node", TIMEOUT, async || {
        let output = run_offline_cli(&arguments).await;
        (output.code == Some(0) && output.stderr.contains("drained")).then_some(())
    })
    .await;
    scene.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_example_client_keeps_its_calls_and_its_bill_while_its_node_is_silent() {
    let settings = ClusterSettings::standard();
    let entitled = examples::ENTITLED.map(|(feature, units)| (feature, 3 * units));
    let mut cluster = Cluster::start(settings, 3, &entitled).await;
    let leader = cluster.leader(1).await;
    let [node, other] = other_nodes(leader);
    let ports = [node, other, leader].map(|id| cluster.layout(id).ports);
    let (address, _haproxy) = start_haproxy(&cluster.path("haproxy.cfg"), ports, "first").await;
    let endless = 0;
    let engines = ["java", "python", "nodejs"]
        .map(|language| ExampleEngine::start_at(language, &cluster, &address.to_string(), endless));
    cluster.process(node).pause();
    sleep_checkout_ttl(&settings).await;
    let recognitions = engines.map(|engine| engine.finish().recognitions);
    cluster.process(node).resume();
    wait_until_billed_once(&mut cluster, recognitions.iter().sum()).await;
}

struct Scene {
    cluster: Cluster,
    /// The node that has all connections at first.
    node: u64,
    config: ClientConfig,
    engines: EngineGroup,
    _haproxy: Child,
}

impl Scene {
    async fn start() -> Self {
        let settings =
            ClusterSettings { network_mode: NetworkMode::Mesh, ..ClusterSettings::standard() };
        let mut cluster = Cluster::start(settings, 3, ENTITLED).await;
        let leader = cluster.leader(1).await;
        let [node, other] = other_nodes(leader);
        let ports = [node, other, leader].map(|id| cluster.layout(id).ports);
        let (address, haproxy) = start_haproxy(&cluster.path("haproxy.cfg"), ports, "first").await;

        let mut config = cluster.engine_config(&[node], "");
        config.endpoints[0].address = address.to_string();
        let mut engines = EngineGroup::new();
        engines.add(1, &config, LONG_CALLS);
        wait_for_running_calls(engines.use_log(), LONG_CALLS.concurrent_calls, TIMEOUT).await;
        engines.add(1, &config, SHORT_CALLS);
        wait_for_running_calls(engines.use_log(), LONG_CALLS.concurrent_calls + 1, TIMEOUT).await;
        Self { cluster, node, config, engines, _haproxy: haproxy }
    }

    async fn finish(mut self) {
        sleep_checkout_ttl(&ClusterSettings::standard()).await;
        self.engines.stop().await;
        assert_no_loss_or_over_issue(self.engines.use_log(), ENTITLED);
        assert_eq!(self.engines.errors(), []);
    }
}

/// Starts HAProxy in front of three nodes, with the algorithm `balance`. Returns its address.
pub(crate) async fn start_haproxy(
    file: &Path,
    nodes: [NodePorts; 3],
    balance: &str,
) -> (SocketAddr, Child) {
    let address = free_address().unwrap();
    let mut text = include_str!("../../../../../deploy/haproxy.cfg")
        .replace("bind :7400", &format!("bind {address}"))
        .replace(" check-ssl ca-file /etc/haproxy/leasehold-ca.pem", "")
        .replace("leastconn", balance);
    for (number, ports) in (1..).zip(nodes) {
        let server = format!("{} port {}", ports.engines, ports.http.port());
        text = text.replace(&format!("node-{number}.example.com:7400 port 7403"), &server);
    }
    std::fs::write(file, text).unwrap();
    let mut haproxy = Command::new("/usr/sbin/haproxy");
    let haproxy =
        haproxy.args(["-db", "-n", "100", "-f"]).arg(file).kill_on_drop(true).spawn().unwrap();
    wait_until("HAProxy listens", TIMEOUT, async || std::net::TcpStream::connect(address).ok())
        .await;
    (address, haproxy)
}
