//! The standard error of a node: a file on a small disk, or a pipe. A reader copies both into the
//! node's usual log file.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::task::JoinSet;

use super::fault::WriteFault;
use super::files::{make_fifo, open_fifo};
use super::sandbox::SCRATCH_DIR;
use crate::command::run_command;
use crate::disk::write_until_full;

/// Enough for the log of some hours of chaos.
const DISK_MB: u64 = 32;
/// A pipe holds much more than a node logs in this time.
const COPY_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub(super) struct StderrSink {
    disk: PathBuf,
    file: File,
    pipe: File,
    copy: File,
    reader: JoinSet<()>,
}

impl StderrSink {
    pub(super) fn new(id: u64, copy: &Path) -> Self {
        let disk = Path::new(SCRATCH_DIR).join(format!("log-{id}"));
        fs::create_dir(&disk).expect("a folder in memory");
        run_command(&format!("mount -t tmpfs -o size={DISK_MB}m leasehold-log {}", disk.display()))
            .expect("a disk for the log");
        make_fifo(&disk.join("pipe"));
        let pipe = open_fifo(&disk.join("pipe"));
        let open = |path: &Path| {
            File::options().create(true).read(true).append(true).open(path).expect("our own file")
        };
        let (file, copy) = (open(&disk.join("file")), open(copy));
        let mut standard_error = Self { disk, file, pipe, copy, reader: JoinSet::new() };
        standard_error.start_reader();
        standard_error
    }

    /// The file or the pipe to which a node must write for this blockage to hit it.
    pub(super) fn path(&self, blockage: WriteFault) -> PathBuf {
        self.disk.join(match blockage {
            WriteFault::Full => "file",
            WriteFault::Hangs => "pipe",
        })
    }

    /// Empty lines fill the pipe, or the last block of the file, so that the very next line is hit.
    pub(super) async fn inject(&mut self, blockage: WriteFault) {
        let mut output = match blockage {
            WriteFault::Full => {
                write_until_full(&self.disk.join("filler"));
                File::options().append(true).open(self.path(blockage)).expect("our own file")
            }
            WriteFault::Hangs => {
                self.reader.shutdown().await;
                open_fifo(&self.path(blockage))
            }
        };
        while output.write(b"\n").is_ok() {}
    }

    pub(super) fn repair(&mut self, blockage: WriteFault) {
        match blockage {
            WriteFault::Full => fs::remove_file(self.disk.join("filler")).expect("our own file"),
            WriteFault::Hangs => self.start_reader(),
        }
    }

    fn start_reader(&mut self) {
        let files = [&self.file, &self.pipe, &self.copy];
        let [file, pipe, copy] = files.map(|it| it.try_clone().expect("one more descriptor"));
        self.reader.spawn(async move {
            loop {
                copy_new_output([&file, &pipe], &copy);
                tokio::time::sleep(COPY_INTERVAL).await;
            }
        });
    }
}

impl Drop for StderrSink {
    fn drop(&mut self) {
        copy_new_output([&self.file, &self.pipe], &self.copy);
    }
}

fn copy_new_output(sources: [&File; 2], mut copy: &File) {
    let mut news = Vec::new();
    for mut source in sources {
        // An error means that the pipe is empty.
        let _ = source.read_to_end(&mut news);
    }
    news.dedup_by(|one, other| *one == b'\n' && *other == b'\n');
    // Only people read the copy, and tests that fail without it.
    let _ = copy.write_all(&news);
}
