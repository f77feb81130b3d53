//! Two mock DNS servers for the dependency fault tests. They resolve every name to 127.0.0.1,
//! unless a [`ResolverFault`] is set.
//!
//! They listen on port 53 in the test's own network namespace, where `sandbox.rs` points
//! `/etc/resolv.conf` at them.

use std::net::Ipv4Addr;

use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::fault::ResolverFault;

pub(super) const ADDRESSES: [&str; 2] = ["127.0.0.53", "127.0.0.54"];
/// The answer during [`ResolverFault::WrongAddress`]. Nodes listen only at 127.0.0.1.
const WRONG_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 9);

#[derive(Debug)]
pub(super) struct NameServers {
    fault: watch::Sender<Option<ResolverFault>>,
    _servers: JoinSet<()>,
}

impl NameServers {
    pub(super) async fn start() -> Self {
        let fault = watch::Sender::new(None);
        let mut servers = JoinSet::new();
        for (address, is_first) in ADDRESSES.into_iter().zip([true, false]) {
            let socket = UdpSocket::bind((address, 53)).await.expect("a port of our own network");
            servers.spawn(serve(socket, is_first, fault.subscribe()));
        }
        Self { fault, _servers: servers }
    }

    /// `None` repairs the servers.
    pub(super) fn set_fault(&self, fault: Option<ResolverFault>) {
        self.fault.send_replace(fault);
    }
}

async fn serve(socket: UdpSocket, is_first: bool, fault: watch::Receiver<Option<ResolverFault>>) {
    let mut query = [0; 512];
    while let Ok((length, client)) = socket.recv_from(&mut query).await {
        let address = match *fault.borrow() {
            Some(ResolverFault::AllDead) => continue,
            Some(ResolverFault::FirstDead) if is_first => continue,
            Some(ResolverFault::FirstDead) | None => Some(Ipv4Addr::LOCALHOST),
            Some(ResolverFault::WrongAddress) => Some(WRONG_ADDRESS),
            Some(ResolverFault::NoSuchName) => None,
        };
        if let Some(response) = dns_response(&query[..length], address) {
            // An error means that the client no longer waits.
            let _ = socket.send_to(&response, client).await;
        }
    }
}

/// Builds the RFC 1035 response to `query`: an A record with `address`, or NXDOMAIN for `None`.
/// Queries for other record types get no record. Returns `None` if the query is malformed.
fn dns_response(query: &[u8], address: Option<Ipv4Addr>) -> Option<Vec<u8>> {
    const HEADER_BYTES: usize = 12;
    const RCODE_NXDOMAIN: u8 = 3;
    const TYPE_A_CLASS_IN: [u8; 4] = [0, 1, 0, 1];
    // The question is a name that ends with a zero byte, followed by its type and class.
    let name_bytes = query.get(HEADER_BYTES..)?.iter().position(|byte| *byte == 0)? + 1;
    let question = query.get(HEADER_BYTES..HEADER_BYTES + name_bytes + TYPE_A_CLASS_IN.len())?;
    let response_code = if address.is_some() { 0 } else { RCODE_NXDOMAIN };
    let record = if question.ends_with(&TYPE_A_CLASS_IN) { address } else { None };
    // The flags of a recursive answer, and the counts of questions and of three kinds of records.
    let header = [0x81, 0x80 | response_code, 0, 1, 0, u8::from(record.is_some()), 0, 0, 0, 0];
    // The first two bytes are the query's id.
    let mut response = [&query[..2], &header, question].concat();
    if let Some(address) = record {
        // A pointer to the question's name, the type, a TTL of 60 s, and four bytes of data.
        response.extend([0xc0, 12].iter().chain(&TYPE_A_CLASS_IN).chain(&[0, 0, 0, 60, 0, 4]));
        response.extend(address.octets());
    }
    Some(response)
}
