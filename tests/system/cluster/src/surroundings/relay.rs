//! A TCP relay with fault injection. It stands in for a server between the cluster and the License
//! Node (the vendor's server): the customer's proxy, or the vendor's load balancer.
//!
//! It forwards bytes unchanged, unless a [`ServerFault`] is set.

use std::net::SocketAddr;

use leasehold_local_cluster::ports::free_address;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy, copy_bidirectional, sink};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use super::fault::ServerFault;

const BAD_GATEWAY: &[u8] = b"HTTP/1.1 502 Bad Gateway\r\ncontent-length: 0\r\n\r\n";
const GARBAGE_RESPONSE: &[u8] = b"HTTP/1.1 200 OK\r\ncontent-length: 17\r\n\r\n<h1>Welcome!</h1>";

#[derive(Debug)]
pub(super) struct Relay {
    pub(super) address: SocketAddr,
    target: SocketAddr,
    server: JoinSet<()>,
}

impl Relay {
    pub(super) async fn start(target: SocketAddr) -> Self {
        let address = free_address().expect("a free port");
        let mut relay = Self { address, target, server: JoinSet::new() };
        relay.set_fault(None).await;
        relay
    }

    /// Closes all connections, and restarts the relay with this fault. `None` repairs it.
    pub(super) async fn set_fault(&mut self, fault: Option<ServerFault>) {
        self.server.shutdown().await;
        // Without a listener, connections are refused.
        if fault == Some(ServerFault::Dead) {
            return;
        }
        let listener = TcpListener::bind(self.address).await.expect("a port of our own");
        let target = self.target;
        self.server.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                // Reaps the tasks of closed connections.
                while connections.try_join_next().is_some() {}
                connections.spawn(serve(client, target, fault));
            }
        });
    }
}

async fn serve(
    mut client: TcpStream,
    target: SocketAddr,
    fault: Option<ServerFault>,
) -> std::io::Result<()> {
    let response = match fault {
        Some(ServerFault::Dead | ServerFault::Slow) => &[],
        Some(ServerFault::Garbage) => GARBAGE_RESPONSE,
        None => match TcpStream::connect(target).await {
            Ok(mut target) => return copy_bidirectional(&mut client, &mut target).await.map(drop),
            Err(_) => BAD_GATEWAY,
        },
    };
    // Responds once the request has begun, and then discards input until the client hangs up.
    client.read_u8().await?;
    client.write_all(response).await?;
    copy(&mut client, &mut sink()).await.map(drop)
}
