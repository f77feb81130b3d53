//! Runs `leasehold support-bundle` on a machine whose journal is a node's log file, and unpacks the result.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

/// `command` is `leasehold support-bundle` with its connection options. Returns each file's text by
/// its path.
///
/// # Panics
/// If the command fails, others can read the archive, or a second run replaces it.
pub fn collect_support_bundle(command: &mut Command, log: &Path) -> BTreeMap<String, String> {
    let folder = tempfile::tempdir().expect("a folder");
    let [journalctl, archive] = ["journalctl", "bundle.tar"].map(|name| folder.path().join(name));
    let script = format!("#!/bin/sh\nPATH=/usr/bin:/bin exec tac '{}'\n", log.display());
    fs::write(&journalctl, script).expect("a script");
    fs::set_permissions(&journalctl, Permissions::from_mode(0o700)).expect("a script");
    command.arg(&archive).env("PATH", folder.path());
    for expected_code in [0, 1] {
        let output = command.output().expect("the program runs");
        assert_eq!(output.status.code(), Some(expected_code), "{output:?}");
    }
    assert_eq!(archive.metadata().expect("an archive").permissions().mode() & 0o777, 0o600);
    let tar = |option: &str, member: Option<&str>| {
        let output = Command::new("tar").arg(option).arg(&archive).args(member).output();
        String::from_utf8(output.expect("tar runs").stdout).expect("text")
    };
    let members = tar("-tf", None);
    let files = members.lines().map(|member| {
        let (_, path) = member.split_once('/').expect("one folder has all files");
        (path.to_owned(), tar("-xOf", Some(member)))
    });
    files.collect()
}
