//! All size limits on external input and on the state that it can grow, in one place, each with its
//! reason.
//!
//! The comments use these terms. An *engine* is a license client, which checks out *units* of a
//! feature and gets a *receipt* as proof. The *grantor* is the part of a node that serves engines.
//! The *ledger* is the state machine that Raft replicates. It counts units by *pool*, which is one
//! feature of one license set. An *entitlement* is the vendor's signed list of license sets, and
//! its *envelope* is that document with its signatures.

/// A feature's name. It must fit into the fields that are sent with a receipt, into log lines and
/// into metric labels.
pub const FEATURE_BYTES_MAX: usize = 64;
/// Names of sites and license sets.
pub const NAME_BYTES_MAX: usize = 48;
/// Names of nodes, which appear in tables and metric labels. A part of a host name is not longer.
pub const NODE_NAME_BYTES_MAX: usize = 63;
/// The host and port of a server: a host name of 255 bytes, a colon and 5 digits.
pub const ADDRESS_BYTES_MAX: usize = 261;
/// An operator's comment on a change: one line in a log.
pub const SHORT_TEXT_BYTES_MAX: usize = 200;
/// Features in one all-or-nothing checkout. A phone call needs three (speech recognition, speech
/// synthesis and call progress analysis), and this is twice as many.
pub const FEATURES_PER_CHECKOUT_MAX: usize = 6;
/// Lines of one receipt. One feature may be served by several pools.
pub const LINES_PER_RECEIPT_MAX: usize = 8;
/// The whole size of a receipt, as promised to engines.
pub const RECEIPT_BYTES_MAX: usize = 256;
/// Items in one `Checkout`, `Renew` or `Checkin`. An SDK renews all calls of an engine at once.
pub const ITEMS_PER_REQUEST_MAX: usize = 1024;
/// The size of an engine's request. The largest number of items fits, each with all that it may
/// contain.
pub const ENGINE_REQUEST_BYTES_MAX: usize = 1 << 20;
/// Items of all engines' requests that a node handles at the same time: a tenth of a second's work.
/// [`fair_share_limit`] says how many of these one client may have.
pub const ITEMS_IN_FLIGHT_MAX: usize = 1 << 17;
/// Units of one feature in a checkout: far above the needs of any engine, far below overflow.
pub const UNITS_PER_LINE_MAX: u64 = 1_000_000;
/// Units of one pool: sums over [`POOLS_MAX`] pools stay below `i64::MAX`.
pub const UNITS_PER_POOL_MAX: u64 = 1_000_000_000_000;
/// Pools of one cluster. When a new entitlement replaces another one, units of the old one may
/// still be in use. So there must be room for two entitlements of the largest size.
pub const POOLS_MAX: usize = 2 * SETS_MAX * FEATURES_PER_SET_MAX;
/// Vendor keys that one cluster trusts: the current and the next ones of some issuers.
pub const TRUSTED_KEYS_MAX: usize = 16;
/// The highest value of a counter such as a version or a lease's epoch. These count up from 0. At a
/// million a second, they reach this limit in 146,000 years. So a higher number can't come from a
/// correct ledger.
pub const SEQUENCE_NUMBER_MAX: u64 = 1 << 62;
/// Keys that authenticate receipts, at one time. At this number, a new key is made only after an
/// old one was retired.
pub const RECEIPT_KEYS_MAX: usize = 16;
/// License sets in an entitlement.
pub const SETS_MAX: usize = 256;
/// Feature lines in one license set.
pub const FEATURES_PER_SET_MAX: usize = 256;
/// An entitlement's envelope.
pub const ENTITLEMENT_BYTES_MAX: usize = 1 << 20;
/// How far an entitlement's serial may be above the former one. Without this limit, a thief of a
/// vendor key could issue the highest serial possible, and no entitlement could follow.
pub const SERIALS_SKIPPED_MAX: u64 = 1_000_000;
/// The envelope of a vendor's key set, which has some dozens of keys.
pub const KEY_SET_BYTES_MAX: usize = 64 << 10;
/// How far a key set's version may be above the former one, for the same reason as
/// [`SERIALS_SKIPPED_MAX`].
pub const KEY_SETS_SKIPPED_MAX: u64 = 1_000;
/// A reply's envelope. An entitlement of any size and a key set fit, though they are encoded as
/// base64 twice.
pub const REPLY_BYTES_MAX: usize = (2 << 20) - (8 << 10);
/// Sealed (encrypted) messages: usage reports to the vendor, and the vendor's replies.
pub const SEALED_REPORT_BYTES_MAX: usize = 1 << 20;
pub const SEALED_REPLY_BYTES_MAX: usize = 2 << 20;
/// The signed part of a report. With signatures, as base64, and sealed it fits into
/// [`SEALED_REPORT_BYTES_MAX`].
pub const REPORT_BYTES_MAX: usize = 720 << 10;
pub const REPORT_ENVELOPE_BYTES_MAX: usize = SEALED_REPORT_BYTES_MAX - (8 << 10);
/// An entitlement that a report sends back to a vendor that has lost data. A larger one is left
/// out, and the vendor's staff enters its orders again.
pub const REPORTED_ENTITLEMENT_BYTES_MAX: usize = 64 << 10;
/// Rows of usage in a report, of 230 bytes at most. Further rows follow with the next report.
pub const REPORT_ROWS_MAX: usize = 2_500;
/// Earlier series of usage totals that a cluster keeps and reports. Each restored copy of a cluster
/// begins a new series.
pub const EARLIER_SERIES_MAX: usize = 16;
/// URLs of License Nodes (the vendor's servers) that a cluster tries one after another.
pub const CLOUD_URLS_MAX: usize = 8;
/// The URL of a License Node.
pub const URL_BYTES_MAX: usize = 200;
/// Exchanges and failures with the vendor that the ledger keeps: three months of daily ones.
pub const STORED_EXCHANGES_MAX: usize = 100;
/// Signatures of one document: an old and a new key for each of two issuers, twice over. This
/// limits the work of checking a stranger's file to half a millisecond.
pub const SIGNATURES_MAX: usize = 8;
/// The customer's name in an entitlement: one line of a table.
pub const CUSTOMER_CHARACTERS_MAX: usize = 120;
/// The lowest `contact_days` of an entitlement. The vendor promises its customers that a cluster
/// may go at least this many days without contact.
pub const CONTACT_DAYS_MIN: u32 = 60;
/// How long a license set's home site may keep granting while it is cut off. It is a day, the
/// longest duration of any timing of a cluster.
pub const AUTONOMY_S_MAX: u64 = 86_400;
/// An SDK's version. It labels no metric, but it must not be free text either.
pub const SDK_VERSION_BYTES_MAX: usize = 32;
/// The longest time that an engine may ask to wait in a queue. A caller hangs up long before.
pub const WAIT_MS_MAX: u64 = 60_000;
/// Checkouts that may wait at one grantor. Beyond this, the grantor answers at once, without a
/// queue. [`fair_share_limit`] says how many of these one client may have.
pub const WAITERS_MAX: usize = 10_000;
/// Distinct queue keys among the waiting checkouts. Checkouts that need the same units share a key,
/// and the grantor checks each key whenever a unit becomes free. [`fair_share_limit`] says how many
/// of these one client may have.
pub const QUEUE_KEYS_MAX: usize = 256;
/// Retries of one request that may wait for its answer. An engine retries when it gets no answer.
pub const WAITING_RETRIES_PER_REQUEST_MAX: usize = 16;
/// Checkouts that one grantor holds. A million must fit into 200 MB.
pub const CHECKOUTS_MAX: usize = 4_000_000;
/// Actions in one operation that a grantor sends to the ledger. This limits a log entry to tens of
/// KiB.
pub const ACTIONS_PER_OPERATION_MAX: usize = 512;
/// Events the ledger keeps for `leasehold events`.
pub const EVENTS_MAX: usize = 1_000;
/// Events about operators' decisions that a full event log protects: up to this number, only other
/// events are evicted. That is enough for years.
pub const OPERATOR_EVENTS_MAX: usize = EVENTS_MAX / 2;
/// Episodes that the ledger keeps, enough for some years. An episode is a period in which a backup
/// set was active.
pub const EPISODES_MAX: usize = 1_000;
/// How much one entry may add to the ledger's clock. If there was no leader for longer, or all
/// nodes were off, only this much counts.
pub const ELAPSED_MS_MAX: u64 = 60_000;
/// Dead processes that a node may list when it opens a lease (the command `Open`). These are the
/// node's last process that opened a lease, and those that were started since and opened none. A
/// node with more of them has another problem, and does not need its units back at once.
pub const PREDECESSORS_MAX: usize = 64;
/// Features in one segment of counted usage. With some 50 bytes for each, that is a small log
/// entry.
pub const FEATURES_PER_SEGMENT_MAX: usize = 1_000;
/// Features for which one renewal or check-in may report work: those of one checkout.
pub const WORK_PER_REPORT_MAX: usize = FEATURES_PER_CHECKOUT_MAX;
/// Recognitions and the like in one report of an engine: more than it can do in a checkout's
/// lifetime.
pub const COUNT_PER_REPORT_MAX: u64 = 1_000_000;
/// The maximum overrun (use after a checkout has expired) that counts in one report. An engine
/// whose clock is wrong could otherwise fill the total.
pub const OVERRUN_MS_PER_REPORT_MAX: u64 = 24 * 60 * 60 * 1_000;
/// Recent check-ins that a node still knows after a restart: 2,000 a second for half a minute.
pub const CHECKED_IN_MAX: usize = 1 << 16;
/// Reports of engines that a node keeps for the ledger: those of 50 engines in an hour without a
/// leader. Above this limit, engines keep their reports.
pub const REPORTS_WAITING_MAX: usize = 20_000;
/// Reports of engines in one log entry, which has some 100 bytes for each.
pub const REPORTS_PER_COMMAND_MAX: usize = 500;
/// Days for which the ledger stores daily usage: a contract year, and a month to review it.
pub const STORED_DAYS_MAX: usize = 400;
/// Features in all these days together, with some 50 bytes for each. A cluster with very many
/// features keeps fewer days.
pub const DAY_ROWS_MAX: usize = 20_000;
/// Engine processes whose report numbers the ledger remembers, with some 50 bytes for each.
pub const REPORTING_ENGINES_MAX: usize = 50_000;
/// Gaps in the report numbers of one engine that the ledger remembers. A gap is left by a node that
/// has reports of the engine and has not sent them to the ledger yet.
pub const REPORT_GAPS_MAX: usize = 64;
/// How far a segment's number may be above that of the node's last segment. Numbers are left out if
/// the node has dropped segments. Without this limit, a segment could take the highest number, and
/// none could follow.
pub const SEGMENTS_SKIPPED_MAX: u64 = 1 << 32;

/// How much one client may have of a limited resource, such as places in a queue: half of what the
/// other clients leave of its `capacity`. For example, with a capacity of 90, a single client may
/// take 45, and two busy clients settle at 30 each.
///
/// A client that had more before others came keeps it until it no longer needs it. After that, all
/// clients that want as much as possible have equal parts, and a part of the same size is free for
/// the next client.
///
/// These are the dynamic thresholds of A. K. Choudhury and E. L. Hahne, "Dynamic Queue Length
/// Thresholds for Shared-Memory Packet Switches", IEEE/ACM Transactions on Networking 6 (1998),
/// with α = 1.
#[must_use]
pub const fn fair_share_limit(capacity: usize, used_by_others: usize) -> usize {
    capacity.saturating_sub(used_by_others).div_ceil(2)
}
