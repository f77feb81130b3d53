//! A small disk for one node, which a test can fill, stall and break.
//!
//! ```text
//!  data directory ── ext4 ── loop device ── image, a file with holes ── tmpfs of its own
//! ```
//!
//! Filling the file system makes a full disk. Freezing it stalls every write. Filling the tmpfs
//! below makes a failing disk: a write that needs a new block is an I/O error, and the file system
//! stays unusable until it was checked. This needs root. Use it in a separate mount namespace, so
//! that the mounts disappear with the namespace.

use std::path::{Path, PathBuf};

use crate::command::run_command;

/// The log of half an hour, its tables and two snapshots fit into half of the disk.
const DISK_MB: u64 = 256;

#[derive(Debug)]
pub struct LoopDisk {
    /// Where the tmpfs is mounted.
    backing_dir: PathBuf,
    mount_point: PathBuf,
    size_mb: u64,
}

impl LoopDisk {
    /// Mounts a new disk at `mounted`, with `below` for its image; makes both directories.
    ///
    /// # Errors
    /// A command of the system failed.
    pub fn mount(below: &Path, mounted: &Path) -> Result<Self, String> {
        Self::mount_with_size(DISK_MB, below, mounted)
    }

    /// Like [`LoopDisk::mount`], with another size.
    pub(crate) fn mount_with_size(
        size_mb: u64,
        below: &Path,
        mounted: &Path,
    ) -> Result<Self, String> {
        for directory in [below, mounted] {
            std::fs::create_dir_all(directory).map_err(|error| error.to_string())?;
        }
        let disk = Self { backing_dir: below.to_owned(), mount_point: mounted.to_owned(), size_mb };
        run_command(&format!(
            "mount -t tmpfs -o size={size_mb}m leasehold-disk {}",
            below.display()
        ))?;
        disk.format()?;
        Ok(disk)
    }

    /// Replaces this disk with an empty one.
    ///
    /// # Errors
    /// A command of the system failed.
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
    /// A command of the system failed.
    pub fn stall(&self) -> Result<(), String> {
        run_command(&format!("fsfreeze --freeze {}", self.mount_point.display())).map(drop)
    }

    /// Ends [`LoopDisk::stall`].
    ///
    /// # Errors
    /// A command of the system failed.
    pub fn resume(&self) -> Result<(), String> {
        run_command(&format!("fsfreeze --unfreeze {}", self.mount_point.display())).map(drop)
    }

    /// From now on, every write that needs a new block fails.
    pub fn fail_writes(&self) {
        write_until_full(&self.backing_dir.join(FILLER_FILE));
    }

    /// Repairs the disk after [`LoopDisk::fail_writes`], as an operator would. No process may use the
    /// disk.
    ///
    /// # Errors
    /// A command of the system failed.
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
        let _ = std::fs::remove_file(&image);
        run_command(&format!("truncate --size={}M {}", self.size_mb, image.display()))?;
        run_command(&format!("mkfs.ext4 -q -m 0 {}", image.display()))?;
        self.attach()?;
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
        let place = self.mount_point.display();
        run_command(&format!("umount {place}")).map(drop).map_err(|error| {
            let users = run_command(&format!("fuser --verbose --mount {place}"));
            format!("{error}; in use by: {}", users.unwrap_or_else(|none| none))
        })
    }

    fn image_path(&self) -> PathBuf {
        self.backing_dir.join("image")
    }
}

const FILLER_FILE: &str = "filler";

pub(crate) fn write_until_full(path: &Path) {
    // `dd` always ends with an error, because the disk is full in the end.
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
        for place in [&self.mount_point, &self.backing_dir] {
            let _ = run_command(&format!("umount --lazy {}", place.display()));
        }
    }
}
