//! The Raft transport: carries openraft's RPCs between nodes over gRPC. This file defines the
//! channel type and the size limits that both ends share.
//!
//! * `client`, `pipeline` and `rpc` send RPCs, and `server` receives them.
//! * `message` is the wire format, and `convert` translates it to and from openraft's types.
//! * `authenticator` checks each message's cluster, sender and receiver, because an address may
//!   have been reassigned to another node or another cluster.
//! * `health` tracks which peers respond, and `quorum` when a quorum last did.

mod authenticator;
mod client;
mod convert;
mod health;
mod message;
mod pipeline;
mod quorum;
mod redirects;
mod rpc;
mod server;

use std::sync::Arc;
use std::time::Duration;

pub use leasehold_types::certificate::{ExpectedPeer, PeerCertificate, WrongCertificate};
use leasehold_wire::internal::v1::Header;
use tonic::body::Body;
use tonic::codegen::{StdError, http};
use tonic::transport::Endpoint;
use tower::util::BoxCloneSyncService;
use tower::{Service, ServiceExt};

pub(crate) use self::authenticator::{
    LocalNodeIdentity, MemberRecord, PeerAuthenticator, ReceiverRole,
};
pub use self::authenticator::{
    LostMembership, MESSAGE_FORMAT, is_node_removed_status, node_removed_status,
};
pub(crate) use self::client::PeerNetwork;
pub(crate) use self::message::WireVoteRequest;
pub(crate) use self::quorum::QuorumMonitor;
pub(crate) use self::server::new_raft_server;
pub use self::server::{AdmissionCallback, PeerCertificateExtractor, RaftService};
use crate::types::Peer;

/// A channel to one peer, over TCP or over a simulated network. It carries whole gRPC requests, so
/// the code at both ends is the same for both networks.
pub type PeerGrpcChannel =
    BoxCloneSyncService<http::Request<Body>, http::Response<Body>, PeerChannelError>;

/// A transport error of a [`PeerGrpcChannel`].
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct PeerChannelError(#[from] StdError);

/// A function that creates the channel to a peer. In production, the `node` crate supplies it. Its
/// channels use mutual TLS, and check that the expected peer is at the other end.
pub type PeerChannelFactory =
    Arc<dyn Fn(ExpectedPeer, &Peer) -> Result<PeerGrpcChannel, PeerChannelError> + Send + Sync>;

/// Wraps a tonic channel as a [`PeerGrpcChannel`].
#[must_use]
pub fn box_channel<Channel>(channel: Channel) -> PeerGrpcChannel
where
    Channel: Service<
            http::Request<Body>,
            Response = http::Response<Body>,
            Error = tonic::transport::Error,
            Future: Send,
        > + Clone
        + Send
        + Sync
        + 'static,
{
    BoxCloneSyncService::new(channel.map_err(to_channel_error))
}

fn to_channel_error(error: tonic::transport::Error) -> PeerChannelError {
    PeerChannelError(error.into())
}

/// The sender that a header names, or 0 if there is no header.
fn sender_id(header: Option<&Header>) -> u64 {
    header.map_or(0, |header| header.from_node)
}

/// Creates channels without TLS, which connect when the first message is sent. They are for nodes
/// on one machine, and for tests.
#[must_use]
pub fn connect_plaintext() -> PeerChannelFactory {
    Arc::new(|_, peer| {
        let endpoint = Endpoint::from_shared(format!("http://{}", peer.address))
            .map_err(to_channel_error)?
            .connect_timeout(CONNECT_TIMEOUT)
            .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
            .keep_alive_timeout(KEEP_ALIVE_INTERVAL)
            .keep_alive_while_idle(true)
            .tcp_nodelay(true);
        Ok(box_channel(endpoint.connect_lazy()))
    })
}

/// Longer than any round trip.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval of HTTP/2 pings, and the timeout of each. So a node notices within about 10 s that
/// a partition has cut a connection, and reconnects.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// The size limit of a gRPC message. It fits an AppendEntries with one entry of the largest size,
/// or a few small ones, and some overhead.
const MESSAGE_BYTES_MAX: usize = 8 << 20;
/// The size of a snapshot chunk: below gRPC's default limit, and small enough to cancel quickly.
const SNAPSHOT_CHUNK_BYTES: usize = 256 << 10;
