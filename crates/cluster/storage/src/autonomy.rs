//! The file `autonomy`: the units that this node may grant after a restart without any leader. The grantor
//! decides its content.
//!
//! ```text
//! "LHAUTON1" | crc32c u32, little-endian | content
//! ```

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use crate::files;
use crate::lock::DirectoryLock;

const FILE: &str = "autonomy";
const MAGIC: &[u8] = b"LHAUTON1";

/// Cheap to clone.
#[derive(Clone, Debug)]
pub struct AutonomyStore {
    path: PathBuf,
    /// A write holds this mutex, so none that is still on its way undoes [`AutonomyStore::close`].
    is_closed: Arc<Mutex<bool>>,
    _lock: Arc<DirectoryLock>,
}

impl AutonomyStore {
    pub(crate) fn new(directory: &Path, lock: Arc<DirectoryLock>) -> Self {
        Self { path: directory.join(FILE), is_closed: Arc::default(), _lock: lock }
    }

    /// # Errors
    /// The file can't be read, or is damaged.
    pub fn load(&self) -> io::Result<Option<Vec<u8>>> {
        let Some(bytes) = files::read_if_exists(&self.path)? else { return Ok(None) };
        match bytes.strip_prefix(MAGIC).and_then(<[u8]>::split_first_chunk) {
            Some((checksum, content)) if *checksum == crc32c::crc32c(content).to_le_bytes() => {
                Ok(Some(content.to_vec()))
            }
            Some(_) | None => {
                Err(io::Error::new(io::ErrorKind::InvalidData, "the file is damaged"))
            }
        }
    }

    /// On return, the content is on disk.
    ///
    /// # Errors
    /// The file can't be written, or the store is closed.
    pub fn save(&self, content: &[u8]) -> io::Result<()> {
        let is_closed = self.is_closed.lock().unwrap_or_else(PoisonError::into_inner);
        if *is_closed {
            return Err(io::Error::other("this node has given up its units"));
        }
        files::replace(&self.path, &[MAGIC, &crc32c::crc32c(content).to_le_bytes(), content])
    }

    /// Deletes the file durably.
    ///
    /// # Errors
    /// The directory can't be written.
    pub fn erase(&self) -> io::Result<()> {
        files::remove_if_exists(&self.path)?;
        files::sync_directory(files::parent(&self.path))
    }

    /// Erases the file, and refuses all further writes.
    ///
    /// # Errors
    /// The directory can't be written.
    pub fn close(&self) -> io::Result<()> {
        *self.is_closed.lock().unwrap_or_else(PoisonError::into_inner) = true;
        self.erase()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn store_in(directory: &Path) -> AutonomyStore {
        AutonomyStore::new(directory, Arc::new(DirectoryLock::acquire(directory).unwrap()))
    }

    #[test]
    fn format_1_has_these_bytes_and_any_damage_is_noticed() {
        let directory = tempfile::tempdir().unwrap();
        let store = store_in(directory.path());
        store.save(b"123456789").unwrap();
        let bytes = std::fs::read(&store.path).unwrap();
        assert_eq!(bytes, b"LHAUTON1\x83\x92\x06\xe3123456789");
        assert_eq!(store.load().unwrap().unwrap(), b"123456789");
        for index in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[index] ^= 1;
            std::fs::write(&store.path, damaged).unwrap();
            assert!(store.load().is_err(), "byte {index}");
        }
    }

    #[test]
    fn a_late_write_does_not_bring_surrendered_units_back() {
        let directory = tempfile::tempdir().unwrap();
        let store = store_in(directory.path());
        store.save(b"units").unwrap();
        store.close().unwrap();
        assert!(store.save(b"units").is_err());
        assert_eq!(store.load().unwrap(), None);
    }
}
