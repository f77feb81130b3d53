//! `leasehold support-bundle` with a profile, while nodes fail. The module `suppression` plants the
//! secrets of engines, people and the vendor, and searches a bundle for those.

use std::fs;
use std::process::Command;

use leasehold_cluster_tests::{collect_support_bundle, leasehold_program};
use leasehold_wire::v1;

use super::fixture::{Deployment, PROFILE_DIR};

#[tokio::test(flavor = "multi_thread")]
async fn a_bundle_has_each_node_that_answers_names_the_others_and_has_no_key() {
    let mut deployment = Deployment::with_secret().await;
    deployment.form().await;
    let drain = "site drain site-2 --reason patch-day --profile production";
    deployment.run(drain).await.assert_exit(0, "");
    // The audit trail keeps a URL as it was typed.
    let url = format!("http://bob:canary@{}", deployment.ports[0].http);
    deployment.run(&format!("cloud endpoints {url} --profile production")).await;
    assert_bundle(&deployment, 3);

    deployment.process(2).pause();
    assert_bundle(&deployment, 2);

    deployment.kill(1);
    let has_no_leader = |status: &v1::StatusResponse| status.leader.is_none();
    deployment.wait_for_status(0, "no leader", has_no_leader).await;
    assert_bundle(&deployment, 1);
}

/// The first `answering` machines answer.
fn assert_bundle(deployment: &Deployment, answering: usize) {
    let mut command = Command::new(leasehold_program());
    command.env_clear().env("HOME", deployment.path("home"));
    command.args(["support-bundle", "--profile", "production"]);
    let files = collect_support_bundle(&mut command, &deployment.machine_path(0, "log.txt"));
    let readme = Vec::from_iter(files["README.txt"].split_whitespace()).join(" ");
    let count = |name: &str| files.keys().filter(|path| path.ends_with(name)).count();
    for name in ["/status.json", "/events.json", "/audit.json", "/settings.txt", "/metrics.prom"] {
        assert_eq!(count(name), answering, "{name}: {readme}");
    }
    assert_eq!(count(".log"), 1, "{readme}");
    assert!(readme.contains("reason: \"patch-day\""), "{readme}");
    for (machine, ports) in deployment.ports.iter().enumerate() {
        let is_missed = readme.contains(&format!("the node at {}", ports.admin));
        assert_eq!(is_missed, machine >= answering, "{readme}");
    }

    let keys = ["secrets/cluster.secret".to_owned(), format!("{PROFILE_DIR}/admin-key.pem")];
    let keys = keys.map(|file| fs::read_to_string(deployment.path(&file)).unwrap()).concat();
    let lines = keys.lines().filter(|line| line.len() > 40 && !line.contains(' '));
    let secrets = Vec::from_iter(lines.chain(["canary", "PRIVATE KEY"]));
    assert!(secrets.len() > 3, "the keys have another format");
    for (path, text) in &files {
        assert!(secrets.iter().all(|secret| !text.contains(secret)), "{path} has a secret");
    }
}
