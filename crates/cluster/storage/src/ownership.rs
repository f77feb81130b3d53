//! Checks that the right user runs a node. A single run as root would leave files that the node's own
//! user can't open.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Access, access};
use rustix::io::Errno;

use crate::error::OpenError;
use crate::owner_only::{OPTIONAL_FOLDERS, is_created_by_node};

/// How many files an error names.
const NAMED_FILES_MAX: usize = 5;

/// Checks the data directory at `path`, which may be missing. This only reads.
///
/// # Errors
/// This process is root's and the node is another user's, or another user has left files here.
pub fn check_ownership(path: &Path) -> Result<(), OpenError> {
    let user = rustix::process::geteuid();
    if user.is_root() {
        // Each start writes this file anew, so it belongs to the node's user.
        return match fs::metadata(path.join("stamp")).map(|stamp| stamp.uid()) {
            Ok(owner) if owner != 0 => Err(OpenError::OtherUser { path: path.to_owned(), owner }),
            Ok(_) | Err(_) => Ok(()),
        };
    }
    let is_required = |file: &PathBuf| {
        let name = file.file_name().and_then(|name| name.to_str());
        name.is_some_and(|name| is_created_by_node(name) && !OPTIONAL_FOLDERS.contains(&name))
    };
    let is_foreign = |file: &PathBuf| {
        access(file, Access::READ_OK | Access::WRITE_OK) == Err(Errno::ACCESS)
            && fs::metadata(file).is_ok_and(|metadata| metadata.uid() != user.as_raw())
            && !file.ends_with("lost+found")
    };
    let files = list(path).filter(is_required).flat_map(|entry| list(&entry).chain([entry]));
    let foreign = files.filter(is_foreign);
    let mut names: Vec<String> = foreign
        .filter_map(|file| Some(file.strip_prefix(path).ok()?.display().to_string()))
        .collect();
    if names.is_empty() {
        return Ok(());
    }
    names.sort();
    names.truncate(NAMED_FILES_MAX);
    Err(OpenError::ForeignFiles { path: path.to_owned(), names, user: user.as_raw() })
}

/// The entries of a folder. There are none if it is a file, or can't be read.
fn list(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path())
}
