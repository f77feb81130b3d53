//! Three machines with the same list of members, and their operator. A machine is a folder and four
//! ports on loopback. Nodes choose their own ids, so tests name a machine by its place in the list.
//!
//! ```text
//!  secrets/      what `certs secret` has written     machine-0/  node.toml, cluster.secret, data/
//!  home/         the operator's profile              machine-1/  …
//!  engine/       what `certs issue` has written      machine-2/  …
//! ```

use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use leasehold_client::{ClientConfig, Deadlines, Endpoint};
use leasehold_cluster_tests::{
    CliOutput, ClusterSettings, NodePorts, NodeProcess, http_get, leasehold_program, vendor_key,
    wait_until,
};
use leasehold_ledger::id::ClusterId;
use leasehold_ledger::time::Timings;
use leasehold_local_cluster::ca::{engine_security, tls_files_of};
use leasehold_local_cluster::operator::OperatorClient;
use leasehold_local_cluster::process::serve_command;
use leasehold_local_cluster::vendor::{entitlement, production_set};
use leasehold_wire::v1;
use tempfile::TempDir;
use tokio::process::Command;

pub(super) const MACHINES: [usize; 3] = [0, 1, 2];
pub(super) const ENTITLED: (&str, u64) = ("asr.tier1", 30);
/// The longest step waits for a lease and a checkout to expire, which takes 20 s.
pub(super) const TIMEOUT: Duration = Duration::from_secs(45);
/// The operator's certificate, its key and `ca.pem`.
pub(super) const PROFILE_DIR: &str = "home/.config/leasehold/production";

/// The public half of [`vendor_key`].
const VENDOR_PUBLIC_KEY: &str = "-----BEGIN PUBLIC KEY-----
MCowBQYDK2VwAyEA6kpsY+KcUgq+9VB7Ey7F+ZVHdq6+vnuSQh7qaRRG0iw=
-----END PUBLIC KEY-----
";

/// Dropping it kills the nodes. If the test has failed, the directory stays on disk.
pub(super) struct Deployment {
    // Declared before `directory`, so that the processes end before their files are deleted.
    processes: [Option<NodeProcess>; 3],
    directory: TempDir,
    pub(super) ports: [NodePorts; 3],
    /// The folder with `admin.pem`, its key and `ca.pem`.
    operator_dir: &'static str,
}

/// What the nodes of a formed cluster agree on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Membership {
    pub(super) cluster: ClusterId,
    /// The id of the node on each machine.
    pub(super) nodes: [u64; 3],
}

/// Short leases. A call outlasts its node by two thirds of the TTL. On a busy machine, an election
/// takes 3 s of that, the rest of the lease 3 s, and the move up to 2 s.
pub(super) fn settings() -> ClusterSettings {
    let quick = ClusterSettings::quick();
    ClusterSettings { timings: Timings { checkout_ttl_ms: 16_000, ..quick.timings }, ..quick }
}

pub(super) fn timings_section() -> String {
    let Timings { lease_ms, heartbeat_ms, checkout_ttl_ms, margin_ms, election_max_ms, .. } =
        settings().timings;
    format!(
        "[timings]\nlease_ms = {lease_ms}\nheartbeat_ms = {heartbeat_ms}\ncheckout_ttl_ms = {checkout_ttl_ms}\n\
         margin_ms = {margin_ms}\nelection_max_ms = {election_max_ms}\n"
    )
}

impl Deployment {
    /// Makes a secret and a profile, and gives each machine its files. Starts no node.
    pub(super) async fn with_secret() -> Self {
        let deployment = Self::new(PROFILE_DIR);
        let created = deployment.run("certs secret --out secrets --host 127.0.0.1").await;
        created.assert_exit(0, "--profile production");
        // The profile has the default ports.
        let NodePorts { engines, admin, .. } = deployment.ports[0];
        edit_file(&deployment.path("home/.config/leasehold/profiles.toml"), |text| {
            text.replace("127.0.0.1:7400", &engines.to_string())
                .replace("127.0.0.1:7401", &admin.to_string())
        });
        for machine in MACHINES {
            deployment.configure(machine, "secret_file = 'cluster.secret'");
            deployment.give_secret(machine, "secrets/cluster.secret");
        }
        deployment
    }

    /// Makes certificates for the node ids 1 to 4 in `company/`. Machine 0 gets that of node 1, and
    /// so on. No machine has a secret.
    pub(super) async fn with_company_certificates() -> Self {
        let deployment = Self::new("company");
        let create = "certs dev --out company --node node-1,node-2,node-3,node-4";
        deployment.run(create).await.assert_exit(0, "node-4");
        for machine in MACHINES {
            deployment.configure(machine, &tls_sections(&format!("node-{}", machine + 1)));
        }
        deployment
    }

