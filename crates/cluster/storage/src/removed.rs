//! Makes room for a new node in the data directory of one that a recovery has removed. The old node
//! leaves the marker `removed`, and the next start moves its files into the folder `removed-ID`.
//! Nothing is deleted, and a start that is interrupted continues, because the marker goes last.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use leasehold_types::names::NodeId;

use crate::error::OpenError;
use crate::files;
use crate::lock::DirectoryLock;
use crate::owner_only::is_created_by_node;

/// It has the id of the removed node.
const MARKER_FILE: &str = "removed";

pub(crate) fn mark(path: &Path, node: NodeId) -> Result<(), OpenError> {
    files::replace(&path.join(MARKER_FILE), &[format!("{node}\n").as_bytes()])
        .map_err(|source| OpenError::io(path, "writing the file `removed`", source))
}

/// Moves a removed node's files out of the way, and returns their new folder. `None` if the directory
/// has no marker.
///
/// # Errors
/// A process uses the directory, or a file can't be moved.
pub fn set_aside_removed_node(path: &Path) -> Result<Option<PathBuf>, OpenError> {
    let read_marker =
        || fs::read_to_string(path.join(MARKER_FILE)).ok()?.trim().parse::<u64>().ok();
    if read_marker().is_none() {
        return Ok(None);
    }
    let _lock = DirectoryLock::acquire(path)?;
    // Another process may have done the work before this one got the lock.
    let Some(node) = read_marker() else { return Ok(None) };
    let folder = format!("{MARKER_FILE}-{node}");
    let must_move = |name: &str| {
        is_created_by_node(name)
            && !["lock", MARKER_FILE].contains(&name)
            && !name.starts_with("revoked")
    };
    move_entries(path, &folder, must_move)
        .and_then(|()| fs::remove_file(path.join(MARKER_FILE)))
        .and_then(|()| files::sync_directory(path))
        .map_err(|source| OpenError::io(path, "moving the removed node's files aside", source))?;
    Ok(Some(path.join(folder)))
}

/// Moves entries of `path` into its subfolder `folder`. A mount point or a link to another disk stays,
/// and gets such a subfolder itself.
fn move_entries(path: &Path, folder: &str, must_move: fn(&str) -> bool) -> io::Result<()> {
    let target = path.join(folder);
    fs::create_dir_all(&target)?;
    for entry in fs::read_dir(path)? {
        let name = entry?.file_name();
        if !name.to_str().is_some_and(must_move) {
            continue;
        }
        let source = path.join(&name);
        let move_content = || {
            move_entries(&source, folder, |name| {
                !name.starts_with(MARKER_FILE) && name != "lost+found"
            })
        };
        if source.is_symlink() && source.is_dir() {
            move_content()?;
            continue;
        }
        match fs::rename(&source, target.join(&name)) {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => move_content()?,
            moved => moved?,
        }
    }
    files::sync_directory(&target)?;
    files::sync_directory(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_marked_node_is_set_aside_and_an_interrupted_move_continues() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        fs::create_dir_all(path.join("removed-7/log")).unwrap();
        fs::create_dir(path.join("other-disk")).unwrap();
        std::os::unix::fs::symlink("other-disk", path.join("history")).unwrap();
        for name in ["stamp", "history/CURRENT", "notes.txt"] {
            fs::write(path.join(name), "").unwrap();
        }
        assert_eq!(set_aside_removed_node(path).unwrap(), None);
        mark(path, NodeId(7)).unwrap();
        assert_eq!(set_aside_removed_node(path).unwrap(), Some(path.join("removed-7")));
        for name in ["removed-7/log", "removed-7/stamp", "history/removed-7/CURRENT", "notes.txt"] {
            assert!(path.join(name).exists(), "{name}");
        }
        assert_eq!(set_aside_removed_node(path).unwrap(), None);
    }
}
