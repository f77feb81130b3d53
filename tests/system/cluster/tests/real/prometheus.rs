//! A real Prometheus scrapes three nodes with the configuration and the alert rules in `deploy/`.
//! Alerts must fire while nodes are down, and not before or after.
//!
//! The test changes only three things in these files: the addresses, the interval of scrapes and
//! evaluations (one second), and how long most alerts wait before they fire (4 s instead of 30 s or
//! a minute). The alert for frozen units keeps its minute, because the units of a dead node are
//! frozen (unavailable to other nodes) for 31 s.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use leasehold_cluster_tests::{ChildGuard, Cluster, ClusterSettings, http_get, wait_until};
use leasehold_local_cluster::ports::free_address;
use serde_json::Value;

pub(crate) const NODES: [u64; 3] = [1, 2, 3];
const SITES: [&str; 3] = ["east", "west", "central"];
const ENTITLED: [(&str, u64); 2] = [("asr.tier1", 100), ("tts.chris", 100)];
/// The scrapes, one a second, during which all nodes are healthy. Alerts need fewer to fire.
const HEALTHY_SCRAPES: u64 = 8;
/// How long to wait for an alert. A dead node's lease ends after ten seconds, and then its alerts
/// wait before they fire.
const TIMEOUT: Duration = Duration::from_secs(40);

#[tokio::test(flavor = "multi_thread")]
async fn prometheus_alerts_while_a_node_is_down_and_not_before_or_after() {
    let mut cluster = Cluster::prepare(ClusterSettings::standard());
    form_with_tls_metrics(&mut cluster, &ENTITLED).await;
    let no_alertmanager = free_address().unwrap();
    let config = replace_checked(
        shipped_config(&mut cluster, no_alertmanager),
        "_interval: 10s",
        "_interval: 1s",
    );
    let prometheus =
        Prometheus::start(&cluster, &config, &shorten_alert_delays(&read_shipped("rules.yml")))
            .await;

    let healthy_query = format!(
        "sum(min_over_time(leasehold_ready[{HEALTHY_SCRAPES}s])) == 3 and \
         min(count_over_time(leasehold_ready[{HEALTHY_SCRAPES}s])) >= {HEALTHY_SCRAPES} - 1"
    );
    wait_until("three nodes are scraped and ready for a while", TIMEOUT, async || {
        prometheus.value(&healthy_query).await
    })
    .await;
    assert_eq!(prometheus.rules_with_errors().await, Vec::<String>::new());
    let fired_so_far = prometheus.firing_alerts("ALERTS{alertstate=\"firing\"}[10m]").await;
    assert_eq!(fired_so_far, BTreeSet::new(), "alerts of healthy nodes");

    let leader = cluster.leader(1).await;
    let dead = if leader == 3 { 2 } else { 3 };
    let instance = cluster.layout(dead).ports.http.to_string();
    cluster.kill_9(dead);
    let expected = BTreeSet::from([format!("LeaseholdNodeDown {instance}")]);
    wait_until("an alert for the dead node", TIMEOUT, async || {
        prometheus.check_firing(&expected).await
    })
    .await;

    let survivor = NODES.into_iter().find(|id| *id != dead && *id != leader).unwrap();
    cluster.kill_9(leader);
    let instance = cluster.layout(survivor).ports.http.to_string();
    let isolated_alerts = ["LeaseholdNoLeader", "LeaseholdNodeNotReady", "LeaseholdLeaseLow"];
    let expected: BTreeSet<String> =
        isolated_alerts.iter().map(|alert| format!("{alert} {instance}")).collect();
    wait_until("alerts name the node without a majority", TIMEOUT, async || {
        prometheus.check_firing(&expected).await
    })
    .await;

    cluster.start_node(dead);
    cluster.start_node(leader);
    wait_until("every alert is resolved", TIMEOUT, async || {
        prometheus.firing_alerts("ALERTS{alertstate=\"firing\"}").await.is_empty().then_some(())
    })
    .await;
}

pub(crate) async fn form_with_tls_metrics(cluster: &mut Cluster, features: &[(&str, u64)]) {
    for id in NODES {
        serve_metrics_over_tls(cluster, id);
        cluster.start_node(id);
    }
    cluster.bootstrap().await;
    for id in &NODES[1..] {
        cluster.join(*id, 1).await;
    }
    cluster.install_features(features).await;
    cluster.wait_for_voters(NODES.len()).await;
}

/// Changes a node's configuration to TLS for metrics. The files in `deploy/` expect that, because a
/// node serves metrics to other machines only over TLS.
fn serve_metrics_over_tls(cluster: &mut Cluster, id: u64) {
    let layout = cluster.layout(id);
    let config = std::fs::read_to_string(layout.config_path()).unwrap();
    let listen = format!("[http]\nlisten = \"{}\"\n", layout.ports.http);
    let plain = format!("{listen}plain_text = \"on loopback only\"\n");
    assert!(config.contains(&plain), "{config}");
    let file = |name: String| layout.certificates_dir.join(name).display().to_string();
    let tls = format!(
        "{listen}[http.tls]\nca = \"{}\"\ncertificate = \"{}\"\nkey = \"{}\"\nrequire_client_certificate = true\n",
        file("ca.pem".to_owned()),
        file(format!("node-{id}.pem")),
        file(format!("node-{id}-key.pem"))
    );
    std::fs::write(layout.config_path(), config.replace(&plain, &tls)).unwrap();
}

