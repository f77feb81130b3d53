//! A server on the way to the License Node: the customer's proxy, or the vendor's load balancer. It
//! passes bytes on unless it is broken.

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

    /// Closes all connections, and goes on with this fault. `None` repairs the server.
    pub(super) async fn set_fault(&mut self, fault: Option<ServerFault>) {
        self.server.shutdown().await;
        if fault == Some(ServerFault::Dead) {
            return;
        }
        let listener = TcpListener::bind(self.address).await.expect("a port of our own");
        let target = self.target;
        self.server.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((caller, _)) = listener.accept().await {
                while connections.try_join_next().is_some() {}
                connections.spawn(serve(caller, target, fault));
            }
        });
    }
}

async fn serve(
    mut caller: TcpStream,
    target: SocketAddr,
    fault: Option<ServerFault>,
) -> std::io::Result<()> {
    let answer = match fault {
        Some(ServerFault::Dead | ServerFault::Slow) => &[],
        Some(ServerFault::Garbage) => GARBAGE_RESPONSE,
        None => match TcpStream::connect(target).await {
            Ok(mut target) => return copy_bidirectional(&mut caller, &mut target).await.map(drop),
            Err(_) => BAD_GATEWAY,
        },
    };
    caller.read_u8().await?;
    caller.write_all(answer).await?;
    copy(&mut caller, &mut sink()).await.map(drop)
}
