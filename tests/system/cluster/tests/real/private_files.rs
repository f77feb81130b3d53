//! File permissions. Other users can't read what a node writes, even if they can enter its data
//! directory. Only the configured audit file is also readable by the group.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use leasehold_cluster_tests::{Cluster, ClusterSettings, run_cli, wait_until};

#[tokio::test(flavor = "multi_thread")]
async fn a_node_creates_its_files_for_its_user_and_the_audit_file_also_for_the_group() {
    let mut cluster = Cluster::start(ClusterSettings::quick(), 1, &[("asr.tier1", 1)]).await;
    let config = cluster.layout(1).config_path();
    let audit_file = cluster.path("audit.jsonl");
    cluster.stop(1).await;
    let text = std::fs::read_to_string(&config).unwrap();
    std::fs::write(config, format!("{text}\n[audit]\nfile = {audit_file:?}\n")).unwrap();
    cluster.start_node(1);
    cluster.wait_until_ready(1).await;
    // These commands make the node write a diagnostics file and an audit entry.
    run_cli(&mut cluster, 1, "admin", &["doctor"]).await;
    run_cli(&mut cluster, 1, "admin", &["site", "drain", "site-1", "--reason", "a test"]).await;
    wait_until("the audit file has an entry", Duration::from_secs(10), async || {
        audit_file.metadata().ok().filter(|metadata| metadata.len() > 0)
    })
    .await;
    cluster.stop(1).await;

    assert_eq!(mode(&audit_file), 0o640);
    let files = paths_below(&cluster.layout(1).data_dir());
    for expected in ["log/CURRENT", "diagnostics/1.run", "audit.log"] {
        assert!(files.iter().any(|file| file.ends_with(expected)), "{expected}: {files:?}");
    }
    let exposed: Vec<_> = files.iter().filter(|file| mode(file) & 0o077 != 0).collect();
    assert!(exposed.is_empty(), "other users can read {exposed:?}");
}

fn mode(path: &Path) -> u32 {
    path.metadata().unwrap().permissions().mode() & 0o777
}

/// `path` and everything below it.
fn paths_below(path: &Path) -> Vec<PathBuf> {
    let entries = path.read_dir().into_iter().flatten().flatten();
    entries.flat_map(|entry| paths_below(&entry.path())).chain([path.to_owned()]).collect()
}
