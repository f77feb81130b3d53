//! The backups that nodes save, and the return from one after all disks are lost.

use std::process::Command;

use leasehold_cluster_tests::{leasehold_program, wait_until};

use super::fixture::{Deployment, ENTITLED, MACHINES, TIMEOUT};

#[tokio::test(flavor = "multi_thread")]
async fn a_node_saves_its_own_backup_and_the_cluster_forms_again_around_the_restored_one() {
    let mut deployment = Deployment::with_secret().await;
    let before = deployment.form().await;
    let cluster = before.cluster;
    deployment
        .run("certs revoke 0123456789abcdef --force --profile production")
        .await
        .assert_exit(0, "is revoked");
    let own_backup = wait_until("a backup after the revocation", TIMEOUT, async || {
        let mut files =
            std::fs::read_dir(deployment.machine_path(2, "data/backups")).ok()?.flatten();
        files.find(|file| file.path().extension().is_some_and(|extension| extension == "backup"))
    });
    std::fs::copy(own_backup.await.path(), deployment.path("backup")).unwrap();
    let verified = deployment.run(&format!("backup verify backup --cluster {cluster}")).await;
    verified.assert_exit(0, "is intact");
    let status = deployment.operator(0).status().await.unwrap();
    assert_eq!(status.last_backup_unix_ms, Some(0), "a backup in the data directory counts");
    assert_backup_passes_through_pipes(&deployment);
    deployment
        .wait_for_status(0, "the backup", |status| status.last_backup_unix_ms > Some(0))
        .await;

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
    let checkout = format!("checkout --profile production --wait-ms 5000 {}", ENTITLED.0);
    deployment.run(&checkout).await.assert_exit(0, "");
}

fn assert_backup_passes_through_pipes(deployment: &Deployment) {
    for (output, input) in [("-", "/dev/stdin"), ("/dev/stdout", "-")] {
        let script =
            format!("$0 backup save {output} --profile production | $0 backup verify {input}");
        let mut shell = Command::new("/bin/sh");
        shell
            .args(["-c", &script])
            .arg(leasehold_program())
            .env_clear()
            .env("HOME", deployment.path("home"));
        assert!(shell.status().unwrap().success(), "{script}");
    }
}
