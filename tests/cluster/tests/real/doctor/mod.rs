//! `leasehold doctor` names each fault of the network, and its repair. The faults are real: each node has
//! a network namespace, and packet filters, proxies and web servers stand between them.

mod between_nodes;
mod network;
mod to_the_vendor;

use std::path::PathBuf;

use leasehold_cluster_tests::{
    Cluster, ClusterSettings, SOLD_UNITS, leasehold_program, run_admin, run_cli, start_enrolled,
};
use serde_json::{Value, json};

#[tokio::test(flavor = "multi_thread")]
async fn a_healthy_cluster_passes_and_its_runs_are_compared_across_a_restart_without_a_leader() {
    let (mut cluster, license_node) = start_enrolled(ClusterSettings::quick(), 3, &[]).await;
    network::wait_for_vendor_url(&mut cluster, &license_node.url()).await;
    let none = run_cli(&mut cluster, 1, "viewer", &["doctor", "--show"]).await;
    assert!(none.stderr.contains("node 1 has kept no run"), "{none:?}");
    let refused = run_cli(&mut cluster, 1, "viewer", &["doctor"]).await;
    assert!(refused.stderr.contains("needs a certificate with the role operator"), "{refused:?}");

    let healthy = DoctorOutput::run(&mut cluster, 1, &["--all"]).await;
    assert_eq!((healthy.code, &healthy.json["passed"]), (Some(0), &json!(9)), "{}", healthy.json);
    let (all, no) = ("passed", "skipped");
    assert_eq!(healthy.step_results(3, "2"), [all, all, no, all, all, all, all]);
    assert_eq!(healthy.step_results(3, &license_node.url()), [all, all, no, no, all, all, all]);
    assert!(healthy.path(2, "1")["round_trip_us"].as_u64().unwrap() > 0);
    let steps = run_admin(&mut cluster, 1, &["doctor", "--show", "--steps"]).await;
    assert_eq!(steps.matches("256 KiB arrived in both directions").count(), 6, "{steps}");

    for id in [3, 2, 1] {
        cluster.kill_9(id);
    }
    cluster.start_node(1);
    let listed = network::wait_for_doctor_list(&mut cluster, 1).await;
    assert!(listed.lines().nth(1).unwrap().contains("operator  all "), "{listed}");
    let isolated = run_cli(&mut cluster, 1, "operator", &["doctor", "--all"]).await;
    assert_eq!((isolated.code, &*isolated.stderr), (Some(1), "leasehold: 2 of 3 paths failed\n"));
    let peers = cluster.layout(2).ports.peers;
    let change = format!("node 1 to node 2 ({peers}) fails at “connection”, and passed before");
    for expected in ["run 2 of node 1", "not checked from nodes 2, 3", "with run 1:", &change] {
        assert!(isolated.stdout.contains(expected), "{expected}: {}", isolated.stdout);
    }
    let back = DoctorOutput::run(&mut cluster, 1, &["--show", "1", "--compare", "2"]).await;
    assert_eq!((back.code, &back.json["paths"]), (Some(0), &healthy.json["paths"]));
    assert_eq!(back.json["changes"][0]["before"], "failed");
}

/// `LEASEHOLD_RELEASED` names the folder with the release's programs.
#[tokio::test(flavor = "multi_thread")]
async fn nodes_of_the_newest_release_and_of_this_version_check_each_other() {
    let Some(released) = std::env::var_os("LEASEHOLD_RELEASED").map(PathBuf::from) else {
        return println!("skipped: run it by `make test`, in a clone with history");
    };
    let mut cluster = Cluster::prepare(ClusterSettings::quick());
    cluster.set_program(&released.join("leasehold"));
    cluster.form(1, &[SOLD_UNITS]).await;
    cluster.set_program(&leasehold_program());
    cluster.start_node(2);
    cluster.join(2, 1).await;
    cluster.wait_until_ready(2).await;
    let run = DoctorOutput::run(&mut cluster, 2, &["--all"]).await;
    assert_eq!((run.code, &run.json["older_nodes"]), (Some(0), &json!([])), "{}", run.json);
    for (from, to) in [(2, "1"), (1, "2")] {
        assert_eq!(run.step_results(from, to)[3..], ["passed"; 4], "{}", run.json);
    }
}

/// What `leasehold doctor` has printed for scripts.
struct DoctorOutput {
    code: Option<i32>,
    json: Value,
}

impl DoctorOutput {
    async fn run(cluster: &mut Cluster, id: u64, options: &[&str]) -> Self {
        let arguments = [&["doctor", "--output", "json"], options].concat();
        let output = run_cli(cluster, id, "operator", &arguments).await;
        let json = serde_json::from_str(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
        Self { code: output.code, json }
    }

    /// Like [`DoctorOutput::run`]. It also prints what people see, which a failed test shows.
    async fn run_and_print(cluster: &mut Cluster, id: u64, options: &[&str]) -> Self {
        let run = Self::run(cluster, id, options).await;
        println!("{}", run_admin(cluster, id, &["doctor", "--show"]).await);
        run
    }

    /// `to` is the id of a node, or a URL of the vendor.
    fn path(&self, from: u64, to: &str) -> &Value {
        let node = to.parse::<u64>().ok();
        let leads_there =
            |path: &Value| node.map_or(path["address"] == to, |it| path["to_node"] == it);
        let mut paths = self.json["paths"].as_array().unwrap().iter();
        let found = paths.find(|path| path["from_node"] == from && leads_there(path));
        found.unwrap_or_else(|| panic!("no path from node {from} to {to}: {}", self.json))
    }

    fn step_results(&self, from: u64, to: &str) -> Vec<&str> {
        let steps = self.path(from, to)["steps"].as_array().unwrap();
        steps.iter().map(|step| step["result"].as_str().unwrap()).collect()
    }

    #[track_caller]
    fn assert_passed(&self, from: u64, to: &str) {
        assert_eq!(self.path(from, to)["result"], "passed", "{}", self.path(from, to));
    }

    /// Requires that only `step` has failed, and that its texts contain `seen` and `repair`.
    #[track_caller]
    fn assert_failed(&self, (from, to): (u64, &str), step: &str, seen: &str, repair: &str) {
        assert_eq!(self.code, Some(1));
        let path = self.path(from, to);
        let steps = path["steps"].as_array().unwrap().iter();
        let failed: Vec<&Value> = steps.filter(|step| step["result"] == "failed").collect();
        let [failed] = failed[..] else { panic!("not one failed step: {path}") };
        assert_eq!(failed["step"], step, "{failed}");
        assert!(failed["seen"].as_str().unwrap().contains(seen), "{seen}: {failed}");
        assert!(failed["repair"].as_str().unwrap().contains(repair), "{repair}: {failed}");
    }
}
