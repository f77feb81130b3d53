//! Replaces files so that a crash leaves either the old content or the new one, and never a part.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::UNIX_EPOCH;

/// The end of the names of unfinished files, which a crash may leave behind.
pub(crate) const TEMPORARY_SUFFIX: &str = ".tmp";

/// Replaces the content of the file at `path` with `parts`, one after the other. On return, the new
/// content is on disk.
pub(crate) fn replace(path: &Path, parts: &[&[u8]]) -> io::Result<()> {
    replace_without_directory_sync(path, parts)?;
    sync_directory(parent(path))
}

/// Like [`replace`], but a crash may bring the old content back.
pub(crate) fn replace_without_directory_sync(path: &Path, parts: &[&[u8]]) -> io::Result<()> {
    write_and_rename(path, |file| parts.iter().try_for_each(|part| file.write_all(part)))
}

/// Like [`replace`], but `content` is a function. It gets the identity of the file that is written.
pub(crate) fn replace_with_identity(
    path: &Path,
    content: impl FnOnce(&str) -> Vec<u8>,
) -> io::Result<()> {
    write_and_rename(path, |file| {
        let own = identity(file)?;
        file.write_all(&content(&own))
    })?;
    sync_directory(parent(path))
}

/// Identifies a file by inode and creation time, which stay the same after a reboot. A copy has
/// another identity, and so has a file that was replaced. Some file systems have no creation times.
/// Then only the inode counts, which may be reused. The device number is left out, because it may
/// change at each boot.
pub(crate) fn identity(file: &File) -> io::Result<String> {
    let metadata = file.metadata()?;
    let born = metadata.created().ok().and_then(|at| at.duration_since(UNIX_EPOCH).ok());
    let born = born.map_or_else(
        || "unknown".to_owned(),
        |at| format!("{}.{:09}", at.as_secs(), at.subsec_nanos()),
    );
    Ok(format!("{} {born}", metadata.ino()))
}

/// Whether two identities may belong to one file. An unknown creation time is not compared, because
/// a system upgrade may make it known.
pub(crate) fn is_same_file(one: &str, other: &str) -> bool {
    let (Some((inode, born)), Some((other_inode, other_born))) =
        (one.split_once(' '), other.split_once(' '))
    else {
        return false;
    };
    inode == other_inode && (born == other_born || [born, other_born].contains(&"unknown"))
}

fn write_and_rename(
    path: &Path,
    write: impl FnOnce(&mut File) -> io::Result<()>,
) -> io::Result<()> {
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(TEMPORARY_SUFFIX);
    // The new content always goes into a new file, because its identity must be new. So a temporary
    // file that a crash has left is removed first.
    remove_if_exists(temporary.as_ref())?;
    let mut file = OpenOptions::new().write(true).create_new(true).open(&temporary)?;
    write(&mut file)?;
    file.sync_all()?;
    fs::rename(&temporary, path)
}

/// Makes created, renamed and removed names in `directory` durable.
pub(crate) fn sync_directory(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

/// The directory that holds `path`.
pub(crate) fn parent(path: &Path) -> &Path {
    let parent = path.parent().unwrap_or(path);
    if parent.as_os_str().is_empty() { Path::new(".") } else { parent }
}

/// Removes a file. It is no error if there is none.
pub(crate) fn remove_if_exists(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// The content of a file, `None` if there is none.
pub(crate) fn read_if_exists(path: &Path) -> io::Result<Option<Vec<u8>>> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}
