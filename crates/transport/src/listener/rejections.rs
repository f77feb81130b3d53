//! Rejected connections. Each is counted, and each address is logged once a minute at most.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use rustls::{CertificateError, Error};
use tokio::time::Instant;

use crate::ListenerKind;

/// Why a connection was rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ConnectionRejection {
    TooManyConnections,
    HandshakeTimedOut,
    /// The connection ended before the handshake did: a port scan, a load balancer's check, a
    /// broken network.
    Disconnected,
    /// Plain text or garbage at a TLS port.
    NotTls,
    NoCertificate,
    ExpiredCertificate,
    UnknownCa,
    WrongRole(String),
    BadCertificate(String),
    /// Most likely, the client does not trust this node's certificate.
    RejectedByClient(String),
    HandshakeFailed(String),
}

/// After a rejection was logged, further rejections of the same address are only counted for this
/// long. The next log line contains their number.
const LOG_WINDOW: Duration = Duration::from_secs(60);
/// How many logged addresses are remembered. Rejections of further addresses are only counted,
/// because so many within a minute are an attack.
const MAX_TRACKED_ADDRESSES: usize = 1_024;

/// Gets each rejection that is logged: the client's address, and why the client was rejected.
pub type RejectionCallback = Box<dyn Fn(SocketAddr, &str) + Send + Sync>;

/// Connections from one address that were rejected less than a minute apart.
#[derive(Clone, Debug)]
pub struct RejectedClient {
    pub address: IpAddr,
    /// The newest reason, as its label in the metrics and in words.
    pub reason: &'static str,
    pub description: String,
    pub count: u64,
}

/// Shows whom a listener has rejected.
#[derive(Clone, Debug)]
pub struct RecentRejections(pub(super) Arc<RejectionLog>);

/// A node sends these with each heartbeat, so they are few. The log has all addresses.
const MAX_RECENT_ADDRESSES: usize = 4;

impl RecentRejections {
    /// The last addresses that were rejected within a minute.
    #[must_use]
    pub fn list(&self) -> Vec<RejectedClient> {
        let recent = self.0.recent.lock().unwrap_or_else(PoisonError::into_inner);
        let recent = recent.iter().filter(|(at, _)| at.elapsed() < LOG_WINDOW);
        recent.map(|(_, rejected)| rejected.clone()).collect()
    }
}

pub(crate) struct RejectionLog {
    kind: ListenerKind,
    logged: Mutex<HashMap<IpAddr, LogRateLimitEntry>>,
    /// The newest rejection of each of the last addresses, the newest last.
    recent: Mutex<Vec<(Instant, RejectedClient)>>,
    pub(crate) on_logged: OnceLock<RejectionCallback>,
}

impl std::fmt::Debug for RejectionLog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Rejections").field("kind", &self.kind).finish_non_exhaustive()
    }
}

#[derive(Debug)]
struct LogRateLimitEntry {
    logged_at: Instant,
    /// Rejections since `at` that were not logged.
    suppressed: u32,
}

impl RejectionLog {
    pub(crate) fn new(kind: ListenerKind) -> Self {
        Self {
            kind,
            logged: Mutex::default(),
            recent: Mutex::default(),
            on_logged: OnceLock::new(),
        }
    }

    pub(crate) fn record(&self, peer: SocketAddr, rejection: &ConnectionRejection) {
        let (listener, reason) = (self.kind.as_str(), rejection.label());
        let labels = [("listener", listener), ("reason", reason)];
        metrics::counter!("leasehold_tls_rejected_total", &labels).increment(1);
        if *rejection == ConnectionRejection::Disconnected {
            tracing::debug!(listener, %peer, "{rejection}");
            return;
        }
        self.add_to_recent(peer.ip(), rejection);
        if let Some(unsaid) = self.check_log_rate_limit(peer.ip()) {
            tracing::warn!(listener, %peer, reason, unsaid, "connection refused: {rejection}");
            if let Some(on_logged) = self.on_logged.get() {
                on_logged(peer, &rejection.to_string());
            }
        }
    }

    fn add_to_recent(&self, address: IpAddr, rejection: &ConnectionRejection) {
        let mut recent = self.recent.lock().unwrap_or_else(PoisonError::into_inner);
        recent.retain(|(at, _)| at.elapsed() < LOG_WINDOW);
        let before = recent.extract_if(.., |(_, it)| it.address == address).next();
        let times = before.map_or(0, |(_, it)| it.count) + 1;
        if recent.len() >= MAX_RECENT_ADDRESSES {
            recent.remove(0);
        }
        let (reason, why) = (rejection.label(), rejection.to_string());
        recent.push((
            Instant::now(),
            RejectedClient { address, reason, description: why, count: times },
        ));
    }

