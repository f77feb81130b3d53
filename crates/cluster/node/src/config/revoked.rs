//! The file `revoked` beside a cluster's secret. It has the id of one revoked certificate on each line, so that a
//! revocation outlasts the cluster's ledger. Text behind `#` is a comment.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::Path;

use leasehold_types::client_certificate::CertificateId;
use leasehold_types::file_text;
use leasehold_types::limits::SETTINGS_FILE_BYTES_MAX;

use super::NodeConfig;

#[derive(Debug, Default)]
pub struct RevokedFile {
    pub text: String,
    pub ids: BTreeSet<CertificateId>,
    /// Why ids may be missing. A node starts anyway, with those that it could read.
    pub problem: Option<String>,
}

impl RevokedFile {
    pub const NAME: &str = "revoked";

    /// A missing file revokes nothing.
    #[must_use]
    pub fn read(file: &Path) -> Self {
        let text = match leasehold_host::read_at_most(file, SETTINGS_FILE_BYTES_MAX) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Self::default(),
            Err(error) => Err(error.to_string()),
            Ok(bytes) => file_text::decode(&bytes).map_err(|error| error.to_string()),
        };
        let (text, problem) = match text {
            Ok(text) => (text, None),
            Err(error) => {
                (String::new(), Some(format!("{} can't be read: {error}", file.display())))
            }
        };
        let mut read = Self { problem, ..Self::default() };
        for (number, line) in (1..).zip(text.lines()) {
            let entry = line.split('#').next().unwrap_or_default().trim();
            match entry.parse() {
                Ok(id) => read.ids.extend([id]),
                Err(_) if entry.is_empty() => {}
                Err::<CertificateId, _>(error) => {
                    read.problem = Some(format!("{}, line {number}: {error}", file.display()));
                }
            }
        }
        Self { text, ..read }
    }

    /// Appends those of the ids that are missing.
    pub fn add(&mut self, ids: impl IntoIterator<Item = CertificateId>) {
        for id in ids.into_iter().filter(|id| self.ids.insert(*id)) {
            let separator =
                if self.text.is_empty() || self.text.ends_with('\n') { "" } else { "\n" };
            self.text += &format!("{separator}{id}\n");
        }
    }
}

impl NodeConfig {
    #[must_use]
    pub fn read_revoked(&self) -> RevokedFile {
        let secret = self.cluster.as_ref().and_then(|cluster| cluster.secret_file.as_ref());
        secret.map_or_default(|secret| RevokedFile::read(&secret.with_file_name(RevokedFile::NAME)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrong_line_is_named_and_hides_no_other() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(
            &file,
            "\u{feff}# bob\r\n000000000000000a\r\nalice\r\n\r\n000000000000000B # ivr",
        )
        .unwrap();
        let read = RevokedFile::read(file.path());
        assert_eq!(read.ids, [10, 11].map(CertificateId).into());
        assert!(read.problem.unwrap().contains("line 3: expected 16 hexadecimal digits"));
    }
}
