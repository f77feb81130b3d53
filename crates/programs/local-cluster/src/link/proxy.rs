//! A fault-injecting TCP proxy in front of one node, for tests and the demo.
//!
//! Each direction of a connection follows a *route*, whose condition can be changed at any time: it
//! can delay bytes, trickle them one by one, hold them back (a network partition), or reset the
//! connection. [`pump`] reads chunks into a bounded buffer, and writes each one when it is due.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep_until};

/// The two routes of the connections that one client opens to a node. The client may itself be a
/// node.
#[derive(Clone, Debug, Default)]
pub struct DuplexLink {
    /// From the client to the node.
    pub to_node: OneWayRoute,
    /// From the node to the client.
    pub to_client: OneWayRoute,
}

/// Passes connections on to a node. Dropping it closes them and the listener.
#[derive(Debug)]
pub struct FaultProxy {
    task: AbortHandle,
}

/// The maximum number of open connections. Further ones wait in the listener's backlog.
const MAX_CONNECTIONS: usize = 4_096;
/// How long the proxy keeps a new connection waiting while its route is cut. None of our clients
/// waits longer.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause after an accept failed, for example because there are too many open files.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

impl FaultProxy {
    /// Listens for connections to `target`. `link_for_caller` returns the link for a client's
    /// address. If it returns none, the connection is closed.
    ///
    /// # Errors
    /// If the address can't be listened on.
    pub async fn start(
        listen: SocketAddr,
        target: SocketAddr,
        link_for_caller: impl Fn(SocketAddr) -> Option<DuplexLink> + Send + 'static,
    ) -> io::Result<Self> {
        let listener = TcpListener::bind(listen).await?;
        let task = tokio::spawn(serve(listener, target, link_for_caller)).abort_handle();
        Ok(Self { task })
    }
}

impl Drop for FaultProxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn serve(
    listener: TcpListener,
    target: SocketAddr,
    link_for_caller: impl Fn(SocketAddr) -> Option<DuplexLink>,
) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            Some(_) = connections.join_next() => {}
            accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => {
                match accepted {
                    Ok((caller, address)) => {
                        if let Some(link) = link_for_caller(address) {
                            connections.spawn(forward_connection(caller, target, link));
                        }
                    }
                    Err(_) => tokio::time::sleep(ACCEPT_BACKOFF).await,
                }
            }
        }
    }
}

/// Passes one connection on. Its errors are not reported, because both ends notice them.
async fn forward_connection(mut caller: TcpStream, target: SocketAddr, link: DuplexLink) {
    let mut to_node_route = link.to_node.subscribe();
    let to_client_route = link.to_client.subscribe();
    let to_node_resets = to_node_route.borrow().reset_count;
    let to_client_resets = to_client_route.borrow().reset_count;
    let connecting = tokio::time::timeout(CONNECT_TIMEOUT, async {
        // An error means that nothing can change the route any more. Then there is nothing to wait
        // for.
        let _ = to_node_route.wait_for(|condition| !condition.is_cut).await;
        TcpStream::connect(target).await
    });
    let Ok(Ok(mut node)) = connecting.await else {
        return reset_on_close(&caller);
    };
    // Without this, Nagle's algorithm would add a delay of its own.
    let _ = (caller.set_nodelay(true), node.set_nodelay(true));
    let (from_caller, to_caller) = caller.split();
    let (from_node, to_node) = node.split();
    let forwarded = tokio::try_join!(
        pump(from_caller, to_node, to_node_route.clone(), to_node_resets),
        pump(from_node, to_caller, to_client_route, to_client_resets),
    );
    if forwarded.is_err() {
        reset_on_close(&caller);
        reset_on_close(&node);
    }
}

/// Makes closing the socket send a TCP reset, so that the other end does not wait for more.
fn reset_on_close(stream: &TcpStream) {
    // An error means that the other end has closed it already.
    let _ = stream.set_zero_linger();
}

/// The route for all bytes that host A sends to host B. It is the `to_node` of connections that A
/// opens, and the `to_client` of connections that B opens. Clones are cheap and share the state.
#[derive(Clone, Debug, Default)]
pub struct OneWayRoute(watch::Sender<RouteCondition>);

/// What happens to bytes on a route. By default nothing, as in a good network.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RouteCondition {
    /// How long each byte takes to arrive.
    pub delay: Duration,
    /// While this is true, nothing arrives.
    pub is_cut: bool,
    /// If the route is slow: the time between two bytes, which are then sent one by one.
    pub byte_interval: Option<Duration>,
    /// How often the connections of this route were reset.
    reset_count: u64,
}

impl OneWayRoute {
    #[must_use]
    pub fn condition(&self) -> RouteCondition {
        *self.0.borrow()
    }

