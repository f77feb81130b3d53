//! Tests each fault of the network between two sockets.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use super::{DuplexLink, FaultProxy, MAX_BUFFERED_BYTES, ProxyMesh};
use crate::ports::free_address;

/// Long compared with delays of the scheduler, and short enough for a test.
const DELAY: Duration = Duration::from_millis(100);
/// If nothing has arrived after this time, the test assumes that nothing will.
const SILENCE_PERIOD: Duration = Duration::from_millis(150);
const TIMEOUT: Duration = Duration::from_secs(10);

/// A caller and a node with a proxy between them.
struct ProxiedPair {
    link: DuplexLink,
    caller: TcpStream,
    node: TcpStream,
    address: SocketAddr,
    listener: TcpListener,
    _proxy: FaultProxy,
}

async fn connect_pair() -> ProxiedPair {
    let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let address = free_address().unwrap();
    let link = DuplexLink::default();
    let target = listener.local_addr().unwrap();
    let given = link.clone();
    let proxy = FaultProxy::start(address, target, move |_| Some(given.clone())).await.unwrap();
    let caller = TcpStream::connect(address).await.unwrap();
    let (node, _) = listener.accept().await.unwrap();
    ProxiedPair { link, caller, node, address, listener, _proxy: proxy }
}

async fn assert_receives(to: &mut TcpStream, expected: &[u8]) {
    let mut read = vec![0; expected.len()];
    timeout(TIMEOUT, to.read_exact(&mut read)).await.expect("bytes").unwrap();
    assert_eq!(read, expected);
}

async fn is_silent(to: &mut TcpStream) -> bool {
    let mut byte = [0];
    timeout(SILENCE_PERIOD, to.read(&mut byte)).await.is_err()
}

#[tokio::test]
async fn a_delay_applies_to_each_direction() {
    let mut pair = connect_pair().await;
    for way in [&pair.link.to_node, &pair.link.to_client] {
        way.update(|condition| condition.delay = DELAY);
    }
    for _ in 0..3 {
        let sent = Instant::now();
        pair.caller.write_all(b"question").await.unwrap();
        assert_receives(&mut pair.node, b"question").await;
        let half = sent.elapsed();
        pair.node.write_all(b"answer").await.unwrap();
        assert_receives(&mut pair.caller, b"answer").await;
        let whole = sent.elapsed();
        assert!(half >= DELAY && whole >= 2 * DELAY, "{half:?}, {whole:?}");
        assert!(whole < 4 * DELAY, "{whole:?}");
    }
}

#[tokio::test]
async fn a_delay_limits_no_throughput_and_changes_no_byte() {
    let ProxiedPair { link, mut caller, mut node, _proxy, .. } = connect_pair().await;
    link.to_node.update(|condition| condition.delay = DELAY);
    // The pieces are small. If the proxy slept for each of them, the test would take minutes.
    let bytes: Vec<u8> = (0..250).cycle().take(MAX_BUFFERED_BYTES / 2).collect();
    let sent = bytes.clone();
    let began = Instant::now();
    let sender = tokio::spawn(async move {
        for piece in sent.chunks(100) {
            caller.write_all(piece).await.unwrap();
        }
        caller
    });
    assert_receives(&mut node, &bytes).await;
    assert!(began.elapsed() < 20 * DELAY, "{:?}", began.elapsed());
    drop(sender.await.unwrap());
    assert_eq!(timeout(TIMEOUT, node.read(&mut [0])).await.unwrap().unwrap(), 0, "the end");
}

#[tokio::test]
async fn a_cut_way_delivers_nothing_until_it_is_repaired() {
    let mut pair = connect_pair().await;
    pair.link.to_node.update(|condition| condition.is_cut = true);
    pair.caller.write_all(b"late").await.unwrap();
    assert!(is_silent(&mut pair.node).await);
    // The way back is still open.
    pair.node.write_all(b"hello").await.unwrap();
    assert_receives(&mut pair.caller, b"hello").await;
    drop(pair.caller);
    assert!(is_silent(&mut pair.node).await, "not even the end of the connection");
    pair.link.to_node.update(|condition| condition.is_cut = false);
    assert_receives(&mut pair.node, b"late").await;
    assert_eq!(timeout(TIMEOUT, pair.node.read(&mut [0])).await.unwrap().unwrap(), 0);
}

