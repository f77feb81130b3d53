//! A fixed-window rate limiter for the vendor's server, keyed by the client's IP address (for IPv6,
//! its /64 network). Behind a trusted reverse proxy, the address comes from `X-Forwarded-For`.
//!
//! The middleware in `http.rs` calls `is_allowed` before each request, and `record_request` after
//! each one that was not a new report of a customer's cluster. So regular reports use up none of
//! the limit.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use axum::http::HeaderMap;
use leasehold_transport::{AddressRange, PeerInfo, TrustedProxies};
use leasehold_types::names::ClientId;

/// The limit for each address. It is high because many clusters may share one address, and each
/// may try several URLs.
const MAX_REQUESTS_PER_MINUTE: u32 = 60;
/// Bounds the memory of a window. Requests from further addresses are allowed without being
/// counted. The semaphore in `http.rs` still limits them.
const MAX_TRACKED_ADDRESSES: usize = 100_000;
const WINDOW_LENGTH: Duration = Duration::from_mins(1);

#[derive(Debug)]
pub(crate) struct ClientRateLimiter {
    requests_per_minute: u32,
    /// The reverse proxies whose `X-Forwarded-For` header is trusted.
    trusted_proxies: TrustedProxies,
    window: Mutex<RateLimitWindow>,
}

/// The number of counted requests of each client since `started_at`. All clients share one window,
/// and all counts are reset when it expires.
#[derive(Debug, Default)]
struct RateLimitWindow {
    started_at: Option<Instant>,
    requests: HashMap<ClientId, u32>,
}

impl ClientRateLimiter {
    pub(crate) fn with_trusted_proxies(proxies: &[AddressRange]) -> Self {
        let trusted_proxies = TrustedProxies(proxies.to_vec());
        Self { trusted_proxies, ..Self::per_minute(MAX_REQUESTS_PER_MINUTE) }
    }

    /// A limiter for clients that the caller identifies, such as the tokens of the API.
    pub(crate) fn per_minute(requests_per_minute: u32) -> Self {
        Self {
            requests_per_minute,
            trusted_proxies: TrustedProxies::default(),
            window: Mutex::default(),
        }
    }

    /// Counts a request, and returns whether it is within the limit.
    pub(crate) fn admit(&self, client: ClientId, now: Instant) -> bool {
        let is_allowed = self.is_allowed(client, now);
        self.record_request(client, now);
        is_allowed
    }

    /// Returns the client that has sent a request. Behind a trusted proxy, this is the address in
    /// the proxy's header, and otherwise the peer.
    pub(crate) fn identify_client(&self, peer: &PeerInfo, headers: &HeaderMap) -> ClientId {
        let address = peer.address.ip();
        match self.trusted_proxies.forwarded_address(address, headers) {
            Some(address) => ClientId::from_address(address),
            None => peer.client(),
        }
    }

    /// Whether this client may send another request.
    pub(crate) fn is_allowed(&self, client: ClientId, now: Instant) -> bool {
        let window = self.window.lock().unwrap_or_else(PoisonError::into_inner);
        if window.is_expired(now) {
            return true;
        }
        window.requests.get(&client).is_none_or(|count| *count < self.requests_per_minute)
    }

    /// Counts a request against the client's limit. Starts a new window if the last one expired.
    pub(crate) fn record_request(&self, client: ClientId, now: Instant) {
        let mut window = self.window.lock().unwrap_or_else(PoisonError::into_inner);
        if window.is_expired(now) {
            *window = RateLimitWindow { started_at: Some(now), requests: HashMap::new() };
        }
        if window.requests.len() < MAX_TRACKED_ADDRESSES || window.requests.contains_key(&client) {
            let count = window.requests.entry(client).or_default();
            *count = count.saturating_add(1);
        }
    }
}

impl RateLimitWindow {
    fn is_expired(&self, now: Instant) -> bool {
        self.started_at.is_none_or(|started_at| now.duration_since(started_at) >= WINDOW_LENGTH)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_addresses_of_one_ipv6_network_share_one_rate_limit() {
        let limiter = ClientRateLimiter::with_trusted_proxies(&[]);
        let start = Instant::now();
        let address = |text: &str| ClientId::from_address(text.parse().unwrap());
        for host in 0..MAX_REQUESTS_PER_MINUTE {
            let client = address(&format!("2001:db8::{host:x}"));
            assert!(limiter.is_allowed(client, start));
            limiter.record_request(client, start);
        }
        assert!(!limiter.is_allowed(address("2001:db8::ffff"), start));
        assert!(limiter.is_allowed(address("2001:db8:1::1"), start));
        assert!(limiter.is_allowed(address("192.0.2.1"), start));
        assert!(limiter.is_allowed(address("2001:db8::ffff"), start + WINDOW_LENGTH));
    }
}
