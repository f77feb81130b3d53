//! A report of work that can outlive its process, and its file in an engine's `state_dir`.
//!
//! The file `CLUSTER.INSTANCE.NUMBER.TIME.work` has a `leasehold.v1.ReportRequest`, and never changes. `TIME` is
//! that of its oldest work, in seconds since 1970. The cluster counts each number of an instance once, so any number
//! of clients may send the same file.

use std::fmt;
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use leasehold_host::{TemporaryName, write_and_rename};
use leasehold_types::names::ClusterId;
use leasehold_wire::v1::ReportRequest;
use prost::Message;

/// Receipts are secrets.
const FILE_MODE: u32 = 0o600;
/// A file outlasts the month's bill.
const KEPT: Duration = Duration::from_hours(35 * 24);
/// A node accepts no larger request.
const FILE_BYTES_MAX: u64 = 1 << 20;

#[derive(Debug)]
pub(crate) struct SavedReport {
    pub(crate) cluster: ClusterId,
    pub(crate) oldest_work: SystemTime,
    pub(crate) request: ReportRequest,
}

/// A file with a report, as its name describes it.
pub(crate) struct ReportFile {
    pub(crate) path: PathBuf,
    pub(crate) cluster: ClusterId,
    oldest_work: SystemTime,
}

impl SavedReport {
    pub(crate) fn path_in(&self, folder: &Path) -> PathBuf {
        let ReportRequest { engine_instance, number, .. } = &self.request;
        let since_1970 = self.oldest_work.duration_since(SystemTime::UNIX_EPOCH);
        let [instance, time] =
            [hex::encode(engine_instance), since_1970.unwrap_or_default().as_secs().to_string()];
        folder.join(format!("{}.{instance}.{number}.{time}.work", self.cluster))
    }

    /// The request for an attempt now.
    pub(crate) fn to_request(&self) -> ReportRequest {
        let age = self.oldest_work.elapsed().unwrap_or_default();
        ReportRequest {
            age_ms: age.as_millis().try_into().unwrap_or(u64::MAX),
            ..self.request.clone()
        }
    }
}

/// On return, all `reports` are on disk.
pub(crate) fn save<'a>(
    folder: &Path,
    reports: impl IntoIterator<Item = &'a SavedReport>,
) -> io::Result<()> {
    for report in reports {
        let path = report.path_in(folder);
        if !path.exists() {
            let bytes = report.request.encode_to_vec();
            write_and_rename(&path, TemporaryName::Random, FILE_MODE, |file| {
                file.write_all(&bytes)
            })?;
        }
    }
    // Some network file systems can't sync a folder.
    let _ = File::open(folder)?.sync_all();
    Ok(())
}

impl ReportFile {
    /// All files, oldest first. Those that are not for `clusters` are deleted after 35 days.
    pub(crate) fn list(folder: &Path, clusters: &[ClusterId]) -> Vec<Self> {
        let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
        let mut files = Vec::from_iter(entries.filter_map(|entry| Self::at(entry.path())));
        let is_old = |file: &Self| file.oldest_work.elapsed().is_ok_and(|age| age > KEPT);
        for file in files.extract_if(.., |file| !clusters.contains(&file.cluster) && is_old(file)) {
            let _ = std::fs::remove_file(&file.path);
        }
        files.sort_by_key(|file| file.oldest_work);
        files
    }

    fn at(path: PathBuf) -> Option<Self> {
        let parts = Vec::from_iter(path.file_name()?.to_str()?.split('.'));
        let [cluster, _, _, time, "work"] = parts[..] else { return None };
        let oldest_work =
            SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(time.parse().ok()?))?;
        Some(Self { cluster: cluster.parse().ok()?, oldest_work, path })
    }

    /// Returns the report, and the lock that keeps other clients from sending it. `None`: another one has taken it.
    pub(crate) fn lock_and_read(&self) -> io::Result<Option<(SavedReport, File)>> {
        let file = match File::open(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            opened => opened?,
        };
        // Without locks, as on some network file systems, the report is only sent more often.
        if let Err(std::fs::TryLockError::WouldBlock) = file.try_lock() {
            return Ok(None);
        }
        let mut bytes = Vec::new();
        (&file).take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
        let request = ReportRequest::decode(&bytes[..])?;
        if request.items.is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let Self { cluster, oldest_work, .. } = *self;
        Ok(Some((SavedReport { cluster, oldest_work, request }, file)))
    }
}

/// What has become of the work that no node has confirmed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum UnconfirmedWork {
    /// There is none.
    None,
    /// It is in this `state_dir`. This client or a later one sends it.
    Saved(PathBuf),
    /// It is lost when the process ends, for this reason.
    NotSaved(String),
}

impl fmt::Display for UnconfirmedWork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::None => f.write_str("nodes have all work"),
            Self::Saved(folder) => write!(
                f,
                "the work is saved in {}, and the next client with that folder sends it",
                folder.display()
            ),
            Self::NotSaved(reason) => {
                write!(f, "the work is not saved, so the vendor's bill may lack it: {reason}")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn report(cluster: u8, oldest_work: SystemTime) -> SavedReport {
        let request = ReportRequest {
            engine_instance: vec![0xab; 16].into(),
            number: 7,
            items: vec![Default::default()],
            first_attempt_clock_ms: Some(9),
            ..ReportRequest::default()
        };
        SavedReport { cluster: ClusterId([cluster; 16]), oldest_work, request }
    }

    #[test]
    fn a_file_keeps_its_format_is_private_and_has_one_sender_at_a_time() {
        let folder = tempfile::tempdir().unwrap();
        let saved = report(1, SystemTime::UNIX_EPOCH + Duration::from_secs(5));
        save(folder.path(), [&saved]).unwrap();
        let path = folder.path().join(format!("{}.{}.7.5.work", "01".repeat(16), "ab".repeat(16)));
        assert_eq!(
            std::fs::read(&path).unwrap(),
            [&b"\x0a\x10"[..], &[0xab; 16], b"\x10\x07\x1a\x00\x28\x09"].concat()
        );
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);

        let [file] = &ReportFile::list(folder.path(), &[saved.cluster])[..] else { panic!() };
        let (read, lock) = file.lock_and_read().unwrap().unwrap();
        assert_eq!((read.request, read.oldest_work), (saved.request, saved.oldest_work));
        assert!(file.lock_and_read().unwrap().is_none());
        drop(lock);
        std::fs::write(path, "").unwrap();
        assert!(file.lock_and_read().is_err());
    }

    #[test]
    fn the_work_for_another_cluster_waits_for_35_days() {
        let folder = tempfile::tempdir().unwrap();
        let day = Duration::from_hours(24);
        let reports = [34, 36].map(|days| report(2, SystemTime::now() - days * day));
        save(folder.path(), &reports).unwrap();
        assert_eq!(ReportFile::list(folder.path(), &[ClusterId([1; 16])]).len(), 1);
        assert_eq!(reports.map(|report| report.path_in(folder.path()).exists()), [true, false]);
    }
}