    pub(super) fn new(operator_dir: &'static str) -> Self {
        let directory = tempfile::Builder::new().prefix("leasehold-test-").tempdir().unwrap();
        std::fs::write(directory.path().join("vendor.public.pem"), VENDOR_PUBLIC_KEY).unwrap();
        let ports = MACHINES.map(|_| NodePorts::find_free().unwrap());
        Self { processes: [None, None, None], directory, ports, operator_dir }
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    pub(super) fn machine_path(&self, machine: usize, name: &str) -> PathBuf {
        self.path(&format!("machine-{machine}/{name}"))
    }

    /// Writes the machine's `node.toml`. It ends with the section `[cluster]`, and `last_lines`.
    pub(super) fn configure(&self, machine: usize, last_lines: &str) {
        let NodePorts { engines, admin, peers, http, .. } = self.ports[machine];
        let (members, timings) = (self.member_list(MACHINES), timings_section());
        let text = format!(
            "[node]\nsite = 'site-{machine}'\ndata_dir = 'data'\npeer_address = '{peers}'\n\
             [engines]\nlisten = '{engines}'\n[admin]\nlisten = '{admin}'\n\
             [peers]\nlisten = '{peers}'\n[http]\nlisten = '{http}'\n\
             {timings}[cluster]\nmembers = {members}\ntrust = ['../vendor.public.pem']\n{last_lines}\n"
        );
        std::fs::create_dir_all(self.machine_path(machine, "")).unwrap();
        std::fs::write(self.machine_path(machine, "node.toml"), text).unwrap();
    }

    /// The value of `cluster.members` with the machines in this order.
    pub(super) fn member_list(&self, order: [usize; 3]) -> String {
        format!("{:?}", order.map(|machine| self.ports[machine].peers.to_string()))
    }

    pub(super) fn edit_config(&self, machine: usize, edit: impl FnOnce(String) -> String) {
        edit_file(&self.machine_path(machine, "node.toml"), edit);
    }

    /// Replaces the machine's `cluster.secret` in one step. A running node reads it at once.
    pub(super) fn give_secret(&self, machine: usize, source: &str) {
        let copy = self.machine_path(machine, "cluster.secret.new");
        std::fs::copy(self.path(source), &copy).unwrap();
        std::fs::rename(copy, self.machine_path(machine, "cluster.secret")).unwrap();
        if let Some(process) = &self.processes[machine] {
            process.send_sighup();
        }
    }

    pub(super) fn start(&mut self, machine: usize) {
        self.start_with(machine, &[]);
    }

    pub(super) fn start_with(&mut self, machine: usize, options: &[&str]) {
        let config = self.machine_path(machine, "node.toml");
        let mut command = serve_command(&[], &leasehold_program(), &config);
        let process =
            NodeProcess::spawn(command.args(options), &self.machine_path(machine, "log.txt"));
        self.processes[machine] = Some(process.unwrap());
    }

    pub(super) fn process(&mut self, machine: usize) -> &mut NodeProcess {
        self.processes[machine].as_mut().expect("a started node")
    }

    /// Waits until the machine's node has ended with this exit code, and with this text in its last line.
    pub(super) async fn expect_exit(&mut self, machine: usize, code: i32, text: &str) {
        let exit = self.process(machine).wait_for_exit(TIMEOUT).await;
        let log = std::fs::read_to_string(self.machine_path(machine, "log.txt")).unwrap();
        let last_line = log.lines().last().unwrap_or_default();
        println!("machine {machine}: {last_line}");
        assert_eq!(exit.and_then(|exit| exit.code()), Some(code), "{last_line}");
        assert!(last_line.contains(text), "{last_line}");
    }

    pub(super) async fn wait_for_warning(&self, machine: usize, text: &str) {
        let has_warning = |status: &v1::StatusResponse| status.warnings.concat().contains(text);
        self.wait_for_status(machine, text, has_warning).await;
    }

    /// Kills the machine's node with SIGKILL.
    pub(super) fn kill(&mut self, machine: usize) {
        self.processes[machine].take().expect("a started node").kill_9();
    }

    /// Kills the machine's node, and deletes its data directory.
    pub(super) fn lose_disk(&mut self, machine: usize) {
        self.kill(machine);
        std::fs::remove_dir_all(self.machine_path(machine, "data")).unwrap();
    }

    /// Starts all nodes, and installs an entitlement. All nodes are ready when this returns.
    pub(super) async fn form(&mut self) -> Membership {
        MACHINES.into_iter().for_each(|machine| self.start(machine));
        let membership = self.wait_for_voters().await;
        self.install_entitlement(membership.cluster).await;
        membership
    }

    /// Installs [`ENTITLED`], and waits until all nodes are ready.
    pub(super) async fn install_entitlement(&self, cluster: ClusterId) {
        let set = production_set("all", None, [ENTITLED]).unwrap();
        let envelope = entitlement(cluster, 1, vec![set]).unwrap().sign(&vendor_key());
        self.operator(0).install_entitlement(envelope).await.unwrap();
        for machine in MACHINES {
            self.wait_until_ready(machine).await;
        }
    }

    /// Waits until every node knows three voters, and checks that they are the three machines of
    /// one cluster.
    pub(super) async fn wait_for_voters(&self) -> Membership {
        let mut statuses = Vec::new();
        for machine in MACHINES {
            let is_complete = |status: &v1::StatusResponse| {
                status.waiting_for.is_empty() && voters(status).len() == MACHINES.len()
            };
            statuses.push(self.wait_for_status(machine, "three voters", is_complete).await);
        }
        let nodes = MACHINES.map(|machine| statuses[machine].answering_node);
        let mut sorted_nodes = nodes;
        sorted_nodes.sort_unstable();
        for status in &statuses {
            assert_eq!(status.cluster_id, statuses[0].cluster_id, "there are two clusters");
            assert_eq!(voters(status), sorted_nodes, "at node {}", status.answering_node);
        }
        Membership { cluster: ClusterId(statuses[0].cluster_id[..].try_into().unwrap()), nodes }
    }

    pub(super) async fn wait_for_status(
        &self,
        machine: usize,
        description: &str,
        is_expected: impl Fn(&v1::StatusResponse) -> bool,
    ) -> v1::StatusResponse {
        let operator = self.operator(machine);
        wait_until(&format!("machine {machine} shows {description}"), TIMEOUT, async || {
            operator.status().await.ok().filter(&is_expected)
        })
        .await
    }

    pub(super) async fn wait_until_ready(&self, machine: usize) {
        wait_until(&format!("machine {machine} is ready"), TIMEOUT, async || {
            http_get(self.ports[machine].http, "/readyz").await.filter(|(code, _)| *code == 200)
        })
        .await;
    }

    /// Waits until `/readyz` gives `reason` for which the node is not ready.
    pub(super) async fn wait_for_reason(&self, machine: usize, reason: &str) {
        wait_until(&format!("machine {machine} says `{reason}`"), TIMEOUT, async || {
            let page = http_get(self.ports[machine].http, "/readyz").await;
            page.filter(|(code, text)| *code == 503 && text.contains(reason))
        })
        .await;
    }

    /// Checks that the node has neither founded a cluster nor asked to join one.
    pub(super) async fn assert_fresh(&self, machine: usize) {
        let status = self.wait_for_status(machine, "its status", |_| true).await;
        assert_eq!(status.standing(), v1::Standing::Fresh, "machine {machine}: {status:?}");
    }

    pub(super) fn operator(&self, machine: usize) -> OperatorClient {
        let files = tls_files_of(&self.path(self.operator_dir), "admin");
        OperatorClient::new(self.ports[machine].admin, files).unwrap()
    }

    /// An engine in the site of `machine`, with the certificate in `engine/`. It knows all nodes.
    pub(super) fn engine_config(&self, machine: usize) -> ClientConfig {
        let endpoint = |machine: usize| Endpoint {
            address: self.ports[machine].engines.to_string(),
            site: format!("site-{machine}"),
        };
        ClientConfig {
            endpoints: MACHINES.map(endpoint).into(),
            learns_nodes: false,
            site: endpoint(machine).site,
            security: engine_security(&self.path("engine")),
            deadlines: Deadlines::default(),
        }
    }

    /// Runs `leasehold` as the operator, in the deployment's directory. The line is split at
    /// whitespace.
    pub(super) async fn run(&self, line: &str) -> CliOutput {
        let mut command = Command::new(leasehold_program());
        command.args(line.split_whitespace()).current_dir(self.directory.path());
        command.env_clear().env("HOME", self.path("home")).env("USER", "admin").kill_on_drop(true);
        let output = tokio::time::timeout(TIMEOUT, command.output()).await;
        let output = output.unwrap_or_else(|_| panic!("`leasehold {line}` does not end")).unwrap();
        let [stdout, stderr] =
            [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        println!("$ leasehold {line}\n{stdout}{stderr}");
        CliOutput { code: output.status.code(), stdout, stderr }
    }
}

impl Drop for Deployment {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.directory.disable_cleanup(true);
            println!("logs and data are kept in {}", self.directory.path().display());
        }
    }
}

/// The ids of the voters, in ascending order.
pub(super) fn voters(status: &v1::StatusResponse) -> Vec<u64> {
    let is_voter =
        |node: &&v1::NodeStatus| matches!(node.role(), v1::NodeRole::Leader | v1::NodeRole::Voter);
    let mut ids: Vec<u64> = status.nodes.iter().filter(is_voter).map(|node| node.node_id).collect();
    ids.sort_unstable();
    ids
}

/// The sections of a `node.toml` that use the company's certificate `name`.
pub(super) fn tls_sections(name: &str) -> String {
    let mut text = String::new();
    for listener in ["engines", "admin", "peers"] {
        writeln!(
            text,
            "[{listener}.tls]\nca = '../company/ca.pem'\ncertificate = '../company/{name}.pem'\n\
             key = '../company/{name}-key.pem'"
        )
        .unwrap();
    }
    text
}

fn edit_file(file: &Path, edit: impl FnOnce(String) -> String) {
    std::fs::write(file, edit(std::fs::read_to_string(file).unwrap())).unwrap();
}
