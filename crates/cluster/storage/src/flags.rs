//! Marker files that make the flags `--moved` and `--restored` work only once.
//!
//! A node rejects a data directory that is a copy, unless the operator confirms with one of these
//! flags that it was moved or restored from a backup. A flag is meant for one start, but often
//! stays in a service file for years. So `DataDirectory::open` records it in a marker file, and
//! later starts ignore it.
//!
//! A start without the flag deletes the marker, so the operator can use the flag again. After a
//! reboot, `--restored` takes effect even if its marker exists, because the whole disk, including
//! the marker, may have been restored meanwhile.

use std::path::Path;

use crate::error::OpenError;
use crate::files;

/// A flag that an operator gives at a start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecoveryFlag {
    Moved,
    Restored,
}

impl RecoveryFlag {
    /// The flag as it is written in a command.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Moved => "--moved",
            Self::Restored => "--restored",
        }
    }

    /// The marker's name. `said` means that the operator has passed the flag.
    #[must_use]
    pub fn marker_file(self) -> &'static str {
        match self {
            Self::Moved => "said-moved",
            Self::Restored => "said-restored",
        }
    }

    /// Whether the marker file exists, which means that the previous start had this flag.
    pub(crate) fn is_recorded(self, directory: &Path) -> bool {
        directory.join(self.marker_file()).exists()
    }

    pub(crate) fn record(self, directory: &Path) -> Result<(), OpenError> {
        files::replace(
            &directory.join(self.marker_file()),
            &[b"there until a start without the flag\n"],
        )
        .map_err(|source| OpenError::io(directory, "recording the flags of this start", source))
    }

    pub(crate) fn clear(self, directory: &Path) -> Result<(), OpenError> {
        files::remove_if_exists(&directory.join(self.marker_file()))
            .map_err(|source| OpenError::io(directory, "recording the flags of this start", source))
    }
}
