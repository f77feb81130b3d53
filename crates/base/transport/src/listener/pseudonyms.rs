//! Keyed pseudonyms for the names and addresses of clients. A listener applies them where it accepts
//! or rejects a connection, so no service, log or metric ever gets the real values.
//!
//! The key is random and stays in memory. So a reader of a log can't find an address by hashing all
//! addresses, and pseudonyms differ between processes.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use sha2::{Digest, Sha256};

/// Maps equal names or addresses to equal pseudonyms. Clones have the same key.
#[derive(Clone)]
pub struct Pseudonyms {
    key: [u8; 32],
}

/// `100::/64` is reserved for discarded traffic (RFC 6666), so no real client has such an address.
const ADDRESS_PREFIX: u128 = 0x100 << 112;

impl Pseudonyms {
    /// Makes pseudonyms with a new key.
    ///
    /// # Errors
    /// The operating system has no random bytes to give.
    pub fn generate() -> Result<Self, getrandom::Error> {
        let mut key = [0; 32];
        getrandom::fill(&mut key)?;
        Ok(Self { key })
    }

    /// Returns an address such as `100::8c1f:52e0:9b7a:3d46`.
    #[must_use]
    pub fn of_address(&self, address: IpAddr) -> IpAddr {
        let digest = self.digest(&address.to_canonical().to_string());
        Ipv6Addr::from_bits(ADDRESS_PREFIX | u128::from(digest)).into()
    }

    pub(crate) fn of_socket(&self, socket: SocketAddr) -> SocketAddr {
        SocketAddr::new(self.of_address(socket.ip()), socket.port())
    }

    /// Returns a name such as `engine-5f0c9a7e21d4b386`.
    pub(crate) fn of_name(&self, name: &str) -> String {
        format!("engine-{:016x}", self.digest(name))
    }

    /// The hash is truncated, so it allows no length extension and needs no HMAC.
    fn digest(&self, text: &str) -> u64 {
        let hash = Sha256::new().chain_update(self.key).chain_update(text).finalize();
        hash.iter().take(8).fold(0, |digest, byte| digest << 8 | u64::from(*byte))
    }
}

impl fmt::Debug for Pseudonyms {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pseudonyms").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pseudonyms_keep_clients_apart_and_depend_on_the_key() {
        let pseudonyms = Pseudonyms::generate().unwrap();
        let of_address = |text: &str| pseudonyms.of_address(text.parse().unwrap());
        assert!(of_address("192.0.2.1").to_string().starts_with("100::"));
        assert_eq!(of_address("192.0.2.1"), of_address("::ffff:192.0.2.1"));
        assert_ne!(of_address("192.0.2.1"), of_address("192.0.2.2"));
        assert_ne!(pseudonyms.of_name("ivr"), pseudonyms.of_name("dialer"));
        assert_ne!(pseudonyms.of_name("ivr"), Pseudonyms::generate().unwrap().of_name("ivr"));
    }
}
