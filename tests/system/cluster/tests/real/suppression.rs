//! Canary tests for `log.suppress_sensitive_data`. Two nodes run at the level `trace`, and get an
//! engine's name and address and each kind of secret. The tests search all outputs for them. They find the
//! RPCs and the pages in the sources, so a new one is searched, too.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::process::Command;
use std::time::Duration;

use leasehold_cluster_tests::{
    Cluster, ClusterSettings, collect_support_bundle, enroll, http_get, leasehold_program,
    run_admin, run_cli, run_offline_cli, vendor_key, wait_until,
};
use leasehold_consensus::Backup;
use leasehold_local_cluster::license_node::LicenseNode;
use leasehold_local_cluster::ports::free_address;
use leasehold_local_cluster::vendor::production_set;
use leasehold_wire::v1;
use leasehold_wire::v1::licensing_client::LicensingClient;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpSocket;
use tonic::transport::{Channel, Endpoint};

use crate::operators::search_for_canary;

const NAME: &str = "canary-engine";
/// A loopback address from which only the engine connects.
const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 201, 202, 203));
const PROXY_PASSWORD: &str = "canary-password";
/// `bob:canary-password` in Base64, as the proxy gets it.
const PROXY_CREDENTIALS: &str = "Ym9iOmNhbmFyeS1wYXNzd29yZA";
const ENTITLED: [(&str, u64); 1] = [("asr.tier1", 8)];
/// A node looks for its oldest checkouts every 10 s, and less often on a busy machine.
const TIMEOUT: Duration = Duration::from_mins(1);

#[tokio::test(flavor = "multi_thread")]
async fn planted_names_addresses_and_secrets_are_in_no_output_with_suppression() {
    let mut scene = Scene::play(true).await;
    scene.assert_no_secrets();
    for canary in [NAME.to_owned(), ADDRESS.to_string()] {
        assert_eq!(scene.outputs_with(canary.as_bytes()), BTreeSet::new(), "{canary}");
        for node in [1, 2] {
            let directory = scene.cluster.layout(node).directory;
            let (searched, found) =
                search_for_canary(&canary, &directory, &scene.cluster.path("certs"));
            assert!(searched > 10 && found.is_empty(), "{searched} files, found in {found:?}");
        }
    }
    scene.assert_engine_is_shown_as("engine-", "100::");
}

#[tokio::test(flavor = "multi_thread")]
async fn without_suppression_the_outputs_have_names_and_addresses_but_no_secrets() {
    let scene = Scene::play(false).await;
    scene.assert_no_secrets();
    scene.assert_engine_is_shown_as(NAME, &ADDRESS.to_string());
}

struct Scene {
    cluster: Cluster,
    secrets: Vec<(&'static str, Vec<u8>)>,
    /// The text of each command, page and log, from both nodes.
    outputs: BTreeMap<&'static str, String>,
}

impl Scene {
    async fn play(suppresses: bool) -> Self {
        let mut settings = ClusterSettings::standard();
        // The checkout must outlast the scene without renewals, even on a busy machine.
        settings.timings.checkout_ttl_ms = 300_000;
        let mut cluster = Cluster::prepare(settings);
        let directory = cluster.path("license-node");
        let mut vendor =
            LicenseNode::prepare(&leasehold_program(), directory, Some(&vendor_key())).unwrap();
        vendor.order_sets("first", &[production_set("all", None, ENTITLED).unwrap()]).unwrap();
        vendor.start(&[]).await.unwrap();
        // The License Node also acts as the proxy, because it accepts requests with absolute URLs.
        let [_, dashboard] =
            [1, 2].map(|node| configure(&mut cluster, node, &vendor.url(), suppresses));
        cluster.form(2, &ENTITLED).await;
        let code = enroll(&mut cluster, &vendor).await;
        // While the vendor is down, a second code stays unused in the pending report.
        let unused_code = vendor.new_activation_code().unwrap();
        vendor.kill();
        run_cli(
            &mut cluster,
            1,
            "admin",
            &["cloud", "enroll", "--url", &vendor.url(), &unused_code],
        )
        .await;
        let invitation =
            run_admin(&mut cluster, 2, &["dashboard", "invite", "boss", "--role", "admin"]).await;
        let certs = cluster.path("certs").display().to_string();
        run_offline_cli(&[
            "certs",
            "dev",
            "--add",
            "--out",
            &certs,
            "--client",
            "viewer=guest,operator=noc",
        ])
        .await
        .assert_exit(0, "");
        let secrets = vec![
            ("activation code", code.into()),
            ("unused activation code without dashes", unused_code.replace('-', "").into()),
            ("unused activation code", unused_code.into()),
            ("invitation", invitation.trim().rsplit_once('.').unwrap().1.into()),
            ("proxy password", PROXY_PASSWORD.into()),
            ("proxy credentials", PROXY_CREDENTIALS.into()),
        ];
        let mut scene = Self { cluster, secrets, outputs: BTreeMap::new() };
        scene.read_keys().await;
        scene.fail_handshakes().await;
        scene.use_licenses().await;
        scene.read_metrics().await;
        scene.look_up_engine().await;
        scene.run_commands().await;
        scene.browse(dashboard).await;
        scene.call_each_rpc();
        scene.collect_bundle(2);
        scene.cluster.stop(1).await;
        scene.cluster.wait_until_leaderless(2).await;
        scene.collect_bundle(1);
        scene.cluster.stop(2).await;
        for node in [1, 2] {
            let log = scene.cluster.log_since(node, 0);
            scene.record("log", &log);
        }
        scene
    }

