//! Connects to all addresses of a name, as in Happy Eyeballs (RFC 8305): if one address does not
//! respond soon, the next one is tried in parallel, and the first connection wins.
//!
//! Only the TCP connects race. Handshakes run one at a time, because a second one would double the
//! work of a server that is already slow. If a handshake hangs until the caller's deadline, the
//! next connection tries the other addresses first.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::{LookupError, MIN_REFRESH_INTERVAL, Resolver, ResolverCacheEntry};

/// How long an address has before the next one is tried, too. RFC 8305 recommends this value.
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Why there is no connection.
#[derive(Debug)]
pub enum ConnectFailure<E> {
    /// No address is known.
    Lookup(LookupError),
    /// No address accepted the connection. This is the error of the first one that failed.
    Tcp(io::Error),
    /// An address accepted the connection, but the handshake failed.
    Handshake(E),
}

/// Records the outcome of a connection attempt in the cache when it is dropped. Unless the attempt
/// has succeeded, its address is tried last the next time. That includes an attempt that is
/// canceled, because it lost the race or its caller's deadline passed.
struct ConnectAttemptGuard {
    cache_entry: ResolverCacheEntry,
    address: SocketAddr,
    has_succeeded: bool,
}

impl Resolver {
    /// Connects to `HOST:PORT`, and runs the `handshake` that authenticates the other side. The
    /// caller must set a timeout. This waits for a lookup only if no address is cached.
    ///
    /// # Errors
    /// The name has no address, or all of its addresses have failed.
    pub async fn connect<T, E, Handshake: Future<Output = Result<T, E>>>(
        &self,
        address: &str,
        handshake: impl Fn(TcpStream) -> Handshake,
    ) -> Result<T, ConnectFailure<E>> {
        // If no address is cached, retry the lookup at once, even if one has just failed.
        let has_addresses = !self.cached_addresses(address).is_empty();
        self.refresh(address, if has_addresses { MIN_REFRESH_INTERVAL } else { Duration::ZERO });
        let cache_entry = self.cache_entry(address);
        let mut answers = cache_entry.subscribe();
        let mut attempts = JoinSet::new();
        let mut tried = Vec::new();
        let mut next_attempt_at = Instant::now();
        let mut failure = None;
        loop {
            let (untried, is_lookup_in_flight, lookup_error) = {
                let state = answers.borrow_and_update();
                let may_try = |address: &SocketAddr| {
                    !tried.contains(address)
                        && (self.falls_back_to_last_good
                            || state.addresses.newest().contains(address))
                };
                let untried = state.addresses.in_attempt_order().into_iter().find(may_try);
                (untried, state.is_in_flight, state.error.clone())
            };
            match untried {
                Some(address) if next_attempt_at <= Instant::now() => {
                    tried.push(address);
                    next_attempt_at = Instant::now() + ATTEMPT_DELAY;
                    let attempt = ConnectAttemptGuard::new(cache_entry.clone(), address);
                    attempts.spawn(async move { (attempt, TcpStream::connect(address).await) });
                    continue;
                }
                // A refused connection is reported at once, even if a lookup is in flight. So the
                // caller can turn to another node.
                None if attempts.is_empty() => match (failure.take(), lookup_error) {
                    (Some(failure), _) => return Err(failure),
                    (None, Some(error)) if !is_lookup_in_flight => {
                        return Err(ConnectFailure::Lookup(error));
                    }
                    // No address is known yet, so wait for the lookup.
                    (None, _) => {}
                },
                Some(_) | None => {}
            }
            let (mut attempt, connected) = tokio::select! {
                biased;
                Some(Ok(finished)) = attempts.join_next() => finished,
                () = sleep_until(next_attempt_at), if untried.is_some() => continue,
                _ = answers.changed() => continue,
            };
            // If this attempt has failed, the next address need not wait.
            next_attempt_at = Instant::now();
            match connected {
                Ok(tcp) => match handshake(tcp).await {
                    Ok(connection) => {
                        attempt.has_succeeded = true;
                        return Ok(connection);
                    }
                    // A handshake error is more useful than a TCP error, so it replaces one.
                    Err(error) => failure = Some(ConnectFailure::Handshake(error)),
                },
                Err(error) => failure = failure.or(Some(ConnectFailure::Tcp(error))),
            }
        }
    }
}

impl ConnectAttemptGuard {
    fn new(cache_entry: ResolverCacheEntry, address: SocketAddr) -> Self {
        Self { cache_entry, address, has_succeeded: false }
    }
}

impl Drop for ConnectAttemptGuard {
    fn drop(&mut self) {
        // The cache entry is a watch channel, on which other connections wait for a lookup. The
        // closure returns `false`, so that this update doesn't wake them.
        self.cache_entry.send_if_modified(|state| {
            if self.has_succeeded {
                state.addresses.on_connected(self.address);
            } else {
                state.addresses.on_failed(self.address);
            }
            false
        });
    }
}
