//! A port allocator for local test clusters. It hands out free loopback ports, and is safe to use
//! from several test processes at once: each process reserves blocks of 100 ports, and keeps a
//! listener on the last port of a block as its lock.
//!
//! Binding port 0 would not do, because the system would take the port from the ephemeral range,
//! which it uses for outgoing connections. A node's port in that range could be taken before the
//! node listens, or while the node is down. Even a client that connects to this very port may get
//! it as its source port: TCP then connects the client to itself.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::ops::Range;
use std::sync::{Mutex, PoisonError};

/// The lowest port that is returned. Lower ones are for well-known services.
const MIN_PORT: u16 = 12_000;
/// The first port for outgoing connections on Linux, unless the system is configured otherwise.
const DEFAULT_EPHEMERAL_START: u16 = 32_768;
/// A range with fewer ports than this is not used.
const MIN_RANGE_SIZE: u16 = 1_000;
/// The number of ports in a block. A process reserves whole blocks, which begin at multiples of
/// this.
const BLOCK_SIZE: u16 = 100;

/// The blocks that this process has reserved.
static RESERVED_PORTS: Mutex<ReservedPorts> =
    Mutex::new(ReservedPorts { locks: Vec::new(), unused: 0..0 });

struct ReservedPorts {
    /// A listener on the last port of each block. While it exists, no other process uses the
    /// block, not even a port whose node is down. The system closes it when this process ends.
    locks: Vec<TcpListener>,
    /// The ports of the newest block that were not returned yet.
    unused: Range<u16>,
}

/// Returns an address that is not in use and that this function has not returned before, neither in
/// this process nor in another one that still runs.
///
/// # Errors
/// If every port is in use.
pub fn free_address() -> io::Result<SocketAddr> {
    let mut reserved = RESERVED_PORTS.lock().unwrap_or_else(PoisonError::into_inner);
    loop {
        for port in reserved.unused.by_ref() {
            let address = on_loopback(port);
            if TcpListener::bind(address).is_ok() {
                return Ok(address);
            }
        }
        reserved.unused = reserved.reserve_block()?;
    }
}

/// Reserves 99 consecutive ports that start at a multiple of 100. Returns the first one.
///
/// # Errors
/// If no such block is free.
pub fn reserve_port_block() -> io::Result<u16> {
    let mut reserved = RESERVED_PORTS.lock().unwrap_or_else(PoisonError::into_inner);
    Ok(reserved.reserve_block()?.start)
}

impl ReservedPorts {
    /// Returns the ports of a block that no process has reserved.
    fn reserve_block(&mut self) -> io::Result<Range<u16>> {
        let ports = usable_ports();
        let mut block_starts =
            (ports.start..=ports.end - BLOCK_SIZE).step_by(usize::from(BLOCK_SIZE));
        let try_lock_block = |first: u16| {
            let last = first + BLOCK_SIZE - 1;
            Some((first..last, TcpListener::bind(on_loopback(last)).ok()?))
        };
        let Some((block, lock)) = block_starts.find_map(try_lock_block) else {
            let from = ports.start;
            let to = ports.end - 1;
            let message = format!("no block of ports from {from} to {to} of 127.0.0.1 is free");
            return Err(io::Error::new(io::ErrorKind::AddrInUse, message));
        };
        self.locks.push(lock);
        Ok(block)
    }
}

fn on_loopback(port: u16) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, port))
}

/// Returns the ports from `MIN_PORT` up to the start of the system's ephemeral range.
fn usable_ports() -> Range<u16> {
    let range = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range");
    let ephemeral_start =
        range.ok().and_then(|range| range.split_whitespace().next()?.parse().ok());
    // On some systems, the ephemeral range starts so low that too few ports are left below it. Then
    // the default limit is used, even though the result overlaps the ephemeral range.
    let end = ephemeral_start
        .filter(|ephemeral_start| *ephemeral_start >= MIN_PORT + MIN_RANGE_SIZE)
        .unwrap_or(DEFAULT_EPHEMERAL_START);
    MIN_PORT..end
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn free_addresses_differ_and_can_be_bound() {
        let addresses: BTreeSet<_> = (0..100).map(|_| free_address().unwrap()).collect();
        assert_eq!(addresses.len(), 100);
        for address in addresses {
            assert!(address.ip().is_loopback() && usable_ports().contains(&address.port()));
            drop(TcpListener::bind(address).unwrap());
        }
    }

    /// Two test programs run at the same time. Regression: one took the port of a node that the
    /// other had stopped and was about to start again.
    #[test]
    fn another_process_can_not_reserve_the_same_ports() {
        let address = free_address().unwrap();
        let mut other = ReservedPorts { locks: Vec::new(), unused: 0..0 };
        for _ in 0..10 {
            assert!(!other.reserve_block().unwrap().contains(&address.port()));
        }
    }

    #[test]
    fn a_port_that_is_in_use_is_not_returned() {
        let listeners: Vec<_> =
            (0..10).map(|_| TcpListener::bind(free_address().unwrap()).unwrap()).collect();
        for _ in 0..100 {
            let address = free_address().unwrap();
            assert!(listeners.iter().all(|listener| listener.local_addr().unwrap() != address));
        }
    }
}
