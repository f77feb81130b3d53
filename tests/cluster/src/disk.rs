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

use crate::command::run;

/// The log of half an hour, its tables and two snapshots fit into half of the disk.
const DISK_MB: u64 = 256;

#[derive(Debug)]
pub struct Disk {
    /// Where the tmpfs is mounted.
    below: PathBuf,
    mounted: PathBuf,
    size_mb: u64,
}

impl Disk {
    /// Mounts a new disk at `mounted`, with `below` for its image; makes both directories.
    ///
    /// # Errors
    /// A command of the system failed.
    pub fn mount(below: &Path, mounted: &Path) -> Result<Self, String> {
        Self::mount_of_size(DISK_MB, below, mounted)
    }

    /// Like [`Disk::mount`], with another size.
    pub(crate) fn mount_of_size(
        size_mb: u64,
        below: &Path,
        mounted: &Path,
    ) -> Result<Self, String> {
        for directory in [below, mounted] {
            std::fs::create_dir_all(directory).map_err(|error| error.to_string())?;
        }
        let disk = Self { below: below.to_owned(), mounted: mounted.to_owned(), size_mb };
        run(&format!("mount -t tmpfs -o size={size_mb}m leasehold-disk {}", below.display()))?;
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
        write_until_full(&self.mounted.join(FILLER));
    }

    /// Frees the space that [`Disk::fill`] has taken.
    pub fn free(&self) {
        // An error means that the disk was replaced since then.
        let _ = std::fs::remove_file(self.mounted.join(FILLER));
    }

    /// Makes every write wait until [`Disk::go_on`].
    ///
    /// # Errors
    /// A command of the system failed.
    pub fn stall(&self) -> Result<(), String> {
        run(&format!("fsfreeze --freeze {}", self.mounted.display())).map(drop)
    }

    /// Ends [`Disk::stall`].
    ///
    /// # Errors
    /// A command of the system failed.
    pub fn go_on(&self) -> Result<(), String> {
        run(&format!("fsfreeze --unfreeze {}", self.mounted.display())).map(drop)
    }

    /// From now on, every write that needs a new block fails.
    pub fn break_down(&self) {
        write_until_full(&self.below.join(FILLER));
    }

    /// Repairs the disk after [`Disk::break_down`], as an operator would. No process may use the
    /// disk.
    ///
    /// # Errors
    /// A command of the system failed.
    pub fn repair(&self) -> Result<(), String> {
        std::fs::remove_file(self.below.join(FILLER)).map_err(|error| error.to_string())?;
        self.unmount()?;
        // `e2fsck` also returns an error status if it has repaired something.
        let _ = run(&format!("e2fsck -y {}", self.image().display()));
        self.attach()
    }

    fn format(&self) -> Result<(), String> {
        let image = self.image();
        let _ = std::fs::remove_file(&image);
        run(&format!("truncate --size={}M {}", self.size_mb, image.display()))?;
        run(&format!("mkfs.ext4 -q -m 0 {}", image.display()))?;
        self.attach()?;
        std::fs::remove_dir(self.mounted.join("lost+found")).map_err(|error| error.to_string())
    }

    fn attach(&self) -> Result<(), String> {
        run(&format!("mount -o loop {} {}", self.image().display(), self.mounted.display()))
            .map(drop)
    }

    fn unmount(&self) -> Result<(), String> {
        let place = self.mounted.display();
        run(&format!("umount {place}")).map(drop).map_err(|error| {
            let users = run(&format!("fuser --verbose --mount {place}"));
            format!("{error}; in use by: {}", users.unwrap_or_else(|none| none))
        })
    }

    fn image(&self) -> PathBuf {
        self.below.join("image")
    }
}

const FILLER: &str = "filler";

pub(crate) fn write_until_full(path: &Path) {
    // `dd` always ends with an error, because the disk is full in the end.
    let _ = run(&format!("dd if=/dev/zero of={} bs=64k conv=fsync", path.display()));
    let _ = run(&format!("dd if=/dev/zero of={} bs=512 conv=notrunc oflag=append", path.display()));
}

impl Drop for Disk {
    fn drop(&mut self) {
        // A stalled disk can't be unmounted. `--lazy` unmounts a disk in use as soon as it is free.
        let _ = self.go_on();
        for place in [&self.mounted, &self.below] {
            let _ = run(&format!("umount --lazy {}", place.display()));
        }
    }
}
