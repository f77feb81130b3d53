//! What the engineer on call has: Prometheus and Alertmanager with the files in `deploy/prometheus`, in
//! which only the addresses are changed, a pager, and the dashboard.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};

use leasehold_cluster_tests::{ChildGuard, Cluster, ClusterSettings, run_admin, wait_until};
use leasehold_local_cluster::ports::free_address;

use serde_json::Value;

use super::{FEATURE, TIMEOUT, UNITS};
use crate::prometheus::{
    Prometheus, form_with_tls_metrics, read_shipped, replace_checked, shipped_config,
};

pub(super) struct OnCall {
    pub(super) cluster: Cluster,
    pub(super) prometheus: Prometheus,
    alertmanager: ChildGuard,
    notifications: Arc<Mutex<Vec<Value>>>,
    dashboard: SocketAddr,
}

impl OnCall {
    pub(super) async fn start() -> Self {
        let mut cluster = Cluster::prepare(ClusterSettings {
            certificate_years: 1,
            ..ClusterSettings::standard()
        });
        let [dashboard, address] = [(); 2].map(|()| free_address().unwrap());
        let mut config =
            std::fs::File::options().append(true).open(cluster.layout(1).config_path()).unwrap();
        writeln!(config, "\n[dashboard]\nlisten = '{dashboard}'\nplain_text = 'on loopback only'")
            .unwrap();
        form_with_tls_metrics(&mut cluster, &[(FEATURE, UNITS)]).await;

        let (webhook, notifications) = start_webhook();
        let mut routes = read_shipped("alertmanager.yml");
        for receiver in ["https://pager.example", "https://tickets.example"] {
            routes = replace_checked(routes, receiver, &format!("http://{webhook}"));
        }
        std::fs::write(cluster.path("alertmanager.yml"), routes).unwrap();
        let config = shipped_config(&mut cluster, address);
        let prometheus = Prometheus::start(&cluster, &config, &read_shipped("rules.yml")).await;
        let alertmanager = Command::new("prometheus-alertmanager")
            .args([
                "--config.file=alertmanager.yml",
                "--storage.path=alertmanager",
                "--cluster.listen-address=",
                "--log.level=warn",
            ])
            .arg(format!("--web.listen-address={address}"))
            .current_dir(cluster.path(""))
            .stdin(Stdio::null())
            .spawn()
            .expect("there is no `prometheus-alertmanager` on the PATH: run `make slow T=pages`");
        let alertmanager = ChildGuard(alertmanager);
        let mut on_call = Self { cluster, prometheus, alertmanager, notifications, dashboard };
        on_call
            .wait_for(
                "sum(leasehold_ready) == 3 and on () job:leasehold_callers_went_without_total:max",
            )
            .await;
        assert!(on_call.alertmanager.0.try_wait().unwrap().is_none(), "Alertmanager has ended");
        on_call.sign_in().await;
        on_call
    }

    /// Waits until a query has a result.
    pub(super) async fn wait_for(&self, query: &str) {
        wait_until(query, TIMEOUT, async || self.prometheus.value(query).await).await;
    }

    /// The pager's notifications, each as its status, its alert, and its texts.
    pub(super) fn pages(&self) -> Vec<String> {
        let notifications = self.notifications.lock().unwrap();
        let pages = notifications.iter().filter(|sent| sent["receiver"] == "pager");
        pages
            .map(|page| {
                let texts = &page["commonAnnotations"];
                let parts = [
                    &page["status"],
                    &page["commonLabels"]["alertname"],
                    &texts["summary"],
                    &texts["description"],
                ];
                parts.map(|part| part.as_str().unwrap_or("(several)")).join(" ")
            })
            .collect()
    }

    /// The headline of node 1's dashboard.
    pub(super) fn headline(&self) -> String {
        let page = self.open("/");
        page.lines().find(|line| line.contains(r#"id="health""#)).expect(&page).to_owned()
    }

    pub(super) fn open(&self, path: &str) -> String {
        self.curl(&["-b", "jar", &format!("{}{path}", self.dashboard)])
    }

    pub(super) async fn sign_in(&mut self) {
        let link = run_admin(&mut self.cluster, 1, &["dashboard"]).await;
        let token = format!("token={}", link.trim().split_once("link=").unwrap().1);
        let site = format!("http://{}", self.dashboard);
        self.curl(&[
            "-c",
            "jar",
            "-H",
            &format!("Origin: {site}"),
            "-d",
            &token,
            &format!("{site}/sign-in"),
        ]);
    }

    fn curl(&self, arguments: &[&str]) -> String {
        let mut curl = Command::new("curl");
        curl.args(["-s", "-m", "30", "--noproxy", "*"])
            .args(arguments)
            .current_dir(self.cluster.path(""));
        String::from_utf8(curl.output().unwrap().stdout).unwrap()
    }
}

fn start_webhook() -> (SocketAddr, Arc<Mutex<Vec<Value>>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let notifications = Arc::new(Mutex::new(Vec::new()));
    let result = (listener.local_addr().unwrap(), Arc::clone(&notifications));
    std::thread::spawn(move || {
        for mut connection in listener.incoming().flatten() {
            let mut request = BufReader::new(&connection);
            (&mut request).lines().map_while(Result::ok).find(String::is_empty);
            let body =
                serde_json::Deserializer::from_reader(request).into_iter::<Value>().next().unwrap();
            notifications.lock().unwrap().push(body.unwrap());
            connection
                .write_all(b"HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 0\r\n\r\n")
                .unwrap();
        }
    });
    result
}
