//! An observer hook: the client reports each grant, renewal, expiry and release of a license to an
//! [`Observer`] that was passed to [`crate::Client::connect_with`]. With it, a program keeps its
//! own record of the licenses in use, for tests and audits that must not trust the nodes.

/// Receives every change in the licenses of the engine (the program that uses this client). The
/// client's background task calls `on_use` synchronously, so `on_use` must return quickly.
pub trait Observer: Send + Sync + 'static {
    fn on_use(&self, event: &Use);
}

/// One change in the use of a license. Times are milliseconds on the engine's steady clock.
///
/// Units are in use from `Began` until `Ended`, `Lapsed` or the newest `valid_until_ms`, whichever
/// comes first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Use {
    /// A checkout was granted. If the license expires and the client gets a new one, there is
    /// another `Began` for the same [`crate::Guard`].
    Began {
        /// The guard's number within its client.
        guard: u64,
        /// Each feature with its number of units.
        lines: Vec<(String, u64)>,
        /// When the client sent the attempt that the node answered.
        sent_ms: u64,
        at_ms: u64,
        valid_until_ms: u64,
    },
    /// A node has renewed the license, and its answer arrived before the deadline.
    Extended { guard: u64, at_ms: u64, valid_until_ms: u64 },
    /// The deadline passed without a renewal, or a node reported that the checkout has ended.
    Lapsed { guard: u64, at_ms: u64 },
    /// The guard was dropped or checked in. The engine has stopped using the units. The client
    /// sends the check-in after this event.
    Ended { guard: u64, at_ms: u64 },
}
