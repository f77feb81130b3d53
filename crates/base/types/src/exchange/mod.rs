//! The protocol between a cluster and the vendor's servers (License Nodes), independent of its
//! transport. The cluster sends a usage report, and the reply may bring a new entitlement (its list
//! of licenses) or new vendor keys. Both are signed and then *sealed*, which means encrypted.
//!
//! ```text
//!  cluster: Report ─ signed by the cluster ─ sealed to the vendor's exchange key ───▶ License Node
//!  cluster ◀─ sealed to the key that the report names ─ signed by the vendor ─ Reply :License Node
//! ```
//!
//! Messages are [signed documents](crate::dsse), sealed with HPKE (RFC 9180): [`sealed`]. So HTTP,
//! HTTPS or a file can carry them, and whatever carries them can neither read nor change them.
//!
//! * A reply belongs to one report. It names the report's digest. Each report contains a new public
//!   key, and the reply is sealed to that key, so only the report's sender can open it.
//! * Nothing in a reply is executed, names an address or changes a setting.
//! * Readers skip the fields of a document that they don't know, because the other side may be
//!   newer.

mod bytes;
mod code;
mod host;
mod keys;
mod order_check;
mod reply;
mod report;
#[cfg(feature = "sealing")]
pub mod sealed;
mod set_use;
#[cfg(test)]
#[cfg(feature = "sealing")]
mod tests;

use serde::{Deserialize, Serialize};

pub use self::bytes::{PublicKey, ReportDigest};
pub use self::code::{ActivationCode, InvalidCode};
pub use self::host::{BuildVersion, ReportedHost};
pub use self::keys::{ExchangeKey, KeySet, KeySetError, KeyUse, NamedKey};
pub use self::order_check::{OrderAnswer, OrderQuestion};
pub use self::reply::{ReplyError, ReportVerdict, VendorReply};
pub use self::report::{
    BackupUse, EarlierSeries, EntitlementPart, Report, ReportError, ReportedDay, ReportedEngine,
    ReportedHolder, ReportedNode, ReportedUse, SupportedFormats,
};
pub use self::set_use::{NamedPool, ReportedSetUse, SetCounts};
use crate::parsers::ParserVersions;

/// The step at which an attempt to reach the vendor failed.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum_macros::IntoStaticStr,
)]
#[strum(serialize_all = "snake_case")]
pub enum ExchangeStep {
    /// There was no connection. If there is a proxy, this means the connection to the proxy.
    Connect,
    /// The proxy rejected the request, or could not reach the License Node.
    Proxy,
    /// The TLS handshake failed.
    Tls,
    /// The HTTP response: the server is not a License Node, or it rejected the request.
    Answer,
    /// The reply inside the response: it is not signed by the vendor, or does not belong to this
    /// report.
    Reply,
}

impl ExchangeStep {
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// The versions of the rules for checking and interpreting replies and key sets. One such version
/// is called a *parser*. As with [entitlements](crate::entitlement::PARSERS), the rules of a
/// version never change.
pub const PARSERS: ParserVersions = ParserVersions(&[1]);
/// The newest of [`PARSERS`]. During an upgrade, some nodes may lack it. So the replicated state
/// machine uses the newest parser that all nodes have: see [`ParserVersions::at_level`].
pub const PARSER: u32 = PARSERS.newest();

/// The content type of sealed messages.
pub const CONTENT_TYPE: &str = "application/vnd.leasehold.exchange";
/// The path, below its URL, where a License Node accepts reports.
pub const EXCHANGE_PATH: &str = "/v1/exchange";
/// The path, below its URL, where a License Node says whether an order waits.
pub const ORDER_CHECK_PATH: &str = "/v1/order-check";
/// The path, below its URL, where a License Node serves its key set.
pub const KEYS_PATH: &str = "/v1/keys";