    async fn read_keys(&mut self) {
        let file = self.cluster.path("backup");
        run_admin(&mut self.cluster, 1, &["backup", "save", file.to_str().unwrap()]).await;
        let backup = Backup::from_bytes(&fs::read(file).unwrap()).unwrap();
        self.secrets.push(("receipt key", backup.ledger.catalog().receipt_keys[0].into()));
        let vendor_state = serde_json::to_value(backup.ledger.cloud()).unwrap();
        for field in ["identity", "reply_seed"] {
            let key = find_field(&vendor_state, field);
            self.secrets.push((field, serde_json::from_value(key.expect(field).clone()).unwrap()));
        }
        let key = fs::read_to_string(self.cluster.path("certs/node-1-key.pem")).unwrap();
        self.secrets.push(("TLS key", key.lines().nth(1).unwrap().into()));
    }

    /// The engine connects to the wrong ports, and then without TLS.
    async fn fail_handshakes(&mut self) {
        let ports = self.cluster.layout(1).ports;
        for port in [ports.admin, ports.peers] {
            self.engine_at(port).list_nodes(v1::ListNodesRequest {}).await.unwrap_err();
        }
        send(ADDRESS, ports.engines, "GET / HTTP/1.0\r\n\r\n").await;
    }

    /// The engine takes all units, moves them to the other node, and is denied more.
    async fn use_licenses(&mut self) {
        let ports = [1, 2].map(|node| self.cluster.layout(node).ports.engines);
        let [mut first, mut second] = ports.map(|port| self.engine_at(port));
        let receipt = wait_until("a grant", TIMEOUT, async || check_out(&mut first, 1).await).await;
        self.secrets.push(("receipt", receipt.clone()));
        let item = v1::RenewItem { receipt: receipt.into(), ..Default::default() };
        let request = v1::RenewRequest { items: vec![item], ..Default::default() };
        wait_until("the other node accepts the receipt", TIMEOUT, async || {
            let answer = second.renew(request.clone()).await.ok()?.into_inner().answers.pop()?;
            matches!(answer.answer?, v1::renew_answer::Answer::Renewed(_)).then_some(())
        })
        .await;
        assert_eq!(check_out(&mut second, 2).await, None);
    }

    fn engine_at(&self, port: SocketAddr) -> LicensingClient<Channel> {
        let endpoint = Endpoint::from_shared(format!("https://{port}")).unwrap();
        let endpoint = endpoint.tls_config(self.cluster.client_tls(NAME)).unwrap();
        LicensingClient::new(endpoint.local_address(Some(ADDRESS)).connect_lazy())
    }

    async fn read_metrics(&mut self) {
        wait_until("both metrics name a client", TIMEOUT, async || {
            for node in [1, 2] {
                let (_, page) = http_get(self.cluster.layout(node).ports.http, "/metrics").await?;
                self.record("metrics", &page);
            }
            let names_client = |metric: &str| {
                let mut lines = self.outputs["metrics"].lines();
                lines.any(|line| line.starts_with(metric) && line.contains("engine"))
            };
            let metrics = ["leasehold_callers_harmed{", "leasehold_checkout_oldest_age_seconds{"];
            metrics.into_iter().all(names_client).then_some(())
        })
        .await;
    }

    /// Operators find the engine by what the node shows, and by its real name and address.
    async fn look_up_engine(&mut self) {
        let mut find = async |client: &str| {
            let command = ["who", "--output", "json", "--client", client];
            let text = run_admin(&mut self.cluster, 1, &command).await;
            serde_json::from_str::<serde_json::Value>(&text).unwrap()["holders"][0].clone()
        };
        let holder = find(NAME).await;
        let [name, address] = ["client", "address"].map(|field| holder[field].as_str().unwrap());
        for client in [name, address, &ADDRESS.to_string()] {
            assert_eq!(find(client).await["units"], 8, "{client}");
        }
        assert!(find("192.0.2.1").await.is_null());
    }

