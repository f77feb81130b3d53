//! A wrong address in a node's configuration is named, and operators' commands find another node.

use std::process::Stdio;
use std::time::Duration;

use leasehold_cluster_tests::{Cluster, ClusterSettings, leasehold_program, wait_until};
use leasehold_local_cluster::ports::free_address;
use tokio::process::Command;

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_address_is_named_and_commands_go_to_the_next_one() {
    let mut cluster = Cluster::prepare(ClusterSettings::quick());
    let layout = cluster.layout(1);
    let nowhere = free_address().unwrap();
    let engine_address = format!("[node]\nengine_address = \"{nowhere}\"\n");
    std::fs::write(layout.config_path(), layout.config_text().replace("[node]\n", &engine_address))
        .unwrap();
    cluster.start_node(1);
    cluster.bootstrap().await;
    let named =
        format!("engine_address {nowhere} can't be reached from this node: nothing listens there");
    wait_until("the status names the address", Duration::from_secs(20), async || {
        cluster.status(1).await.warnings.iter().find(|it| it.contains(&named)).cloned()
    })
    .await;
    assert!(cluster.log_since(1, 0).contains(&named));

    // The variables belong to another cluster, and the profile to this one.
    let home = tempfile::tempdir().unwrap();
    std::fs::create_dir(home.path().join("leasehold")).unwrap();
    let certs = cluster.path("certs").display().to_string();
    let profile = format!(
        "[here]\nadmin = [\"{nowhere}\", \"{}\"]\nca = \"{certs}/ca.pem\"\n\
         cert = \"{certs}/admin.pem\"\nkey = \"{certs}/admin-key.pem\"\n",
        layout.ports.admin
    );
    std::fs::write(home.path().join("leasehold/profiles.toml"), profile).unwrap();
    let right = layout.ports.admin.to_string();
    for typed in [None, Some(&right)] {
        let mut command = Command::new(leasehold_program());
        command.args(["node", "unfence", "node-1", "--profile", "here"]).stdin(Stdio::null());
        command.args(typed.into_iter().flat_map(|right| ["--admin", right]));
        command.env("XDG_CONFIG_HOME", home.path()).env("LEASEHOLD_ADMIN", "127.0.0.1:1");
        let output = command.env("LEASEHOLD_CA", "/nowhere").output().await.unwrap();
        let [said, errors] =
            [output.stdout, output.stderr].map(|it| String::from_utf8(it).unwrap());
        assert_eq!(said, "node 1 unchanged: it was not fenced\n", "{errors}");
        let has_tried_others = errors.contains(&format!("trying {right}"));
        assert_eq!(has_tried_others, typed.is_none(), "{errors}");
    }
}
