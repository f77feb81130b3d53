//! Hides the system's CAs from this process, so that `sslrootcert` limits trust as it does for libpq.
//!
//! sqlx always adds the system's CAs to that file, and only `SSL_CERT_FILE` and `SSL_CERT_DIR` select
//! them. Changing the own environment needs `unsafe`, so the program executes itself again.

use std::env;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

/// Each variable, and the one that keeps its value for child processes.
const VARIABLES: [(&str, &str); 2] =
    [("SSL_CERT_FILE", "HIDDEN_SSL_CERT_FILE"), ("SSL_CERT_DIR", "HIDDEN_SSL_CERT_DIR")];

fn are_hidden() -> bool {
    VARIABLES.iter().all(|(_, saved)| env::var_os(saved).is_some())
}

/// Re-executes the program, at most once. Call it before any other work.
pub fn hide() -> std::io::Result<()> {
    if are_hidden() {
        return Ok(());
    }
    let mut arguments = env::args_os();
    let mut program = Command::new(env::current_exe()?);
    program.arg0(arguments.next().unwrap_or_default()).args(arguments);
    for (name, saved) in VARIABLES {
        program.env(saved, env::var_os(name).unwrap_or_default()).env_remove(name);
    }
    Err(program.env("SSL_CERT_FILE", "/dev/null").exec())
}

/// Gives a child process the environment with which this program was started.
pub(crate) fn reveal_to(child: &mut Command) {
    for (name, saved) in VARIABLES {
        let Some(value) = env::var_os(saved) else { continue };
        child.env_remove(saved).env_remove(name);
        if !value.is_empty() {
            child.env(name, value);
        }
    }
}
