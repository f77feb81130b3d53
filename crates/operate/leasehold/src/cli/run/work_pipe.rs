//! The named pipe through which the command of `leasehold run` reports its work, line by line.

use std::io;
use std::path::PathBuf;

use leasehold_client::{Guard, Usage};
use leasehold_types::limits::COUNT_PER_REPORT_MAX;
use rustix::fs::{CWD, Mode, mkfifoat};
use tempfile::TempDir;
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;

use crate::cli::print::print_notice;

/// `PIPE_BUF`: up to this size, the lines of several writers are not mixed.
const LINE_BYTES_MAX: usize = 4_096;
/// The most that a pipe can hold, so that one read empties it.
const PIPE_BYTES_MAX: usize = 1 << 20;
const PIPE_NAME: &str = "work";

pub(super) struct WorkPipe {
    folder: TempDir,
    pipe: pipe::Receiver,
    /// The line whose end has not arrived yet.
    line: Vec<u8>,
    line_number: u64,
}

impl WorkPipe {
    pub(super) fn create() -> io::Result<Self> {
        let folder = TempDir::with_prefix("leasehold-run-")?;
        let path = folder.path().join(PIPE_NAME);
        mkfifoat(CWD, &path, Mode::RUSR | Mode::WUSR)?;
        // As a writer itself, this process sees no end of file between two writers.
        let pipe = pipe::OpenOptions::new().read_write(true).open_receiver(path)?;
        Ok(Self { folder, pipe, line: Vec::new(), line_number: 0 })
    }

    pub(super) fn path(&self) -> PathBuf {
        self.folder.path().join(PIPE_NAME)
    }

    /// Waits for input, and reports its lines. Canceling this loses nothing.
    pub(super) async fn report_next(&mut self, license: &Guard) -> io::Result<()> {
        let mut bytes = [0; LINE_BYTES_MAX];
        let count = self.pipe.read(&mut bytes).await?;
        self.report(&bytes[..count], license);
        Ok(())
    }

    /// Reports what is left after the command has ended.
    pub(super) fn report_rest(mut self, license: &Guard) {
        let mut bytes = vec![0; PIPE_BYTES_MAX];
        // The runtime may not have noticed the last bytes yet. An empty pipe gives an error.
        let count = rustix::io::read(&self.pipe, &mut bytes[..]).unwrap_or(0);
        self.report(&bytes[..count], license);
        self.report(b"\n", license);
    }

    fn report(&mut self, bytes: &[u8], license: &Guard) {
        for &byte in bytes {
            if byte == b'\n' {
                self.line_number += 1;
                if let Err(error) = report_line(&std::mem::take(&mut self.line), license) {
                    let number = self.line_number;
                    print_notice(&format!(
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
