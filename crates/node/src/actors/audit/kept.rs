//! The last entries of the audit trail, in the node's data directory. So a restart of the node loses
//! none of them.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::{fs, io};

use leasehold_host::LineSink;
use leasehold_proto::v1;

use super::line::{entry, line};
use super::outputs::append;

/// How many entries are kept. They take about a megabyte.
pub(super) const KEPT: usize = 1_000;
/// At this size, the file is rewritten with only the last entries.
const BYTES_MAX: u64 = 8 << 20;

/// The file with the entries.
pub(super) struct KeptFile(pub(super) PathBuf);

/// Reads the last entries in the file, the oldest first. Lines that are not whole are skipped.
pub(super) fn read(path: &Path) -> io::Result<VecDeque<v1::AuditEntry>> {
    let text = fs::read(path)?;
    let lines = text.rsplit(|byte| *byte == b'\n');
    let mut last: VecDeque<_> = lines.filter_map(entry).take(KEPT).collect();
    last.make_contiguous().reverse();
    Ok(last)
}

impl LineSink for KeptFile {
    fn write(&mut self, line: &[u8]) -> io::Result<()> {
        if fs::metadata(&self.0).is_ok_and(|file| file.len() >= BYTES_MAX) {
            self.shorten()?;
        }
        append(&self.0, line)
    }
}

impl KeptFile {
    fn shorten(&self) -> io::Result<()> {
        let lines: Vec<String> = read(&self.0)?.iter().map(line).collect();
        let new = self.0.with_extension("new");
        let _ = fs::remove_file(&new);
        append(&new, lines.join("\n").as_bytes())?;
        fs::rename(new, &self.0)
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
        let add = |number| KeptFile(path.clone()).write(line(&entry(number)).as_bytes()).unwrap();
        let text: String = (0..2_000).map(|number| line(&entry(number)) + "\n").collect();
        fs::write(&path, text).unwrap();
        add(2_000);
        assert!(fs::metadata(&path).unwrap().len() < 11_000_000);
        add(2_001);
        // The machine fails while a line is written.
        fs::write(&path, fs::read_to_string(&path).unwrap() + "{\"time\":").unwrap();
        add(2_002);
        assert!(read(&path).unwrap().into_iter().eq((1_003..=2_002).map(entry)));
    }
}