    /// Changes the condition from now on, also for open connections.
    pub fn update(&self, change: impl FnOnce(&mut RouteCondition)) {
        self.0.send_modify(change);
    }

    /// Ends every connection that uses this route, like a firewall that has lost its state.
    pub fn reset(&self) {
        self.0.send_modify(|condition| condition.reset_count += 1);
    }

    fn subscribe(&self) -> watch::Receiver<RouteCondition> {
        self.0.subscribe()
    }
}

/// The buffer limit for one direction of a connection: enough for 25 MB/s with a delay of 40 ms.
pub const MAX_BUFFERED_BYTES: usize = 1 << 20;
/// The maximum number of chunks in one direction's buffer. At this number, the proxy stops reading,
/// and the bytes wait in the socket's buffer.
const MAX_BUFFERED_CHUNKS: usize = 4_096;
/// The maximum size of one read.
const MAX_CHUNK_BYTES: usize = 16 << 10;

/// Bytes that arrived together. An empty chunk is the end of the connection.
struct DelayedChunk {
    due: Instant,
    bytes: Vec<u8>,
    /// How many of the bytes have been passed on.
    forwarded_bytes: usize,
}

/// The chunks that were read and not yet forwarded, oldest first.
#[derive(Default)]
struct DelayBuffer {
    chunks: VecDeque<DelayedChunk>,
    buffered_bytes: usize,
    has_read_eof: bool,
}

/// Forwards one direction of a connection until the sender closes it. `initial_reset_count` is the
/// route's count of resets when the connection began.
///
/// # Errors
/// If a socket fails, or if the route is reset.
async fn pump(
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    mut route: watch::Receiver<RouteCondition>,
    initial_reset_count: u64,
) -> io::Result<()> {
    let mut pending = DelayBuffer::default();
    let mut read_buffer = vec![0; MAX_CHUNK_BYTES];
    // On a slow route, the earliest time at which the next byte may be written.
    let mut next_write_at = Instant::now();
    loop {
        let condition = *route.borrow_and_update();
        if condition.reset_count != initial_reset_count {
            return Err(io::ErrorKind::ConnectionReset.into());
        }
        let now = Instant::now();
        let next_due = pending.chunks.front().map(|chunk| chunk.due.max(next_write_at));
        let is_due = next_due.is_some_and(|due| due <= now);
        if is_due && !condition.is_cut && pending.is_eof_next() {
            // An error means that the other side has closed first.
            let _ = to.shutdown().await;
            return Ok(());
        }
        tokio::select! {
            biased;
            // The condition has changed: the next iteration reads it again.
            Ok(()) = route.changed() => {}
            written = to.write(pending.next_bytes(condition)), if is_due && !condition.is_cut => {
                pending.consume(written?);
                next_write_at = Instant::now() + condition.byte_interval.unwrap_or_default();
            }
            () = sleep_until(next_due.unwrap_or(now)), if next_due.is_some() && !is_due => {}
            // Not reading from a cut route, or into a full buffer, gives the sender backpressure.
            read = from.read(&mut read_buffer), if !condition.is_cut && pending.has_capacity() => {
                pending.push(&read_buffer[..read?], Instant::now() + condition.delay);
            }
        }
    }
}

impl DelayBuffer {
    fn has_capacity(&self) -> bool {
        !self.has_read_eof
            && self.buffered_bytes < MAX_BUFFERED_BYTES
            && self.chunks.len() < MAX_BUFFERED_CHUNKS
    }

    fn push(&mut self, bytes: &[u8], due: Instant) {
        self.has_read_eof = bytes.is_empty();
        self.buffered_bytes += bytes.len();
        self.chunks.push_back(DelayedChunk { due, bytes: bytes.to_vec(), forwarded_bytes: 0 });
    }

    fn is_eof_next(&self) -> bool {
        self.chunks.front().is_some_and(|chunk| chunk.bytes.is_empty())
    }

    /// The bytes to send next: only one if the route is slow.
    fn next_bytes(&self, condition: RouteCondition) -> &[u8] {
        let bytes =
            self.chunks.front().map_or(&[][..], |chunk| &chunk.bytes[chunk.forwarded_bytes..]);
        let max_bytes = if condition.byte_interval.is_some() { 1 } else { bytes.len() };
        &bytes[..max_bytes.min(bytes.len())]
    }

    fn consume(&mut self, written: usize) {
        self.buffered_bytes -= written;
        if let Some(chunk) = self.chunks.front_mut() {
            chunk.forwarded_bytes += written;
            if chunk.forwarded_bytes == chunk.bytes.len() {
                self.chunks.pop_front();
            }
        }
    }
}
