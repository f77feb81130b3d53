//! Restricts the permissions of a data directory to its owner, like `chmod -R go-rwx`, because it
//! holds the cluster's keys. `DataDirectory::open` does this at each start.
//!
//! The directory itself may belong to another user: a Kubernetes volume, for example, belongs to
//! root. The node then can't change the directory's mode. So each file and folder that the node
//! creates in it is restricted, too.

use std::fs::{self, Metadata, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;
use std::{io, thread};

use rustix::fs::Mode;

use crate::files::TEMPORARY_SUFFIX;

/// The permissions of the group, and of all other users.
const GROUP_AND_OTHERS_MASK: u32 = 0o077;

/// Sets the umask, so that this process creates files and folders for their owner only. RocksDB has
/// no other way to set the permissions of its files.
pub fn create_files_for_owner_only() {
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
}

/// Removes all group and other permissions from the directory, and from the node's files in it. An
/// earlier release may have left them open, and Kubernetes opens them to the pod's group at each
/// mount. Only the owner of a file can change its mode, so a failure only causes a warning.
pub(crate) fn restrict_to_owner(directory: &Path) {
    if let Err(error) =
        fs::metadata(directory).and_then(|metadata| restrict_permissions(directory, &metadata))
    {
        tracing::warn!(
            path = %directory.display(), %error,
            "other users may list or change the data directory, and this user can't close it to them. \
             If it is a volume, stop the node, move the files into a new folder of this user in the \
             volume, and set node.data_dir to that folder"
        );
    }
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let node_entries =
        entries.filter(|entry| entry.file_name().to_str().is_some_and(is_created_by_node));
    let (optional, required): (Vec<PathBuf>, Vec<PathBuf>) = node_entries
        .map(|entry| entry.path())
        .partition(|path| OPTIONAL_FOLDERS.iter().any(|name| path.ends_with(name)));
    restrict_or_warn(&required);
    let (done_sender, done_receiver) = mpsc::channel::<()>();
    // Restrict the optional folders on another thread, so that a hung disk can't block the start.
    // If no thread can be spawned, they stay as they are until the next start. They hold no keys.
    let _ = thread::Builder::new().spawn(move || {
        restrict_or_warn(&optional);
        drop(done_sender);
    });
    let _ = done_receiver.recv_timeout(OPTIONAL_FOLDERS_DEADLINE);
}

/// Folders that the node doesn't need in order to grant licenses. They may be on other disks, so a
/// start waits for them only briefly, in case such a disk hangs.
pub(crate) const OPTIONAL_FOLDERS: [&str; 2] = ["history", "diagnostics"];
const OPTIONAL_FOLDERS_DEADLINE: Duration = Duration::from_secs(1);

fn restrict_or_warn(paths: &[PathBuf]) {
    for path in paths {
        if let Err(error) = restrict_recursively(path) {
            tracing::warn!(
                path = %path.display(), %error,
                "other users may read this part of the data directory: give it to the node's user with \
                 `chown -R`, and restart the node"
            );
        }
    }
}

/// Whether a node creates the file or folder with this name. The operator may keep others in the
/// directory, such as an audit file that a group reads.
pub(crate) fn is_created_by_node(name: &str) -> bool {
    const NAMES: [&str; 15] = [
        "autonomy",
        "lock",
        "stamp",
        "process",
        "log",
        "snapshots",
        "usage",
        "history",
        "diagnostics",
        "audit.log",
        "audit.new",
        "restored",
        "rehearsal",
        "recovery",
        "removed",
    ];
    const PREFIXES: [&str; 6] =
        ["audit-copies.", "client-certificates.", "durable-", "history-", "revoked", "said-"];
    NAMES.contains(&name.trim_end_matches(TEMPORARY_SUFFIX))
        || PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

/// Restricts a file, or a folder and its content. Continues after an error, and returns the first
/// one.
fn restrict_recursively(path: &Path) -> io::Result<()> {
    let metadata = fs::symlink_metadata(path)?;
    // Another user may have made the link, and it may lead anywhere.
    if metadata.is_symlink() {
        return Ok(());
    }
    let mut result = restrict_permissions(path, &metadata);
    if metadata.is_dir() {
        // A folder that can't be listed is skipped. For example, `usage` may be a mount point with
        // a `lost+found` that only root can list.
        for entry in fs::read_dir(path).into_iter().flatten().flatten() {
            result = result.and(restrict_recursively(&entry.path()));
        }
    }
    result
}

/// Changes the mode by path, without opening the file. Closing any descriptor of a file releases
/// the process's POSIX locks on it, and RocksDB holds such a lock.
fn restrict_permissions(path: &Path, metadata: &Metadata) -> io::Result<()> {
    let mode = metadata.permissions().mode();
    if mode & GROUP_AND_OTHERS_MASK == 0 {
        return Ok(());
    }
    fs::set_permissions(path, Permissions::from_mode(mode & !GROUP_AND_OTHERS_MASK))
}
