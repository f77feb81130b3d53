//! Changes of `node.toml` after a node has joined.

use leasehold_cluster_tests::NodePorts;
use leasehold_wire::v1;

use super::fixture::{Deployment, MACHINES};

#[tokio::test(flavor = "multi_thread")]
async fn all_nodes_get_new_addresses_and_names_at_once_but_keep_their_sites() {
    let mut deployment = Deployment::with_secret().await;
    let before = deployment.form().await;
    for machine in MACHINES {
        deployment.kill(machine);
        deployment.ports[machine].peers = NodePorts::find_free().unwrap().peers;
    }
    for machine in MACHINES {
        deployment.configure(machine, "secret_file = 'cluster.secret'");
        deployment.edit_config(machine, |text| {
            text.replace("[node]", &format!("[node]\nname = 'new-{machine}'"))
                .replace("site-2", "north")
        });
    }
    // This is what a cloned disk looks like.
    deployment.start(0);
    deployment.expect_exit(0, 1, "start it once with `serve --moved`").await;

    MACHINES.into_iter().for_each(|machine| deployment.start_with(machine, &["--moved"]));
    for machine in MACHINES {
        let is_updated = |node: &v1::NodeStatus| {
            node.name == format!("new-{machine}")
                && node.peer_address == deployment.ports[machine].peers.to_string()
        };
        deployment
            .wait_for_status(0, "the new name and address", |status| {
                status.nodes.iter().any(is_updated)
            })
            .await;
        deployment.wait_until_ready(machine).await;
    }
    assert_eq!(deployment.wait_for_voters().await, before);
    deployment
        .wait_for_warning(0, "is configured for site north, but has joined in site site-2")
        .await;

    // A replacement finds its predecessor by the new name and address.
    deployment.lose_disk(2);
    deployment.start(2);
    deployment.wait_until_ready(2).await;
    deployment.wait_for_status(0, "no warning", |status| status.warnings.is_empty()).await;
}
