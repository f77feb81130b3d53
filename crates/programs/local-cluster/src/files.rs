//! Copies of data directories, as an operator's backup makes them.

use std::path::Path;
use std::process::Command;

/// # Panics
/// If the copy fails.
pub fn copy_directory(from: &Path, to: &Path) {
    let copied = std::fs::create_dir_all(to)
        .and_then(|()| Command::new("cp").arg("-aT").args([from, to]).status());
    assert!(copied.is_ok_and(|status| status.success()), "{} is copied", from.display());
}
