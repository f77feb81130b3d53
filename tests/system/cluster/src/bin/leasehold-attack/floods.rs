//! The load that `leasehold-attack` generates to test a node's limits on memory, requests and TLS
//! handshakes.
//!
//! Each public function is one kind of load. It spawns tasks that run until the process exits. The
//! tests in `tests/attacks` check that well-behaved clients are still served meanwhile.

use std::net::SocketAddr;
use std::path::PathBuf;

use leasehold_transport::{Connector, CredentialPaths, Credentials, TlsError};
use leasehold_wire::v1;
use tokio::task::JoinSet;
use tonic::codegen::http::Uri;
use tonic::codegen::{Bytes, Service};

use crate::attacker::{Attacker, grpc_length_prefix, send_all, start_request};

/// The largest request that a node accepts.
const MAX_REQUEST_BYTES: usize = 1 << 20;
/// The number of requests in flight on one connection.
const STREAMS_PER_CONNECTION: usize = 1_000;

/// Keeps a thousand requests in flight, each of almost a megabyte and without its last byte.
pub(crate) fn send_unfinished_requests(attacker: &Attacker) {
    let attacker = attacker.clone();
    tokio::spawn(async move {
        let sender = attacker.connect_http2(1 << 20).await.expect("a connection");
        let hold_stream = async |sender| {
            while let Ok((_response, mut stream)) = start_request(&sender, "Checkout").await {
                let message_bytes = MAX_REQUEST_BYTES - 1_024;
                let send_body = async {
                    send_all(&mut stream, grpc_length_prefix(message_bytes)).await?;
                    send_all(&mut stream, Bytes::from(vec![0; message_bytes - 1])).await
                };
                // Holds the request open until the node resets it, and then starts the next one.
                if send_body.await.is_ok() {
                    std::future::poll_fn(|cx| stream.poll_reset(cx)).await.ok();
                }
            }
        };
        let streams = (0..STREAMS_PER_CONNECTION).map(|_| hold_stream(sender.clone()));
        streams.collect::<JoinSet<()>>().join_all().await;
    });
}

/// Sends requests of a thousand items each: check-ins with empty receipts, and checkouts that have
/// to wait, because each requests at least 90,000 of the 100,000 units that the tests entitle.
pub(crate) fn send_large_batches(attacker: &Attacker) {
    for _ in 0..16 {
        let mut client = attacker.grpc_client();
        tokio::spawn(async move {
            // Each item requests a different number of units, so each has its own key in the node's
            // wait queue.
            let items = (0..1_000).map(|number| checkout_item(90_000 + number, 10_000));
            let request = v1::CheckoutRequest { items: items.collect(), ..Default::default() };
            let mut checkout_client = client.clone();
            let _pending_checkout =
                tokio::spawn(async move { checkout_client.checkout(request).await.is_ok() });
            loop {
                let items = vec![v1::CheckinItem::default(); 1_000];
                let request = v1::CheckinRequest { items, ..Default::default() };
                // The client continues, even if the node rejects the request.
                let _ = client.checkin(request).await;
            }
        });
    }
}

/// Checks out a thousand units, each for a call of its own, and returns them, again and again.
pub(crate) fn churn_checkouts(attacker: &Attacker) {
    for _ in 0..16 {
        let mut client = attacker.grpc_client();
        tokio::spawn(async move {
            loop {
                let items = (0..1_000).map(|_| checkout_item(1, 0)).collect();
                let request = v1::CheckoutRequest { items, ..Default::default() };
                let Ok(response) = client.checkout(request).await else { continue };
                let receipts =
                    response.into_inner().answers.into_iter().filter_map(granted_receipt);
                let checkin_item =
                    |receipt| v1::CheckinItem { receipt, ..v1::CheckinItem::default() };
                let items = receipts.map(checkin_item).collect();
                let _ = client.checkin(v1::CheckinRequest { items, ..Default::default() }).await;
            }
        });
    }
}

fn checkout_item(units: u64, wait_ms: u64) -> v1::CheckoutItem {
    v1::CheckoutItem {
        request_id: leasehold_client::new_request_id().expect("randomness").to_vec().into(),
        lines: vec![v1::CheckoutLine { feature: "cpa".to_owned(), units }],
        wait_ms,
        ..v1::CheckoutItem::default()
    }
}

fn granted_receipt(answer: v1::CheckoutAnswer) -> Option<Bytes> {
    match answer.answer? {
        v1::checkout_answer::Answer::Granted(granted) => Some(granted.receipt),
        v1::checkout_answer::Answer::Denied(_) => None,
    }
}

/// Sends requests, and never reads a response. Connects again when the node closes the connection.
pub(crate) fn leave_responses_unread(attacker: &Attacker) {
    for _ in 0..32 {
        let attacker = attacker.clone();
        tokio::spawn(async move {
            loop {
                // With a flow control window of 0, the node can't send any response body.
                let Ok(sender) = attacker.connect_http2(0).await else { continue };
                let mut streams = Vec::new();
                while let Ok((response, mut stream)) = start_request(&sender, "Checkin").await {
                    // A protobuf message of a thousand empty items. Each takes two bytes, and its
                    // rejection in the response takes forty.
                    let items = Bytes::from([0x0a, 0].repeat(1_000));
                    let send_body = async {
                        send_all(&mut stream, grpc_length_prefix(items.len())).await?;
                        send_all(&mut stream, items).await?;
                        stream.send_data(Bytes::new(), true)
                    };
                    if send_body.await.is_err() {
                        break;
                    }
                    streams.push((response, stream));
                }
            }
        });
    }
}

/// Sends one small request after another on each connection.
pub(crate) fn send_small_requests(attacker: &Attacker, connections: usize) {
    for _ in 0..connections {
        let mut client = attacker.grpc_client();
        tokio::spawn(async move {
            loop {
                let items = vec![v1::CheckinItem::default()];
                let _ = client.checkin(v1::CheckinRequest { items, ..Default::default() }).await;
            }
        });
    }
}

/// Begins TLS handshakes without a certificate at ports that require one.
pub(crate) fn repeat_tls_handshakes(addresses: &[SocketAddr], ca: PathBuf) -> Result<(), TlsError> {
    let credentials = Credentials::open(CredentialPaths {
        ca,
        certificate_and_key: None,
        revoked: None,
        revoked_copy: None,
    })?;
    let connector = Connector::from_credentials("stranger", &credentials)?;
    for address in addresses.repeat(64) {
        let mut connector = connector.clone();
        let uri = Uri::try_from(format!("http://{address}")).expect("an address");
        tokio::spawn(async move {
            loop {
                let _ = connector.call(uri.clone()).await;
            }
        });
    }
    Ok(())
}