    async fn run_commands(&mut self) {
        let commands = "who,denials,status,events,audit,history,explain asr.tier1,usage totals,\
                        node list,outage list,cloud status,cloud history,cloud sample,doctor --all,\
                        certs list,dashboard list";
        for command in commands.split(',') {
            for (node, format) in [(1, "json"), (2, "table")] {
                let arguments: Vec<_> = command.split(' ').chain(["--output", format]).collect();
                let output = run_cli(&mut self.cluster, node, "noc", &arguments).await;
                assert!(!output.stdout.is_empty(), "{command}: {output:?}");
                self.record(command, &(output.stdout + &output.stderr));
            }
        }
    }

    /// Signs in at the dashboard of node 2, and opens each path.
    async fn browse(&mut self, dashboard: SocketAddr) {
        let request = async |line: &str, cookie: &str, body: &str| {
            let length = body.len();
            let text = format!(
                "{line} HTTP/1.0\r\nhost: {dashboard}\r\norigin: http://{dashboard}\r\n\
                 cookie: {cookie}\r\ncontent-length: {length}\r\n\r\n{body}"
            );
            send(dashboard.ip(), dashboard, &text).await
        };
        let link = run_cli(&mut self.cluster, 2, "noc", &["dashboard"]).await.stdout;
        let (_, token) = link.trim().split_once("link=").unwrap();
        request(&format!("GET /sign-in?link={token}"), "", "").await;
        let response = request("POST /sign-in", "", &format!("token={token}")).await;
        let (cookie, _) = response.split_once("set-cookie: ").unwrap().1.split_once(';').unwrap();
        self.secrets.push(("sign-in link", token.into()));
        self.secrets.push(("session", cookie.split_once('=').unwrap().1.into()));
        let paths = find_in_sources(r#"(?<=")/[a-z.-]*(?=")"#, "crates/operate/dashboard/src");
        for path in paths.collect::<BTreeSet<_>>() {
            for query in ["?once=1", "?once=1&id=1&name=asr.tier1&feature=asr.tier1"] {
                self.record(path, &request(&format!("GET {path}{query}"), cookie, "").await);
            }
            let is_page = ["/", "/vendor", "/people", "/settings", "/events", "/capacity.csv"]
                .contains(&path);
            assert!(
                !is_page || self.outputs[path].starts_with("HTTP/1.0 200"),
                "{}",
                self.outputs[path]
            );
        }
    }

    /// Sends an empty request to each RPC, with each role below that of an administrator.
    fn call_each_rpc(&mut self) {
        let ports = self.cluster.layout(1).ports;
        let request = self.cluster.path("empty-request");
        fs::write(&request, [0; 5]).unwrap();
        let [mut package, mut service] = [""; 2];
        for line in find_in_sources(r"^(package|service|  rpc) [\w.]+", "proto/leasehold") {
            let (keyword, name) = line.trim().split_once(' ').unwrap();
            match keyword {
                "package" => package = name,
                "service" => service = name,
                _ => {
                    for (holder, port) in
                        [("engine", ports.engines), ("guest", ports.admin), ("noc", ports.admin)]
                    {
                        let options = format!(
                            "-si -m 20 --http2 --noproxy * -H content-type:application/grpc --cacert ca.pem \
                             --cert {holder}.pem --key {holder}-key.pem https://{port}/{package}.{service}/{name}"
                        );
                        let mut curl = Command::new("curl");
                        curl.args(options.split(' '))
                            .arg("--data-binary")
                            .arg(format!("@{}", request.display()));
                        let response =
                            curl.current_dir(self.cluster.path("certs")).output().unwrap().stdout;
                        self.record(name, &response.escape_ascii().to_string());
                    }
                }
            }
        }
    }

    /// A viewer collects a support bundle on the machine of node 2.
    fn collect_bundle(&mut self, answering_nodes: usize) {
        let layout = self.cluster.layout(2);
        let mut command = Command::new(leasehold_program());
        command.args(["support-bundle", "--admin", &layout.ports.admin.to_string()]);
        command.args(self.cluster.certificate_options("guest"));
        let files = collect_support_bundle(&mut command, &layout.log_path());
        for name in ["/metrics.prom", "/denials.json", "/audit.json", "/cloud-status.json"] {
            let count = files.keys().filter(|path| path.ends_with(name)).count();
            assert_eq!(count, answering_nodes, "{name}: {}", files["README.txt"]);
        }
        self.record("bundle's list of names", &files["README.txt"]);
        files.values().for_each(|text| self.record("bundle", text));
    }

    fn record(&mut self, output: &'static str, text: &str) {
        self.outputs.entry(output).or_default().push_str(text);
    }

    /// The outputs that have `bytes` as text, or in a form that `Debug` or a hex dump gives them.
    fn outputs_with(&self, bytes: &[u8]) -> BTreeSet<&'static str> {
        let forms = [
            bytes.escape_ascii().to_string(),
            bytes.escape_ascii().to_string().replace("\\x00", "\\0").replace("\\'", "'"),
            format!("{bytes:?}").replace(['[', ']'], ""),
            format!("{bytes:02x?}").replace(['[', ']', ',', ' '], ""),
        ];
        let outputs = self.outputs.iter();
        let found = outputs.filter(|(_, text)| forms.iter().any(|form| text.contains(form)));
        found.map(|(output, _)| *output).collect()
    }

