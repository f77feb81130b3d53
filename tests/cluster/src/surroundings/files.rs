//! Files that hang, and a history with damaged files.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, FileType, Mode, OFlags, mknodat};

/// A FIFO in the place of a file. A process that opens it waits, as on a mount that hangs. Dropping
/// this puts the file back, and lets those processes go on.
#[derive(Debug)]
pub(super) struct HungFile(PathBuf);

impl HungFile {
    pub(super) fn replace(path: PathBuf) -> Self {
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
        // A reader that has waited gets what is in the file. Errors show in the checks that follow.
        let _ = fs::rename(self.0.with_extension("real"), &self.0);
        let _ = fs::read(&self.0).and_then(|content| fifo.write(&content));
    }
}

pub(super) fn make_fifo(path: &Path) {
    mknodat(CWD, path, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0).expect("a FIFO");
}

/// Opens both ends of a FIFO. Reads and writes don't wait.
pub(super) fn open_fifo(path: &Path) -> File {
    let flags = OFlags::RDWR | OFlags::NONBLOCK | OFlags::CLOEXEC;
    rustix::fs::open(path, flags, Mode::empty()).expect("a FIFO of our own").into()
}

/// Frees the space that RocksDB has reserved behind the end of its files. With it, a full disk
/// takes hours of history. The process that writes the files must be paused.
pub(super) fn free_reserved_space(history: &Path) {
    for path in files_in(history) {
        let file = File::options().write(true).open(path).expect("a file of a paused node");
        file.set_len(file.metadata().expect("a length").len()).expect("the same length");
    }
}

/// Damages the history of node `id`, which is down. The kind of damage depends on the node.
pub(super) fn damage_history(history: &Path, id: u64) {
    let named = |part: &'static str| {
        let has_part = move |name: &std::ffi::OsStr| name.to_string_lossy().contains(part);
        files_in(history).filter(move |path| path.file_name().is_some_and(has_part))
    };
    match id % 3 {
        0 => named("MANIFEST").for_each(|path| fs::remove_file(path).expect("a file of our own")),
        1 => fs::write(history.join("CURRENT"), "nonsense").expect("a file of our own"),
        _ => {
            assert!(named(".sst").count() > 0, "{} has no table", history.display());
            named(".sst").for_each(|path| change_two_bytes(&path));
        }
    }
}

/// The bytes are in a table's first block of data, which a node reads only when it needs it.
fn change_two_bytes(path: &Path) {
    const AT: u64 = 8;
    let file = File::options().read(true).write(true).open(path).expect("a file of our own");
    let mut bytes = [0; 2];
    file.read_exact_at(&mut bytes, AT).expect("two bytes");
    file.write_all_at(&bytes.map(|byte| !byte), AT).expect("two other bytes");
}

fn files_in(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(directory).expect("a folder of a node");
    entries.map(|entry| entry.expect("a file").path()).filter(|path| path.is_file())
}
