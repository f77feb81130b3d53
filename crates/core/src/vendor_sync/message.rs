//! What the vendor sync asks for, and the answers that it gets.

use crate::id::{ShortText, Url};
use crate::ledger::cloud::command::ExchangeStep;
use crate::ledger::command::Command;

/// What the vendor sync asks its caller to do. The caller returns the result with the same `token`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VendorSyncEffect {
    /// Put this command into the log, and pass its outcome to [`super::VendorSync::on_proposed`].
    Propose { token: u64, command: Command },
    /// Send a request to a License Node, and pass the answer to [`super::VendorSync::on_response`].
    SendRequest { token: u64, url: Url, request: VendorRequest },
}

#[derive(Clone, PartialEq, Eq)]
pub enum VendorRequest {
    /// Fetch the vendor's key set.
    FetchKeys,
    /// Send this sealed report.
    SendReport(Vec<u8>),
}

/// The answer of a License Node, or of whatever answered in its place.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VendorRequestOutcome {
    /// The vendor's key set, as the vendor signed it.
    Keys(Vec<u8>),
    /// A sealed reply.
    Reply(Vec<u8>),
    /// The report was sealed to a key that the License Node does not have any more.
    UnknownKey,
    /// No usable answer. `retry_after_ms` is the pause that the server has asked for, or 0.
    Failed { step: ExchangeStep, message: ShortText, retry_after_ms: u64 },
    /// A proxy on the way has refused the report as too long.
    TooLong { message: ShortText },
}

/// A report is for the vendor only, so just its size is shown.
impl std::fmt::Debug for VendorRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::FetchKeys => f.write_str("FetchKeys"),
            Self::SendReport(sealed) => write!(f, "Exchange({} bytes)", sealed.len()),
        }
    }
}
