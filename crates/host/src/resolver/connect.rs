//! Connects to all addresses of a name, as in Happy Eyeballs (RFC 8305): if one address does not
//! answer soon, the next one is tried beside it, and the first connection wins.
//!
//! Handshakes don't race, because that would double the work of a node that is already slow. If one
//! hangs until the caller's deadline, the next connection tries the other addresses first.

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
    /// No address took the connection. This is the error of the first one.
    Tcp(io::Error),
    /// An address took the connection, but the handshake failed.
    Handshake(E),
}

/// The attempt at one address. Unless it succeeds, the address is tried last the next time. That
/// includes an attempt that is dropped, because it lost the race or its caller's deadline passed.
struct ConnectAttemptGuard {
    cache_entry: ResolverCacheEntry,
    address: SocketAddr,
    has_succeeded: bool,
}

impl Resolver {
    /// Connects to `HOST:PORT`, and does the `handshake` that proves who is there. The caller limits
    /// the time. This waits for the resolver only if no address is known.
    ///
    /// # Errors
    /// The name has no address, or all of its addresses have failed.
    pub async fn connect<T, E, Handshake: Future<Output = Result<T, E>>>(
        &self,
        address: &str,
        handshake: impl Fn(TcpStream) -> Handshake,
    ) -> Result<T, ConnectFailure<E>> {
        // Without an address, an earlier failure is no reason to wait with the next lookup.
        self.refresh(
            address,
            if self.cached_addresses(address).is_empty() {
                Duration::ZERO
            } else {
                MIN_REFRESH_INTERVAL
            },
        );
        let name = self.cache_entry(address);
        let mut answers = name.subscribe();
        let mut connecting = JoinSet::new();
        let mut tried = Vec::new();
        let mut next_attempt = Instant::now();
        let mut failure = None;
        loop {
            let (untried, is_in_flight, error) = {
                let state = answers.borrow_and_update();
                let may_try = |address: &SocketAddr| {
                    !tried.contains(address)
                        && (self.falls_back || state.addresses.newest().contains(address))
                };
                let untried = state.addresses.in_attempt_order().into_iter().find(may_try);
                (untried, state.is_in_flight, state.error.clone())
            };
            match untried {
                Some(address) if next_attempt <= Instant::now() => {
                    tried.push(address);
                    next_attempt = Instant::now() + ATTEMPT_DELAY;
                    let attempt = ConnectAttemptGuard {
                        cache_entry: name.clone(),
                        address,
                        has_succeeded: false,
                    };
                    connecting.spawn(async move { (attempt, TcpStream::connect(address).await) });
                    continue;
                }
                // A refused connection is reported at once, even if a lookup is in flight. So the
                // caller can turn to another node.
                None if connecting.is_empty() => match (failure.take(), error) {
                    (Some(failure), _) => return Err(failure),
                    (None, Some(error)) if !is_in_flight => {
                        return Err(ConnectFailure::Lookup(error));
                    }
                    (None, _) => {}
                },
                Some(_) | None => {}
            }
            let (mut attempt, connected) = tokio::select! {
                biased;
                Some(Ok(ended)) = connecting.join_next() => ended,
                () = sleep_until(next_attempt), if untried.is_some() => continue,
                _ = answers.changed() => continue,
            };
            next_attempt = Instant::now();
            match connected {
                Ok(tcp) => match handshake(tcp).await {
                    Ok(connection) => {
                        attempt.has_succeeded = true;
                        return Ok(connection);
                    }
                    // This says more than an address that did not answer.
                    Err(error) => failure = Some(ConnectFailure::Handshake(error)),
                },
                Err(error) => failure = failure.or(Some(ConnectFailure::Tcp(error))),
            }
        }
    }
}

impl Drop for ConnectAttemptGuard {
    fn drop(&mut self) {
        // Only an answer of the resolver wakes other connections.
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