pub(crate) fn read_shipped(name: &str) -> String {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(3).unwrap();
    std::fs::read_to_string(root.join("deploy/prometheus").join(name)).unwrap()
}

/// `prometheus.yml` with the addresses of this test.
pub(crate) fn shipped_config(cluster: &mut Cluster, alertmanager: SocketAddr) -> String {
    let config = replace_checked(
        read_shipped("prometheus.yml"),
        "localhost:9093",
        &alertmanager.to_string(),
    );
    let targets = NODES.into_iter().zip(SITES).map(|(id, site)| {
        format!(
            "- {{ targets: [\"{}\"], labels: {{ site: {site} }} }}\n",
            cluster.layout(id).ports.http
        )
    });
    let targets: String = targets.collect();
    std::fs::write(cluster.path("targets.yml"), targets).unwrap();
    replace_checked(config, "certs/prometheus", "certs/admin")
}

/// A running Prometheus. Dropping this ends the process.
pub(crate) struct Prometheus {
    _child: ChildGuard,
    address: SocketAddr,
}

impl Prometheus {
    pub(crate) async fn start(cluster: &Cluster, config: &str, rules: &str) -> Self {
        // The configuration names the certificates relative to its own folder.
        let path = cluster.path("prometheus.yml");
        std::fs::write(&path, config).unwrap();
        std::fs::write(cluster.path("rules.yml"), rules).unwrap();

        let address = free_address().unwrap();
        let log = std::fs::File::create(cluster.path("prometheus.log")).unwrap();
        let child = Command::new("prometheus")
            .arg(format!("--config.file={}", path.display()))
            .arg(format!("--storage.tsdb.path={}", cluster.path("prometheus").display()))
            .arg(format!("--web.listen-address={address}"))
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .expect(
                "there is no `prometheus` on the PATH: run this through `scripts/tools/test-tools`",
            );
        let prometheus = Self { _child: ChildGuard(child), address };
        wait_until("Prometheus is ready", TIMEOUT, async || {
            http_get(address, "/-/ready").await.filter(|(status, _)| *status == 200)
        })
        .await;
        prometheus
    }

    /// The value that a query has now; `None` if it has none.
    pub(crate) async fn value(&self, query: &str) -> Option<String> {
        let result = self.query(query).await?;
        result.first()?["value"][1].as_str().map(str::to_owned)
    }

    /// `Some` if at least these alerts fire, each given as `Alert instance`.
    async fn check_firing(&self, expected: &BTreeSet<String>) -> Option<()> {
        let firing = self.firing_alerts("ALERTS{alertstate=\"firing\"}").await;
        expected.is_subset(&firing).then_some(())
    }

    /// The alerts in these series, each as `Alert instance`.
    pub(crate) async fn firing_alerts(&self, alerts: &str) -> BTreeSet<String> {
        let series = self.query(alerts).await.expect("Prometheus answers");
        let name = |series: &Value| {
            let label = |name: &str| series["metric"][name].as_str().unwrap_or("-").to_owned();
            format!("{} {}", label("alertname"), label("instance"))
        };
        series.iter().map(name).collect()
    }

    /// The rules that Prometheus can't evaluate, as its API describes them.
    async fn rules_with_errors(&self) -> Vec<String> {
        let answer = self.get_json("/api/v1/rules").await.expect("Prometheus answers");
        let groups = answer["data"]["groups"].as_array().expect("groups").iter();
        let rules = groups.flat_map(|group| group["rules"].as_array().expect("rules"));
        rules.filter(|rule| rule["health"] != "ok").map(ToString::to_string).collect()
    }

    async fn query(&self, query: &str) -> Option<Vec<Value>> {
        let answer = self.get_json(&format!("/api/v1/query?query={}", url_encode(query))).await?;
        answer["data"]["result"].as_array().cloned()
    }

    async fn get_json(&self, path: &str) -> Option<Value> {
        let (status, body) = http_get(self.address, path).await?;
        assert_eq!(status, 200, "{path}: {body}");
        Some(serde_json::from_str(&body).expect("JSON"))
    }
}

/// The rules with alerts that fire after 4 s instead of 30 s or a minute, and are evaluated each second.
fn shorten_alert_delays(rules: &str) -> String {
    let mut alert = "";
    let mut shortened = String::new();
    for line in rules.lines() {
        alert = line.trim().strip_prefix("- alert: ").unwrap_or(alert);
        let is_long = matches!(line.trim(), "for: 1m" | "for: 30s");
        let should_shorten = is_long && alert != "LeaseholdUnitsFrozen";
        let line = if should_shorten { "        for: 4s" } else { line };
        shortened += &line.replace("interval: 10s", "interval: 1s");
        shortened.push('\n');
    }
    assert!(shortened.matches("for: 4s").count() > 3, "the rules look different: {shortened}");
    shortened
}

/// Like `str::replace`, but panics if `old` is not in the text.
pub(crate) fn replace_checked(text: String, old: &str, new: &str) -> String {
    assert!(text.contains(old), "`{old}` is not in the file any more:\n{text}");
    text.replace(old, new)
}

/// The query, encoded for a URL.
fn url_encode(query: &str) -> String {
    query.bytes().map(|byte| format!("%{byte:02X}")).collect()
}
