//! Where the audit trail is written: a file, journald, syslog, or else the node's log.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::time::Duration;

use leasehold_proto::v1;

use super::line::line;
use crate::config::AuditConfig;

const JOURNALD: &str = "/run/systemd/journal/socket";
const SYSLOG: &str = "/dev/log";
/// The facility for security messages that only few may read (10), and the severity "notice" (5).
const SYSLOG_PRIORITY: u8 = 10 * 8 + 5;
/// A log service that takes no line for so long hangs. The line then goes to the node's log.
const SEND_DEADLINE: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Places(Vec<Place>);

#[derive(Debug)]
struct Place {
    kind: Kind,
    path: PathBuf,
    /// Whether the last line could not be written. Only the first failure in a row is logged.
    has_failed: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    File,
    Journald,
    Syslog,
}

impl Places {
    pub(super) fn of(config: &AuditConfig) -> Self {
        let AuditConfig { file, journald, syslog } = config;
        let places = [
            file.clone().map(|file| (Kind::File, file)),
            journald.then(|| (Kind::Journald, JOURNALD.into())),
            syslog.then(|| (Kind::Syslog, SYSLOG.into())),
        ];
        let place = |(kind, path)| Place { kind, path, has_failed: false };
        Self(places.into_iter().flatten().map(place).collect())
    }

    /// Writes an entry to each place. If no place gets it, it goes to the node's log.
    pub(super) fn write(&mut self, entry: &v1::AuditEntry) {
        let line = line(entry);
        let written = self.0.iter_mut().map(|place| place.write(&line));
        if written.filter(|is_written| *is_written).count() > 0 {
            return;
        }
        match entry.result() {
            v1::AuditResult::Done => tracing::info!("audit: {line}"),
            v1::AuditResult::Refused
            | v1::AuditResult::Failed
            | v1::AuditResult::Unknown
            | v1::AuditResult::Unspecified => tracing::warn!("audit: {line}"),
        }
    }
}

impl Place {
    /// Returns whether the line was written.
    fn write(&mut self, line: &str) -> bool {
        let written = match self.kind {
            Kind::File => append(&self.path, line),
            Kind::Journald => {
                let fields = "SYSLOG_IDENTIFIER=leasehold\nPRIORITY=5";
                send(&self.path, &format!("{fields}\nMESSAGE=audit: {line}\n"))
            }
            Kind::Syslog => {
                let process = std::process::id();
                send(&self.path, &format!("<{SYSLOG_PRIORITY}>leasehold[{process}]: audit: {line}"))
            }
        };
        let path = self.path.display();
        match &written {
            Err(error) if !self.has_failed => {
                tracing::error!(%error, "the audit trail can't be written to {path}");
            }
            Ok(()) if self.has_failed => {
                tracing::info!("the audit trail is written to {path} again");
            }
            Ok(()) | Err(_) => {}
        }
        self.has_failed = written.is_err();
        written.is_ok()
    }
}

/// Opens the file for each line, so that other programs may rename it at any time.
pub(super) fn append(path: &Path, line: &str) -> io::Result<()> {
    let mut file = OpenOptions::new().append(true).create(true).mode(0o640).open(path)?;
    file.write_all(format!("{line}\n").as_bytes())?;
    file.sync_data()
}

fn send(socket: &Path, message: &str) -> io::Result<()> {
    let sender = UnixDatagram::unbound()?;
    sender.set_write_timeout(Some(SEND_DEADLINE))?;
    sender.send_to(message.as_bytes(), socket).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_reaches_a_socket_as_one_datagram_and_a_missing_socket_is_reported() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("log");
        let entry = v1::AuditEntry {
            who: "alice\nMESSAGE=forged".to_owned(),
            result: v1::AuditResult::Done.into(),
            ..v1::AuditEntry::default()
        };
        let mut place = Place { kind: Kind::Journald, path: path.clone(), has_failed: false };
        assert!(!place.write(&line(&entry)) && place.has_failed);
        let log = UnixDatagram::bind(&path).unwrap();
        for kind in [Kind::Journald, Kind::Syslog] {
            place.kind = kind;
            assert!(place.write(&line(&entry)) && !place.has_failed);
            let mut received = [0; 4_096];
            let length = log.recv(&mut received).unwrap();
            let text = std::str::from_utf8(&received[..length]).unwrap();
            assert!(text.contains("\"result\":\"done\""), "{text}");
            let lines = if kind == Kind::Journald { 3 } else { 1 };
            assert_eq!(text.lines().count(), lines, "what people type adds no line: {text}");
        }
    }
}