    /// Returns the number of unlogged rejections since the last logged one, or `None` if this one
    /// must not be logged either.
    fn check_log_rate_limit(&self, address: IpAddr) -> Option<u32> {
        let mut logged = self.logged.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        if let Some(last) = logged.get_mut(&address) {
            if now - last.logged_at < LOG_WINDOW {
                last.suppressed += 1;
                return None;
            }
            let unsaid = last.suppressed;
            *last = LogRateLimitEntry { logged_at: now, suppressed: 0 };
            return Some(unsaid);
        }
        if logged.len() >= MAX_TRACKED_ADDRESSES {
            logged.retain(|_, last| now - last.logged_at < LOG_WINDOW);
        }
        if logged.len() >= MAX_TRACKED_ADDRESSES {
            return None;
        }
        logged.insert(address, LogRateLimitEntry { logged_at: now, suppressed: 0 });
        Some(0)
    }
}

impl ConnectionRejection {
    /// Classifies a failed handshake. `role_refusal` is the verifier's reason, if it rejected the
    /// client's role.
    pub(crate) fn from_handshake_error(error: &io::Error, role_refusal: Option<String>) -> Self {
        let source = error.get_ref().and_then(|inner| inner.downcast_ref::<Error>());
        let Some(error) = source else {
            return Self::Disconnected;
        };
        if let Some(refusal) = role_refusal {
            return Self::WrongRole(refusal);
        }
        #[allow(clippy::wildcard_enum_match_arm, reason = "the enums are open")]
        match error {
            Error::NoCertificatesPresented => Self::NoCertificate,
            Error::InvalidMessage(_) => Self::NotTls,
            Error::AlertReceived(_) => Self::RejectedByClient(error.to_string()),
            Error::InvalidCertificate(invalid) => match invalid {
                CertificateError::Expired
                | CertificateError::ExpiredContext { .. }
                | CertificateError::NotValidYet
                | CertificateError::NotValidYetContext { .. } => Self::ExpiredCertificate,
                CertificateError::UnknownIssuer | CertificateError::BadSignature => Self::UnknownCa,
                _ => Self::BadCertificate(error.to_string()),
            },
            _ => Self::HandshakeFailed(error.to_string()),
        }
    }

    fn label(&self) -> &'static str {
        match self {
            Self::TooManyConnections => "too_many_connections",
            Self::HandshakeTimedOut => "handshake_timed_out",
            Self::Disconnected => "disconnected",
            Self::NotTls => "not_tls",
            Self::NoCertificate => "no_certificate",
            Self::ExpiredCertificate => "expired_certificate",
            Self::UnknownCa => "wrong_authority",
            Self::WrongRole(_) => "wrong_role",
            Self::BadCertificate(_) => "bad_certificate",
            Self::RejectedByClient(_) => "refused_by_client",
            Self::HandshakeFailed(_) => "handshake_failed",
        }
    }
}

impl std::fmt::Display for ConnectionRejection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::TooManyConnections => f.write_str("too many connections are open"),
            Self::HandshakeTimedOut => f.write_str("the TLS handshake took too long"),
            Self::Disconnected => f.write_str("the connection ended during the TLS handshake"),
            Self::NotTls => f.write_str("the client sent plain text or garbage, and no TLS"),
            Self::NoCertificate => f.write_str("the client showed no certificate"),
            Self::ExpiredCertificate => f.write_str("the client's certificate is not valid now"),
            Self::UnknownCa => f.write_str("the client's certificate is of another authority"),
            Self::WrongRole(refusal) => write!(f, "the client has the wrong role: {refusal}"),
            Self::BadCertificate(error) => write!(f, "the client's certificate is bad: {error}"),
            Self::RejectedByClient(error) => {
                write!(f, "the client does not accept this node's certificate: {error}")
            }
            Self::HandshakeFailed(error) => write!(f, "the TLS handshake failed: {error}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_address_is_logged_once_in_a_window_and_the_rest_is_counted() {
        let rejections = RejectionLog::new(ListenerKind::Admin);
        let address = IpAddr::from([192, 0, 2, 1]);
        assert_eq!(rejections.check_log_rate_limit(address), Some(0));
        assert_eq!(rejections.check_log_rate_limit(address), None);
        assert_eq!(rejections.check_log_rate_limit(address), None);
        assert_eq!(rejections.check_log_rate_limit(IpAddr::from([192, 0, 2, 2])), Some(0));
        tokio::time::advance(LOG_WINDOW).await;
        assert_eq!(rejections.check_log_rate_limit(address), Some(2));
    }

    #[tokio::test(start_paused = true)]
    async fn the_addresses_remembered_are_bounded() {
        let rejections = RejectionLog::new(ListenerKind::Admin);
        for number in 0..2 * u32::try_from(MAX_TRACKED_ADDRESSES).unwrap() {
            let _ = rejections.check_log_rate_limit(IpAddr::from(number.to_be_bytes()));
        }
        assert_eq!(rejections.logged.lock().unwrap().len(), MAX_TRACKED_ADDRESSES);
        tokio::time::advance(LOG_WINDOW).await;
        assert_eq!(rejections.check_log_rate_limit(IpAddr::from([192, 0, 2, 1])), Some(0));
        assert_eq!(rejections.logged.lock().unwrap().len(), 1);
    }
}