    fn assert_no_secrets(&self) {
        assert!(self.outputs["log"].contains("DEBUG"), "the log is not verbose");
        assert!(!self.outputs["log"].contains("ClientHello"), "libraries log their messages");
        let masked = self.outputs_with(b"(secret)");
        assert!(
            masked.is_superset(&["cloud sample", "SampleReport", "/vendor"].into()),
            "{masked:?}"
        );
        for (kind, secret) in &self.secrets {
            assert_eq!(self.outputs_with(secret), BTreeSet::new(), "{kind}");
        }
    }

    fn assert_engine_is_shown_as(&self, name: &str, address: &str) {
        let denied =
            self.outputs["log"].lines().find(|line| line.contains("without a license time="));
        assert!(denied.is_some_and(|line| line.contains(name)), "{denied:?}");
        for (text, outputs) in [
            (name, ["metrics", "status", "who", "denials", "/engines", "/denials"]),
            (address, ["log", "audit", "metrics", "who", "denials", "/engines"]),
        ] {
            let found = self.outputs_with(text.as_bytes());
            assert!(found.contains("bundle's list of names"), "{text} is only in {found:?}");
            assert!(found.is_superset(&outputs.into()), "{text} is only in {found:?}");
        }
    }
}

/// The matches of a pattern in a folder of the repository, in the order of each file.
fn find_in_sources(pattern: &str, folder: &str) -> std::str::Lines<'static> {
    let folder = format!("{}/../../../{folder}", env!("CARGO_MANIFEST_DIR"));
    let found = Command::new("grep").args(["-rhoP", pattern, &folder]).output().unwrap();
    assert!(found.status.success(), "{found:?}");
    String::from_utf8(found.stdout).unwrap().leak().lines()
}

/// Writes the configuration of a node, and returns the address of its dashboard.
fn configure(cluster: &mut Cluster, node: u64, proxy: &str, suppresses: bool) -> SocketAddr {
    let mut layout = cluster.layout(node);
    let dashboard = *layout.ports.dashboard.insert(free_address().unwrap());
    fs::write(layout.directory.join("password"), PROXY_PASSWORD).unwrap();
    let suppression = if suppresses { "suppress_sensitive_data = true" } else { "" };
    let text = format!(
        "{}\n[cloud]\nproxy = '{proxy}'\nproxy_user = 'bob'\nproxy_password_file = 'password'\n\
         [log]\nlevel = 'trace'\n{suppression}\n",
        layout.config_text()
    );
    fs::write(layout.config_path(), text).unwrap();
    dashboard
}

/// Asks for all units, and returns the receipt if they are granted.
async fn check_out(engine: &mut LicensingClient<Channel>, request: u8) -> Option<Vec<u8>> {
    let lines =
        ENTITLED.map(|(feature, units)| v1::CheckoutLine { feature: feature.into(), units });
    let request_id = vec![request; 16].into();
    let item = v1::CheckoutItem { request_id, lines: lines.into(), ..Default::default() };
    let request = v1::CheckoutRequest { items: vec![item], ..Default::default() };
    match engine.checkout(request).await.unwrap().into_inner().answers.pop()?.answer? {
        v1::checkout_answer::Answer::Granted(granted) => Some(granted.receipt.into()),
        v1::checkout_answer::Answer::Denied(_) => None,
    }
}

/// Sends plain text from the address `source`, and returns the response.
async fn send(source: IpAddr, target: SocketAddr, text: &str) -> String {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind((source, 0).into()).unwrap();
    let mut stream = socket.connect(target).await.unwrap();
    stream.write_all(text.as_bytes()).await.unwrap();
    let mut response = Vec::new();
    stream.read_to_end(&mut response).await.unwrap();
    String::from_utf8_lossy(&response).into_owned()
}

fn find_field<'a>(value: &'a serde_json::Value, name: &str) -> Option<&'a serde_json::Value> {
    value.get(name).or_else(|| value.as_object()?.values().find_map(|part| find_field(part, name)))
}
