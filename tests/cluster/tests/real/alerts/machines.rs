//! Alerts on the machines of nodes: their disks and clocks, and the things around them.

use std::fs;
use std::path::Path;

use leasehold_cluster_tests::{Cluster, ClusterSettings, run_admin, run_command};

use super::{MonitoredCluster, cluster_settings};
use crate::wrong_clock::faketime_launcher;

const ENTITLED: [(&str, u64); 1] = [("asr.tier1", 10)];

/// The node has a small disk in memory. It is in a mount namespace of its own, which takes the disk
/// along when the node ends.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes two minutes: make slow T=alerts"]
async fn alerts_on_full_and_slow_disks_and_on_damaged_files_fire_and_resolve() {
    let mut cluster = Cluster::prepare(cluster_settings());
    let (delay, library) = (cluster.path("delay"), cluster.path("slow_sync.so"));
    fs::write(&delay, "0").unwrap();
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/real/alerts/slow_sync.c");
    run_command(&format!("cc -shared -fPIC -o {} {} -ldl", library.display(), source.display()))
        .unwrap();
    let data = cluster.layout(1).data_dir();
    fs::create_dir_all(&data).unwrap();
    let (disk, slow) = (data.display(), format!("SLOW_SYNC_FILE={}", delay.display()));
    let start = format!(
        "mount -t tmpfs -o size=150m small {disk} && LD_PRELOAD={} {slow} exec \"$0\" \"$@\"",
        library.display()
    );
    let launcher = ["unshare", "--user", "--map-root-user", "--mount", "sh", "-c", &start];
    cluster.set_launcher(1, launcher.map(str::to_owned).to_vec());
    cluster.form(1, &ENTITLED).await;
    let mut watched = MonitoredCluster::new(cluster, 1);
    watched.recording.include_disk_metrics();
    watched.expect_alerts("150 MB are left", &["LeaseholdDiskFull"]).await;
    let node = format!("nsenter --target {} --user --mount", watched.cluster.process(1).id());
    run_command(&format!("{node} mount -o remount,size=2g {disk}")).unwrap();
    watched.expect_alerts("the disk was enlarged", &[]).await;

    fs::write(&delay, "30").unwrap();
    watched.expect_alerts("each sync takes 30 ms", &["LeaseholdDiskSlow"]).await;
    fs::write(&delay, "0").unwrap();
    watched.expect_alerts("the disk is fast again", &[]).await;
    fs::write(&delay, "700").unwrap();
    let too_slow = ["LeaseholdDiskSlow", "LeaseholdDiskTooSlow"];
    watched.expect_alerts("each sync takes 700 ms", &too_slow).await;
    fs::write(&delay, "0").unwrap();
    watched.expect_alerts("the disk is fast again", &[]).await;

    let empty = format!("{node} find {disk}/log -name *.log -exec truncate --size 0 {{}} ;");
    run_command(&empty).unwrap();
    watched.expect_alerts("a clean-up job has emptied files", &["LeaseholdDataFilesDamaged"]).await;
    watched.expect_alerts("the node has written them again", &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes half a minute: make slow T=alerts"]
async fn an_alert_on_a_wrong_clock_fires_and_resolves() {
    let mut cluster =
        Cluster::prepare(ClusterSettings { certificate_years: 2, ..cluster_settings() });
    let date = cluster.path("date");
    fs::write(&date, "+0").unwrap();
    cluster.set_launcher(1, faketime_launcher(&date.display().to_string()));
    cluster.form(3, &ENTITLED).await;
    let mut watched = MonitoredCluster::new(cluster, 3);
    watched.expect_alerts("all clocks are right", &[]).await;
    fs::write(&date, "+2h").unwrap();
    watched.expect_alerts("one is two hours ahead", &["LeaseholdClockWrong"]).await;
    fs::write(&date, "+0").unwrap();
    watched.expect_alerts("it is right again", &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes a quarter of a minute: make slow T=alerts"]
async fn an_alert_on_an_audit_file_that_can_not_be_written_fires_and_resolves() {
    let mut cluster = Cluster::prepare(cluster_settings());
    let (layout, folder) = (cluster.layout(1), cluster.path("audit"));
    fs::create_dir(&folder).unwrap();
    let audit = format!("\n[audit]\nfile = \"{}\"\n", folder.join("trail.log").display());
    fs::write(layout.config_path(), layout.config_text() + &audit).unwrap();
    cluster.form(1, &ENTITLED).await;
    let mut watched = MonitoredCluster::new(cluster, 1);
    watched.expect_alerts("the audit file is written", &[]).await;
    let change = ["node", "unfence", "1", "--reason", "a test"];
    fs::remove_dir_all(&folder).unwrap();
    run_admin(&mut watched.cluster, 1, &change).await;
    watched.expect_alerts("its folder is gone", &["LeaseholdDependencyFailing"]).await;
    fs::create_dir(&folder).unwrap();
    run_admin(&mut watched.cluster, 1, &change).await;
    watched.expect_alerts("its folder is back", &[]).await;
}
