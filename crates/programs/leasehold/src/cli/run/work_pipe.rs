//! The pipe through which the command of `leasehold run` reports its work, line by line.

use std::fs::{File, Permissions};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use leasehold_client::{Guard, Usage, new_request_id};
use leasehold_types::limits::COUNT_PER_REPORT_MAX;
use rustix::fs::{CWD, Mode, fchmod, mkfifoat};
use rustix::io::{FdFlags, fcntl_dupfd_cloexec, fcntl_setfd};
use tempfile::TempDir;
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;

use super::notices::queue_notice;

/// `PIPE_BUF`: up to this size, the lines of several writers are not mixed.
const LINE_BYTES_MAX: usize = 4_096;
/// The most that a pipe can hold, so that one read empties it.
const PIPE_BYTES_MAX: usize = 1 << 20;
/// Anyone who finds the pipe may write, because the command may become another user.
const PIPE_MODE: Mode = Mode::from_raw_mode(0o622);
/// Others can't list the folder, so the pipe's name is a secret.
const FOLDER_MODE: u32 = 0o711;
/// Scripts use the descriptors up to 9 for themselves, and shells a few more.
const INHERITED_DESCRIPTOR_MIN: i32 = 50;

pub(super) struct WorkPipe {
    pipe: pipe::Receiver,
    path: PathBuf,
    /// The folder's lock, or the descriptor that the command inherits.
    _descriptor: OwnedFd,
    _folder: Option<TempDir>,
    /// The line whose end has not arrived yet.
    line: Vec<u8>,
    line_number: u64,
}

impl WorkPipe {
    /// A named pipe is better, because some programs close the descriptors that they inherit.
    pub(super) fn create() -> io::Result<Self> {
        Self::create_named().or_else(|_| Self::create_inherited())
    }

    fn create_named() -> io::Result<Self> {
        let folder = TempDir::with_prefix("leasehold-run-")?;
        // `systemd-tmpfiles` skips a folder that is locked. Some file systems have no such locks.
        let lock = File::open(folder.path())?;
        let _ = lock.try_lock_shared();
        lock.set_permissions(Permissions::from_mode(FOLDER_MODE))?;
        let secret = hex::encode(new_request_id().map_err(io::Error::other)?);
        let path = folder.path().join(format!("work-{secret}"));
        mkfifoat(CWD, &path, PIPE_MODE)?;
        // As a writer itself, this process sees no end of file between two writers.
        let pipe = pipe::OpenOptions::new().read_write(true).open_receiver(&path)?;
        Self::new(pipe, path, lock.into(), Some(folder))
    }

    fn create_inherited() -> io::Result<Self> {
        let (reader, writer) = io::pipe()?;
        let inherited = fcntl_dupfd_cloexec(writer, INHERITED_DESCRIPTOR_MIN)?;
        fcntl_setfd(&inherited, FdFlags::empty())?;
        let path = format!("/dev/fd/{}", inherited.as_raw_fd()).into();
        Self::new(pipe::Receiver::from_owned_fd(reader.into())?, path, inherited, None)
    }

    fn new(
        pipe: pipe::Receiver,
        path: PathBuf,
        descriptor: OwnedFd,
        folder: Option<TempDir>,
    ) -> io::Result<Self> {
        fchmod(&pipe, PIPE_MODE)?;
        let line = Vec::new();
        Ok(Self { pipe, path, _descriptor: descriptor, _folder: folder, line, line_number: 0 })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Waits for input, and reports its lines. Canceling this loses nothing.
    pub(super) async fn report_next(&mut self, license: &Guard) -> io::Result<()> {
        let mut bytes = [0; LINE_BYTES_MAX];
        let count = self.pipe.read(&mut bytes).await?;
        self.report(&bytes[..count], license);
        Ok(())
    }

    /// Reports what is left after the job has ended. Returns whether it has ever written a line.
    pub(super) fn report_rest(mut self, license: &Guard) -> bool {
        let mut bytes = vec![0; PIPE_BYTES_MAX];
        // The runtime may not have noticed the last bytes yet. An empty pipe gives an error.
        let count = rustix::io::read(&self.pipe, &mut bytes[..]).unwrap_or(0);
        self.report(&bytes[..count], license);
        if !self.line.is_empty() {
            self.report(b"\n", license);
        }
        self.line_number > 0
    }

    fn report(&mut self, bytes: &[u8], license: &Guard) {
        for &byte in bytes {
            if byte == b'\n' {
                self.line_number += 1;
                if let Err(error) = report_line(&std::mem::take(&mut self.line), license) {
                    let number = self.line_number;
                    queue_notice(&format!(
                        "line {number} of LEASEHOLD_WORK is not billed: {error}"
                    ));
                }
            } else if self.line.len() < LINE_BYTES_MAX {
                self.line.push(byte);
            }
        }
    }
}

fn report_line(line: &[u8], license: &Guard) -> Result<(), String> {
    if line.len() >= LINE_BYTES_MAX {
        return Err(format!("it has more than {LINE_BYTES_MAX} bytes"));
    }
    let text = String::from_utf8_lossy(line);
    let words: Vec<&str> = text.trim_start_matches('\u{feff}').split_whitespace().collect();
    let Some((feature, counts)) = words.split_first() else { return Ok(()) };
    let usage = parse_counts(counts).ok_or_else(|| {
        format!(
            "expected a feature and counts up to {COUNT_PER_REPORT_MAX} in UTF-8, such as \
             `asr.tier1 recognitions=3 syntheses=0 cpa_results=0`"
        )
    })?;
    license.report(feature, usage).map_err(|error| error.to_string())
}

fn parse_counts(words: &[&str]) -> Option<Usage> {
    let mut usage = Usage::default();
    for word in words {
        let (name, count) = word.split_once('=')?;
        let counter = match name {
            "recognitions" => &mut usage.recognitions,
            "syntheses" => &mut usage.syntheses,
            "cpa_results" => &mut usage.cpa_results,
            _ => return None,
        };
        *counter += count.parse::<u64>().ok().filter(|count| *count <= COUNT_PER_REPORT_MAX)?;
    }
    (!words.is_empty()).then_some(usage)
}
