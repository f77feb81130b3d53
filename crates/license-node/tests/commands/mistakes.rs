//! An operator runs a command as the wrong user, or names the wrong file or cluster.

use std::os::unix::process::CommandExt as _;
use std::process::Command;

use crate::fixture::TestLicenseNode;

#[test]
fn root_leaves_no_file_that_stops_the_server_and_errors_name_those_that_it_has_copied() {
    // Only root can act as two users.
    if !rustix::process::geteuid().is_root() {
        return;
    }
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
