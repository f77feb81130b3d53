//! Addresses at which nothing listens. If a node advertises one to engines, its status and its log
//! must name it. If a CLI profile lists one, the command must fall back to the profile's next
//! address.

use std::process::Stdio;
use std::time::Duration;

use leasehold_cluster_tests::{Cluster, ClusterSettings, leasehold_program, wait_until};
use leasehold_local_cluster::ports::free_address;
use tokio::process::Command;

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_address_is_named_and_commands_go_to_the_next_one() {
    let mut cluster = Cluster::prepare(ClusterSettings::quick());
    let layout = cluster.layout(1);
    let dead_address = free_address().unwrap();
    let engine_address = format!("[node]\nengine_address = \"{dead_address}\"\n");
    std::fs::write(layout.config_path(), layout.config_text().replace("[node]\n", &engine_address))
        .unwrap();
    cluster.start_node(1);
    cluster.bootstrap().await;
    let expected_warning = format!(
        "engine_address {dead_address} can't be reached from this node: nothing listens there"
    );
    wait_until("the status names the address", Duration::from_secs(20), async || {
        cluster
            .status(1)
            .await
            .warnings
            .iter()
            .find(|warning| warning.contains(&expected_warning))
            .cloned()
    })
    .await;
    assert!(cluster.log_since(1, 0).contains(&expected_warning));

    // The profile must take precedence over the environment variables below, which point nowhere.
    let home = tempfile::tempdir().unwrap();
    std::fs::create_dir(home.path().join("leasehold")).unwrap();
    let certs = cluster.path("certs").display().to_string();
    let profile = format!(
        "[here]\nadmin = [\"{dead_address}\", \"{}\"]\nca = \"{certs}/ca.pem\"\n\
         cert = \"{certs}/admin.pem\"\nkey = \"{certs}/admin-key.pem\"\n",
        layout.ports.admin
    );
    std::fs::write(home.path().join("leasehold/profiles.toml"), profile).unwrap();
    let live_address = layout.ports.admin.to_string();
    // With an explicit `--admin`, the command must not try the profile's dead address first.
    for admin_option in [None, Some(&live_address)] {
        let mut command = Command::new(leasehold_program());
        command.args(["node", "unfence", "node-1", "--profile", "here"]).stdin(Stdio::null());
        command.args(admin_option.into_iter().flat_map(|live_address| ["--admin", live_address]));
        command.env("XDG_CONFIG_HOME", home.path()).env("LEASEHOLD_ADMIN", "127.0.0.1:1");
        let output = command.env("LEASEHOLD_CA", "/nowhere").output().await.unwrap();
        let [stdout, stderr] =
            [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        assert_eq!(stdout, "node 1 unchanged: it was not fenced\n", "{stderr}");
        let has_tried_others = stderr.contains(&format!("trying {live_address}"));
        assert_eq!(has_tried_others, admin_option.is_none(), "{stderr}");
    }
}
