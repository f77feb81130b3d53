//! An operator runs a command as the wrong user, or names the wrong file or cluster.

use std::os::unix::process::CommandExt as _;
use std::process::Command;

use crate::fixture::TestLicenseNode;

#[test]
#[ignore = "needs root: make system-test"]
fn root_leaves_no_file_that_stops_the_server_and_errors_name_those_that_it_has_copied() {
    assert!(rustix::process::geteuid().is_root(), "only root can act as two users");
    let node = TestLicenseNode(tempfile::tempdir().unwrap());
    // The other user may be unable to reach the build's folder.
    node.shell(&format!("install '{}' program", env!("CARGO_BIN_EXE_license-node")));
    node.shell("chmod 755 .; install -d -m 700 -o 65534 -g 65534 office");
    let error_of_service = || {
        let mut command = Command::new(node.path("program"));
        command.args(["--dir", "office", "init", "--if-needed"]).current_dir(node.path(""));
        String::from_utf8(command.uid(65_534).gid(65_534).output().unwrap().stderr).unwrap()
    };
    for line in ["init", "backup backup.db", "restore backup.db"] {
        node.type_in(line);
    }
    drop(node.serve());
    node.shell("! find office -user root ! -name root.private.pem | grep .");
    assert_eq!(error_of_service(), "");

    for name in ["office", "office/license-node.db", "office/keys", "office/keys/exchange-1.seed"] {
        node.shell(&format!("chown root {name}"));
        let error = error_of_service();
        assert!(error.contains(&format!("{name} belongs to root")), "{error}");
        node.shell(error.split('`').nth(1).unwrap().trim_start_matches("sudo "));
        assert_eq!(error_of_service(), "");
    }
}

#[test]
fn the_backup_of_another_license_node_is_restored_only_with_its_keys() {
    let node = TestLicenseNode::open();
    node.type_in("--dir staging init");
    node.type_in("--dir staging backup staging.db");
    assert_refuses_unchanged(&node, "restore staging.db", "backup of another License Node");
    node.shell("mv office/keys former; cp -a staging/keys office");
    node.type_in("restore staging.db");
}

#[test]
fn init_adds_nothing_to_an_incomplete_copy_of_the_keys() {
    let node = TestLicenseNode::open_sqlite();
    node.shell("rm office/license-node.* office/keys/key-set.json office/keys/root.*");
    node.assert_refuses("init", "copy the whole folder back");
    node.shell("test ! -e office/license-node.db; test ! -e office/keys/root.public.pem");
}

#[test]
fn neither_a_reply_nor_an_entitlement_overwrites_a_key() {
    let node = node_with_clusters();
    for command in ["exchange --in report", "export 1"] {
        let line = format!("{command} --out office/keys/issuer.private.pem");
        assert_refuses_unchanged(&node, &line, "choose another --out");
    }
}

#[tokio::test]
async fn an_adoption_retires_no_cluster_that_still_reports() {
    let node = node_with_clusters();
    let add_unknown = "INSERT INTO strangers SELECT '77777777777777777777777777777777', public_key, \
         series, 1, last_contact_at - 1, last_contact_at FROM clusters \
         WHERE installation = 1 AND is_retired = 0";
    let _database = node.execute(add_unknown).await;
    let adopt = format!("cluster adopt {} --installation 1", "7".repeat(32));
    assert_refuses_unchanged(&node, &adopt, "which still reports");
    let _database = node.execute("UPDATE strangers SET first_at = first_at + 2").await;
    assert!(node.type_in(&adopt).contains("is retired"));
}

#[test]
fn the_only_series_of_a_cluster_is_no_rehearsal() {
    let node = node_with_clusters();
    let clusters = node.json("cluster list");
    let cluster = clusters[0]["cluster"].as_str().unwrap();
    let series = node.json(&format!("cluster series {cluster}"));
    let line = format!("cluster rehearsal {cluster} {}", series[0]["series"].as_str().unwrap());
    assert_refuses_unchanged(&node, &line, "is the only series");
}

fn node_with_clusters() -> TestLicenseNode {
    TestLicenseNode::of_releases().next().expect("a release")
}

#[track_caller]
fn assert_refuses_unchanged(node: &TestLicenseNode, line: &str, expected: &str) {
    let state = || ["event list", "cluster list", "usage"].map(|list| node.json(list));
    let before = state();
    node.assert_refuses(line, expected);
    assert_eq!(state(), before);
}
