//! Tells who sends a request, and limits how many requests an address may send that no cluster would
//! send.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use axum::http::HeaderMap;
use leasehold_transport::PeerInfo;
use leasehold_types::names::ClientId;

/// The most such requests of one address. The number is high, because many clusters may use one
/// address, and each may try several URLs.
const MAX_REQUESTS_PER_MINUTE: u32 = 60;
/// The most addresses that are counted within a minute. Requests from further addresses are
/// accepted without a count. `IN_WORK_MAX` in `http.rs` still limits them.
const MAX_TRACKED_ADDRESSES: usize = 100_000;
const MINUTE: Duration = Duration::from_secs(60);
const FORWARDED_FOR: &str = "x-forwarded-for";

#[derive(Debug, Default)]
pub(crate) struct ClientRateLimiter {
    /// The reverse proxies whose header with the sender's address is believed.
    trusted_proxies: Vec<IpAddr>,
    window: Mutex<RateLimitWindow>,
}

/// The useless requests of each client since `began`. After a minute, the count starts again.
#[derive(Debug, Default)]
struct RateLimitWindow {
    started_at: Option<Instant>,
    requests: HashMap<ClientId, u32>,
}

impl ClientRateLimiter {
    pub(crate) fn with_trusted_proxies(proxies: &[IpAddr]) -> Self {
        let proxies = proxies.iter().map(IpAddr::to_canonical).collect();
        Self { trusted_proxies: proxies, window: Mutex::default() }
    }

    /// Returns the client that has sent a request. Behind a trusted proxy, this is the address in the
    /// proxy's header, and otherwise the peer.
    pub(crate) fn identify_client(&self, peer: &PeerInfo, headers: &HeaderMap) -> ClientId {
        let address = peer.address.ip();
        match self.forwarded_address(address, headers) {
            Some(address) => ClientId::from_address(address),
            None => peer.client(),
        }
    }

    /// Each proxy adds the address from which it got the request to the end of the list. So the
    /// last address that is no trusted proxy's is the true one. Anybody may have written the others.
    fn forwarded_address(&self, peer: IpAddr, headers: &HeaderMap) -> Option<IpAddr> {
        let is_proxy = |address: &IpAddr| self.trusted_proxies.contains(&address.to_canonical());
        if !is_proxy(&peer) {
            return None;
        }
        let lines = headers.get_all(FORWARDED_FOR).iter().filter_map(|line| line.to_str().ok());
        let addresses: Vec<&str> = lines.flat_map(|line| line.split(',')).collect();
        addresses.iter().rev().map_while(|text| parse_address(text.trim())).find(|it| !is_proxy(it))
    }

    /// Whether this client may send another request.
    pub(crate) fn is_allowed(&self, client: ClientId, now: Instant) -> bool {
        let minute = self.window.lock().unwrap_or_else(PoisonError::into_inner);
        minute.is_expired(now)
            || minute
                .requests
                .get(&client)
                .is_none_or(|requests| *requests < MAX_REQUESTS_PER_MINUTE)
    }

    /// Counts a request that was not a cluster's report.
    pub(crate) fn record_request(&self, client: ClientId, now: Instant) {
        let mut minute = self.window.lock().unwrap_or_else(PoisonError::into_inner);
        if minute.is_expired(now) {
            (minute.started_at, minute.requests) = (Some(now), HashMap::new());
        }
        if minute.requests.len() < MAX_TRACKED_ADDRESSES || minute.requests.contains_key(&client) {
            let requests = minute.requests.entry(client).or_default();
            *requests = requests.saturating_add(1);
        }
    }
}

impl RateLimitWindow {
    fn is_expired(&self, now: Instant) -> bool {
        self.started_at.is_none_or(|began| now.duration_since(began) >= MINUTE)
    }
}

/// Reads an address, to which some proxies add the port.
fn parse_address(text: &str) -> Option<IpAddr> {
    let with_port = || text.parse::<SocketAddr>().ok().map(|address| address.ip());
    text.parse().ok().or_else(with_port)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_addresses_of_one_ipv6_network_share_sixty_useless_requests_a_minute() {
        let (clients, began) = (ClientRateLimiter::default(), Instant::now());
        let address = |text: &str| ClientId::from_address(text.parse().unwrap());
        for at in 0..MAX_REQUESTS_PER_MINUTE {
            let client = address(&format!("2001:db8::{at:x}"));
            assert!(clients.is_allowed(client, began));
            clients.record_request(client, began);
        }
        assert!(!clients.is_allowed(address("2001:db8::ffff"), began));
        assert!(clients.is_allowed(address("2001:db8:1::1"), began));
        assert!(clients.is_allowed(address("192.0.2.1"), began));
        assert!(clients.is_allowed(address("2001:db8::ffff"), began + MINUTE));
    }

    #[test]
    fn only_a_trusted_proxy_says_who_has_sent_a_request() {
        let clients = ClientRateLimiter::with_trusted_proxies(&[
            "10.0.0.1".parse().unwrap(),
            "10.0.0.2".parse().unwrap(),
        ]);
        let rows = [
            ("10.0.0.1", "192.0.2.7", Some("192.0.2.7")),
            ("::ffff:10.0.0.1", "192.0.2.7:4711", Some("192.0.2.7")),
            ("10.0.0.1", "198.51.100.1, 192.0.2.7, 10.0.0.2", Some("192.0.2.7")),
            ("10.0.0.1", "192.0.2.7, unknown", None),
            ("10.0.0.1", "", None),
            ("192.0.2.9", "192.0.2.7", None),
        ];
        for (peer, header, expected) in rows {
            let headers = HeaderMap::from_iter([(
                axum::http::HeaderName::from_static(FORWARDED_FOR),
                header.parse().unwrap(),
            )]);
            let found = clients.forwarded_address(peer.parse().unwrap(), &headers);
            assert_eq!(found, expected.map(|it| it.parse().unwrap()), "{peer}: {header}");
        }
    }
}
