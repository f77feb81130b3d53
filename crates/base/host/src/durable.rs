//! Replaces a file so that a crash or a full disk leaves either the old content or the new one.

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

/// Makes the names of temporary files unique within this process.
static NEXT_NUMBER: AtomicU64 = AtomicU64::new(0);

/// Creates or replaces the file, which then has at most the permissions `mode`. On return, the new
/// content is on disk.
///
/// # Errors
/// If the file can't be written, or if `path` names something else, such as a device.
pub fn replace_file(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    let is_other = path.metadata().is_ok_and(|existing| !existing.is_file());
    let name = path.file_name().filter(|_| !is_other);
    let mut name = name.ok_or_else(|| io::Error::other("it is no regular file"))?.to_owned();
    let number = NEXT_NUMBER.fetch_add(1, Ordering::Relaxed);
    name.push(format!(".{}-{number}.tmp", std::process::id()));
    let temporary = path.with_file_name(name);
    let folder = path.parent().filter(|parent| *parent != Path::new(""));
    let folder = File::open(folder.unwrap_or(Path::new(".")))?;
    // In a container, a process that has crashed had the same id.
    let _ = fs::remove_file(&temporary);
    write_new(&temporary, content, mode)
        .and_then(|()| fs::rename(&temporary, path))
        .inspect_err(|_| drop(fs::remove_file(&temporary)))?;
    match folder.sync_all() {
        // Some network file systems can't sync a folder.
        Err(error) if matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported) => {
            Ok(())
        }
        result => result,
    }
}

fn write_new(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(path)?;
    file.write_all(content)?;
    file.sync_all()
}
