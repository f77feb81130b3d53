//! Slow HTTP clients for the dependency fault tests: metrics scrapers and dashboard browsers that
//! stall. Some stop in the middle of a request, and the others never read their responses.
//!
//! The functions return the open connections. The fault lasts until the caller drops them, or the
//! node closes them.

use std::net::{Ipv4Addr, SocketAddr};

use leasehold_local_cluster::ca::tls_files_of;
use leasehold_local_cluster::layout::NodeLayout;
use leasehold_local_cluster::operator::OperatorClient;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};

/// The number of stalled connections to one node. Each counts against the listener's limit, and
/// some take memory.
pub(super) const STALLED_CONNECTIONS: u64 = 18;
/// The responses to this many requests don't fit into the buffers of a connection.
const PIPELINED_REQUESTS: usize = 40;
/// The kernel raises this to its smallest buffer.
const RECEIVE_BUFFER_BYTES: u32 = 1;
/// The stalled clients have an address of their own, because a node's limits are per client.
const SOURCE_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);

pub(super) async fn stall_scrapers(node: &NodeLayout) -> Vec<TcpStream> {
    stall(node.ports.http, &["/metrics"], "").await
}

/// The browsers are signed in, and some of them follow a live page.
pub(super) async fn stall_browsers(node: &NodeLayout) -> Vec<TcpStream> {
    let address = node.ports.dashboard.expect("a dashboard");
    let cookie = sign_in(node, address).await;
    stall(address, &["/live?page=/", "/style.css"], &format!("cookie: {cookie}\r\n")).await
}

/// Opens the stalled connections. In rotation, each sends pipelined requests for one of `paths`, or
/// a request that stops in the middle of a header.
async fn stall(address: SocketAddr, paths: &[&str], headers: &str) -> Vec<TcpStream> {
    let request = |path| format!("GET {path} HTTP/1.1\r\nhost: {address}\r\n{headers}\r\n");
    let mut payloads: Vec<String> =
        paths.iter().map(|path| request(path).repeat(PIPELINED_REQUESTS)).collect();
    payloads.push("GET / HTTP/1.1\r\nho".to_owned());
    let mut connections = Vec::new();
    for (_, payload) in (0..STALLED_CONNECTIONS).zip(payloads.iter().cycle()) {
        connections.push(connect_and_send(address, payload).await);
    }
    connections
}

/// Signs in to the dashboard with a link from the admin API. Returns the session cookie.
async fn sign_in(node: &NodeLayout, address: SocketAddr) -> String {
    let operator =
        OperatorClient::new(node.ports.admin, tls_files_of(&node.certificates_dir, "admin"));
    let link = operator.expect("good certificates").sign_in_link().await.expect("a link");
    let (_, token) = link.path.split_once("link=").expect("a token in the link");
    let form = format!("token={token}");
    let request = format!(
        "POST /sign-in HTTP/1.1\r\nhost: {address}\r\norigin: http://{address}\r\n\
         content-type: application/x-www-form-urlencoded\r\ncontent-length: {}\r\n\
         connection: close\r\n\r\n{form}",
        form.len()
    );
    let mut response = String::new();
    connect_and_send(address, &request)
        .await
        .read_to_string(&mut response)
        .await
        .expect("an answer");
    let cookie = response.lines().find_map(|line| line.strip_prefix("set-cookie: "));
    let cookie = cookie.and_then(|cookie| cookie.split(';').next());
    cookie.unwrap_or_else(|| panic!("the browser is not signed in: {response}")).to_owned()
}

async fn connect_and_send(address: SocketAddr, payload: &str) -> TcpStream {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.set_recv_buffer_size(RECEIVE_BUFFER_BYTES).expect("a small buffer");
    socket.bind((SOURCE_ADDRESS, 0).into()).expect("an address on loopback");
    let mut connection = socket.connect(address).await.expect("a node that listens");
    connection.write_all(payload.as_bytes()).await.expect("room for the requests");
    connection
}
