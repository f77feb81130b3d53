//! The error for a request that is at fault. Any other error of an operation is the server's, and
//! its text is only for the log.

use std::fmt;

use leasehold_types::names::{FeatureId, SetName};

/// `Display` gives the text for the command line. API and pages show only `message`.
#[derive(Debug, thiserror::Error)]
pub struct Rejection {
    pub kind: RejectionKind,
    /// The field of the request that must change.
    pub field: String,
    pub message: String,
    pub term_conflict: Option<TermConflict>,
    command_hint: Option<String>,
}

/// Why an order for a whole contract does not fit one of its terms.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TermConflict {
    /// The term would have too few or too many units of this feature.
    Units(FeatureId),
    /// The last term would end before it starts.
    EndBeforeStart,
    /// A renewal of all sets does not say whether it means this contract.
    Undecided(SetName),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RejectionKind {
    Invalid,
    NotFound,
    /// The request is well-formed, but doesn't fit what is stored.
    Conflict,
}

impl RejectionKind {
    pub fn of(self, field: &str, message: impl Into<String>) -> Rejection {
        Rejection {
            kind: self,
            field: field.to_owned(),
            message: message.into(),
            term_conflict: None,
            command_hint: None,
        }
    }
}

impl Rejection {
    pub(crate) fn in_term(self, conflict: TermConflict) -> Self {
        Self { term_conflict: Some(conflict), ..self }
    }

    /// Adds advice that helps only on the command line.
    pub(crate) fn hint(self, hint: impl Into<String>) -> Self {
        Self { command_hint: Some(hint.into()), ..self }
    }

    /// Adds the subcommand that lists the valid values.
    pub fn see(self, command: &str) -> Self {
        self.hint(format!("see `license-node {command}`"))
    }
}

impl fmt::Display for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        self.command_hint.iter().try_for_each(|hint| write!(f, ": {hint}"))
    }
}

pub(crate) trait Rejecting<T> {
    /// Blames the error of a check on a field of the request.
    fn rejecting(self, field: &str) -> Result<T, Rejection>;
}

impl<T, E: fmt::Display> Rejecting<T> for Result<T, E> {
    fn rejecting(self, field: &str) -> Result<T, Rejection> {
        self.map_err(|error| RejectionKind::Invalid.of(field, format!("{error:#}")))
    }
}
