//! The network layer: TCP listeners and connectors with mutual TLS, certificate reloading, and
//! per-client limits. All network traffic of a node (one license server of the cluster) passes
//! here, except its requests to the vendor, which the crate `leasehold-vendor-client` sends.
//!
//! ```text
//!  files ──▶ Credentials ──▶ ServerTls ──▶ Listener ──▶ Connection ──▶ tonic, HTTP
//!  (polled, or on a signal) └▶ Connector ──▶ tonic channel
//! ```
//!
//! Invariants:
//! * If a client presents a certificate, the TLS handshake checks the certificate and its role. A
//!   service gets the connection only after that, so no service can forget the check.
//! * Plain text is allowed on loopback addresses only, whatever the configuration says. The
//!   exception is the vendor's server (the *License Node*), because clusters encrypt each message
//!   to it themselves.
//! * Each listener has limits for handshakes, open connections, and the bytes of requests in
//!   flight. Within each limit, a client gets at most half of what the other clients leave. A fair
//!   scheduler divides CPU time between clients.
//! * New certificate files take effect together or not at all. The old files stay in use until the
//!   new ones were read, parsed, matched and verified for every listener and connector that uses
//!   them.
//!
//! Cryptography comes from aws-lc-rs. Each TLS configuration names this library, so no process-wide
//! provider has to be installed.

mod certificates;
mod connection;
mod connector;
mod listener;
mod proof;
mod reverse_proxy;

use std::sync::Arc;

pub use certificates::credentials::{Credentials, ReloadableConfig};
pub use certificates::expiry::unix_now_s;
pub use certificates::files::read_tls_file;
pub use certificates::files::{CredentialPaths, TlsError, TlsFiles, validate_revocation_file};
pub use certificates::fingerprint::certificate_id;
pub use certificates::holder::CertificateHolder;
pub use certificates::identity::{CLIENT_AUTHORITY_NAME, Identity, MalformedCertificate, Role};
pub use certificates::issuer::{Callers, CertificateIssuer, IssuedCredentials};
pub use certificates::pem::{parse_certificates, parse_private_keys};
pub use certificates::registry::ClientRegistry;
pub use certificates::source::{PemSource, explain_tilde, redacted};
pub use connection::{ClientCertificate, Connection, PeerInfo, Socket};
pub use connector::diagnosis::{TlsFault, UnverifiedCertificate, is_dns_name};
pub use connector::peer::{PeerConnectError, PeerConnector, PeerMismatch};
pub use connector::progress::ProgressChannel;
pub use connector::watched::{
    CertificateRejection, LastCertificateRejection, WatchedConnector, WatchedSocket,
};
pub use connector::{Connector, ConnectorError, was_never_connected};
pub use listener::connection_state::ConnectionTimeouts;
pub use listener::fair_queue::FairQueue;
pub use listener::fair_semaphore::{FairPermit, FairSemaphore};
pub use listener::framing::GrpcFrameTracker;
pub use listener::http::{NO_FREE_CONNECTIONS, is_connection_limit_error, serve_grpc, serve_http};
pub use listener::metering::MeteringLayer;
pub use listener::open_files::{OpenFileBudget, raise_open_files_limit};
pub use listener::pseudonyms::Pseudonyms;
pub use listener::server::{ListenerKind, ServerTls};
pub use listener::shedding::ConnectionShedding;
pub use listener::workers::build_runtime;
pub use listener::{
    BindError, IncomingConnections, Listener, ListenerLimits, RecentRejections, RejectedClient,
    RejectionCallback,
};
pub use proof::FrameSource;
pub use reverse_proxy::{AddressRange, IdentityProxy, ProxyHeaderError, TrustedProxies};

/// The log target of the code that the client SDK also uses. Programs that use the SDK may have it
/// in their log filters, so it must not change.
const SDK_LOG_TARGET: &str = "leasehold_tls";

/// How a listener's connections are protected.
#[derive(Clone, Debug)]
pub enum Transport {
    /// Not protected. Only for loopback addresses, and for a License Node.
    PlainText,
    Tls(Arc<ServerTls>),
}

fn crypto_provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}

/// Registers the descriptions of this crate's metrics.
pub fn describe_metrics() {
    metrics::describe_counter!(
        "leasehold_tls_rejected_total",
        "Connections that were rejected before any request, by listener and reason."
    );
    metrics::describe_gauge!("leasehold_connections_open", "Open connections, by listener.");
    // The "desk" is the part of a node that grants licenses. `answers` are unread responses.
    metrics::describe_counter!(
        "leasehold_limit_reached_total",
        "How often clients reached a limit, by listener: `connections`, `bytes` of requests, \
         `items` at the desk, processor `time`, or the time for `first_request` or `answers`."
    );
    metrics::describe_gauge!(
        "leasehold_tls_certificate_not_after_seconds",
        "Unix time at which the first certificate in the chain of trust expires, by use."
    );
    metrics::describe_gauge!(
        "leasehold_tls_certificate_warn_from_seconds",
        "Unix time from which a certificate in the chain of trust is close to its expiry, by use."
    );
    metrics::describe_counter!(
        "leasehold_tls_reloads_total",
        "Changed certificate files that were used or refused, by use and outcome."
    );
}
