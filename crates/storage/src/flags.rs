//! The flags `--moved` and `--restored`, with which an operator confirms where a data directory
//! comes from. A flag is meant for one start, but often stays in a service file for years. So the
//! directory records that a start had a flag, and later starts ignore it. After a start without the
//! flag, the operator can use it again. `--restored` also counts again after a boot of the machine,
//! because the whole disk may have been set back meanwhile.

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

    fn marker_file(self) -> &'static str {
        match self {
            Self::Moved => "said-moved",
            Self::Restored => "said-restored",
        }
    }

    /// Whether an earlier start had this flag, and every start since then.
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
