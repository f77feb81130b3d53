//! The first start of a cluster: in any order, and with the mistakes that operators make.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt;

use super::fixture::{Deployment, ENTITLED, MACHINES};

#[tokio::test(flavor = "multi_thread")]
async fn three_identical_nodes_make_one_cluster_in_every_order_of_starts() {
    let mut deployment = Deployment::with_secret().await;
    let mut clusters = BTreeSet::new();
    for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
        println!("order {order:?}");
        let [first, second, last] = order;
        let last_is_missing = format!("{} does not answer", deployment.ports[last].peers);
        for machine in [first, second] {
            deployment.start(machine);
            deployment.wait_for_reason(machine, &last_is_missing).await;
        }
        // A majority founds nothing.
        deployment.assert_fresh(first).await;
        deployment.assert_fresh(second).await;

        deployment.start(last);
        let membership = deployment.wait_for_voters().await;
        let events = deployment.operator(last).events(0).await.unwrap();
        let founder = events.iter().find(|event| event.kind == "node.admitted").unwrap();
        assert_eq!(founder.node_id, membership.nodes[0], "the first in the list founds");
        assert!(clusters.insert(membership.cluster), "a cluster's id has returned");
        MACHINES.into_iter().for_each(|machine| deployment.lose_disk(machine));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_mistake_is_named_and_changes_nothing_and_the_corrected_cluster_grants() {
    let mut deployment = Deployment::with_secret().await;
    assert_secret_is_not_overwritten(&deployment).await;
    assert_unsafe_secrets_are_refused(&deployment).await;
    assert_unlisted_machine_is_refused(&deployment).await;
    let [first_address, second_address, third_address] = deployment.ports.map(|ports| ports.peers);

    deployment.run("certs secret --out other").await.assert_exit(0, "other/cluster.secret");
    deployment.give_secret(2, "other/cluster.secret");
    MACHINES.into_iter().for_each(|machine| deployment.start(machine));
    let wrong_secret = format!("{third_address} has another secret");
    deployment.wait_for_reason(0, &wrong_secret).await;
    deployment.wait_for_reason(2, &format!("{first_address} has another secret")).await;
    deployment.run("status --details --profile production").await.assert_exit(0, &wrong_secret);
    let init = deployment.run("cluster init --trust vendor.public.pem --profile production").await;
    init.assert_exit(1, "has a section [cluster], so it needs no `cluster init`");

    // With this list, the second machine takes itself for the founder, too.
    let [list, other_list] = [MACHINES, [1, 0, 2]].map(|order| deployment.member_list(order));
    deployment.kill(1);
    deployment.edit_config(1, |text| text.replace(&list, &other_list));
    deployment.start(1);
    deployment.give_secret(2, "secrets/cluster.secret");
    for (machine, other) in [(2, second_address), (0, second_address), (1, third_address)] {
        deployment.wait_for_reason(machine, &format!("{other} has another list")).await;
    }
    for machine in MACHINES {
        deployment.assert_fresh(machine).await;
    }

    deployment.kill(1);
    deployment.edit_config(1, |text| text.replace(&other_list, &list));
    deployment.start(1);
    let membership = deployment.wait_for_voters().await;
    deployment.install_entitlement(membership.cluster).await;
    let checkout = format!("checkout --profile production {}", ENTITLED.0);
    deployment.run(&checkout).await.assert_exit(0, "");
}

async fn assert_secret_is_not_overwritten(deployment: &Deployment) {
    let read_files = || {
        ["secrets/cluster.secret", "secrets/authority.secret", "secrets/ca.pem"]
            .map(|file| std::fs::read_to_string(deployment.path(file)).unwrap())
    };
    let before = read_files();
    let again = "certs secret --out secrets --host 127.0.0.1";
    deployment.run(again).await.assert_exit(0, "unchanged");
    assert_eq!(read_files(), before);
}

async fn assert_unsafe_secrets_are_refused(deployment: &Deployment) {
    let secret = deployment.machine_path(0, "cluster.secret");
    std::fs::set_permissions(secret, PermissionsExt::from_mode(0o644)).unwrap();
    assert_start_is_refused(deployment, "run `chmod o= machine-0/cluster.secret`").await;
    deployment.give_secret(0, "secrets/authority.secret");
    assert_start_is_refused(deployment, "the key that makes administrators").await;
    deployment.give_secret(0, "secrets/cluster.secret");
}

async fn assert_unlisted_machine_is_refused(deployment: &Deployment) {
    let config = std::fs::read_to_string(deployment.machine_path(0, "node.toml")).unwrap();
    let own_address = deployment.ports[0].peers;
    deployment.edit_config(0, |text| text.replace(&format!("\"{own_address}\", "), ""));
    let cause = format!("node.peer_address = \"{own_address}\" is not in cluster.members");
    assert_start_is_refused(deployment, &cause).await;

    // Without `peer_address`, the machine looks for its host name.
    deployment.edit_config(0, |_| {
        let text = config.replace(&format!("peer_address = '{own_address}'\n"), "");
        text.replace(&deployment.member_list(MACHINES), "['another-machine.invalid']")
    });
    let checked = deployment.run("config check machine-0/node.toml").await;
    checked.assert_exit(1, "this machine's host name");
    checked.assert_exit(1, "is not in cluster.members (another-machine.invalid:7402)");
    deployment.edit_config(0, |_| config);
}

async fn assert_start_is_refused(deployment: &Deployment, cause: &str) {
    deployment.run("serve --config machine-0/node.toml").await.assert_exit(1, cause);
    assert!(!deployment.machine_path(0, "data").exists(), "{cause}");
}
