//! Keeps other users away from the data directory, because it holds the cluster's keys.
//!
//! The directory itself may belong to another user, as a Kubernetes volume belongs to root. So each
//! file and folder in it is for its owner only, too.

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

/// From now on, this process creates files and folders for their owner only. RocksDB has no other way
/// to set the permissions of its files.
pub fn create_files_for_owner_only() {
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
}

/// Takes other users' access away from the directory, and from what a node keeps in it. An earlier
/// release may have left it open, and Kubernetes opens it to the pod's group at each mount. Only the
/// owner of a file can do this, so a failure only causes a warning.
pub(crate) fn restrict_to_owner(directory: &Path) {
    if let Err(error) =
        fs::metadata(directory).and_then(|about| restrict_permissions(directory, &about))
    {
        tracing::warn!(
            path = %directory.display(), %error,
            "other users may list or change the data directory, and this user can't close it to them. \
             If it is a volume, stop the node, move the files into a new folder of this user in the \
             volume, and set node.data_dir to that folder"
        );
    }
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let own = entries.filter(|entry| entry.file_name().to_str().is_some_and(is_created_by_node));
    let (optional, needed): (Vec<PathBuf>, Vec<PathBuf>) = own
        .map(|entry| entry.path())
        .partition(|path| OPTIONAL_FOLDERS.iter().any(|name| path.ends_with(name)));
    restrict_or_warn(&needed);
    let (done, is_done) = mpsc::channel::<()>();
    // Without a thread, these folders stay as they are until the next start. They hold no keys.
    let _ = thread::Builder::new().spawn(move || {
        restrict_or_warn(&optional);
        drop(done);
    });
    let _ = is_done.recv_timeout(OPTIONAL_FOLDERS_DEADLINE);
}

/// Folders that granting does not need. They may be on other disks, and a start waits for them only
/// for a moment, in case such a disk hangs.
const OPTIONAL_FOLDERS: [&str; 2] = ["history", "diagnostics"];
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

/// Whether a node makes the file or folder with this name. The operator may keep others in the
/// directory, such as an audit file that a group reads.
fn is_created_by_node(name: &str) -> bool {
    const NAMES: [&str; 12] = [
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
    ];
    const BEGINNINGS: [&str; 4] = ["durable-", "history-", "revoked", "said-"];
    NAMES.contains(&name.trim_end_matches(TEMPORARY_SUFFIX))
        || BEGINNINGS.iter().any(|beginning| name.starts_with(beginning))
}

/// Closes a file, or a folder with all that is in it. Continues after an error, and returns the first.
fn restrict_recursively(path: &Path) -> io::Result<()> {
    let about = fs::symlink_metadata(path)?;
    // Another user may have made the link, and it may lead anywhere.
    if about.is_symlink() {
        return Ok(());
    }
    let mut closed = restrict_permissions(path, &about);
    if about.is_dir() {
        // The journal may have a disk of its own, whose `lost+found` only root can list.
        for entry in fs::read_dir(path).into_iter().flatten().flatten() {
            closed = closed.and(restrict_recursively(&entry.path()));
        }
    }
    closed
}

/// Doesn't open the file, because closing it again would drop RocksDB's POSIX lock.
fn restrict_permissions(path: &Path, about: &Metadata) -> io::Result<()> {
    let mode = about.permissions().mode();
    if mode & GROUP_AND_OTHERS_MASK == 0 {
        return Ok(());
    }
    fs::set_permissions(path, Permissions::from_mode(mode & !GROUP_AND_OTHERS_MASK))
}
