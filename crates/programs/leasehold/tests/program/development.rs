//! `leasehold serve --dev`, and the commands and the SDK that use it without any setting.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use leasehold_client::{Client, ClientConfig, Deadlines, Endpoint, Security};
use leasehold_local_cluster::ports::reserve_port_block;
use serde_json::Value;

use crate::{PROGRAM, assert_refused, interrupt, program, run};

/// A node's process, which is killed when the test ends.
struct NodeProcess(Child);

impl Drop for NodeProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub(crate) struct DevelopmentNode {
    process: NodeProcess,
    /// What the node printed when it was ready.
    ready: Value,
}

impl DevelopmentNode {
    pub(crate) fn start(temp_dir: &Path, options: &[&str]) -> Self {
        let mut command = Command::new(PROGRAM);
        command.args(["serve", "--dev", "--free-ports"]).args(options).env("TMPDIR", temp_dir);
        let mut process = NodeProcess(command.stdout(Stdio::piped()).spawn().unwrap());
        let mut line = String::new();
        BufReader::new(process.0.stdout.take().unwrap()).read_line(&mut line).unwrap();
        Self { process, ready: serde_json::from_str(&line).expect(&line) }
    }

    pub(crate) fn address(&self, listener: &str) -> &str {
        self.ready[listener].as_str().unwrap()
    }

    fn stop(mut self) {
        interrupt(&self.process.0);
        assert!(self.process.0.wait().unwrap().success());
    }
}

