//! A DNS cache in front of the system's resolver, with stale-while-revalidate: a connection uses
//! the cached addresses at once, while a lookup runs in the background.
//!
//! `getaddrinfo` can't be canceled, and by default it waits 5 s for each name server that is down
//! (resolv.conf(5)). That is longer than any caller waits for a connection. So a lookup outlives
//! its caller, and the next caller gets its answer. Each name has one lookup at a time.
//!
//! Addresses never expire, and a failed lookup removes none. A stale address is safe, because TLS
//! authenticates the other side.
//!
//! A lookup may also succeed with a wrong *answer* (list of addresses). So the cache keeps two
//! answers for each name: the newest one, and the last one that led to a connection. Connections
//! try the newest answer first, and fall back to the last good one. A changed answer is *unproven*
//! until a connection to one of its addresses succeeds.

mod addresses;
mod connect;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use addresses::ResolvedAddresses;
pub use connect::ConnectFailure;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::blocking::spawn_detached;
use crate::lock_ignoring_poison;

/// A lookup that takes this long is reported as slow. A healthy name server answers within
/// milliseconds, whereas a single lost packet adds 5 s.
const SLOW_LOOKUP_THRESHOLD: Duration = Duration::from_secs(2);
/// A connection is retried many times a second. Retries within this interval share one lookup.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// Resolves addresses of the form `HOST:PORT`, and connects to them. Clones share the cache.
#[derive(Clone)]
pub struct Resolver {
    cache: Arc<Mutex<HashMap<String, ResolverCacheEntry>>>,
    lookup_fn: Arc<LookupFn>,
    /// Whether connections also try the last good answer, in addition to the newest one.
    falls_back_to_last_good: bool,
}

/// Asks the system's resolver. This blocks.
type LookupFn = dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync;
/// The state of one `HOST:PORT`. It is a watch channel, so that connections can wait for a lookup.
type ResolverCacheEntry = watch::Sender<LookupState>;

#[derive(Debug, Default)]
struct LookupState {
    addresses: ResolvedAddresses,
    /// When the newest lookup began.
    started_at: Option<Instant>,
    is_in_flight: bool,
    /// What was wrong with the last finished lookup. A slow lookup sets this even if it succeeds.
    error: Option<LookupError>,
}

/// What is wrong with the lookup of a host name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LookupError {
    #[error("the resolver is slow to look up {host}: check the name servers in /etc/resolv.conf")]
    Slow { host: String },
    #[error("no name server answers for {host}: check the name servers in /etc/resolv.conf")]
    NoAnswer { host: String },
    #[error("the resolver finds no address for {host}: {cause}")]
    NotFound { host: String, cause: String },
    #[error("the resolver gives {given} for {host}, but only an earlier address works")]
    WrongAnswer { host: String, given: SocketAddr },
}

impl Default for Resolver {
    fn default() -> Self {
        Self::with_lookup(|address| Ok(address.to_socket_addrs()?.collect()))
    }
}

impl Resolver {
    /// Uses `lookup_fn` in place of the system's resolver.
    pub fn with_lookup(
        lookup_fn: impl Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync + 'static,
    ) -> Self {
        Self {
            cache: Arc::default(),
            lookup_fn: Arc::new(lookup_fn),
            falls_back_to_last_good: true,
        }
    }

    /// Begins a lookup in the background, unless one is in flight or began within `max_age`.
    pub fn refresh(&self, address: &str, max_age: Duration) {
        let entry = self.cache_entry(address);
        // An IP address needs no lookup.
        if address.parse::<SocketAddr>().is_ok() {
            return;
        }
        let is_due = entry.send_if_modified(|state| state.start_if_due(max_age));
        if !is_due {
            return;
        }
        let lookup_fn = Arc::clone(&self.lookup_fn);
        let thread_entry = entry.clone();
        let thread_address = address.to_owned();
        let spawned = spawn_detached("resolver", move || {
            let result = lookup_fn(&thread_address);
            thread_entry.send_modify(|state| state.finish(&thread_address, result));
        });
        if let Err(error) = spawned {
            entry.send_modify(|state| state.finish(address, Err(error)));
        }
    }

    /// Waits for the end of a new lookup, or of the one in flight.
    ///
    /// # Errors
    /// The lookup has found no address.
    pub async fn look_up(&self, address: &str) -> Result<Vec<SocketAddr>, LookupError> {
        self.refresh(address, Duration::ZERO);
        let entry = self.cache_entry(address);
        // The wait can't fail, because `entry` keeps the channel open.
        let _ = entry.subscribe().wait_for(|state| !state.is_in_flight).await;
        let state = entry.borrow();
        match &state.error {
            None | Some(LookupError::Slow { .. }) => Ok(state.addresses.newest().to_vec()),
            Some(error) => Err(error.clone()),
        }
    }

