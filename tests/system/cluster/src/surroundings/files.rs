//! File faults for the dependency fault tests: a file whose readers hang, and corruption of a
//! node's usage history, which is a RocksDB database.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, FileType, Mode, OFlags, mknodat};

/// A FIFO that replaces a file. A process that opens it blocks, as on a hung mount. Dropping this
/// restores the file, and unblocks those processes.
#[derive(Debug)]
pub(super) struct HungFile(PathBuf);

impl HungFile {
    pub(super) fn replace(path: PathBuf) -> Self {
        // Creates the file if it is missing, saves it under a second name, and swaps the FIFO in
        // atomically.
        File::options().create(true).append(true).open(&path).expect("a file of our own");
        fs::hard_link(&path, path.with_extension("real")).expect("a second name");
        make_fifo(&path.with_extension("fifo"));
        fs::rename(path.with_extension("fifo"), &path).expect("a file of our own");
        Self(path)
    }
}

impl Drop for HungFile {
    fn drop(&mut self) {
        let mut fifo = open_fifo(&self.0);
        // A blocked reader gets the file's content through the FIFO. Errors are ignored here,
        // because the test's later checks reveal them.
        let _ = fs::rename(self.0.with_extension("real"), &self.0);
        let _ = fs::read(&self.0).and_then(|content| fifo.write(&content));
    }
}

pub(super) fn make_fifo(path: &Path) {
    mknodat(CWD, path, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0).expect("a FIFO");
}

/// Opens both ends of a FIFO. Reads and writes don't block.
pub(super) fn open_fifo(path: &Path) -> File {
    let flags = OFlags::RDWR | OFlags::NONBLOCK | OFlags::CLOEXEC;
    rustix::fs::open(path, flags, Mode::empty()).expect("a FIFO of our own").into()
}

/// Frees the space that RocksDB has preallocated beyond the end of its files. Otherwise the node
/// could write hours of history to a full disk. The process that writes the files must be paused.
pub(super) fn free_reserved_space(history_dir: &Path) {
    for path in files_in(history_dir) {
        let file = File::options().write(true).open(path).expect("a file of a paused node");
        file.set_len(file.metadata().expect("a length").len()).expect("the same length");
    }
}

/// Damages the history of node `id`, which is down. Each of three nodes gets another kind of
/// damage: a missing manifest, an invalid `CURRENT` file, or corrupted tables.
pub(super) fn damage_history(history_dir: &Path, id: u64) {
    let files_containing = |part: &'static str| {
        let has_part = move |name: &std::ffi::OsStr| name.to_string_lossy().contains(part);
        files_in(history_dir).filter(move |path| path.file_name().is_some_and(has_part))
    };
    match id % 3 {
        0 => files_containing("MANIFEST")
            .for_each(|path| fs::remove_file(path).expect("a file of our own")),
        1 => fs::write(history_dir.join("CURRENT"), "nonsense").expect("a file of our own"),
        _ => {
            assert!(files_containing(".sst").count() > 0, "{} has no table", history_dir.display());
            files_containing(".sst").for_each(|path| damage_data_blocks(&path));
        }
    }
}

/// Inverts bytes in each of a table's data blocks, which a node reads only when it needs them. One
/// block is not enough, because a newer table may have replaced all of its values.
fn damage_data_blocks(path: &Path) {
    /// The index follows the data blocks, and then the properties, whose names begin like this.
    const PROPERTY: &[u8] = b"rocksdb.";
    const INDEX_BYTES_MAX: usize = 100;
    const BLOCK_BYTES_MIN: usize = 64;
    let mut table = fs::read(path).expect("a file of our own");
    let properties_at =
        table.windows(PROPERTY.len()).position(|bytes| bytes == PROPERTY).expect("a table");
    let data = &mut table[..properties_at - INDEX_BYTES_MAX];
    data.iter_mut().step_by(BLOCK_BYTES_MIN).for_each(|byte| *byte = !*byte);
    fs::write(path, table).expect("a file of our own");
}

fn files_in(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(directory).expect("a folder of a node");
    entries.map(|entry| entry.expect("a file").path()).filter(|path| path.is_file())
}
