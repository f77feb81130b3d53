//! Runs tests that are written in other languages, so that they have a timeout and a place in the
//! schedule like all others.

use std::process::{Command, Stdio};

/// Runs a program in the root of the repository. Its output is that of the test.
pub(crate) fn assert_succeeds(program: &str, arguments: &[&str]) {
    let status = in_repository(program).args(arguments).status();
    assert!(status.unwrap().success(), "`{program} {}` has failed", arguments.join(" "));
}

/// A command that runs in the root of the repository, without input.
pub(crate) fn in_repository(program: &str) -> Command {
    // `env` looks for a relative path in the new working directory.
    let mut command = Command::new("env");
    command.arg(program).stdin(Stdio::null());
    command.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../.."));
    command
}
