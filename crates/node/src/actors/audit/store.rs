//! An append-only file in the data directory with the newest entries of the audit log.
//!
//! The audit actor reads it at startup, so a restart loses none of them. Each entry is one line of
//! JSON. When the file gets too large, it is compacted to its last entries.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::{fs, io};

use leasehold_host::LineSink;
use leasehold_proto::v1;

use super::json_line::{format_entry, parse_entry};
use super::outputs::append_line;

/// How many entries are kept. They take about a megabyte.
pub(super) const MAX_STORED_ENTRIES: usize = 1_000;
/// At this size, the file is rewritten with only the last entries.
const MAX_FILE_BYTES: u64 = 8 << 20;

/// The file with the entries.
pub(super) struct AuditStoreFile(pub(super) PathBuf);

/// Reads the last entries in the file, the oldest first. Incomplete lines are skipped.
pub(super) fn read_last_entries(path: &Path) -> io::Result<VecDeque<v1::AuditEntry>> {
    let text = fs::read(path)?;
    let lines = text.rsplit(|byte| *byte == b'\n');
    let mut entries: VecDeque<_> = lines.filter_map(parse_entry).take(MAX_STORED_ENTRIES).collect();
    entries.make_contiguous().reverse();
    Ok(entries)
}

impl LineSink for AuditStoreFile {
    fn write(&mut self, line: &[u8]) -> io::Result<()> {
        if fs::metadata(&self.0).is_ok_and(|file| file.len() >= MAX_FILE_BYTES) {
            self.compact()?;
        }
        append_line(&self.0, line)
    }
}

impl AuditStoreFile {
    /// Rewrites the file with only its last entries, through a temporary file and a rename.
    fn compact(&self) -> io::Result<()> {
        let lines: Vec<String> = read_last_entries(&self.0)?.iter().map(format_entry).collect();
        let temporary = self.0.with_extension("new");
        let _ = fs::remove_file(&temporary);
        append_line(&temporary, lines.join("\n").as_bytes())?;
        fs::rename(temporary, &self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restart_keeps_the_last_entries_and_the_file_does_not_grow_forever() {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("audit.log");
        let entry = |number: i64| v1::AuditEntry {
            unix_ms: number,
            detail: "x".repeat(10_000),
            result: v1::AuditResult::Done.into(),
            ..v1::AuditEntry::default()
        };
        let add = |number| {
            AuditStoreFile(path.clone()).write(format_entry(&entry(number)).as_bytes()).unwrap()
        };
        let text: String = (0..2_000).map(|number| format_entry(&entry(number)) + "\n").collect();
        fs::write(&path, text).unwrap();
        add(2_000);
        assert!(fs::metadata(&path).unwrap().len() < 11_000_000);
        add(2_001);
        // The machine fails while a line is written.
        fs::write(&path, fs::read_to_string(&path).unwrap() + "{\"time\":").unwrap();
        add(2_002);
        assert!(read_last_entries(&path).unwrap().into_iter().eq((1_003..=2_002).map(entry)));
    }
}