    /// The addresses that a connection would try now, in their order.
    #[must_use]
    pub fn cached_addresses(&self, address: &str) -> Vec<SocketAddr> {
        self.cache_entry(address).borrow().addresses.in_attempt_order()
    }

    /// What is wrong with the lookups of this address, even if cached addresses still work.
    #[must_use]
    pub fn failure(&self, address: &str) -> Option<LookupError> {
        let entry = self.cache_entry(address);
        let host = host_of(address);
        let state = entry.borrow();
        if state.error.is_some() {
            return state.error.clone();
        }
        if state.is_in_flight && state.has_elapsed(SLOW_LOOKUP_THRESHOLD) {
            return Some(LookupError::Slow { host });
        }
        state.addresses.wrong_answer().map(|given| LookupError::WrongAnswer { host, given })
    }

    /// Whether the answer has changed, and no connection has confirmed it yet. The caller can test
    /// the answer by connecting with [`Resolver::without_fallback`].
    #[must_use]
    pub fn is_answer_unproven(&self, address: &str) -> bool {
        self.cache_entry(address).borrow().addresses.is_answer_unproven()
    }

    /// A resolver with the same cache that connects only to the addresses of the newest answer.
    /// Such a connection shows whether that answer is right.
    #[must_use]
    pub fn without_fallback(self) -> Self {
        Self { falls_back_to_last_good: false, ..self }
    }

    /// After a connection has timed out, returns the lookup's error if the lookup is the cause:
    /// there was no address to connect to.
    #[must_use]
    pub fn timeout_cause(&self, address: &str) -> Option<LookupError> {
        if !self.cached_addresses(address).is_empty() {
            return None;
        }
        Some(self.failure(address).unwrap_or_else(|| LookupError::Slow { host: host_of(address) }))
    }

    /// Returns the entry for `address`, and creates it on first use.
    fn cache_entry(&self, address: &str) -> ResolverCacheEntry {
        let mut cache = lock_ignoring_poison(&self.cache);
        let entry = cache.entry(address.to_owned()).or_insert_with(|| {
            let mut state = LookupState::default();
            if let Ok(literal) = address.parse() {
                state.addresses.record_answer(vec![literal]);
            }
            ResolverCacheEntry::new(state)
        });
        entry.clone()
    }
}

impl LookupState {
    /// Returns whether a lookup is due, and if so marks it as in flight.
    fn start_if_due(&mut self, max_age: Duration) -> bool {
        let is_due = !self.is_in_flight && (self.started_at.is_none() || self.has_elapsed(max_age));
        if is_due {
            self.started_at = Some(Instant::now());
            self.is_in_flight = true;
        }
        is_due
    }

    /// Records the result of a lookup. A failed lookup leaves the cached addresses as they are.
    fn finish(&mut self, address: &str, result: io::Result<Vec<SocketAddr>>) {
        let host = host_of(address);
        self.is_in_flight = false;
        self.error = match result {
            Ok(answer) if answer.is_empty() => {
                Some(LookupError::NotFound { host, cause: "the answer is empty".to_owned() })
            }
            Ok(answer) => {
                self.addresses.record_answer(answer);
                self.has_elapsed(SLOW_LOOKUP_THRESHOLD).then_some(LookupError::Slow { host })
            }
            Err(error) if is_temporary(&error) => Some(LookupError::NoAnswer { host }),
            Err(error) => Some(LookupError::NotFound { host, cause: error.to_string() }),
        };
    }

    /// Whether the newest lookup started at least `duration` ago.
    fn has_elapsed(&self, duration: Duration) -> bool {
        self.started_at.is_some_and(|started_at| started_at.elapsed() >= duration)
    }
}

/// Whether the lookup failed because no name server answered (`EAI_AGAIN`). The standard library
/// keeps only the text of that error, so this matches the texts of glibc and of musl.
fn is_temporary(error: &io::Error) -> bool {
    let text = error.to_string();
    text.contains("Temporary failure") || text.contains("Try again")
}

fn host_of(address: &str) -> String {
    address.rsplit_once(':').map_or(address, |(host, _)| host).to_owned()
}

impl std::fmt::Debug for Resolver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Resolver").finish_non_exhaustive()
    }
}
