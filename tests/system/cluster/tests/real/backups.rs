//! Tests of `leasehold backup`: a running cluster is saved, all of its nodes are lost, and nodes
//! with new ids and directories continue from the file.

use std::assert_matches;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use leasehold_client::CheckError;
use leasehold_cluster_tests::{
    CallPattern, CliOutput, Cluster, ClusterSettings, EngineGroup, SOLD_UNITS, assert_none_lost,
    assert_not_over_issued_together, run_admin, run_cli, run_offline_cli, start_enrolled,
    vendor_keys, wait_for_running_calls, wait_until,
};

use crate::recovery::{assert_billed_once, run_line};
use crate::usage::report_recognitions;

/// Eight of these calls fit into the entitlement, and leave units for small calls.
const LARGE_CALLS: CallPattern = CallPattern {
    features: &[(SOLD_UNITS.0, 7)],
    concurrent_calls: 8,
    duration_range_ms: (3_600_000, 3_600_000),
    wait_ms: 1_000,
};
const TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_is_restored_on_new_machines_and_nothing_is_granted_or_billed_twice() {
    let settings = ClusterSettings { max_node_id: 6, ..ClusterSettings::quick() };
    let (mut cluster, license_node) = start_enrolled(settings, 3, &[]).await;
    let old_engines = start_calls(EngineGroup::trusting(vendor_keys()), &mut cluster, &[1, 2, 3]);
    wait_for_running_calls(old_engines.use_log(), LARGE_CALLS.concurrent_calls, TIMEOUT).await;
    report_and_restart(&mut cluster, 3, 5).await;
    assert_billed_once(&mut cluster, 1, &license_node, 5).await;
    let backup = save(&mut cluster, 2).await;
    // The vendor gets usage and reports that the backup lacks.
    report_and_restart(&mut cluster, 3, 70).await;
    assert_billed_once(&mut cluster, 1, &license_node, 75).await;
    assert_none_lost(old_engines.use_log());

    (1..=3).for_each(|node| cluster.kill_9(node));
    restore(&mut cluster, 4, &backup).await.assert_exit(0, "Start node 4");
    (4..=6).for_each(|node| cluster.start_node(node));
    // The backup has the certificate and the proof key.
    let mut new_engines =
        start_calls(EngineGroup::trusting(vendor_keys()), &mut cluster, &[4, 5, 6]);
    cluster.join(5, 4).await;
    cluster.join(6, 4).await;
    run_line(&mut cluster, 4, "status --details").await.assert_exit(0, "grant licenses again in");
    cluster.wait_for_voters(3).await;
    wait_for_running_calls(new_engines.use_log(), LARGE_CALLS.concurrent_calls, TIMEOUT).await;
    report_recognitions(&mut cluster, 4, 3).await;

    // The nodes that joined are a quorum of their own.
    cluster.stop(4).await;
    cluster.draw_units(6, SOLD_UNITS.0, 4).await;
    assert_billed_once(&mut cluster, 6, &license_node, 78).await;
    let days = run_admin(&mut cluster, 6, &["usage", "days", "--csv"]).await;
    let counts = days.lines().filter_map(|line| line.split_once(",recognitions,"));
    let sum: u64 = counts.map(|(_, count)| count.parse::<u64>().unwrap()).sum();
    assert_eq!(sum, 5 + 3, "the days in the backup count, too: {days}");
    new_engines.stop().await;
    assert_none_lost(new_engines.use_log());
    assert_not_over_issued_together(&[old_engines.use_log(), new_engines.use_log()], &[SOLD_UNITS]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_or_foreign_file_is_refused_with_its_cause_and_nothing_is_overwritten() {
    let mut cluster = Cluster::start(ClusterSettings::quick(), 1, &[SOLD_UNITS]).await;
    let mut other = Cluster::start(ClusterSettings::quick(), 1, &[SOLD_UNITS]).await;
    let intact = std::fs::read(save(&mut cluster, 1).await).unwrap();
    let foreign = std::fs::read(save(&mut other, 1).await).unwrap();
    let mut damaged = intact.clone();
    damaged[intact.len() / 2] ^= 1;
    let file = cluster.path("bad").display().to_string();
    for (content, cause) in [
        (&damaged[..], "is damaged"),
        (&intact[..intact.len() - 1], "is cut short"),
        (&foreign[..], "is a backup of another cluster"),
        (b"[node]\nid = 1\n", "is no file of `leasehold backup save`"),
    ] {
        std::fs::write(&file, content).unwrap();
        let verify = format!("backup verify {file} --cluster {}", cluster.id());
        run_offline_line(&verify).await.assert_exit(1, cause);
        restore(&mut cluster, 2, &file).await.assert_exit(1, cause);
        assert!(!cluster.layout(2).data_dir().exists(), "{cause}");
        if content == foreign {
            run_line(&mut cluster, 1, &format!("backup save {file}"))
                .await
                .assert_exit(0, "is kept as");
            assert_eq!(
                std::fs::read(cluster.path(&format!("{}-bad", other.id()))).unwrap(),
                foreign
            );
            continue;
        }
        run_line(&mut cluster, 1, &format!("backup save {file}")).await.assert_exit(1, cause);
        assert_eq!(std::fs::read(&file).unwrap(), content, "{cause}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_needs_a_confirmation_and_an_empty_directory() {
    let mut cluster = Cluster::start(ClusterSettings::quick(), 1, &[SOLD_UNITS]).await;
    let backup = save(&mut cluster, 1).await;
    let config = cluster.layout(2).config_path();
    let unconfirmed = format!("backup restore {backup} --config {}", config.display());
    // A node records its address within a second of its start.
    wait_until("the restore finds the running node", Duration::from_secs(30), async || {
        save(&mut cluster, 1).await;
        run_offline_line(&unconfirmed)
            .await
            .stderr
            .contains("the cluster is not lost")
            .then_some(())
    })
    .await;
    restore(&mut cluster, 1, &backup).await.assert_exit(1, "the cluster is not lost");
    // The backup lacks this entitlement.
    cluster.install_features(&[("cpa", 5)]).await;
    cluster.stop(1).await;
    run_offline_line(&unconfirmed).await.assert_exit(2, &format!("--confirm {}", cluster.id()));
    assert!(!cluster.layout(2).data_dir().exists());

    restore(&mut cluster, 1, &backup).await.assert_exit(1, "has a cluster's data already");
    cluster.start_node(1);
    cluster.draw_units(1, "cpa", 5).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_administrator_saves_a_backup_and_only_its_owner_can_read_it() {
    let mut cluster = Cluster::start(ClusterSettings::quick(), 1, &[SOLD_UNITS]).await;
    let path = cluster.path("backup");
    let command = ["backup", "save", path.to_str().unwrap()];
    for role in ["viewer", "operator"] {
        run_cli(&mut cluster, 1, role, &command).await.assert_exit(1, "with the role admin");
        assert!(!path.exists(), "{role}");
    }
    // The second backup replaces one that everybody could read.
    for _ in 0..2 {
        run_admin(&mut cluster, 1, &command).await;
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        std::fs::set_permissions(&path, PermissionsExt::from_mode(0o644)).unwrap();
    }
    let audit = run_line(&mut cluster, 1, "audit").await.stdout;
    assert_eq!(audit.lines().filter(|entry| entry.contains("save backup")).count(), 4, "{audit}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_from_before_a_rekey_needs_a_new_activation_code_and_both_sides_say_so() {
    let (mut cluster, license_node) = start_enrolled(ClusterSettings::quick(), 1, &[]).await;
    let backup = save(&mut cluster, 1).await;
    run_admin(&mut cluster, 1, &["cloud", "rekey"]).await;
    // The first report announces the new key. The next one is signed with it, which ends the old
    // key.
    for _ in 0..2 {
        run_admin(&mut cluster, 1, &["cloud", "sync"]).await;
    }
    cluster.kill_9(1);
    restore(&mut cluster, 2, &backup).await.assert_exit(0, "is restored");
    cluster.start_node(2);
    cluster.leader(2).await;

    // The vendor rejects this cluster's reports, so the certificate can only be the backup's.
    let client = EngineGroup::trusting(vendor_keys()).client(&cluster.engine_config(&[2], ""));
    // An invalid date gets its answer at once, although the restored node grants nothing yet.
    let answer = client.check_for_build("never").await;
    assert_matches!(answer, Err(CheckError::Denied(_)));
    run_line(&mut cluster, 2, "cloud sync").await.assert_exit(1, "get a new activation code");
    run_line(&mut cluster, 2, "cloud status").await.assert_exit(0, "get a new activation code");
    wait_until("the vendor's log names the remedy", TIMEOUT, async || {
        let log = std::fs::read_to_string(license_node.log_path()).unwrap();
        log.contains("give them a new activation code").then_some(())
    })
    .await;

    let serial = cluster.status(2).await.entitlement_serial;
    license_node.order_units("second", &format!("all:{}=+20", SOLD_UNITS.0)).unwrap();
    let code = license_node.new_activation_code().unwrap();
    let enroll = format!("cloud enroll --url {} {code}", license_node.url());
    run_line(&mut cluster, 2, &enroll).await.assert_exit(0, "");
    assert_billed_once(&mut cluster, 2, &license_node, 0).await;
    assert!(cluster.status(2).await.entitlement_serial > serial, "the order has not arrived");
}

fn start_calls(mut engines: EngineGroup, cluster: &mut Cluster, nodes: &[u64]) -> EngineGroup {
    engines.add(1, &cluster.engine_config(nodes, ""), LARGE_CALLS);
    engines
}

/// Saves a backup at `node`, and returns its path.
pub(crate) async fn save(cluster: &mut Cluster, node: u64) -> String {
    let file = cluster.path("backup").display().to_string();
    run_line(cluster, node, &format!("backup save {file}")).await.assert_exit(0, "is saved");
    file
}

/// Restores `file` into the data directory of `node`, with the shortest wait.
pub(crate) async fn restore(cluster: &mut Cluster, node: u64, file: &str) -> CliOutput {
    let config = cluster.layout(node).config_path();
    let options = format!("--longest-checkout 8s --confirm {}", cluster.id());
    run_offline_line(&format!("backup restore {file} --config {} {options}", config.display()))
        .await
}

/// Like [`run_line`], for a command that needs no node.
async fn run_offline_line(line: &str) -> CliOutput {
    let output = run_offline_cli(&line.split_whitespace().collect::<Vec<_>>()).await;
    println!("$ leasehold {line}\n{}{}", output.stdout, output.stderr);
    output
}

/// Reports recognitions at `node`, and restarts it. The stop adds them to the totals at once.
async fn report_and_restart(cluster: &mut Cluster, node: u64, recognitions: u64) {
    report_recognitions(cluster, node, recognitions).await;
    restart(cluster, node).await;
}

async fn restart(cluster: &mut Cluster, node: u64) {
    cluster.stop(node).await;
    cluster.start_node(node);
    cluster.wait_until_ready(node).await;
}
