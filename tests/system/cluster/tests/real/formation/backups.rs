//! A backup that a node's own user saves, and the return from it after all disks are lost.

use leasehold_ledger::id::NodeId;
use leasehold_transport::Identity;
use leasehold_wire::internal::v1::SaveOwnBackupRequest;
use leasehold_wire::internal::v1::own_backup_client::OwnBackupClient;
use tonic::Code;

use super::certificates::{channel_as, signers};
use super::fixture::{Deployment, ENTITLED, MACHINES, Membership};

#[tokio::test(flavor = "multi_thread")]
async fn a_node_saves_its_own_backup_and_the_cluster_forms_again_around_the_restored_one() {
    let mut deployment = Deployment::with_secret().await;
    let before = deployment.form().await;
    let cluster = before.cluster;
    let saved = deployment.run("backup save --config machine-2/node.toml backup").await;
    saved.assert_exit(0, "is saved");
    deployment
        .wait_for_status(0, "the backup", |status| status.last_backup_unix_ms > Some(0))
        .await;
    let verified = deployment.run(&format!("backup verify backup --cluster {cluster}")).await;
    verified.assert_exit(0, "is intact");
    assert_only_own_certificate_saves(&deployment, before).await;

    // Two empty nodes are a majority of the list, and one of them is its first.
    deployment.lose_disk(0);
    deployment.lose_disk(1);
    deployment.wait_for_status(2, "no leader", |status| status.leader.is_none()).await;
    for machine in [0, 1] {
        deployment.start(machine);
    }
    for machine in [0, 1] {
        deployment.wait_for_reason(machine, &format!("cluster {cluster} has no leader")).await;
        deployment.assert_fresh(machine).await;
    }

    MACHINES.into_iter().for_each(|machine| deployment.lose_disk(machine));
    // The first in the list stays empty, and must join instead of founding.
    let restore = format!(
        "backup restore backup --config machine-1/node.toml --longest-checkout 10s \
         --confirm {cluster}"
    );
    deployment.run(&restore).await.assert_exit(0, "is restored");
    MACHINES.into_iter().for_each(|machine| deployment.start(machine));
    let after = deployment.wait_for_voters().await;
    assert_eq!(after.cluster, cluster);
    assert!(after.nodes.iter().all(|node| !before.nodes.contains(node)), "{before:?} {after:?}");
    deployment.wait_until_ready(0).await;
    let checkout = format!("checkout --profile production {}", ENTITLED.0);
    deployment.run(&checkout).await.assert_exit(0, "");
}

async fn assert_only_own_certificate_saves(deployment: &Deployment, membership: Membership) {
    let [signer] = signers(deployment, "secrets/cluster.secret");
    let save_as = async |machine: usize| {
        let identity = Identity::for_node(NodeId(membership.nodes[machine]), "caller");
        let channel = channel_as(deployment, deployment.ports[2].peers, &signer, identity);
        OwnBackupClient::new(channel).save_own_backup(SaveOwnBackupRequest {}).await.map(drop)
    };
    let refusal = save_as(0).await.expect_err("another node's certificate");
    assert_eq!(refusal.code(), Code::PermissionDenied, "{refusal}");
    save_as(2).await.unwrap();
}
