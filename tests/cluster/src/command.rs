//! Programs of the system.

use std::process::{Command, Stdio};

/// Runs a command, whose words are separated by blanks, and returns what it has printed.
///
/// # Errors
/// The command could not be run, or failed. The error has the command and what it has printed.
pub fn run_command(line: &str) -> Result<String, String> {
    let mut words = line.split_whitespace();
    let program = words.next().unwrap_or_default();
    let output = Command::new(program).args(words).stdin(Stdio::null()).output();
    let output = output.map_err(|error| format!("`{line}` can't be run: {error}"))?;
    let said = [output.stdout, output.stderr].concat();
    let said = String::from_utf8_lossy(&said).trim().to_owned();
    if output.status.success() { Ok(said) } else { Err(format!("`{line}` failed: {said}")) }
}