/// Runs a command that must succeed, and returns the JSON that it prints.
pub(crate) fn json_of(arguments: &[&str]) -> Value {
    let output = run(&[arguments, &["--output", "json"]].concat());
    assert!(output.status.success(), "{arguments:?}: {output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("using the development node"));
    serde_json::from_slice(&output.stdout).unwrap()
}

/// Sends a request, such as `GET /`, with a form as its body. Returns the whole response.
fn http_request(address: &str, request: &str, cookie: &str, form: &str) -> String {
    let mut stream = TcpStream::connect(address).unwrap();
    let headers = format!(
        "Host: {address}\r\nOrigin: http://{address}\r\nCookie: {cookie}\r\nConnection: close\r\n\
         Content-Type: application/x-www-form-urlencoded\r\nContent-Length: {}",
        form.len()
    );
    write!(stream, "{request} HTTP/1.1\r\n{headers}\r\n\r\n{form}").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

fn write_production_config(directory: &Path, first_port: u16) -> String {
    let mut text = "node = { id = 1, site = 'dev', data_dir = 'data' }\n".to_owned();
    for (section, port) in ["engines", "admin", "http"].into_iter().zip(first_port..) {
        let listener = format!("listen = '127.0.0.1:{port}', plain_text = 'on loopback only'");
        text += &format!("{section} = {{ {listener} }}\n");
    }
    let file = directory.join("node.toml");
    std::fs::write(&file, text).unwrap();
    file.display().to_string()
}

#[test]
fn a_terminal_and_a_pipe_get_the_same_plain_words() {
    let temp_dir = tempfile::tempdir().unwrap();
    let node = DevelopmentNode::start(temp_dir.path(), &[]);
    let at_terminal = |command: &str| {
        let line = format!("LEASEHOLD_ADMIN={} '{PROGRAM}' {command}", node.address("admin"));
        let output = Command::new("script").args(["-qec", &line, "/dev/null"]).output().unwrap();
        String::from_utf8(output.stdout).unwrap()
    };
    for (command, plain, internal) in [
        ("status", "--details", "FREE AT NODES"),
        ("node list", "STATE", "EPOCH"),
        ("failover status", "STATE", "OUTAGE"),
        ("events", "node dev is up", "opened its lease"),
    ] {
        for text in [at_terminal(command), at_terminal(&format!("{command} | cat"))] {
            assert!(text.contains(plain) && !text.contains(internal), "{text}");
        }
    }
    assert!(at_terminal("status --details").contains("FREE AT NODES"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_development_node_grants_at_once_says_what_it_is_and_leaves_nothing_behind() {
    let temp_dir = tempfile::tempdir().unwrap();
    let node = DevelopmentNode::start(temp_dir.path(), &["--features", "cpa=2,tts.emma"]);
    let [engines, admin, http, dashboard] =
        ["engines", "admin", "http", "dashboard"].map(|listener| node.address(listener));
    assert!(http_request(http, "GET /readyz", "", "").starts_with("HTTP/1.1 200"));
    json_of(&["checkout", "cpa", "--engines", engines]);
    assert_refused(
        &["checkout", "cpa=2", "--engines", engines],
        1,
        &["too few units are free for this request"],
    );
    json_of(&["checkout", "cpa", "--engines", engines]);
    assert_refused(&["checkout", "cpa", "--engines", engines], 1, &["EXHAUSTED"]);
    assert_eq!(json_of(&["health", "--engines", engines])["nodes"][0]["address"], engines);
    let client = Client::connect(&ClientConfig {
        endpoints: vec![Endpoint { address: engines.to_owned(), site: String::new() }],
        learns_nodes: true,
        site: String::new(),
        security: Security::Plain,
        deadlines: Deadlines::default(),
    });
    client.unwrap().checkout(&[("tts.emma", 1)]).await.unwrap();

    assert_eq!(json_of(&["status", "--admin", admin])["development"], true);
    assert!(http_request(http, "GET /metrics", "", "").contains("leasehold_node_is_development 1"));
    let link = json_of(&["dashboard", "--admin", admin])["link"].as_str().unwrap().to_owned();
    let form = format!("token={}", link.split_once("link=").unwrap().1);
    let signed_in = http_request(dashboard, "POST /sign-in", "", &form);
    let cookie = signed_in.split_once("set-cookie: ").unwrap().1.split(';').next().unwrap();
    assert!(http_request(dashboard, "GET /nodes", cookie, "").contains("for development only"));

    let enroll = ["cloud", "enroll", "ANY-CODE"];
    let join = ["cluster", "join", "--via", "127.0.0.1:1"];
    for command in [&enroll[..], &join, &["node", "add", "127.0.0.1:1"]] {
        assert_refused(&[command, &["--admin", admin]].concat(), 1, &["for development only"]);
    }
    node.stop();
    assert_eq!(temp_dir.path().read_dir().unwrap().count(), 0, "files were left");
}

#[test]
fn a_kept_directory_keeps_its_cluster_and_never_serves_production() {
    let temp_dir = tempfile::tempdir().unwrap();
    let data_dir = temp_dir.path().join("data").display().to_string();
    let cluster_of = |node: &DevelopmentNode| {
        json_of(&["status", "--admin", node.address("admin")])["cluster"].clone()
    };
    let first = DevelopmentNode::start(temp_dir.path(), &["--data-dir", &data_dir]);
    let cluster = cluster_of(&first);
    drop(first);

    let options = ["--data-dir", &data_dir, "--features", "tts.lena=3"];
    let second = DevelopmentNode::start(temp_dir.path(), &options);
    let engines = second.address("engines");
    assert_eq!(json_of(&["health", "--engines", engines])["nodes"][0]["address"], engines);
    json_of(&["checkout", "tts.lena=3", "--engines", engines]);
    assert_eq!(cluster_of(&second), cluster);
    second.stop();

    let config = write_production_config(temp_dir.path(), reserve_port_block().unwrap());
    assert_refused(&["serve", "--config", &config], 1, &["never becomes a production node"]);
}

#[test]
fn a_command_without_settings_changes_nothing_at_a_production_node() {
    let temp_dir = tempfile::tempdir().unwrap();
    let port = reserve_port_block().unwrap();
    let config = write_production_config(temp_dir.path(), port);
    let mut serve = Command::new(PROGRAM);
    serve.args(["serve", "--config", &config]).stderr(Stdio::piped());
    let mut node = NodeProcess(serve.spawn().unwrap());
    let mut log = BufReader::new(node.0.stderr.take().unwrap()).lines();
    assert!(log.any(|line| line.unwrap().contains("the node runs")));

    let [engines, admin] = [port, port + 1].map(|port| format!("127.0.0.1:{port}"));
    let refusal = ["is no development node", "--plain-text"];
    assert_refused(&["checkout", "cpa", "--engines", &engines], 2, &refusal);
    assert_refused(&["site", "drain", "dev", "--reason", "a test", "--admin", &admin], 2, &refusal);
    let audit = run(&["audit", "--admin", &admin, "--plain-text"]);
    let trail = String::from_utf8_lossy(&audit.stdout);
    assert!(audit.status.success() && !trail.contains("drain"), "{audit:?}");
}

#[test]
fn a_command_with_a_tls_setting_never_uses_plain_text() {
    let temp_dir = tempfile::tempdir().unwrap();
    let node = DevelopmentNode::start(temp_dir.path(), &[]);
    let certs = temp_dir.path().join("certs").display().to_string();
    assert!(run(&["certs", "dev", "--out", &certs, "--node", "dev"]).status.success());
    let [ca, cert] = ["ca", "admin"].map(|name| format!("{certs}/{name}.pem"));
    let checkout = ["checkout", "cpa", "--engines", node.address("engines"), "--ca", &ca];
    assert_refused(&checkout, 3, &["no TLS"]);
    for (option, file) in [("--ca", &ca), ("--cert", &cert)] {
        let status = ["status", "--admin", node.address("admin"), option, file];
        assert_refused(&status, 2, &["give --ca, --cert and --key"]);
    }
}

#[test]
fn commands_and_pages_use_the_time_zone_of_the_node_and_not_of_the_operator() {
    // These two zones are 25 hours apart, so they never have the same date.
    let [node_zone, operator_zone] = ["Pacific/Kiritimati", "Pacific/Pago_Pago"];
    let temp_dir = tempfile::tempdir().unwrap();
    let port = reserve_port_block().unwrap();
    let config = write_production_config(temp_dir.path(), port);
    let [admin, dashboard] = [port + 1, port + 3].map(|port| format!("127.0.0.1:{port}"));
    let text = std::fs::read_to_string(&config).unwrap();
    let text = text.replace("id = 1,", &format!("id = 1, time_zone = '{node_zone}',"))
        + &format!("dashboard = {{ listen = '{dashboard}', plain_text = 'on loopback only' }}\n");
    std::fs::write(&config, text).unwrap();
    let mut serve = program();
    serve.args(["serve", "--config", &config]).stderr(Stdio::piped());
    let mut node = NodeProcess(serve.spawn().unwrap());
    let mut log = BufReader::new(node.0.stderr.take().unwrap()).lines();
    assert!(log.any(|line| line.unwrap().contains("the node runs")));
    let printed = |line: &str| {
        let mut command = program();
        command.args(line.split(' ')).args(["--admin", &admin, "--plain-text"]);
        let output = command.env("TZ", operator_zone).output().unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };

    let events = printed("events --since 2026-01-02");
    assert!(events.contains("events since 2026-01-01T10:00:00Z"), "{events}");
    let history = printed("history --from 2026-01-02T00:00:00Z --until 2026-01-02T14:00");
    assert!(history.contains("later than --from (2026-01-02 14:00)"), "{history}");

    let link = printed("dashboard");
    let token = link.split_once("link=").unwrap().1.split_whitespace().next().unwrap();
    let signed_in = http_request(&dashboard, "POST /sign-in", "", &format!("token={token}"));
    let cookie = signed_in.split_once("set-cookie: ").unwrap().1.split(';').next().unwrap();
    let page = http_request(&dashboard, "GET /events", cookie, "");
    assert!(page.contains(&format!("Times are in {node_zone}.")), "{page}");
    assert!(page.contains("+14:00</time></td>") && !page.contains(" UTC"), "{page}");
}
