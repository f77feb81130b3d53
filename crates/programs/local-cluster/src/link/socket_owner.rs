//! Finds the process that has opened a TCP connection on this machine, as `ss -p` does. The test
//! network's proxies use it to apply the faults of the right pair of nodes.
//!
//! A node has one address for all its peers, so the proxy at this address has to find out
//! which node opened a connection. The kernel knows the inode of the client's socket, and the
//! process that has this inode open is the client. This needs no privilege for processes of the
//! same user.
//!
//! This module looks up a single socket with `sock_diag(7)`. Reading `/proc/net/tcp` would be too
//! slow, because it lists all sockets of the machine. While a test has ten thousand connections
//! open, reading that file for each new connection stalls a proxy until a node's lease expires.

use std::io;
use std::net::{SocketAddr, SocketAddrV4};

use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink, recv, send, socket_with,
};

/// Constants of `linux/netlink.h`, `linux/sock_diag.h` and `linux/in.h`.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;
const AF_INET: u8 = 2;
const IPPROTO_TCP: u8 = 6;
/// The sizes of `nlmsghdr` and `inet_diag_req_v2`.
const REQUEST_BYTES: u32 = 16 + 56;
/// Where a response has `nlmsg_type`, the code of an error, and `idiag_inode`.
const TYPE_OFFSET: usize = 4;
const ERROR_OFFSET: usize = 16;
const INODE_OFFSET: usize = 16 + 68;

/// Returns the one of `pids` that has the connection from `caller` to `target`.
///
/// # Errors
/// If there is no such connection, or the kernel does not support `sock_diag`.
pub(super) fn find_owner_pid(
    caller: SocketAddr,
    target: SocketAddr,
    pids: &[u32],
) -> io::Result<Option<u32>> {
    let (SocketAddr::V4(caller), SocketAddr::V4(target)) = (caller, target) else {
        return Ok(None);
    };
    let socket = format!("socket:[{}]", socket_inode(caller, target)?);
    Ok(pids.iter().copied().find(|pid| has_socket_open(*pid, &socket)))
}

/// Asks the kernel over netlink for the inode of the TCP socket with these two addresses.
fn socket_inode(local: SocketAddrV4, remote: SocketAddrV4) -> io::Result<u32> {
    let protocol = Some(netlink::SOCK_DIAG);
    let kernel =
        socket_with(AddressFamily::NETLINK, SocketType::DGRAM, SocketFlags::CLOEXEC, protocol)?;
    // The kernel has queued its response when this returns.
    send(&kernel, &sock_diag_request(local, remote), SendFlags::empty())?;
    let mut response = [0; 256];
    recv(&kernel, &mut response, RecvFlags::DONTWAIT)?;
    let four_bytes_at = |offset: usize| [0, 1, 2, 3].map(|byte| response[offset + byte]);
    // A response of any other type is an error message, which holds a negated `errno`.
    if !four_bytes_at(TYPE_OFFSET).starts_with(&SOCK_DIAG_BY_FAMILY.to_ne_bytes()) {
        return Err(io::Error::from_raw_os_error(-i32::from_ne_bytes(four_bytes_at(ERROR_OFFSET))));
    }
    Ok(u32::from_ne_bytes(four_bytes_at(INODE_OFFSET)))
}

fn sock_diag_request(local: SocketAddrV4, remote: SocketAddrV4) -> Vec<u8> {
    let mut bytes = Vec::new();
    // `nlmsghdr`: length, type, flags, and zeros for sequence number and port.
    bytes.extend(REQUEST_BYTES.to_ne_bytes());
    bytes.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    bytes.extend(NLM_F_REQUEST.to_ne_bytes());
    bytes.extend([0; 8]);
    // `inet_diag_req_v2`: no extensions, and sockets in all states.
    bytes.extend([AF_INET, IPPROTO_TCP, 0, 0]);
    bytes.extend(u32::MAX.to_ne_bytes());
    // `inet_diag_sockid`: ports, addresses with room for IPv6, any interface, and no cookie.
    bytes.extend(local.port().to_be_bytes());
    bytes.extend(remote.port().to_be_bytes());
    for end in [local, remote] {
        bytes.extend(end.ip().octets());
        bytes.extend([0; 12]);
    }
    bytes.extend([0; 4]);
    bytes.extend([0xff; 8]);
    bytes
}

/// Whether one of the process's file descriptors links to `socket`, such as `socket:[1234]`.
fn has_socket_open(pid: u32, socket: &str) -> bool {
    let files = std::fs::read_dir(format!("/proc/{pid}/fd"));
    let links =
        files.into_iter().flatten().filter_map(|file| std::fs::read_link(file.ok()?.path()).ok());
    links.into_iter().any(|link| link.as_os_str() == socket)
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};
    use std::os::fd::AsRawFd;

    use super::*;

    #[test]
    fn an_inode_is_found_by_the_addresses_of_both_ends() {
        let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let target = listener.local_addr().unwrap();
        let callers = [(); 2].map(|()| TcpStream::connect(target).unwrap());
        let v4 = |address: SocketAddr| address.to_string().parse().unwrap();
        for caller in &callers {
            let inode = socket_inode(v4(caller.local_addr().unwrap()), v4(target)).unwrap();
            let link = std::fs::read_link(format!("/proc/self/fd/{}", caller.as_raw_fd()));
            assert_eq!(link.unwrap().to_str().unwrap(), format!("socket:[{inode}]"));
        }
        let missing = socket_inode("127.0.0.1:1".parse().unwrap(), v4(target));
        assert_eq!(missing.unwrap_err().kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn a_connection_of_this_process_is_found_among_others() {
        let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let caller = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let address = caller.local_addr().unwrap();
        let target = caller.peer_addr().unwrap();
        let own_pid = std::process::id();
        assert_eq!(find_owner_pid(address, target, &[1, own_pid]).unwrap(), Some(own_pid));
        assert_eq!(find_owner_pid(address, target, &[]).unwrap(), None);
    }
}
