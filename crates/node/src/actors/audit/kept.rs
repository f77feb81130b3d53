//! The last entries of the audit trail, in memory and in the node's data directory. So a restart of the
//! node loses none of them.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::{fs, io};

use leasehold_proto::v1;

use super::line::{entry, line};
use super::places::append;

/// How many entries are kept. They take about a megabyte.
const KEPT: usize = 1_000;
/// At this size, the file is rewritten with only the last entries.
const BYTES_MAX: u64 = 8 << 20;

#[derive(Debug)]
pub(super) struct Kept {
    path: PathBuf,
    bytes: u64,
    last: VecDeque<v1::AuditEntry>,
}

impl Kept {
    /// Reads the entries from before the last stop, if there are any.
    pub(super) fn read(path: PathBuf) -> Self {
        let text = fs::read(&path).unwrap_or_default();
        // If the machine failed in the middle of a line, the next line must not continue it.
        let is_cut = text.last().is_some_and(|byte| *byte != b'\n');
        let bytes = if is_cut { BYTES_MAX } else { text.len() as u64 };
        let lines = text.rsplit(|byte| *byte == b'\n');
        let mut last: VecDeque<_> = lines.filter_map(entry).take(KEPT).collect();
        last.make_contiguous().reverse();
        Self { path, bytes, last }
    }

    pub(super) fn entries(&self) -> &VecDeque<v1::AuditEntry> {
        &self.last
    }

    pub(super) fn add(&mut self, entry: v1::AuditEntry) {
        let line = line(&entry);
        if self.last.len() >= KEPT {
            self.last.pop_front();
        }
        self.last.push_back(entry);
        let written = if self.bytes < BYTES_MAX {
            self.bytes += line.len() as u64 + 1;
            append(&self.path, &line)
        } else {
            self.rewrite()
        };
        if let Err(error) = written {
            let path = self.path.display();
            tracing::warn!(%error, "{path}: `leasehold audit` lacks an entry after the next start");
        }
    }

    fn rewrite(&mut self) -> io::Result<()> {
        let text: String = self.last.iter().map(|entry| line(entry) + "\n").collect();
        self.bytes = text.len() as u64;
        let new = self.path.with_extension("new");
        let _ = fs::remove_file(&new);
        append(&new, text.trim_end())?;
        fs::rename(new, &self.path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restart_keeps_the_last_entries_and_the_file_does_not_grow_for_ever() {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("audit.log");
        let entry = |number: i64| v1::AuditEntry {
            unix_ms: number,
            detail: "x".repeat(10_000),
            result: v1::AuditResult::Done.into(),
            ..v1::AuditEntry::default()
        };
        let text: String = (0..2_000).map(|number| line(&entry(number)) + "\n").collect();
        fs::write(&path, text).unwrap();
        let mut kept = Kept::read(path.clone());
        kept.add(entry(2_000));
        assert!(fs::metadata(&path).unwrap().len() < 11_000_000);
        kept.add(entry(2_001));
        // The machine fails while a line is written.
        fs::write(&path, fs::read_to_string(&path).unwrap() + "{\"time\":").unwrap();
        Kept::read(path.clone()).add(entry(2_002));
        let read = Kept::read(path);
        assert!(read.entries().iter().cloned().eq((1_003..=2_002).map(entry)));
    }
}
