//! A minimal HTTP/1.0 client with which tests read a node's `/readyz` and `/metrics` pages, and a
//! parser for single values in the Prometheus text format.

use std::net::SocketAddr;
use std::str::FromStr;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// The timeout of a request. A page has a few kilobytes, and comes from this machine.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The status code and body of a page; `None` if there is no response.
pub async fn http_get(address: SocketAddr, path: &str) -> Option<(u16, String)> {
    let response = tokio::time::timeout(REQUEST_TIMEOUT, fetch(address, path)).await.ok()?.ok()?;
    let (head, body) = response.split_once("\r\n\r\n")?;
    let status = head.split(' ').nth(1)?.parse().ok()?;
    Some((status, body.to_owned()))
}

/// The value of a metric on a node's page. `series` is its name with its labels, as on the page.
/// `None`: the page has no such metric, or the node does not answer.
pub async fn fetch_metric(address: SocketAddr, series: &str) -> Option<u64> {
    let (_, page) = http_get(address, "/metrics").await?;
    parse_metric(&page, series)
}

/// The value of `series` on a page in the Prometheus text format.
#[must_use]
pub fn parse_metric<Number: FromStr>(page: &str, series: &str) -> Option<Number> {
    let value = page.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' '))?;
    value.parse().ok()
}

async fn fetch(address: SocketAddr, path: &str) -> std::io::Result<String> {
    let mut connection = TcpStream::connect(address).await?;
    let request = format!("GET {path} HTTP/1.0\r\nhost: node\r\nconnection: close\r\n\r\n");
    connection.write_all(request.as_bytes()).await?;
    let mut response = String::new();
    connection.read_to_string(&mut response).await?;
    Ok(response)
}
