//! The folder of `leasehold setup` beside its running cluster: mistakes, an administrator's departure, and the end.
//! Nodes and engines run from copies of their parts, as on machines of their own.

use std::time::Duration;

use leasehold_client::ClientConfig;
use leasehold_cluster_tests::{
    CliOutput, EngineGroup, NodeProcess, leasehold_program, run_command, sleep_for, vendor_key,
    wait_for_running_calls, wait_until,
};
use leasehold_local_cluster::ports::reserve_port_block;
use leasehold_local_cluster::process::serve_command;
use leasehold_local_cluster::vendor::{entitlement, production_set};
use serde_json::Value;

use super::fixture::{Deployment, ENTITLED, TIMEOUT, timings_section};
use super::load::{LONG_CALLS, SHORT_CALLS, finish_calls};

/// Of the deployment, only its directory and its operator are used.
struct Installation {
    nodes: Vec<NodeProcess>,
    deployment: Deployment,
    hosts: [String; 3],
}

impl Installation {
    async fn start() -> Self {
        let block = reserve_port_block().unwrap() / 100;
        let hosts =
            [1, 2, 3].map(|number| format!("127.{}.{}.{number}", 100 + block / 256, block % 256));
        let mut this = Self { nodes: Vec::new(), deployment: Deployment::new(""), hosts };
        this.run(&this.first_line())
            .await
            .assert_exit(0, "For the new cluster `production`, this adds");
        for host in &this.hosts {
            let file = this.deployment.path(&format!("cluster/nodes/{host}/node.toml"));
            std::fs::write(&file, std::fs::read_to_string(&file).unwrap() + &timings_section())
                .unwrap();
        }
        this.copy("cluster/fleets/ivr", "ivr");
        this.form().await;
        this
    }

    fn first_line(&self) -> String {
        let [east, west, central] = &self.hosts;
        format!(
            "setup --trust vendor.public.pem {east}=east {west}=west {central}=central --fleet ivr"
        )
    }

    /// Forms a new cluster on empty machines.
    async fn form(&mut self) {
        self.nodes.clear();
        for host in &self.hosts {
            let _ = std::fs::remove_dir_all(self.deployment.path(host));
            self.copy(&format!("cluster/nodes/{host}"), host);
            let config = self.deployment.path(host).join("node.toml");
            let mut command = serve_command(&[], &leasehold_program(), &config);
            self.nodes
                .push(NodeProcess::spawn(&mut command, &config.with_file_name("log.txt")).unwrap());
        }
        let cluster = wait_until("three voters", TIMEOUT, async || {
            let status: Value =
                serde_json::from_str(&self.operate("status --output json").await.stdout).ok()?;
            let live = status["nodes"]
                .as_array()?
                .iter()
                .filter(|node| node["lease"] == "live" && node["role"] != "learner");
            (live.count() == 3).then(|| status["cluster"].as_str().unwrap().parse().unwrap())
        })
        .await;
        let sets = vec![production_set("all", None, [ENTITLED]).unwrap()];
        std::fs::write(
            self.deployment.path("licenses"),
            entitlement(cluster, 1, sets).unwrap().sign(&vendor_key()),
        )
        .unwrap();
        self.operate("entitlement install licenses").await.assert_exit(0, "");
    }

    /// Replaces each file in one step.
    fn copy(&self, from: &str, to: &str) {
        let [from, to] = [from, to].map(|folder| self.deployment.path(folder));
        std::fs::create_dir_all(&to).unwrap();
        for file in std::fs::read_dir(from).unwrap().map(Result::unwrap) {
            std::fs::copy(file.path(), to.join("new")).unwrap();
            std::fs::rename(to.join("new"), to.join(file.file_name())).unwrap();
        }
    }

    fn give_nodes_their_files(&self) {
        self.hosts.iter().for_each(|host| self.copy(&format!("cluster/nodes/{host}"), host));
        self.nodes.iter().for_each(NodeProcess::send_sighup);
    }

    fn keep_copy(&self, name: &str) {
        let [from, to] =
            ["cluster", name].map(|folder| self.deployment.path(folder).display().to_string());
        run_command(&format!("cp --archive {from} {to}")).unwrap();
    }

    async fn run(&self, line: &str) -> CliOutput {
        self.deployment.run(line).await
    }

    async fn operate(&self, line: &str) -> CliOutput {
        self.run(&format!("{line} --profile production")).await
    }

    async fn wait_for(&self, line: &str, text: &str) {
        wait_until(text, TIMEOUT, async || {
            let output = self.operate(line).await;
            let is_there = (output.stdout + &output.stderr)
                .split_whitespace()
                .collect::<Vec<_>>()
                .join(" ")
                .contains(text);
            if !is_there {
                // Each try starts a process, and prints its output.
                tokio::time::sleep(Duration::from_millis(300)).await;
            }
            is_there.then_some(())
        })
        .await;
    }

    /// Issues a certificate for the administrator `eve` from this folder, and uses it.
    async fn status_as_eve(&self, folder: &str) -> CliOutput {
        let issue = format!(
            "certs issue admin=eve --authority {folder}/authority.secret --out eve --replace"
        );
        self.run(&issue).await.assert_exit(0, "");
        self.operate("status --cert eve/eve.pem --key eve/eve-key.pem").await
    }

