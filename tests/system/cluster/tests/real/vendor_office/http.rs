//! An HTTP client that costs less processor time than the server that it measures.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};

use leasehold_types::exchange::{CONTENT_TYPE, EXCHANGE_PATH};

/// Returns the status and the body, or `None` if the connection fails. Each header ends in CRLF.
pub(super) fn request(
    address: SocketAddr,
    method_and_path: &str,
    headers: &str,
    body: &[u8],
) -> Option<(u16, Vec<u8>)> {
    let length = body.len();
    let head = format!(
        "{method_and_path} HTTP/1.0\r\nHost: {address}\r\nContent-Length: {length}\r\n{headers}\r\n"
    );
    let mut stream = TcpStream::connect(address).ok()?;
    stream.write_all(&[head.as_bytes(), body].concat()).ok()?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response).ok()?;
    let body = response.split_off(response.windows(4).position(|bytes| bytes == b"\r\n\r\n")? + 4);
    Some((String::from_utf8(response).ok()?.split(' ').nth(1)?.parse().ok()?, body))
}

/// Returns the reply. `sender` selects the address in `X-Forwarded-For`.
pub(super) fn post_report(address: SocketAddr, sender: u64, report: &[u8]) -> Option<Vec<u8>> {
    let headers =
        format!("Content-Type: {CONTENT_TYPE}\r\nX-Forwarded-For: 192.0.2.{}\r\n", sender % 256);
    let (status, reply) = request(address, &format!("POST {EXCHANGE_PATH}"), &headers, report)?;
    assert!([200, 502, 503, 504].contains(&status), "{status}");
    (status == 200).then_some(reply)
}
