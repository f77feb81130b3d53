//! A breakable destination for a node's standard error, for the dependency fault tests.
//!
//! The node logs either to a file on a small tmpfs, which the test can fill, or to a pipe, whose
//! reader the test can stop. A background task copies both into the node's usual log file.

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
    /// The tmpfs that holds `file` and `pipe`.
    disk: PathBuf,
    file: File,
    pipe: File,
    /// The node's usual log file.
    copy: File,
    reader: JoinSet<()>,
}

impl StderrSink {
    pub(super) fn new(id: u64, log_path: &Path) -> Self {
        let disk = Path::new(SCRATCH_DIR).join(format!("log-{id}"));
        fs::create_dir(&disk).expect("a folder in memory");
        run_command(&format!("mount -t tmpfs -o size={DISK_MB}m leasehold-log {}", disk.display()))
            .expect("a disk for the log");
        make_fifo(&disk.join("pipe"));
        let pipe = open_fifo(&disk.join("pipe"));
        let open = |path: &Path| {
            File::options().create(true).read(true).append(true).open(path).expect("our own file")
        };
        let file = open(&disk.join("file"));
        let copy = open(log_path);
        let mut sink = Self { disk, file, pipe, copy, reader: JoinSet::new() };
        sink.start_reader();
        sink
    }

    /// The file or the pipe to which a node must log, so that `fault` affects it.
    pub(super) fn path(&self, fault: WriteFault) -> PathBuf {
        self.disk.join(match fault {
            WriteFault::Full => "file",
            WriteFault::Hangs => "pipe",
        })
    }

    /// Fills the disk, or stops the pipe's reader.
    pub(super) async fn inject(&mut self, fault: WriteFault) {
        let mut output = match fault {
            WriteFault::Full => {
                write_until_full(&self.disk.join("filler"));
                File::options().append(true).open(self.path(fault)).expect("our own file")
            }
            WriteFault::Hangs => {
                self.reader.shutdown().await;
                open_fifo(&self.path(fault))
            }
        };
        // Empty lines fill the pipe, or the last block of the file, so that the fault hits the
        // node's very next line.
        while output.write(b"\n").is_ok() {}
    }

    pub(super) fn repair(&mut self, fault: WriteFault) {
        match fault {
            WriteFault::Full => fs::remove_file(self.disk.join("filler")).expect("our own file"),
            WriteFault::Hangs => self.start_reader(),
        }
    }

    fn start_reader(&mut self) {
        let files = [&self.file, &self.pipe, &self.copy];
        let [file, pipe, copy] = files.map(|file| file.try_clone().expect("one more descriptor"));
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
    let mut new_output = Vec::new();
    for mut source in sources {
        // An error means that the pipe is empty.
        let _ = source.read_to_end(&mut new_output);
    }
    // Drops the empty lines with which `inject` has filled the file or the pipe.
    new_output.dedup_by(|byte, previous| *byte == b'\n' && *previous == b'\n');
    // An error can be ignored: the copy is read only by people, and by checks that fail if it is
    // incomplete.
    let _ = copy.write_all(&new_output);
}
