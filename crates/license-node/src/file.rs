//! Reads files, and writes them completely or not at all.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Read as _, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

use anyhow::{Context, bail};
use leasehold_types::entitlement::{Entitlement, EntitlementError};
use leasehold_types::file_text;
use leasehold_types::limits::ENTITLEMENT_BYTES_MAX;
use serde::de::DeserializeOwned;

/// Reads a file that a person has written.
pub(crate) fn read_toml<T: DeserializeOwned>(path: &Path) -> anyhow::Result<T> {
    let text = file_text::decode(&read(path, ENTITLEMENT_BYTES_MAX)?)
        .with_context(|| format!("{} can't be read", path.display()))?;
    toml::from_str(&text).map_err(|error| {
        let at = error.span().map_or(0, |span| span.start);
        let error = error.to_string().trim_end().to_owned();
        let hint = file_text::explain_parse_error(&text, at, &error);
        anyhow::anyhow!("{} is not understood: {error}{hint}", path.display())
    })
}

/// Reads a file of at most `most` bytes.
pub(crate) fn read(path: &Path, most: usize) -> anyhow::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(most as u64 + 1).read_to_end(&mut bytes))
        .with_context(|| format!("cannot read {}", path.display()))?;
    if bytes.len() > most {
        bail!("{} is too large: expected at most {most} bytes", path.display());
    }
    Ok(bytes)
}

/// Writes a file that must not exist yet. The file has the permissions `mode` from the start, so
/// that no other user can read a private key for a moment.
pub(crate) fn write_new(path: &Path, bytes: &[u8], mode: u32) -> anyhow::Result<()> {
    let mut file = match OpenOptions::new().write(true).create_new(true).mode(mode).open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => bail!(
            "{} exists already and is not overwritten: choose another --name or --out",
            path.display()
        ),
        Err(error) => {
            return Err(error).with_context(|| format!("cannot create {}", path.display()));
        }
    };
    let written = file.write_all(bytes).and_then(|()| file.sync_all());
    written.with_context(|| {
        remove_best_effort(path);
        format!("cannot write {}", path.display())
    })
}

/// Writes an envelope, which is a signed entitlement. An older envelope is replaced in one step, so
/// that no program reads half of one. Any other kind of file is left alone, because a mistyped path
/// must not destroy a key.
pub(crate) fn replace_envelope(path: &Path, envelope: &[u8]) -> anyhow::Result<()> {
    if path.exists() && !is_envelope(path)? {
        bail!("{} exists and is no entitlement: choose another --out", path.display());
    }
    replace(path, envelope)
}

/// Replaces or creates a file in one step. The umask decides who may read it.
pub(crate) fn replace(path: &Path, bytes: &[u8]) -> anyhow::Result<()> {
    replace_with_mode(path, bytes, 0o666)
}

/// Like [`replace`], but the file has at most the permissions `mode`.
pub(crate) fn replace_with_mode(path: &Path, bytes: &[u8], mode: u32) -> anyhow::Result<()> {
    let name = path.file_name().with_context(|| format!("{} names no file", path.display()))?;
    let mut temporary_name = name.to_owned();
    temporary_name.push(format!(".{}.tmp", std::process::id()));
    let temporary = path.with_file_name(temporary_name);
    let written = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(mode)
        .open(&temporary)
        .and_then(|mut file| file.write_all(bytes).and_then(|()| file.sync_all()))
        .and_then(|()| fs::rename(&temporary, path));
    written.with_context(|| {
        remove_best_effort(&temporary);
        format!("cannot write {}", path.display())
    })
}

/// Makes a folder if it is missing. Only this user may enter it.
pub(crate) fn make_private_folder(path: &Path) -> anyhow::Result<()> {
    let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(path);
    made.with_context(|| format!("cannot make the folder {}", path.display()))
}

/// Takes other users' access away from a file or folder, if it exists. Only its owner can do that, so a
/// failure only causes a warning. This doesn't open the file, so it drops no lock of SQLite.
pub(crate) fn restrict_to_owner(path: &Path) {
    const OTHERS: u32 = 0o077;
    let mode = fs::metadata(path).map_or(0, |about| about.permissions().mode());
    if mode & OTHERS != 0
        && let Err(error) = fs::set_permissions(path, Permissions::from_mode(mode & !OTHERS))
    {
        tracing::warn!(
            path = %path.display(), %error,
            "other users may read this, and this user can't close it to them: give it to the user of the \
             License Node, or make sure that only this user can reach it"
        );
    }
}

/// Makes sure that the name of a new or renamed file outlasts a power failure.
pub(crate) fn sync_parent_folder(path: &Path) -> anyhow::Result<()> {
    let synced = open_parent_folder(path)?.sync_all();
    synced.with_context(|| format!("the folder of {} can't be written", path.display()))
}

/// Opens the folder that a file is in.
pub(crate) fn open_parent_folder(path: &Path) -> anyhow::Result<File> {
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
    let folder = folder.unwrap_or_else(|| Path::new("."));
    File::open(folder).with_context(|| format!("cannot open the folder {}", folder.display()))
}

/// Whether the file is an entitlement, even in a newer format that this program can't read.
fn is_envelope(path: &Path) -> anyhow::Result<bool> {
    let size = fs::metadata(path).with_context(|| format!("cannot read {}", path.display()))?.len();
    if size > ENTITLEMENT_BYTES_MAX as u64 {
        return Ok(false);
    }
    let bytes = fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    let decoded = Entitlement::decode_unverified(&bytes);
    Ok(decoded.is_ok() || matches!(decoded, Err(EntitlementError::NewerFormat { .. })))
}

/// Removes a file after a failure. An error of the removal is ignored, because the failure before
/// it is the one to report.
pub(crate) fn remove_best_effort(path: &Path) {
    let _ = fs::remove_file(path);
}
