//! Runs system tools such as `mount`, `ip` and `nft`, for the fixtures that set up disks and
//! network namespaces.

use std::path::Path;
use std::process::{Command, Stdio};

/// Runs a command line, and returns its stdout followed by its stderr. The line is split at
/// whitespace. There is no shell, and so no quoting: pass no path of the repository, which may have
/// spaces.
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

/// Compiles a C file of this package into a library for `LD_PRELOAD`.
///
/// # Panics
/// If it can't be compiled.
pub fn compile_preload_library(source: &str, library: &Path) {
    let mut compiler = Command::new("cc");
    compiler.current_dir(env!("CARGO_MANIFEST_DIR"));
    compiler.args(["-shared", "-fPIC", source, "-ldl", "-o"]).arg(library);
    assert!(compiler.status().expect("a compiler").success(), "{source} can't be compiled");
}

/// # Panics
/// If one of the programs is not on the `PATH`.
pub fn assert_installed(programs: &[&str]) {
    let path = std::env::var_os("PATH").unwrap_or_default();
    for program in programs {
        let is_found = std::env::split_paths(&path).any(|folder| folder.join(program).is_file());
        assert!(is_found, "{program} is not on the PATH: run this test with `make system-test`");
    }
}