    async fn start_calls(&self) -> EngineGroup {
        let mut engines = EngineGroup::new();
        for site in ["east", "west", "central"] {
            engines.add(
                1,
                &ClientConfig::from_folder(self.deployment.path("ivr"), site).unwrap(),
                LONG_CALLS,
            );
        }
        wait_for_running_calls(engines.use_log(), 3 * LONG_CALLS.concurrent_calls, TIMEOUT).await;
        engines.add(
            1,
            &ClientConfig::from_folder(self.deployment.path("ivr"), "east").unwrap(),
            SHORT_CALLS,
        );
        engines
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_administrator_leaves_under_load_and_older_copies_of_the_folder_are_useless() {
    let mut cluster = Installation::start().await;
    let engines = cluster.start_calls().await;
    cluster.keep_copy("eves");
    cluster.status_as_eve("eves").await.assert_exit(0, "");
    cluster.operate("certs revoke eve").await.assert_exit(0, "cluster has recorded that");
    // A certificate has its time in whole seconds.
    sleep_for(Duration::from_secs(1)).await;
    cluster.status_as_eve("eves").await.assert_exit(0, "");
    cluster.wait_for("status", "administrator eve is back").await;

    cluster.run("certs rotate").await.assert_exit(0, "No rotation is in progress");
    cluster.run("certs rotate --begin").await.assert_exit(0, "Step 1 of 4");
    cluster.run("certs rotate --begin").await.assert_exit(1, "a rotation is in progress");
    cluster.run("certs rotate").await.assert_exit(1, "lack the last step");
    cluster.give_nodes_their_files();
    cluster.wait_for("certs rotate", "Step 2 of 4").await;
    for line in
        ["setup --out eves", "certs rotate add --dir eves", "certs rotate --begin --dir eves"]
    {
        cluster.run(line).await.assert_exit(1, "eves is an older copy");
    }
    cluster.run("certs rotate").await.assert_exit(1, "are in use: ivr (");
    cluster.copy("cluster/fleets/ivr", "ivr");
    cluster.wait_for("certs rotate", "Step 3 of 4").await;
    cluster.give_nodes_their_files();
    cluster.wait_for("certs rotate", "Step 4 of 4").await;
    cluster.give_nodes_their_files();
    cluster.copy("cluster/fleets/ivr", "ivr");
    cluster.wait_for("certs rotate", "No rotation is in progress").await;

    cluster.run("setup").await.assert_exit(0, "unchanged");
    cluster.run("setup --out eves").await.assert_exit(1, "has another secret than eves");
    let issue = format!(
        "certs issue admin=eve --authority eves/authority.secret --out new --host {}",
        cluster.hosts[0]
    );
    cluster.run(&issue).await.assert_exit(1, "has another secret");
    let cas = ["eve/ca.pem", "cluster/ca.pem"]
        .map(|file| std::fs::read(cluster.deployment.path(file)).unwrap());
    std::fs::write(cluster.deployment.path("both.pem"), cas.concat()).unwrap();
    let eve =
        cluster.operate("status --ca both.pem --cert eve/eve.pem --key eve/eve-key.pem").await;
    eve.assert_exit(1, "an authority that the node does not trust");
    assert!(!cluster.operate("status").await.stdout.contains("is back"));
    finish_calls(engines).await;

    cluster.operate("backup save new.backup").await.assert_exit(0, "");
    cluster.nodes.clear();
    for (folder, exit, expected) in
        [("eves", 1, "from before a rotation"), ("cluster", 0, "is intact")]
    {
        let config = format!("{folder}/nodes/{}/node.toml", cluster.hosts[0]);
        let restore =
            cluster.run(&format!("backup restore new.backup --config {config} --dry-run")).await;
        restore.assert_exit(exit, expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_foreign_secret_harms_no_call_and_a_revocation_outlasts_the_cluster() {
    let mut cluster = Installation::start().await;
    let engines = cluster.start_calls().await;
    let second = format!("{} --out other --profile other", cluster.first_line());
    cluster.run(&second).await.assert_exit(1, "has another secret than other");
    assert!(!cluster.deployment.path("other").exists());
    cluster.run("certs secret --out other").await.assert_exit(0, "");
    cluster.hosts.iter().for_each(|host| cluster.copy("other", host));
    cluster.nodes.iter().for_each(NodeProcess::send_sighup);
    cluster.wait_for("status", "of node west-1 is that of another cluster").await;
    finish_calls(engines).await;

    // No node has seen this one.
    cluster.operate("certs revoke engine").await.assert_exit(0, "is revoked");
    cluster.copy("cluster/engine", "stolen");
    cluster.form().await;
    let checkout = |folder| format!("checkout {} --wait-ms 10000 --folder {folder}", ENTITLED.0);
    let receipt = cluster.run(&checkout("ivr")).await;
    receipt.assert_exit(0, "");
    let stolen = cluster.run(&checkout("stolen")).await;
    assert!(stolen.code != Some(0) && stolen.stderr.contains("revoked"), "{stolen:?}");
    cluster.run("setup").await.assert_exit(0, "cluster/engine: give it to the engines");
    cluster.run(&checkout("cluster/engine")).await.assert_exit(0, "");

    let removal = cluster.run(&format!("setup --remove {}", cluster.hosts[2])).await;
    removal.assert_exit(0, "leasehold node remove central-1 --profile production");
    cluster.run("setup --fleet tts").await.assert_exit(1, "lacks the cluster's node central-1");
    assert!(!cluster.deployment.path("cluster/nodes").join(&cluster.hosts[2]).exists());
}
