//! The load that `leasehold-attack` generates to test the limits of a License Node: the vendor's
//! HTTP server, to which clusters send their usage reports.
//!
//! Each function spawns tasks that run until the process exits.

use leasehold_types::exchange::{CONTENT_TYPE, EXCHANGE_PATH};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::attacker::Attacker;

/// The body length that a stalled request announces.
const BODY_BYTES: usize = 1 << 20;

/// Sends the same report again and again. Of all requests, a valid report costs the License Node
/// the most work.
pub(crate) fn replay_report(attacker: &Attacker, report: Vec<u8>) {
    let attacker = attacker.clone();
    tokio::spawn(async move {
        loop {
            let Ok(mut stream) = attacker.connect_tcp().await else { continue };
            let exchange = async {
                stream.write_all(&request_head(report.len())).await?;
                stream.write_all(&report).await?;
                stream.read(&mut [0; 1_024]).await
            };
            // The client continues, even if the License Node rejects the report.
            let _ = exchange.await;
        }
    });
}

/// On half of the connections, sends a megabyte without its last byte; on the others, the first
/// bytes of a header. Connects again when the License Node closes a connection.
pub(crate) fn stall_requests(attacker: &Attacker, connections: usize) {
    for number in 0..connections {
        let attacker = attacker.clone();
        tokio::spawn(async move {
            loop {
                let Ok(mut stream) = attacker.connect_tcp().await else { continue };
                let head = request_head(BODY_BYTES);
                let exchange = async {
                    if number % 2 == 0 {
                        stream.write_all(&head).await?;
                        stream.write_all(&vec![0; BODY_BYTES - 1]).await?;
                    } else {
                        stream.write_all(&head[..10]).await?;
                    }
                    stream.read_to_end(&mut Vec::new()).await
                };
                let _ = exchange.await;
            }
        });
    }
}

fn request_head(body_bytes: usize) -> Vec<u8> {
    let lines = [
        format!("POST {EXCHANGE_PATH} HTTP/1.1"),
        "Host: vendor".to_owned(),
        format!("Content-Type: {CONTENT_TYPE}"),
        format!("Content-Length: {body_bytes}\r\n\r\n"),
    ];
    lines.join("\r\n").into_bytes()
}
