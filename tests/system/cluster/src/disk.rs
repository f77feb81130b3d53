//! Disk fault injection: a small loop device for one node, which a test can fill, stall and break.
//!
//! ```text
//!  data directory ── ext4 ── loop device ── sparse image file ── tmpfs of its own
//! ```
//!
//! Filling the ext4 file system simulates a full disk. Freezing it stalls every write. Filling the
//! tmpfs below it simulates a failing disk: a write that needs a new block gets an I/O error, and
//! the file system is unusable until `e2fsck` has checked it.
//!
//! This needs root. Use it in a separate mount namespace, so that the mounts disappear with the
//! namespace.

use std::path::{Path, PathBuf};

use crate::command::run_command;

/// The default size. Half an hour of the Raft log, its RocksDB tables and two snapshots fit into
/// half of it.
const DISK_MB: u64 = 256;

/// A mounted ext4 file system on a loop device. Dropping it unmounts it.
#[derive(Debug)]
pub struct LoopDisk {
    /// Where the tmpfs that holds the image is mounted.
    backing_dir: PathBuf,
    mount_point: PathBuf,
    size_mb: u64,
}

impl LoopDisk {
    /// Mounts a new disk at `mount_point`, with its image in `backing_dir`. Creates both
    /// directories.
    ///
    /// # Errors
    /// If a system command fails.
    pub fn mount(backing_dir: &Path, mount_point: &Path) -> Result<Self, String> {
        Self::mount_with_size(DISK_MB, backing_dir, mount_point)
    }

    /// Like [`LoopDisk::mount`], with another size.
    pub(crate) fn mount_with_size(
        size_mb: u64,
        backing_dir: &Path,
        mount_point: &Path,
    ) -> Result<Self, String> {
        for directory in [backing_dir, mount_point] {
            std::fs::create_dir_all(directory).map_err(|error| error.to_string())?;
        }
        let disk = Self {
            backing_dir: backing_dir.to_owned(),
            mount_point: mount_point.to_owned(),
            size_mb,
        };
        run_command(&format!(
            "mount -t tmpfs -o size={size_mb}m leasehold-disk {}",
            backing_dir.display()
        ))?;
        disk.format()?;
        Ok(disk)
    }

    /// Replaces this disk with an empty one.
    ///
    /// # Errors
    /// If a system command fails.
    pub fn replace(&self) -> Result<(), String> {
        self.unmount()?;
        self.format()
    }

    /// Fills the disk until no block is free.
    pub fn fill(&self) {
        write_until_full(&self.mount_point.join(FILLER_FILE));
    }

    /// Frees the space that [`LoopDisk::fill`] has taken.
    pub fn free_space(&self) {
        // An error means that the disk was replaced since then.
        let _ = std::fs::remove_file(self.mount_point.join(FILLER_FILE));
    }

    /// Makes every write wait until [`LoopDisk::resume`].
    ///
    /// # Errors
    /// If a system command fails.
    pub fn stall(&self) -> Result<(), String> {
        run_command(&format!("fsfreeze --freeze {}", self.mount_point.display())).map(drop)
    }

    /// Ends [`LoopDisk::stall`].
    ///
    /// # Errors
    /// If a system command fails.
    pub fn resume(&self) -> Result<(), String> {
        run_command(&format!("fsfreeze --unfreeze {}", self.mount_point.display())).map(drop)
    }

    /// From now on, every write that needs a new block fails.
    pub fn fail_writes(&self) {
        write_until_full(&self.backing_dir.join(FILLER_FILE));
    }

    /// Repairs the disk after [`LoopDisk::fail_writes`], as an operator would. No process may be
    /// using the disk.
    ///
    /// # Errors
    /// If a system command fails.
    pub fn repair(&self) -> Result<(), String> {
        std::fs::remove_file(self.backing_dir.join(FILLER_FILE))
            .map_err(|error| error.to_string())?;
        self.unmount()?;
        // `e2fsck` also returns an error status if it has repaired something.
        let _ = run_command(&format!("e2fsck -y {}", self.image_path().display()));
        self.attach()
    }

    fn format(&self) -> Result<(), String> {
        let image = self.image_path();
        // There is no image yet when the disk is formatted for the first time.
        let _ = std::fs::remove_file(&image);
        run_command(&format!("truncate --size={}M {}", self.size_mb, image.display()))?;
        // `-m 0` reserves no blocks for root.
        run_command(&format!("mkfs.ext4 -q -m 0 {}", image.display()))?;
        self.attach()?;
        // Leaves the mount point empty, like a new directory.
        std::fs::remove_dir(self.mount_point.join("lost+found")).map_err(|error| error.to_string())
    }

    fn attach(&self) -> Result<(), String> {
        run_command(&format!(
            "mount -o loop {} {}",
            self.image_path().display(),
            self.mount_point.display()
        ))
        .map(drop)
    }

    fn unmount(&self) -> Result<(), String> {
        let mount_point = self.mount_point.display();
        run_command(&format!("umount {mount_point}")).map(drop).map_err(|error| {
            let open_by = run_command(&format!("fuser --verbose --mount {mount_point}"));
            format!("{error}; in use by: {}", open_by.unwrap_or_else(|fuser_error| fuser_error))
        })
    }

    fn image_path(&self) -> PathBuf {
        self.backing_dir.join("image")
    }
}

/// The file that takes up all free space.
const FILLER_FILE: &str = "filler";

/// Writes zeros to `path` until its file system is full.
pub(crate) fn write_until_full(path: &Path) {
    // `dd` always fails in the end, because the disk is full. Large blocks fill the disk quickly,
    // and small ones then take the rest.
    let _ = run_command(&format!("dd if=/dev/zero of={} bs=64k conv=fsync", path.display()));
    let _ = run_command(&format!(
        "dd if=/dev/zero of={} bs=512 conv=notrunc oflag=append",
        path.display()
    ));
}

impl Drop for LoopDisk {
    fn drop(&mut self) {
        // A stalled disk can't be unmounted. `--lazy` unmounts a disk in use as soon as it is free.
        let _ = self.resume();
        for directory in [&self.mount_point, &self.backing_dir] {
            let _ = run_command(&format!("umount --lazy {}", directory.display()));
        }
    }
}
