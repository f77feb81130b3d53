//! Runs system tools such as `mount`, `ip` and `nft`, for the fixtures that set up disks and
//! network namespaces.

use std::process::{Command, Stdio};

/// Runs a command line, and returns its stdout followed by its stderr. The line is split at
/// whitespace. There is no shell, and so no quoting.
///
/// # Errors
/// The command could not be run, or failed. The error has the command and what it has printed.
pub fn run_command(line: &str) -> Result<String, String> {
    let mut arguments = line.split_whitespace();
    let program = arguments.next().unwrap_or_default();
    let output = Command::new(program).args(arguments).stdin(Stdio::null()).output();
    let output = output.map_err(|error| format!("`{line}` can't be run: {error}"))?;
    let printed = [output.stdout, output.stderr].concat();
    let printed = String::from_utf8_lossy(&printed).trim().to_owned();
    if output.status.success() { Ok(printed) } else { Err(format!("`{line}` failed: {printed}")) }
}