#[tokio::test]
async fn a_new_connection_on_a_cut_way_hangs() {
    let ProxiedPair { link, address, listener, .. } = &connect_pair().await;
    link.to_node.update(|condition| condition.is_cut = true);
    let mut caller = TcpStream::connect(address).await.unwrap();
    caller.write_all(b"hello").await.unwrap();
    assert!(timeout(SILENCE_PERIOD, listener.accept()).await.is_err());
    link.to_node.update(|condition| condition.is_cut = false);
    let (mut node, _) = timeout(TIMEOUT, listener.accept()).await.unwrap().unwrap();
    assert_receives(&mut node, b"hello").await;
}

#[tokio::test]
async fn a_reset_ends_open_connections_and_lets_new_ones_through() {
    let mut pair = connect_pair().await;
    pair.link.to_client.reset();
    for stream in [&mut pair.caller, &mut pair.node] {
        let read = timeout(TIMEOUT, stream.read(&mut [0])).await.expect("an end");
        assert!(read.is_err(), "{read:?}");
    }
    let _caller = TcpStream::connect(pair.address).await.unwrap();
    timeout(TIMEOUT, pair.listener.accept()).await.unwrap().unwrap();
}

#[tokio::test]
async fn a_slow_way_passes_one_byte_after_another() {
    let mut pair = connect_pair().await;
    pair.link.to_node.update(|condition| condition.byte_interval = Some(DELAY / 10));
    let sent = Instant::now();
    pair.caller.write_all(&[7; 10]).await.unwrap();
    assert_receives(&mut pair.node, &[7; 10]).await;
    assert!(sent.elapsed() >= DELAY / 10 * 9, "{:?}", sent.elapsed());
}

#[tokio::test]
async fn a_cut_way_accepts_a_limited_number_of_bytes() {
    let mut pair = connect_pair().await;
    pair.link.to_node.update(|condition| condition.is_cut = true);
    let some = vec![1; MAX_BUFFERED_BYTES];
    let mut taken = 0;
    while let Ok(written) = timeout(SILENCE_PERIOD, pair.caller.write(&some)).await {
        taken += written.unwrap();
        // The proxy holds `MAX_BUFFERED_BYTES`, and the sockets have buffers of a few megabytes.
        assert!(taken < 64 * MAX_BUFFERED_BYTES, "{taken} bytes were accepted");
    }
}

#[tokio::test]
async fn a_mesh_identifies_a_caller_by_its_process_and_closes_unknown_connections() {
    let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let (address, [node_id, caller_id, other_id]) = (free_address().unwrap(), [1, 7, 9]);
    let mut mesh = ProxyMesh::new();
    mesh.start_proxy_to(node_id, address, listener.local_addr().unwrap()).await.unwrap();
    let mut stranger = TcpStream::connect(address).await.unwrap();
    let ended = timeout(TIMEOUT, stranger.read(&mut [0])).await.expect("an end");
    assert!(matches!(ended, Ok(0) | Err(_)), "{ended:?}");

    // No process has the id `u32::MAX`.
    mesh.set_process(other_id, u32::MAX);
    mesh.set_process(caller_id, std::process::id());
    let mut caller = TcpStream::connect(address).await.unwrap();
    let (mut node, _) = timeout(TIMEOUT, listener.accept()).await.unwrap().unwrap();
    mesh.cut_both_ways(other_id, node_id);
    caller.write_all(b"hello").await.unwrap();
    assert_receives(&mut node, b"hello").await;
    mesh.cut_one_way(node_id, caller_id);
    node.write_all(b"late").await.unwrap();
    assert!(is_silent(&mut caller).await);
    mesh.heal();
    assert_receives(&mut caller, b"late").await;
}
