//! A minimal HTTP client that reads a node's pages.

use std::net::SocketAddr;
use std::str::FromStr;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// How long a page may take. It has a few kilobytes, and comes from this machine.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The status code and body of a page; `None` if there is no answer.
pub async fn http_get(address: SocketAddr, path: &str) -> Option<(u16, String)> {
    let answer = tokio::time::timeout(REQUEST_TIMEOUT, fetch(address, path)).await.ok()?.ok()?;
    let (head, body) = answer.split_once("\r\n\r\n")?;
    let status = head.split(' ').nth(1)?.parse().ok()?;
    Some((status, body.to_owned()))
}

/// The value of a metric on a node's page. `series` is its name with its labels, as on the page.
/// `None`: the page has no such metric, or the node does not answer.
pub async fn fetch_metric(address: SocketAddr, series: &str) -> Option<u64> {
    let (_, page) = http_get(address, "/metrics").await?;
    parse_metric(&page, series)
}

/// The value of a metric on a page of metrics.
#[must_use]
pub fn parse_metric<Value: FromStr>(page: &str, series: &str) -> Option<Value> {
    let line = page.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' '))?;
    line.parse().ok()
}

async fn fetch(address: SocketAddr, path: &str) -> std::io::Result<String> {
    let mut connection = TcpStream::connect(address).await?;
    let request = format!("GET {path} HTTP/1.0\r\nhost: node\r\nconnection: close\r\n\r\n");
    connection.write_all(request.as_bytes()).await?;
    let mut answer = String::new();
    connection.read_to_string(&mut answer).await?;
    Ok(answer)
}
