//! The single error type of the embedded SDK, and the conversions from the errors of
//! `leasehold-client`. The C and Python wrappers translate it into status codes and exceptions.

use leasehold_client::{CheckError, CheckinError, CheckoutError, Denial, FlushError};

/// Why an operation failed. Each variant maps to a status code in C and an exception in Python.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SdkError {
    /// A node rejected the request, with a reason.
    #[error("denied ({}): {}", .0.reason_name(), .0)]
    Denied(Denial),
    /// No node answered in time.
    #[error("{0}")]
    Unavailable(String),
    /// Too many checkouts of this client wait for an answer.
    #[error("{0}")]
    Overloaded(String),
    /// The calling program passed an invalid argument or setting.
    #[error("{0}")]
    Invalid(String),
    #[error("the client is closed")]
    Closed,
    #[error("the checkout was canceled")]
    Canceled,
    /// A forked child used a client or a license of its parent.
    #[error("the client belongs to the process that forked this one: open a new client here")]
    Forked,
    /// The operating system refused something, or the SDK has a bug.
    #[error("{0}")]
    Internal(String),
}

impl From<CheckoutError> for SdkError {
    fn from(error: CheckoutError) -> Self {
        match error {
            CheckoutError::Denied(denial) => Self::Denied(denial),
            CheckoutError::Unavailable { .. } => Self::Unavailable(error.to_string()),
            CheckoutError::Overloaded { .. } => Self::Overloaded(error.to_string()),
            CheckoutError::Stopped => Self::Closed,
        }
    }
}

impl From<CheckError> for SdkError {
    fn from(error: CheckError) -> Self {
        if let CheckError::Denied(denial) = error {
            return Self::Denied(denial);
        }
        if error == CheckError::Stopped {
            Self::Closed
        } else {
            Self::Unavailable(error.to_string())
        }
    }
}

impl From<CheckinError> for SdkError {
    fn from(error: CheckinError) -> Self {
        match error {
            CheckinError::Denied(denial) => Self::Denied(denial),
            CheckinError::Unavailable { .. } => Self::Unavailable(error.to_string()),
            CheckinError::Stopped => Self::Closed,
        }
    }
}

impl From<FlushError> for SdkError {
    fn from(error: FlushError) -> Self {
        if error == FlushError::Stopped {
            Self::Closed
        } else {
            Self::Unavailable(error.to_string())
        }
    }
}

impl From<std::io::Error> for SdkError {
    fn from(error: std::io::Error) -> Self {
        Self::Internal(format!("the client can't create a thread or a file descriptor: {error}"))
    }
}
