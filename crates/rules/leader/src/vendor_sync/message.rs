//! Effects and responses of the vendor sync, the state machine at the Raft leader that sends usage
//! reports to the vendor's servers (*License Nodes*). It does no I/O itself: its caller performs
//! each [`VendorSyncEffect`] and passes the result back. *Sealed* means signed and encrypted.

use leasehold_ledger::cloud::command::ExchangeStep;
use leasehold_ledger::command::Command;
use leasehold_ledger::id::{ShortText, Url};

/// What the vendor sync asks its caller to do. The caller returns the result with the same `token`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VendorSyncEffect {
    /// Propose this command to Raft, and pass its outcome to [`super::VendorSync::on_proposed`].
    Propose { token: u64, command: Command },
    /// Send a request to a License Node, and pass its response to
    /// [`super::VendorSync::on_response`].
    SendRequest { token: u64, url: Url, request: VendorRequest },
}

#[derive(Clone, PartialEq, Eq)]
pub enum VendorRequest {
    /// Fetch the vendor's key set: the public keys that encrypt reports and verify replies.
    FetchKeys,
    /// Send this sealed report.
    SendReport(Vec<u8>),
}

/// The response of a License Node, or of a proxy or other server that responded in its place.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VendorRequestOutcome {
    /// The vendor's key set, as the vendor signed it.
    Keys(Vec<u8>),
    /// The vendor's sealed reply to a report.
    Reply(Vec<u8>),
    /// The report was sealed to a key that the License Node does not have any more.
    UnknownKey,
    /// No usable response. `retry_after_ms` is the pause that the server has asked for, or 0.
    Failed { step: ExchangeStep, message: ShortText, retry_after_ms: u64 },
    /// A proxy on the way has rejected the report as too long.
    TooLong { message: ShortText },
}

/// A report is for the vendor only, so just its size is shown.
impl std::fmt::Debug for VendorRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::FetchKeys => f.write_str("FetchKeys"),
            Self::SendReport(sealed) => write!(f, "SendReport({} bytes)", sealed.len()),
        }
    }
}
