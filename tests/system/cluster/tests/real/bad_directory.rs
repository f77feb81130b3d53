//! A node refuses to start with an unusable data directory: one of another node or version, one in
//! use, a read-only one, or one on a full disk. Its error names the directory, and it changes
//! nothing in it.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Stdio};

use leasehold_cluster_tests::{
    Cluster, ClusterSettings, NodeLayout, NodePorts, StartupFailure, expect_startup_failure,
    leasehold_program,
};

/// A node that has bootstrapped a cluster and then stopped.
async fn stopped_node() -> (Cluster, NodeLayout) {
    let mut cluster = Cluster::start(ClusterSettings::standard(), 1, &[("cpa", 5)]).await;
    cluster.stop(1).await;
    let layout = cluster.layout(1);
    (cluster, layout)
}

/// # Panics
/// Unless the node ended with an error that contains all `expected_parts`.
fn assert_refused(failure: &StartupFailure, expected_parts: &[&str]) {
    assert_eq!(failure.code, Some(1), "{failure:?}");
    for part in expected_parts {
        assert!(failure.stderr.contains(part), "no `{part}` in:\n{}", failure.stderr);
    }
}

/// The content of every file except the lock. A process that tries the lock may write its id there.
fn file_contents(directory: &Path) -> BTreeMap<String, Vec<u8>> {
    let mut contents = BTreeMap::new();
    let mut directories = vec![directory.to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                directories.push(path);
            } else if path.file_name().is_some_and(|name| name != "lock") {
                contents.insert(path.display().to_string(), std::fs::read(&path).unwrap());
            }
        }
    }
    contents
}

#[tokio::test]
async fn a_directory_of_another_node_or_of_a_newer_version_is_refused_and_left_as_it_is() {
    let (mut cluster, layout) = stopped_node().await;
    // A correct configuration for node 2, but with the directory of node 1.
    let other_node = NodeLayout { id: 2, name: "node-2".to_owned(), ..layout.clone() };
    // The file `metadata` has the directory's metadata, such as its node id and its format version.
    let metadata = std::fs::read_to_string(layout.data_dir().join("stamp")).unwrap();
    let data_dir = layout.data_dir().display().to_string();

    let before = file_contents(&layout.data_dir());
    other_node.write_config().unwrap();
    let failure = expect_startup_failure(&layout.config_path()).await;
    assert_refused(&failure, &[&data_dir, "belongs to node 1, but this is node 2"]);
    assert_eq!(file_contents(&layout.data_dir()), before);
    layout.write_config().unwrap();

    std::fs::write(layout.data_dir().join("stamp"), metadata.replace("format 9", "format 10"))
        .unwrap();
    let before = file_contents(&layout.data_dir());
    let failure = expect_startup_failure(&layout.config_path()).await;
    assert_refused(&failure, &[&data_dir, "has format 10", "install the version"]);
    assert_eq!(file_contents(&layout.data_dir()), before);

    std::fs::write(layout.data_dir().join("stamp"), metadata).unwrap();
    cluster.start_node(1);
    cluster.wait_until_ready(1).await;
}

#[tokio::test]
async fn the_error_for_a_directory_in_use_names_the_process() {
    let mut cluster = Cluster::start(ClusterSettings::standard(), 1, &[("cpa", 5)]).await;
    let first = cluster.layout(1);
    let second = NodeLayout {
        directory: cluster.path("second"),
        ports: NodePorts::find_free().unwrap(),
        ..first.clone()
    };
    second.write_config().unwrap();
    let data_dir = first.data_dir().display().to_string();
    let text = second.config_text().replace("\"data\"", &format!("\"{data_dir}\""));
    std::fs::write(second.config_path(), text).unwrap();

    let holder = format!("process {}", cluster.process(1).id());
    assert_refused(
        &expect_startup_failure(&second.config_path()).await,
        &[&data_dir, "is in use by", &holder],
    );
    assert!(cluster.process(1).is_running());
    assert!(!second.data_dir().exists());
}

#[tokio::test]
async fn a_file_in_the_place_of_the_directory_is_refused() {
    let mut cluster = Cluster::prepare(ClusterSettings::standard());
    let layout = cluster.layout(1);
    std::fs::write(layout.data_dir(), "mine").unwrap();
    assert_refused(
        &expect_startup_failure(&layout.config_path()).await,
        &["data", "is not a directory"],
    );
    assert_eq!(std::fs::read(layout.data_dir()).unwrap(), b"mine");
}

#[test]
fn a_read_only_directory_is_refused_as_not_writable() {
    let (output, layout) = serve_on_a_mount("mount -o remount,ro \"$1\"");
    let data_dir = layout.data_dir().display().to_string();
    assert_refused(&output, &[&data_dir, "can't be written", "read-only"]);
}

#[test]
fn a_directory_on_a_full_disk_is_refused_as_full() {
    let fill_disk = "head -c 1000000 /dev/zero >\"$1/filler\" 2>/dev/null || true";
    let (output, layout) = serve_on_a_mount(fill_disk);
    let data_dir = layout.data_dir().display().to_string();
    assert_refused(&output, &[&data_dir, "full", "free some space"]);
}

/// Starts a node whose data directory is a small tmpfs, which the shell script `break_disk` makes
/// unusable. In that script, `$1` is the directory. The mount exists only in the process's own
/// mount namespace, so nothing has to be cleaned up.
fn serve_on_a_mount(break_disk: &str) -> (StartupFailure, NodeLayout) {
    let mut cluster = Cluster::prepare(ClusterSettings::standard());
    let layout = cluster.layout(1);
    std::fs::create_dir(layout.data_dir()).unwrap();
    let script = format!(
        "mount -t tmpfs -o size=64k leasehold-test \"$1\" || exit 77\n{break_disk}\n\
         exec timeout 20 \"$2\" serve --config \"$3\""
    );
    let output = Command::new("unshare")
        .args(["--map-root-user", "--mount", "sh", "-c", &script, "sh"])
        .args([layout.data_dir(), leasehold_program(), layout.config_path()])
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    let code = output.status.code();
    let is_mounted = code != Some(77) && !stderr.starts_with("unshare:");
    assert!(is_mounted, "no file system can be mounted here: {stderr}");
    (StartupFailure { code, stderr }, layout)
}

#[tokio::test]
async fn root_does_not_run_the_node_of_another_user_and_its_files_are_named() {
    const USER: u32 = 65_534;
    let mut cluster = Cluster::start(ClusterSettings::quick(), 1, &[("cpa", 1)]).await;
    cluster.stop(1).await;
    let layout = cluster.layout(1);
    std::os::unix::fs::chown(layout.data_dir().join("stamp"), Some(USER), None)
        .expect("only root can give files away");
    let as_root = expect_startup_failure(&layout.config_path()).await;
    assert!(as_root.stderr.contains("runs as user 65534"), "{as_root:?}");

    // The folders of the program and its libraries may be closed to that user, so it runs copies.
    let script = format!(
        "cp '{}' program; mkdir lib; \
         ldd program | sed -n 's/.*=> \\(.*\\) (.*/\\1/p' | xargs -I % cp % lib; \
         chown -R {USER} .; chown 0 '{}'/log/CURRENT; \
         LD_LIBRARY_PATH=lib setpriv --reuid {USER} ./program serve --config '{}'",
        leasehold_program().display(),
        layout.data_dir().display(),
        layout.config_path().display(),
    );
    let output =
        Command::new("sh").args(["-ec", &script]).current_dir(cluster.path("")).output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(error.contains("such as log/CURRENT.") && error.contains("chown -R 65534"), "{error}");
}
